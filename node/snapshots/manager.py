"""Create, rename, delete and restore snapshots of this member's instances, with crash recovery."""

import uuid
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from datetime import datetime
from functools import partial

import structlog

from lxdnode.drivers.config import is_true
from lxdnode.drivers.cpu_work import compute
from lxdnode.drivers.errors import RestoreRefused
from lxdnode.drivers.rollback import Rollback
from lxdnode.drivers.storage.base import Kind, Volume
from lxdnode.drivers.storage.keys import expiry_time
from lxdnode.drivers.storage.snapshot_keys import DEFAULT_PATTERN, local_zone, snapshot_name
from lxdnode.node.errors import NodeError, NotFound, Superseded, Unavailable, error_message, first_exception
from lxdnode.node.instances import db as instance_db
from lxdnode.node.instances import snapshot_db
from lxdnode.node.instances.addresses.maas.registration import Registration
from lxdnode.node.instances.driver.handle import InstanceHandle
from lxdnode.node.instances.intents import SHIFTS, SNAPSHOTS, SnapshotIntent, current, readable
from lxdnode.node.instances.lifecycle.lifecycle import Lifecycle
from lxdnode.node.instances.locking import locked
from lxdnode.node.instances.running import preflight
from lxdnode.node.instances.running.freeze import freezer_for
from lxdnode.node.instances.running.status_writer import StatusWriter
from lxdnode.node.instances.volumes.volume_layout import root_volume
from lxdnode.node.machinery.local_state import log_recovery_errors
from lxdnode.node.machinery.locks import Action
from lxdnode.node.operations.cancellation import interruptible, point_of_no_return
from lxdnode.node.records.deletions import Expired, RecordedReason, Requested
from lxdnode.node.records.instances import INSTANCES, Instance, expand
from lxdnode.node.records.instances import SNAPSHOTS as SNAPSHOT_RECORDS
from lxdnode.node.state import Node
from lxdnode.node.storage.manager import Storage
from lxdnode.node.store.tables import Tx

logger = structlog.get_logger(__name__)
_NO_STATE = "Stateful snapshot restore requested by snapshot is stateless"
_PARTLY_RESTORED = "it may be partly restored, because the restore of a snapshot has failed"


class PartlyRestored(NodeError):
    """The restore of a snapshot has failed halfway, so the instance may have a mix of old and restored files.

    The restore had begun to replace the files, but had not restored the database records yet.
    """


