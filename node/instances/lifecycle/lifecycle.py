"""Instance lifecycle operations: create, update, rename, delete, start, stop and freeze.

This module serializes the operations on each instance and rolls them back on failure. It delegates processes to the
runner, volumes to `RootVolumes`, and database writes to transaction functions.
"""

from collections.abc import AsyncIterator, Callable, Collection, Mapping
from contextlib import AsyncExitStack, asynccontextmanager, nullcontext, suppress
from dataclasses import replace
from functools import partial
from typing import Any

import structlog
import trio

from lxdnode.drivers.config import is_true
from lxdnode.drivers.errors import DriverError, with_remedy
from lxdnode.drivers.instance_exit import Exit
from lxdnode.drivers.instance_type import CONTAINER, lxd_message
from lxdnode.drivers.rollback import Rollback
from lxdnode.node.errors import NodeError, Unavailable, error_message, has_moved, instance_busy
from lxdnode.node.images.images import Images
from lxdnode.node.instances import db, one_offs
from lxdnode.node.instances.addresses.maas.registration import Registration
from lxdnode.node.instances.config import unsupported_keys, vm_disks
from lxdnode.node.instances.driver.handle import InstanceHandle
from lxdnode.node.instances.driver.run_state import Event
from lxdnode.node.instances.failover_policy import is_protected, pools_of, should_run
from lxdnode.node.instances.failures import failure_of, is_looping
from lxdnode.node.instances.fencing.lease import HandingOver, LeaseHolder, NoLease
from lxdnode.node.instances.intents import wait_for_recovery
from lxdnode.node.instances.lifecycle.held_allocations import HeldAllocations
from lxdnode.node.instances.lifecycle.inflight import Transfers
from lxdnode.node.instances.lifecycle.removals import Removals
from lxdnode.node.instances.lifecycle.renames import Renames
from lxdnode.node.instances.locking import check_lockable, locked
from lxdnode.node.instances.running import preflight
from lxdnode.node.instances.running.autorestart import AutoRestarts
from lxdnode.node.instances.running.exit_policy import Next, after_exit
from lxdnode.node.instances.running.runner import NewDrivers, Runner
from lxdnode.node.instances.running.status_writer import StatusWriter
from lxdnode.node.instances.snapshot_db import add_all, batched_deletions, batches_to_add
from lxdnode.node.instances.volumes.root_volume import RootVolumes
from lxdnode.node.instances.volumes.source import (
    BackupSource,
    FilesSource,
    ImageSource,
    InstanceSource,
    MigrationSource,
)
from lxdnode.node.instances.volumes.volume_layout import layout_of, root_size
from lxdnode.node.machinery.locks import Action, Effect
from lxdnode.node.machinery.work_queue import JobKind
from lxdnode.node.members.db import check_not_evacuated
from lxdnode.node.networks.manager import Networks
from lxdnode.node.operations.cancellation import interruptible, point_of_no_return
from lxdnode.node.operations.turns import waiting_for_guest
from lxdnode.node.projects import trash
from lxdnode.node.records.deletions import RecordedReason, Requested
from lxdnode.node.records.instance_keys import START_PROTECTION
from lxdnode.node.records.instances import (
    FROZEN,
    INSTANCES,
    RUNNING,
    STATUS,
    STOPPED,
    Expanded,
    Instance,
    expand,
)
from lxdnode.node.records.projects import qualify
from lxdnode.node.records.trash import TRASH
from lxdnode.node.state import Node
from lxdnode.node.storage.manager import Storage
from lxdnode.node.store.tables import Tx

logger = structlog.get_logger(__name__)
_BACKGROUND_ACTIONS = (Action.SCHEDULED, Action.REPLICATE, Action.RECOVER, Action.SHIFT_OWNERS)
"""The actions on an instance that the daemon begins by itself."""
_RECORD_USE = JobKind("record the use of the image of", INSTANCES.name)
_FINISH_STOP = JobKind("finish the stop of", INSTANCES.name)
_REPORT_WAIT = JobKind("record the crash of", INSTANCES.name)
_SCHEDULED_WAIT_TIMEOUT = 30.0
_DELETION_FIELDS = ("member", "phase", "operation")
_LOCK_TIMEOUT = 10.0
"""Seconds that a short operation waits for a long one. Snapshots and copies of small instances end within it."""