class Snapshots:
    """Manager for the instance snapshots on this member.

    Methods take an instance ID and a snapshot's short name. They raise NodeError with LXD's messages, or DriverError if
    a host operation fails.
    """

    def __init__(
        self, node: Node, storage: Storage, instances: Lifecycle, reports: StatusWriter, maas: Registration
    ) -> None:
        self._node = node
        self._reports = reports
        self._maas = maas
        self._storage = storage
        self._volumes = storage.snapshots
        self._instances = instances

    async def create(
        self, instance: str, name: str, stateful: bool, requestor: str, expires_at: float | None = None
    ) -> str:
        """Create a snapshot of a running or stopped instance and return its name.

        Args:
            name: "" to follow `snapshots.pattern`.
            expires_at: A Unix time, 0 for never, or None to follow `snapshots.expiry`.
        """
        await self._node.wait_until_ready()
        if stateful:
            self._check_can_checkpoint(instance)
        async with locked(self._node, instance, Action.SNAPSHOT):
            self._instances.check_not_failing_over(instance)
            return await self.create_locked(instance, name, stateful, requestor, expires_at)

    async def create_locked(
        self,
        instance: str,
        name: str,
        stateful: bool,
        requestor: str,
        expires_at: float | None = None,
        on_confirm: Callable[[Tx], None] = lambda tx: None,
    ) -> str:
        """Create a snapshot of an instance whose lock the caller already holds, and return its name.

        Args:
            name: "" to follow `snapshots.pattern`.
            expires_at: A Unix time, 0 for never, or None to follow `snapshots.expiry`.
            on_confirm: Runs in the transaction that confirms the snapshot. If it raises, the snapshot is deleted.
        """
        id = str(uuid.uuid4())
        name, expiry = await self._name_and_expiry(instance, name, expires_at)

        def reserve(tx: Tx) -> None:
            snapshot_db.reserve(tx, instance, id, name, stateful=stateful, expires_at=expiry)

        def confirm(tx: Tx) -> None:
            snapshot_db.mark_created(tx, instance, id)
            on_confirm(tx)

        async with Rollback() as undo:
            owner = readable(self._node, instance)
            self._node.store.dry_run(lambda tx: snapshot_db.reserve(tx, instance, id, name))
            await self._volumes.check_no_orphan(owner.pool, owner.qualified_name, name)
            request = f"snapshot {owner.qualified_name}/{name}"
            await self._node.store.transact(reserve, requestor=requestor, request=request, waits=True)
            pending = snapshot_db.get(self._node.store.view(), instance, id)
            undo.add("delete the snapshot", self._instances.removals.remove_snapshot, instance, owner, id, pending)
            async with self._with_checkpoint(instance, stateful):
                freeze = None if stateful else freezer_for(self._instances.runner.live(instance))
                with interruptible():
                    await self._volumes.create(owner.pool, owner.qualified_name, name, freeze)
            point_of_no_return()
            await self._node.store.transact(confirm, requestor=requestor, request=request, undo=undo)
        await self._node.watermark.advance()  # Crash recovery from an older database state would delete the snapshot.
        return name

    async def _name_and_expiry(self, instance: str, name: str, expires_at: float | None) -> tuple[str, float]:
        """Return a new snapshot's name and expiry time, defaulting to `snapshots.pattern` and `snapshots.expiry`."""
        view, now = self._node.store.view(), datetime.now(local_zone())
        config = expand(view, instance).config
        try:
            if not name:
                existing = {snapshot.name for _, snapshot in view.all(SNAPSHOT_RECORDS, instance)}
                pattern = config.get("snapshots.pattern") or DEFAULT_PATTERN
                name = await compute(snapshot_name, pattern, now, existing)
            return name, expiry_time(config.get("snapshots.expiry", ""), now) if expires_at is None else expires_at
        except ValueError as error:
            raise NodeError(str(error)) from None

    def _check_can_checkpoint(self, instance: str) -> InstanceHandle:
        live = self._instances.runner.live(instance)
        if live is None:
            raise NodeError("Unable to create a stateful snapshot. The instance isn't running")
        self._instances.runner.require_checkpoints(live.type, "Unable to create a stateful snapshot.")
        return live

    @asynccontextmanager
    async def _with_checkpoint(self, instance: str, stateful: bool) -> AsyncIterator[None]:
        """For a stateful snapshot, keep the instance frozen with a checkpoint in its volume during the block."""
        if not stateful:
            yield
            return
        runner, live = self._instances.runner, self._check_can_checkpoint(instance)
        async with runner.checkpoints(live.type).checkpointed(instance, live, stop=False):
            yield

    async def rename(self, instance: str, name: str, new: str, requestor: str) -> None:
        """Rename a snapshot and its volume."""
        await self._node.wait_until_ready()
        async with self._instances.queued(instance, Action.RENAME_SNAPSHOT) as owner, Rollback() as undo:
            self._instances.check_not_pinned(instance)
            await self._instances.renames.retry_rollback(instance)
            id = self._find(instance, name)
            self._node.store.dry_run(lambda tx: snapshot_db.rename(tx, instance, id, new))
            await self._instances.root_volumes.recover_snapshot_rename(id)
            await self._node.local_state.put(SNAPSHOTS, id, SnapshotIntent("rename", instance, (name, new)))
            undo.add(
                f"rename the snapshot volume back to {name}", self._instances.root_volumes.recover_snapshot_rename, id
            )
            await self._volumes.rename(owner.pool, (owner.qualified_name, name), (owner.qualified_name, new))
            await self._node.store.transact(
                lambda tx: snapshot_db.rename(tx, instance, id, new),
                requestor=requestor,
                request=f"rename snapshot {owner.qualified_name}/{name}",
                undo=undo,
            )
        await self._clear_intent(id)

    async def delete(
        self, instance: str, name: str, requestor: str, reason: RecordedReason | None = None, *, due_by: float = 0.0
    ) -> None:
        """Delete a snapshot.

        Args:
            reason: Why the snapshot is deleted, unless `requestor` has asked for the deletion.
            due_by: With the reason `Expired`, the Unix time by which the snapshot must have expired.
        """
        is_expiry = isinstance(reason, Expired)

        def mark_deleting(tx: Tx, id: str) -> None:
            # Checked in the transaction: another member may have postponed the expiry.
            if is_expiry and not 0 < snapshot_db.get(tx, instance, id).expires_at <= due_by:
                raise Superseded(f'Snapshot "{name}" was not deleted: its expiry date has changed')
            snapshot_db.mark_deleting(tx, instance, id, reason or Requested(requestor))

        async with self._instances.queued(instance, Action.SCHEDULED if is_expiry else Action.DELETE_SNAPSHOT) as owner:
            self._instances.check_not_pinned(instance)
            id = self._find(instance, name)
            if not is_expiry:
                await self._volumes.check_delete(owner.pool, owner.qualified_name, name)
            await self._node.store.transact(
                partial(mark_deleting, id=id),
                requestor=requestor,
                request=f"delete snapshot {owner.qualified_name}/{name}",
                waits=True,
            )
            await self._remove(instance, owner, id)

    async def restore(self, instance: str, name: str, stateful: bool, requestor: str) -> None:
        """Restore an instance's files and configuration from a snapshot.

        A running instance is killed and started again. It stays stopped only after `PartlyRestored`.

        Args:
            stateful: Start the instance from the snapshot's checkpoint.
        """
        await self._node.wait_until_ready()
        name = name.removeprefix(f"{self._get_instance(instance).name}/")
        self._find_restorable(instance, name)  # Before the lock, which aborts a backup of the instance.
        async with self._instances.exclusive(instance, Action.RESTORE) as owner:
            id = self._find_restorable(instance, name)
            if stateful and not snapshot_db.get(self._node.store.view(), instance, id).stateful:
                raise NodeError(_NO_STATE)
            if stateful:
                self._instances.runner.require_checkpoints(owner.type, "Failed to restore container state.")
            await self._node.store.dry_run_pure(
                lambda tx: instance_db.restore_snapshot(tx, instance, id, self._instances.host)
            )
            lost = self._snapshots_destroyed_by_restore(instance, owner, id)
            await self._volumes.check_restore(owner.pool, root_volume(owner), name, lost.values())
            self._node.store.check_quorum()
            await self._instances.root_volumes.recover_snapshot_rename(id)
            instance_db.restore_snapshot(preview := Tx(self._node.log.state), instance, id, self._instances.host)
            files = Volume(Kind.SNAPSHOT, f"{owner.qualified_name}/{name}", owner.volume)
            await self._instances.root_volumes.check_fits(expand(preview, instance), files)
            if self._instances.runner.live(instance):
                preflight.check_restart(self._node, self._instances.runner, expand(preview, instance))
            async with self._instances.stopped(instance, stateful=stateful):
                try:
                    await self._node.local_state.put(
                        SNAPSHOTS, id, SnapshotIntent("restore", instance, stateful=stateful)
                    )
                    await self._restore_volume_and_records(instance, id, requestor, stateful)
                except Exception as error:  # After any failure, the instance may be used again.
                    if isinstance(error, PartlyRestored):
                        await self._instances.restarts.give_up(instance, _PARTLY_RESTORED)
                    await self._clear_intent(id)  # Not on cancellation: the next daemon process completes the restore.
                    raise
                await self._clear_intent(id)
        await self._instances.held_allocations.release(instance)

    def _find_restorable(self, instance: str, name: str) -> str:
        try:
            return self._find(instance, name)
        except NotFound:
            raise NodeError(f"Snapshot {self._get_instance(instance).name}/{name} does not exist") from None

    async def restore_stopped(self, instance: str, name: str, requestor: str) -> None:
        """Restore a stopped instance. The caller holds its lock, and must repeat this after a crash."""
        await self._restore_volume_and_records(instance, self._find(instance, name), requestor, False)

    def _snapshots_destroyed_by_restore(self, instance: str, owner: Instance, id: str) -> dict[str, str]:
        """Return the names, by ID, of the newer snapshots that restoring a snapshot would destroy.

        Raises:
            NodeError: Snapshots would be destroyed and `zfs.remove_snapshots` is not enabled.
        """
        pool = self._storage.driver(owner.pool)
        snapshots = dict(snapshot_db.list_snapshots(self._node.store.view(), instance))
        newer = {snapshot: snapshots[snapshot].name for snapshot in [*snapshots][[*snapshots].index(id) + 1 :]}
        if not newer or not pool.capabilities.restore_deletes_newer:
            return {}
        if not is_true(owner.volume.get("zfs.remove_snapshots") or pool.config.get("volume.zfs.remove_snapshots")):
            raise NodeError(
                "ZFS can only restore from the latest snapshot. Delete newer snapshots or copy the snapshot into a new "
                f'instance instead, or let a restore remove them: set "zfs.remove_snapshots" of volume {owner.name}'
            )
        return newer

    async def _restore_volume_and_records(self, instance: str, id: str, requestor: str, stateful: bool) -> None:
        view = self._node.store.view()
        owner, snapshot = self._get_instance(instance), snapshot_db.get(view, instance, id)
        lost = self._snapshots_destroyed_by_restore(instance, owner, id)
        files = Volume(Kind.SNAPSHOT, f"{owner.qualified_name}/{snapshot.name}")
        restored = snapshot_db.as_instance(view, instance, snapshot)
        volume = await self._instances.root_volumes.sized_for_restore(owner, restored, files)

        has_changed = False

        async def note_change() -> None:
            nonlocal has_changed
            has_changed = True

        def write(tx: Tx) -> None:
            current(self._node, instance, tx)
            # That report describes the previous files and their ID map.
            if self._reports.pending_report(instance):
                raise Unavailable("an earlier start or stop of the instance has not been recorded in the database yet")
            instance_db.restore_snapshot(tx, instance, id, self._instances.host, stateful=stateful)

        async def apply_quota() -> None:
            await self._instances.root_volumes.apply_quota(expand(self._node.store.view(), instance))

        reason = Requested(requestor)
        request = f"restore snapshot {owner.qualified_name}/{snapshot.name}"
        async with Rollback() as undo:
            # On `dir` and btrfs, the restored files are a new volume that lacks the present quota.
            undo.add("apply the quota", apply_quota)
            try:
                await self._volumes.restore(
                    owner.pool, owner.qualified_name, snapshot.name, volume.config, reason, note_change
                )
                await self._node.local_state.delete(SHIFTS, instance)
                if not stateful:
                    await self._instances.runner.checkpoint_store.delete(instance)
                # Their data is gone, so no record may list them as available. One transaction cannot hold many.
                for newer in lost:
                    mark_deleting = partial(snapshot_db.mark_deleting, instance=instance, id=newer, reason=reason)
                    await self._node.store.transact_until_committed(mark_deleting, requestor=requestor, request=request)
                await self._node.store.transact_until_committed(write, requestor=requestor, request=request)
            except Exception as error:
                if not has_changed or isinstance(error, RestoreRefused | Superseded):
                    raise
                raise PartlyRestored(
                    f'Instance "{owner.name}" may be partly restored: {error_message(first_exception(error))}. '
                    "Restore the snapshot again before you start the instance"
                ) from error
            self._maas.schedule_sync(expand(self._node.store.view(), instance), expand(view, instance))
            await apply_quota()
        for newer in lost:
            with suppress(Unavailable):  # The deletion is queued, and the restore is complete without it.
                await self._remove(instance, owner, newer)

    # Crash recovery

    async def recover(self) -> None:
        """Complete interrupted snapshot renames and restores, and delete partly created or deleted snapshots.

        A restore that fails here is not retried: the instance may be used afterwards, and a retry would overwrite
        those changes.
        """
        for id, intent in list(self._node.local_state.all(SNAPSHOTS)):
            with log_recovery_errors(snapshot=id):
                try:
                    await self._recover_intent(id, intent)
                except Exception as error:  # A restore intent must not survive any kind of failure.
                    if intent.work == "rename":
                        raise
                    name = self._reports.name(intent.container)
                    logger.error(
                        "instance may be partly restored: restore the snapshot again", instance=name, exc_info=error
                    )
                    await self._instances.restarts.give_up(intent.container, _PARTLY_RESTORED)
                await self._clear_intent(id)
        incomplete = snapshot_db.unfinished(self._node.store.view(), self._node.member)
        for instance, owner, id, snapshot in list(incomplete):
            with log_recovery_errors(snapshot=f"{owner.name}/{snapshot.name}"):
                await self._instances.removals.remove_snapshot(instance, owner, id, snapshot)

    async def _recover_intent(self, id: str, intent: SnapshotIntent) -> None:
        if intent.work == "rename":
            await self._instances.root_volumes.recover_snapshot_rename(id)
            return
        try:
            self._get_instance(intent.container)
            snapshot_db.get(self._node.store.view(), intent.container, id)
        except NotFound:
            return
        await self._restore_volume_and_records(intent.container, id, f"member:{self._node.member}", intent.stateful)

    async def _clear_intent(self, id: str) -> None:
        await self._node.local_state.delete(SNAPSHOTS, id)

    async def _remove(self, instance: str, owner: Instance, id: str) -> None:
        snapshot = snapshot_db.get(self._node.store.view(), instance, id)
        await self._instances.removals.remove_snapshot(instance, owner, id, snapshot)

    def _get_instance(self, instance: str) -> Instance:
        record = self._node.store.view().get(INSTANCES, instance)
        if record is None:
            raise NotFound
        return record

    def _find(self, instance: str, name: str) -> str:
        return snapshot_db.find(self._node.store.view(), instance, name)[0]