class Lifecycle:
    """Lifecycle operations on this member's instances.

    Methods raise NodeError with LXD's messages, or DriverError if a host operation fails.
    """

    def __init__(
        self,
        node: Node,
        storage: Storage,
        networks: Networks,
        images: Images,
        drivers: NewDrivers,
        reports: StatusWriter,
        lease: LeaseHolder,
        maas: Registration,
    ) -> None:
        self._node = node
        self._reports = reports
        self._lease = lease
        self._maas = maas
        self._storage = storage
        self._networks = networks
        self._images = images
        self.runner = Runner(node, storage, networks, drivers, self._on_exit, reports, lease, maas)
        self.root_volumes = RootVolumes(node, storage, self.runner)
        self.removals = Removals(node, self.root_volumes, storage.snapshots, self.delete_records)
        self.renames = Renames(node, self.runner, self.root_volumes, maas)
        self.held_allocations = HeldAllocations(node, self.runner, self.root_volumes)
        self.transfers = Transfers()
        self.restarts = AutoRestarts(node, self.runner, reports, lease, self._delete_ephemeral)
        self._exited: dict[
            str, InstanceHandle
        ] = {}  # Instances that exited by themselves, until they restart or stay stopped.

    @property
    def host(self) -> db.Host:
        """The properties of this host that instance transactions need."""
        return self.runner.host

    # Create, update, rename and delete

    async def create(
        self, id: str, wanted: db.InstanceSpec, origin: InstanceSource, operation: str, requestor: str
    ) -> None:
        """Create an instance from its source, rolling everything back on failure.

        Args:
            operation: ID of the operation that creates the instance.
        """
        request = f"create instance {qualify(wanted.project, wanted.name)}"
        await self._node.wait_until_ready()
        reserve = partial(db.reserve, id=id, wanted=wanted, host=self.host, operation=operation)
        instance = await self._node.store.transact(reserve, requestor=requestor, request=request, waits=True, pure=True)
        async with self._node.locks.hold(id, Action.CREATE), Rollback() as undo:
            undo.add(f"delete instance {wanted.name}", self.removals.remove_instance, id)
            if not isinstance(origin, BackupSource | FilesSource):  # A backup's volumes may be restored afterwards.
                preflight.check_new_disks(self._node, id)
            async with self._maas.changing(None, self._get(id)):
                snapshots = await self.root_volumes.create(self._get(id), origin)
                point_of_no_return()
                sink = origin.sink if isinstance(origin, MigrationSource) else None
                volatile, volume = (sink.volatile, sink.volume) if sink else ({}, {})
                volume = volume | await layout_of(wanted.type).initial_keys(self._storage, self._get(id).record)
                *earlier, last = batches_to_add(snapshots)
                for batch in earlier:
                    add = partial(add_all, instance=id, snapshots=batch)
                    await self._node.store.transact(add, pure=True, requestor=requestor, request=request)
                await self._node.store.transact(
                    lambda tx: db.mark_created(tx, id, last, volatile, volume),
                    pure=True,
                    requestor=requestor,
                    request=request,
                    undo=undo,
                )
        await self.root_volumes.clear_intent(id)
        if kept := [str(setting) for setting in unsupported_keys.find(instance.config, instance.devices)]:
            logger.warning("instance was created with unsupported keys", instance=instance.qualified_name, keys=kept)
        if isinstance(origin, ImageSource):
            self._node.jobs.start(_RECORD_USE, id, self._record_use, origin.project, origin.fingerprint)

    async def _record_use(self, project: str, image: str) -> None:
        """Update an image's last-used time in the background. A failure is only logged."""
        try:
            await self._images.record_use(project, image)
        except NodeError as error:
            logger.warning("failed to record image use", id=image, error=str(error))

    async def update(
        self,
        id: str,
        requestor: str,
        check: Callable[[Expanded], None],
        change: Callable[[Expanded], Mapping[str, Any]],
        *,
        needs_volumes: bool = False,
    ) -> None:
        """Update an instance's configuration, and apply it live where possible.

        Args:
            check: Precondition on the current instance. Raises to reject the update.
            change: Computes the keyword arguments of `db.update` from the current instance.
            needs_volumes: Reject a new disk whose volume is not on this member. Moves and restores skip this check.
        """

        def write(tx: Tx) -> tuple[Expanded, Expanded]:
            old = expand(tx, id)
            check(old)
            db.update(tx, id, self.host, **change(old))
            return old, expand(tx, id)

        async with self.queued(id, Action.UPDATE), self.runner.update_lock(id):
            await self._check_raw(instance := self._get(id), change)
            name, store = instance.qualified_name, self._node.store
            async with self.root_volumes.resizing(instance, change(instance)):
                old, new = await store.transact(
                    write, requestor=requestor, request=f"update instance {name}", waits=True, pure=True
                )
                try:
                    if needs_volumes:
                        preflight.check_new_disks(self._node, id, old)
                    await preflight.check_next_start(self._node, self.runner, id)
                    async with self._maas.changing(old, self._get(id)):
                        await self._apply(id, old)
                except Exception:  # After any failure, the database must not keep configuration that was not applied.
                    restore = partial(db.roll_back_update, old=old, new=new, host=self.host)
                    await store.transact_until_committed(
                        restore, requestor=requestor, request=f"roll back update of instance {name}"
                    )
                    raise
        await self.held_allocations.release(id)

    async def _check_raw(self, old: Expanded, change: Callable[[Expanded], Mapping[str, Any]]) -> None:
        """Raise Invalid if an update changes volatile keys illegally or sets a `raw.*` key that its driver rejects."""
        wanted = change(old)
        await self._node.store.evaluate(lambda _tx: db.check_volatile(old, wanted["config"]))
        driver = self.runner.driver(old.type)
        raw = wanted["config"].get(driver.raw_key, "")
        if raw and raw != old.local.get(driver.raw_key):
            # Dry run first: its error messages are clearer.
            await self._node.store.evaluate(lambda tx: db.update(tx, old.id, self.host, **wanted))
            await driver.validate(wanted["config"])

    async def rename(
        self, id: str, new: str, requestor: str, project: str = "", reconfigure: db.Reconfigure | None = None
    ) -> None:
        """Rename a stopped instance, along with its volume and logs, and move it to `project` if one is given."""
        self.renames.check_stopped(self._get(id))  # Before the lock, which aborts a backup of the instance.
        async with self.exclusive(id, Action.RENAME):
            await self.renames.rename(self._get(id), new, requestor, project, reconfigure)

    async def delete(
        self, id: str, requestor: str, *, reason: RecordedReason | None = None, to_trash: bool = False
    ) -> None:
        """Delete a stopped instance and everything that belongs to it, aborting any incoming migration.

        Args:
            reason: Why the instance is deleted, unless `requestor` has asked for that.
            to_trash: Keep the instance in the trash, if its project has a retention period.
        """
        await self._node.wait_until_ready()
        if self.transfers.cancel_incoming(id):
            async with self._node.locks.hold(id, Action.DELETE):
                if self._node.store.view().get(INSTANCES, id) is None:
                    return  # The aborted creation has already rolled everything back.
        db.check_deletable(self._get(id))  # Before the lock, which aborts a backup of the instance.
        if to_trash:
            await self._storage.volumes.trash.wait_for_deletions(self._get(id).project)
        async with self.exclusive(id, Action.DELETE):
            if self.runner.live(id) is not None:
                raise NodeError("Instance is running")
            await self._delete(id, requestor, reason or Requested(requestor), to_trash=to_trash)

    async def _delete(
        self, id: str, requestor: str, reason: RecordedReason, *, as_ephemeral: bool = False, to_trash: bool = False
    ) -> None:
        def mark_deleting(tx: Tx) -> None:
            if as_ephemeral and not expand(tx, id).record.ephemeral:  # The caller read a stale record.
                raise NodeError("The instance has stopped but was not deleted: it is no longer ephemeral")
            if to_trash:
                db.add_to_trash(tx, id, requestor)
            db.mark_deleting(tx, id, reason)

        request = f"delete instance {self._reports.name(id)}"
        preview = Tx(self._node.log.state)
        mark_deleting(preview)  # Dry run, to fail before MAAS releases the addresses.
        if not trash.keeping(preview, id):
            await self.root_volumes.check_delete(id, self._get(id).record)
        async with self._maas.changing(self._get(id), None):
            await self._node.store.transact(mark_deleting, requestor=requestor, request=request, waits=True)
        await self.removals.remove_instance(id)

    async def _delete_ephemeral(self, id: str) -> None:
        """Delete a stopped instance if it is ephemeral and not locked by `security.protection.delete`."""
        instance = self._get(id)
        if instance.record.ephemeral and not is_true(instance.config.get("security.protection.delete")):
            await self._delete(id, f"member:{self._node.member}", Requested("ephemeral=true"), as_ephemeral=True)

    # State changes

    async def start(self, id: str, *, stateful: bool = False) -> None:
        """Start an instance.

        Args:
            stateful: Restore the checkpoint of a stateful stop. Otherwise the checkpoint is discarded.
        """
        check_not_evacuated(self._node.store.view(), self._node.member)
        if (live := self.runner.live(id)) is not None and not live.running.alive:
            with trio.move_on_after(_LOCK_TIMEOUT):  # Clients already see it as stopped while its stop hooks run.
                await live.ended.wait()
        async with self.exclusive(id, Action.START):
            if self.runner.live(id) is not None:
                raise NodeError("The instance is already running")
            self._check_start_protection(id)
            await self._start(id, stateful)
            self.restarts.cancel(id)

    def _check_start_protection(self, id: str) -> None:
        """Refuse a requested start. Reboots, moves and failovers only keep an instance running, and do not ask."""
        if is_true(self._get(id).config.get(START_PROTECTION)):
            raise NodeError(with_remedy("Instance is protected from being started", f"Unset {START_PROTECTION} first"))

    async def _start(self, id: str, stateful: bool) -> None:
        if not stateful:
            await self.runner.start(id)
            return
        if not self._reports.expand_with_pending(id).status.stateful:
            message = lxd_message("Container has no existing state to restore", self._get(id).type)
            raise NodeError(with_remedy(message, "Start it with --stateless"))
        self.runner.require_checkpoints(self._get(id).type, "Failed to restore container state.")
        await self.runner.start(id, event="", stateful=True)

    async def stop(self, id: str, *, timeout: int = -1, force: bool = False, stateful: bool = False) -> None:
        """Stop an instance, and delete it if it is ephemeral.

        Args:
            timeout: Seconds to wait for a clean shutdown. -1 means no limit, and 0 is the same as `force`.
            force: Kill the instance. This also completes a pending clean stop and aborts a blocked start.
            stateful: Checkpoint the instance first. It keeps running if the checkpoint fails.
        """
        await self._stop(id, timeout, force or timeout == 0, stateful)
        self._check_stop_holds(id)

    def _check_stop_holds(self, id: str) -> None:
        """Raise NodeError if an instance is going to another member, which will not learn that it was stopped."""
        view = self._node.store.view()
        record = view.get(INSTANCES, id)
        if record and _is_due_to_run(expand(view, id)):
            if record.member != self._node.member:
                raise has_moved("Instance", record.name)
            self.check_not_failing_over(id)

    def _check_not_leaving(self, id: str) -> None:
        """Raise Unavailable if this host has stopped an instance for its own shutdown, and may still hand it over."""
        view = self._node.store.view()
        if self._node.shutdown.is_set() and is_protected(view, id) and _is_due_to_run(expand(view, id)):
            raise Unavailable(
                "The instance's host is shutting down. Repeat the command when the instance is running again"
            )

    async def _stop(self, id: str, timeout: int, force: bool, stateful: bool) -> None:
        if force and await self._abort_start(id):
            await self._stop_after_holder(id)
            return
        if self.restarts.is_restarting(id, self._exited.get(id)) or self.restarts.is_down(id):
            async with self.queued(id, Action.STOP):
                await self._stop_for_good(id, timeout, force)
            return
        if force and id in self._exited:
            await self._stop_reboot_loop(id)
            return
        if self.runner.live(id) is None:  # "Already stopped" would be misleading if it is about to run elsewhere.
            self._check_stop_holds(id)
            self._check_not_leaving(id)
        live = self._require_running(id, "The instance is already stopped")
        if stateful:
            self.runner.require_checkpoints(live.type, "Unable to checkpoint the container.")
        if force and self._node.locks.holder(id) is Action.STOP:
            self.check_not_failing_over(id)  # The new member may take over before this stop could be recorded.
            self.runner.transition(live, Event.REQUEST_STOP)  # The other operation may not have claimed it yet.
            await live.running.kill()
            await self._stop_after_holder(id)
            return
        if force and (self._may_stall(self._node.locks.holder(id)) or self.transfers.is_outgoing(id)):
            await self._kill_during_operation(id, live)
            return
        async with self.exclusive(id, Action.STOP):
            live = self._require_running(id, "The instance is already stopped")
            if stateful:
                await self.stop_stateful(id, live)
            else:
                await self._stop_running(id, live, timeout, force)
            await self._delete_ephemeral(id)

    def _may_stall(self, action: Action | None) -> bool:
        """Return whether the guest or a lost quorum can stall an action on a running instance."""
        if action and action.effect in (Effect.SETTINGS, Effect.SNAPSHOTS):
            return bool(self._node.log.status().missing)
        return action is not None and action.effect is Effect.READS_FILES

    async def _abort_start(self, id: str) -> bool:
        for driver in self.runner.drivers.values():  # The instance may have been deleted meanwhile.
            if (
                self._node.locks.holder(id) is Action.START
                and driver.checkpoints
                and driver.checkpoints.abort_restore(id)
            ):
                return True
            if self.runner.discovered.is_set() and await driver.abort_start(self._reports.name(id)):
                return True
        return False

    async def restart(self, id: str, *, timeout: int = -1, force: bool = False) -> None:
        """Stop an instance, cleanly or by force, and start it again.

        `timeout` and `force` have the same meaning as for `stop`. If the daemon crashes in between, the next daemon
        process starts the instance. An ephemeral instance is not deleted.
        """
        force = force or timeout == 0
        self._require_running(id, "The instance is already stopped")
        async with self.exclusive(id, Action.RESTART):
            live = self._require_running(id, "The instance is already stopped")  # Another request may have come first.
            if live.is_frozen and not force:
                raise NodeError("Instance is not running")
            preflight.check_restart(self._node, self.runner, self._get(id))
            self._check_start_protection(id)
            await self._stop_running(id, live, timeout, force, restarting=True)
            try:
                await self.runner.start(id, "instance-restarted")
            except Exception as error:
                power = "RUNNING" if isinstance(error, NoLease) else ""  # It then starts later, here or elsewhere.
                await self._reports.report(id, STOPPED, "instance-stopped", power=power)
                if not isinstance(error, HandingOver):  # The failover completes the restart.
                    raise

    @asynccontextmanager
    async def stopped(self, id: str, *, stateful: bool = False) -> AsyncIterator[None]:
        """Kill a running instance for the duration of the block, and start it again afterwards.

        The caller must hold the instance's lock. The power state stays RUNNING, so that the instance also starts after
        a crash or a failover. It starts even if the block fails, unless the block has called `restarts.give_up`.

        Args:
            stateful: Start from the checkpoint that the block provides, even if the instance was not running.
        """
        live = self.runner.live(id)
        if live is not None:
            await self.stop_temporarily(id, live, 0)
        elif stateful:
            self._check_start_protection(id)
        try:
            yield
        except Exception:
            if live is not None:
                with suppress(NodeError, DriverError, OSError):  # That error is recorded, and the first is raised.
                    await self._start_after_restore(id, stateful=False)
            raise
        if live is not None or stateful:
            await self._start_after_restore(id, stateful=stateful)

    async def _start_after_restore(self, id: str, *, stateful: bool) -> None:
        instance = self._reports.expand_with_pending(id)
        if instance.record.member == self._node.member and should_run(instance):
            async with self.restarts.due_start(id, "it did not start after the restore of a snapshot"):
                await self._start(id, stateful)

    async def record_temporary_stop(self, id: str) -> None:
        """Record that an instance is stopped but should run, if it has exited while the caller held its lock.

        The result is the same as after `stop_temporarily`. The caller starts the instance again.
        """
        if self._exited.pop(id, None) or self._reports.expand_with_pending(id).status.state != STOPPED:
            await self._reports.report(id, STOPPED, "instance-shutdown", power="RUNNING")

    async def stop_temporarily(self, id: str, live: InstanceHandle, timeout: int) -> None:
        """Shut down an instance that is to be started again, and kill it if that takes more than `timeout` seconds.

        The caller must hold the instance's lock. The power state stays RUNNING, and an ephemeral instance is kept.
        """
        with self.runner.claimed(live):
            event = await self.shut_down_or_kill(id, live, timeout)
        await self._reports.report(id, STOPPED, event, power="RUNNING")

    async def shut_down_or_kill(self, id: str, live: InstanceHandle, timeout: int) -> str:
        """Shut down an instance, or kill it after `timeout` seconds, and return the lifecycle event that applies."""
        if timeout:
            with suppress(NodeError), waiting_for_guest():
                await self.shut_down(id, live, timeout)
                return "instance-shutdown"
        await self._thaw(id, live)
        await live.running.kill()
        await live.ended.wait()
        return "instance-stopped"

    async def freeze(self, id: str) -> None:
        """Freeze all processes of a running instance."""
        async with self.exclusive(id, Action.FREEZE):
            live = self._require_running(id, lxd_message("The container isn't running", self._get(id).type))
            if live.is_frozen:
                raise NodeError(lxd_message("The container is already frozen", live.type))
            await live.running.freeze(True)
            await self._reports.report(id, FROZEN, "instance-paused")

    async def unfreeze(self, id: str) -> None:
        """Resume a frozen instance."""
        async with self.exclusive(id, Action.UNFREEZE):
            live = self._require_running(id, lxd_message("The container isn't running", self._get(id).type))
            if not live.is_frozen:
                raise NodeError(lxd_message("The container is already running", live.type))
            await self._thaw(id, live)

    async def _thaw(self, id: str, live: InstanceHandle) -> None:
        if live.is_frozen:
            await live.running.freeze(False)
            await self._reports.report(id, RUNNING, "instance-resumed")

    async def _stop_running(
        self, id: str, live: InstanceHandle, timeout: int, force: bool, *, restarting: bool = False
    ) -> None:
        """Stop a running instance and record its new state.

        Args:
            restarting: A start follows. Emit no event, and have the instance autostarted if the daemon dies first.

        Raises:
            NodeError: The clean shutdown timed out. The instance keeps running.
        """
        with self.runner.claimed(live):
            if not restarting:
                self.runner.transition(live, Event.STOP_FOR_GOOD)
            if force:
                await live.running.kill()
            else:
                await self.shut_down(id, live, timeout, restarting=restarting)
            await live.ended.wait()
        if restarting:
            await self._reports.report(id, STOPPED, power="RUNNING")
        else:
            await self._reports.report(id, STOPPED, "instance-stopped" if force else "instance-shutdown")

    async def _kill_during_operation(self, id: str, live: InstanceHandle) -> None:
        """Kill an instance while a long operation holds its lock.

        A running instance can stall a copy indefinitely. The snapshot, copy or backup in progress gets the files as
        they are after the kill.
        """
        self.transfers.cancel_outgoing(id)
        with self._node.locks.beside_holder(id):
            await self._stop_running(id, live, timeout=0, force=True)
        is_idle = trio.Event()
        self._node.jobs.start(_FINISH_STOP, id, self._finish_stop, id, is_idle)
        with trio.move_on_after(_LOCK_TIMEOUT):  # `lxc delete --force` deletes next, which needs the lock.
            await is_idle.wait()

    async def _finish_stop(self, id: str, done: trio.Event) -> None:
        """Finish a forced stop: wait for the instance's lock, then delete the instance if it is ephemeral."""
        try:
            async with self._node.locks.hold(id, Action.STOP):
                if self.runner.live(id) is None and self._is_here(id):
                    await self._delete_ephemeral(id)
        finally:
            done.set()

    async def stop_stateful(self, id: str, live: InstanceHandle, power: str = "") -> None:
        """Checkpoint and stop a locked instance. It keeps running if the checkpoint fails.

        Args:
            power: `RUNNING` if the instance is to be started again.
        """
        await self._thaw(id, live)
        with self.runner.claimed(live):
            async with self.runner.checkpoints(live.type).checkpointed(id, live, stop=True):
                pass
            await live.ended.wait()
        await self._reports.report(id, STOPPED, "instance-stopped", power=power, stateful=True)
        await self.runner.checkpoint_store.clear_intent(id)

    async def shut_down(self, id: str, live: InstanceHandle, timeout: int, *, restarting: bool = False) -> None:
        """Ask an instance to shut down cleanly, and wait until it has stopped.

        Args:
            restarting: The instance is meant to keep running. If it ignores the request, a later crash still counts as
                a crash.

        Raises:
            NodeError: The instance is still running after `timeout` seconds. A negative timeout means no limit.
        """
        if not restarting:
            self.runner.transition(live, Event.REQUEST_STOP)
        await self._thaw(id, live)
        with trio.move_on_after(timeout if timeout >= 0 else float("inf")):
            await live.running.shut_down()
            await live.ended.wait()
            return
        raise NodeError(
            with_remedy(
                'Failed shutting down instance, status is "Running": context deadline exceeded',
                "Use --force to kill it",
            )
        )

    async def _on_exit(self, id: str, live: InstanceHandle) -> None:
        """Handle an exit that no operation has claimed: a reboot, a shutdown from inside or a crash."""
        self._exited[id] = live
        if self._node.locks.holder(id):
            self._node.jobs.request(_REPORT_WAIT, id, self._report_waiting_crash, _LOCK_TIMEOUT)
        async with self._node.locks.hold(id, Action.START if live.run_state.is_rebooting else Action.STOP):
            if id in self._exited and self.runner.live(id) is None:  # See `record_temporary_stop`.
                await self._handle_exit(id, live)
            if self._exited.get(id) is live:  # Otherwise it has already exited again.
                del self._exited[id]

    async def _report_waiting_crash(self, id: str) -> None:
        """Record that an instance is down, if a long operation still keeps its crash from being handled."""
        ended = self._exited.get(id)
        holder = self._node.locks.holder(id)
        if not ended or not holder or holder.effect is Effect.POWER or self.runner.live(id):
            return
        facts = self.restarts.facts(ended)
        step, reason = after_exit(facts)
        recorded = failure_of(self._node.store.view(), self._get(id))
        if step in (Next.RESTART, Next.STAY_DOWN) and not (recorded and is_looping(recorded)):
            failure = self.restarts.failure(id, f"{reason}, and is busy with a {holder.text} operation", facts.exit)
            await self._reports.report_failure(id, failure)

    async def _handle_exit(self, id: str, live: InstanceHandle) -> None:
        name = live.running.name
        facts = self.restarts.facts(live)
        if not facts.is_fenced and id in self._lease.listed() and self._node.store.view().get(STATUS, id):
            pool_failure = await self.pool_failure(id)
            facts = replace(self.restarts.facts(live), pool_failure=pool_failure)
        step, reason = after_exit(facts)
        if step is Next.REBOOT:
            try:
                await self.runner.start(id, "instance-restarted", is_reboot=True)
                logger.info("instance has rebooted", instance=name)
                return
            except NoLease:
                logger.warning(
                    "protected instance has rebooted, and starts when the cluster confirms that this member may run it",
                    instance=name,
                )
                await self._reports.report(id, STOPPED, "instance-shutdown", power="RUNNING")
                return
            except Exception as error:  # Never crash the daemon.
                logger.error("failed to restart instance after its reboot", instance=name, exc_info=error)
                facts = replace(self.restarts.facts(live), exit=Exit("crash"))
                step = after_exit(facts)[0]
                reason = f"it did not start after its reboot: {error_message(error)}"
        await self._follow_exit(id, name, step, reason, facts.exit)

    async def _follow_exit(self, id: str, name: str, step: Next, reason: str, ended: Exit) -> None:
        """Carry out what follows an exit, other than a reboot."""
        if step is Next.AWAIT_FAILOVER:
            logger.warning("instance has stopped, and waits for failover", instance=name, reason=reason)
            if record := self._node.store.view().get(INSTANCES, id):
                await self.runner.end_one_offs(partial(one_offs.is_beside, record))
            await self._reports.report(id, STOPPED, "instance-stopped", power="RUNNING")
        elif step is Next.AWAIT_MOVE:
            await self._reports.report(id, STOPPED, "instance-shutdown", power="RUNNING")
            if id in self._lease.listed():
                self._lease.start_later(id)
        elif step is Next.RESTART:
            logger.warning("instance stopped by itself, and will be restarted", instance=name, reason=reason)
            await self.restarts.schedule(id, self.restarts.failure(id, reason, ended), "instance-shutdown")
        else:
            logger.info("instance stopped by itself", instance=name, reason=reason)
            failure = self.restarts.failure(id, reason, ended) if step is Next.STAY_DOWN else None
            await self._reports.report(id, STOPPED, "instance-shutdown", failure=failure)
            try:
                await self._delete_ephemeral(id)
            except Exception as error:  # Never crash the daemon. The next daemon process retries.
                logger.error("failed to delete ephemeral instance", instance=name, exc_info=error)

    async def _stop_after_holder(self, id: str) -> None:
        """Complete a forced stop that has interrupted another operation, which may have meant the instance to run."""
        async with self._node.locks.hold(id, Action.STOP):
            if self._is_here(id):
                await self._stop_for_good(id, timeout=0, force=True)

    async def _stop_for_good(self, id: str, timeout: int, force: bool) -> None:
        """Stop a locked instance if it runs, and cancel every start that is planned for it."""
        if live := self.runner.live(id):
            self.restarts.cancel(id)
            await self._stop_running(id, live, timeout, force)
            await self._delete_ephemeral(id)
        elif ended := self._exited.get(id):  # Its exit is handled next.
            self.runner.transition(ended, Event.DISMISS)
            await self._reports.report(id, STOPPED)
        else:
            await self.restarts.leave_stopped(id)
            if self._is_here(id) and _is_due_to_run(self._reports.expand_with_pending(id)):
                await self._reports.report_stays_stopped(id)
                await self._delete_ephemeral(id)

    async def _stop_reboot_loop(self, id: str) -> None:
        """Force-stop a rebooting instance.

        In a fast reboot loop, it runs too briefly for a normal stop to catch it.
        """
        while (ended := self._exited.get(id)) is not None:
            self.runner.transition(ended, Event.DISMISS)
            async with self._node.locks.hold(id, Action.STOP):
                if (live := self.runner.live(id)) is not None:
                    await self._stop_running(id, live, timeout=0, force=True)
                    await self._delete_ephemeral(id)

    # Helpers

    async def pool_failure(self, id: str) -> str:
        """Check the pools that an instance uses, and describe the failure of one. Return "" if all are healthy."""
        pools = sorted(pools_of(self._get(id)))
        failures = await self._storage.health.check()
        return next((failures[pool] for pool in pools if pool in failures), "")

    async def _apply(self, id: str, old: Expanded) -> None:
        await self.runner.apply_locked(id)
        new = self._get(id)
        await self._networks.write_static_leases(new)
        sizes = root_size if old.type == CONTAINER else vm_disks.sizes
        if sizes(old) != sizes(new):  # Last, because a virtual machine's disk cannot shrink again.
            async with Rollback() as undo:
                undo.add("restore the previous size", self.root_volumes.apply_quota, old)
                await self.root_volumes.resize(id)

    async def delete_records(self, id: str) -> None:
        """Delete an instance's database records after its data has been removed."""
        view = self._node.store.view()
        pieces = list(batched_deletions(view, id, partial(db.delete_records, id=id)))
        if view.get(TRASH, id):  # A retry after a lost quorum may find the instance restored under the same ID.
            pieces = [partial(_unless_restored, id, view.get(INSTANCES, id), piece) for piece in pieces]
        await self._node.delete_records_in_batches(pieces, f"delete record of instance {self._reports.name(id)}")

    def _get(self, id: str) -> Expanded:
        return expand(self._node.store.view(), id)

    def _is_here(self, id: str) -> bool:
        record = self._node.store.view().get(INSTANCES, id)
        return record is not None and record.member == self._node.member

    def _require_running(self, id: str, message: str) -> InstanceHandle:
        live = self.runner.live(id)
        if live is None:
            raise NodeError(message)
        return live

    @asynccontextmanager
    async def exclusive(
        self, id: str, action: Action, volumes: Collection[str] = (), others: Collection[str] = ()
    ) -> AsyncIterator[Instance]:
        """Lock an instance as `locked` does, but fail instead of queueing if another operation holds the lock.

        Args:
            volumes: IDs of custom volumes to lock together with the instance, as by `VolumeSnapshots.locked`. This
                waits for their locks, and leaves the instance unlocked meanwhile.
            others: IDs of further instances to lock in the same way.
        """
        ids = [id, *others]
        name = self._get(id).qualified_name
        for instance_id in ids:
            await self._check_idle(instance_id, action)
        may_wait = bool(volumes or others)
        patience = None if may_wait else _LOCK_TIMEOUT  # The check above misses an operation that is still queued.
        lock = locked(self._node, id, action, others=others, volumes=volumes, patience=patience, name=name)
        async with AsyncExitStack() as stack:
            with interruptible() if may_wait else nullcontext():  # A backup can hold a volume's lock for long.
                record = await stack.enter_async_context(lock)
            for instance_id in ids:
                self._check_available(instance_id, action)
            if volumes:
                await self._storage.volumes.snapshots.prepare_locked(volumes, action)
            for instance_id in ids:
                await self.renames.retry_rollback(instance_id)
            yield record

    async def _check_idle(self, id: str, action: Action) -> None:
        """Raise NodeError if an instance is busy, after waiting for work that its clients cannot foresee."""
        await self._wait_for_recovery(id, action)
        with trio.move_on_after(_SCHEDULED_WAIT_TIMEOUT):
            # No client has asked for a scheduled snapshot or for the cleanup after an exit or a transfer, so none
            # expects "busy". `lxc move` deletes the instance as soon as the other server has it.
            while (
                (holder := self._node.locks.other_holder(id)) in _BACKGROUND_ACTIONS
                or (holder is Action.STOP and id in self._exited)
                or (holder is Action.MIGRATE and id in self.transfers.delivered)
                or self._looks_finished(id, holder)
            ):
                async with self._node.locks.hold(id, action):
                    pass
        if (holder := self._node.locks.other_holder(id)) is not None:
            raise instance_busy(holder.text)
        check_lockable(self._node, id, action)  # Also before the lock, which aborts a backup of the instance.
        self._check_available(id, action)

    async def _wait_for_recovery(self, id: str, action: Action) -> None:
        """Keep an action from overtaking crash recovery. Stops and most starts must also work without quorum."""
        if action.effect not in (Effect.POWER, Effect.FREEZER):
            await self._node.wait_until_ready()
        elif action in (Action.START, Action.RESTART):
            await wait_for_recovery(self._node, id)

    def _check_available(self, id: str, action: Action) -> None:
        """Raise NodeError if work that does not hold an instance's lock rules an action out."""
        if action.effect not in (Effect.POWER, Effect.FREEZER):
            self.check_not_pinned(id)
        if action not in (Action.START, Action.STOP):
            self.check_not_failing_over(id)

    def _looks_finished(self, id: str, action: Action | None) -> bool:
        """Return whether clients already see the state that a start or stop leads to, and may act on it."""
        live = self.runner.live(id)
        if live is None or not live.running.alive:
            return action is Action.STOP
        return action in (Action.START, Action.RESTART) and not live.run_state.is_claimed

    @asynccontextmanager
    async def queued(self, id: str, action: Action, others: Collection[str] = ()) -> AsyncIterator[Instance]:
        """Lock an instance for a short operation as `locked` does, waiting for the current holder to finish.

        Raises:
            NodeError: A long operation still holds the lock after `_LOCK_TIMEOUT` seconds.
        """
        await self._wait_for_recovery(id, action)
        async with locked(self._node, id, action, others=others, patience=_LOCK_TIMEOUT) as record:
            yield record

    def check_not_failing_over(self, id: str) -> None:
        """Raise NodeError if a failover of an instance is pending.

        A change made now could miss the instance's last replication, and be lost.
        """
        if self._lease.is_handing_over(id):
            raise instance_busy("failover")

    def check_not_pinned(self, id: str) -> None:
        """Raise NodeError if an operation, such as an export, is reading an instance's snapshots."""
        if (reader := self._node.locks.pinned_by(id)) is not None:
            raise instance_busy(reader.text)


def _is_due_to_run(instance: Expanded) -> bool:
    """Return whether an instance's records make a failover, a move or the end of an evacuation start it."""
    return should_run(instance) or bool(instance.status.stopped_for)


def _unless_restored(id: str, deleted: Instance | None, func: Callable[[Tx], None], tx: Tx) -> None:
    """Run a transaction function only if an instance still has the record with which it went to the trash."""
    record = tx.get(INSTANCES, id)
    if record and deleted and all(getattr(record, key) == getattr(deleted, key) for key in _DELETION_FIELDS):
        func(tx)
