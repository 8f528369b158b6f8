"""Create, restore, delete and expire the snapshots of this member's custom volumes.

Every operation holds the volume's lock. A snapshot that is not in the `created` phase when the lock is acquired was
therefore left by a failed operation.

On the host, a snapshot is named by its record's ID. With LXD's `VOLUME/SNAP`, a rename would be one interruptible step
per snapshot. A restore that fails after it may have changed the volume stays pending, and no instance starts with that
volume. Other snapshots can then be deleted to free space, or restored instead.
"""

import time
import uuid
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from contextlib import asynccontextmanager, suppress
from datetime import UTC, datetime
from functools import partial

import msgspec

from lxdnode.drivers.config import parse_size
from lxdnode.drivers.cpu_work import compute
from lxdnode.drivers.errors import DriverError, RestoreRefused
from lxdnode.drivers.rollback import Rollback
from lxdnode.drivers.storage import keys
from lxdnode.drivers.storage.base import Driver
from lxdnode.drivers.storage.snapshot_keys import DEFAULT_PATTERN, local_zone, snapshot_name
from lxdnode.node.errors import NodeError, NotFound, TooLarge, volume_failing_over
from lxdnode.node.machinery.local_state import LocalState, StateKind, log_recovery_errors
from lxdnode.node.machinery.lock_order import Rank
from lxdnode.node.machinery.locks import Action
from lxdnode.node.machinery.work_queue import JobKind
from lxdnode.node.projects import trash
from lxdnode.node.records.deletions import RecordedReason
from lxdnode.node.records.failover import is_volume_handed_over, takeover_of
from lxdnode.node.records.storage import (
    POOLS,
    VOLUME_SNAPSHOTS,
    VOLUMES,
    Volume,
    VolumeSnapshot,
    to_driver_snapshot,
    to_driver_volume,
)
from lxdnode.node.state import Node
from lxdnode.node.storage import deletions, locking, snapshots_db, volumes_db
from lxdnode.node.storage.deletions import Expired, Reason, Requested, Scratch
from lxdnode.node.storage.pools import Pools, apply_size
from lxdnode.node.store.tables import Tx, View

CheckIdle = Callable[[str], None]
"""Callable that raises NodeError if a running or starting instance uses the volume with the given ID."""


class ShiftIntent(msgspec.Struct):
    """Local record of an unfinished change of file owners to a new ID map, so that it can be completed after a crash.

    The record is keyed by container or volume ID.

    Attributes:
        old: Previous ID map, encoded as in the database.
        new: Target ID map, in the same encoding.
        read_only: IDs of the read-only subvolumes that were made writable for the shift.
    """

    old: str
    new: str
    read_only: list[int] = []


class RestoreIntent(msgspec.Struct):
    """Local record of an unfinished restore of a custom volume from a snapshot, for completing it after a crash.

    Such a restore is also the last step of a refresh.

    Attributes:
        snapshot: ID of the snapshot to restore.
        gained: IDs of the snapshots that a refresh adds.
        lost: IDs of the snapshots that a refresh deletes.
        must_finish: The restore stays pending even if the driver refuses it. Either an attempt may have changed the
            files, or the volume is being restored together with an instance or other volumes.
        requestor: Who has asked for the restore, or "".
    """

    snapshot: str
    gained: list[str] = []
    lost: list[str] = []
    must_finish: bool = False
    requestor: str = ""


SHIFTS = StateKind("volumes", ShiftIntent)
_RESTORES = StateKind("volume-restores", RestoreIntent)
"""Kinds of intent records, keyed by volume ID: for a UID/GID shift, and for a restore."""
FILE_INTENTS = (SHIFTS, _RESTORES)
_FINISH_DELETIONS = JobKind("finish a deletion in", VOLUMES.name)


def is_being_restored(local_state: LocalState, id: str) -> bool:
    """Return whether a volume has an unfinished restore, so that its files may be inconsistent."""
    return local_state.get(_RESTORES, id) is not None


def has_intents(local_state: LocalState, id: str) -> bool:
    """Return whether there is unfinished work on the files of a volume."""
    return any(id in local_state.names(kind) for kind in FILE_INTENTS)


async def drop_intents(local_state: LocalState, id: str) -> None:
    """Forget the unfinished work on a volume that another member has taken over."""
    for kind in FILE_INTENTS:
        await local_state.delete(kind, id)


def check_no_pending_shift(local_state: LocalState, id: str, volume: Volume) -> None:
    """Raise NodeError if a UID/GID shift of a custom volume was interrupted.

    Only the local intent record shows that file ownership differs from the database, so a copy or another member would
    not know.
    """
    if id in local_state.names(SHIFTS):
        raise NodeError(
            f"A UID/GID shift of the files in volume '{volume.name}' was interrupted, so some files have the wrong "
            "owner. If this error persists after a minute, complete the shift by starting a container that uses the "
            "volume on the volume's member. Alternatively, restore a snapshot"
        )


class VolumeSnapshots:
    """Manager for the snapshots of custom volumes on this member.

    Methods take volume IDs, and raise NodeError, or DriverError if a host operation fails.
    """

    def __init__(self, node: Node, pools: Pools) -> None:
        self._node = node
        self._pools = pools

    @asynccontextmanager
    async def locked(
        self, id: str, action: Action, *, consistent: bool = True, name: str = ""
    ) -> AsyncIterator[tuple[Driver, Volume]]:
        """Lock a volume as `locking.locked` does, prepare it for work on its files, and yield its driver and record.

        Args:
            consistent: The files must be consistent. An interrupted restore is completed first, and an interrupted
                UID/GID shift raises NodeError.
        """
        await self._node.wait_until_ready()
        async with locking.locked(self._node, id, action, name=name):
            await self.prepare_locked([id], action, consistent=consistent)
            yield self._find(id)

    async def prepare_locked(self, ids: Iterable[str], action: Action, *, consistent: bool = True) -> None:
        """Prepare volumes that the caller has already locked for work on their files.

        With `consistent`, an interrupted restore is completed first, as in `locked`.
        """
        for id in ids:
            volumes_db.check_not_reserved(self._find(id)[1])
            if action is not Action.REPLICATE and is_volume_handed_over(self._node.store.view(), id):
                raise volume_failing_over(self._find(id)[1].name)
            if consistent:
                await self._finish_restore(id, self._requestor)
                check_no_pending_shift(self._node.local_state, id, self._find(id)[1])

    def _find(self, id: str) -> tuple[Driver, Volume]:
        pool, volume = volumes_db.locate_on_member(self._node.store.view(), id, self._node.member)
        return self._pools.driver(pool), volume

    async def create(self, id: str, name: str, expires_at: float | None, requestor: str) -> str:
        """Create a snapshot of a custom volume, and return its name.

        Args:
            name: Snapshot name, or "" to follow the volume's `snapshots.pattern`.
            expires_at: A Unix time, 0 for never, or None to follow the volume's `snapshots.expiry`.
        """
        async with self.locked(id, Action.SNAPSHOT) as (driver, volume), Rollback() as undo:
            view, fresh = self._node.store.view(), str(uuid.uuid4())
            name = name or await _next_name(view, id, volume)
            snapshots_db.check_name_available(view, id, name)
            undo.add("remove the snapshot", self.delete_incomplete, id)
            await self.reserve(id, {fresh: _snapshot_of(volume, name, expires_at)}, requestor)
            await driver.copy_volume(
                to_driver_volume(volume), to_driver_snapshot(fresh, volume.config, volume.content_type)
            )
            confirm = partial(snapshots_db.update, volume=id, ids=[fresh], phase="created")
            await self._transact(requestor, f"snapshot volume {volume.name}/{name}", confirm, undo)
        await self._node.watermark.advance()  # Crash recovery from an older database state would delete the snapshot.
        return name

    async def reserve(self, id: str, snapshots: Mapping[str, VolumeSnapshot], requestor: str) -> None:
        """Insert pending snapshot records before their data is created. The caller must hold the volume's lock."""
        if snapshots:
            request = f"begin snapshots of volume {self._find(id)[1].name}"
            await self._transact(requestor, request, lambda tx: snapshots_db.reserve(tx, id, snapshots))

    async def rename(self, id: str, name: str, new: str, requestor: str) -> None:
        """Rename a snapshot of a custom volume."""
        async with self.locked(id, Action.RENAME_SNAPSHOT) as (_driver, volume):
            request = f"rename snapshot of volume {volume.name}/{name}"
            await self._transact(requestor, request, lambda tx: snapshots_db.rename(tx, id, name, new))

    async def delete(self, id: str, name: str, requestor: str, reason: RecordedReason | None = None) -> None:
        """Delete a snapshot of a custom volume. `reason` says why, unless `requestor` has asked for that."""

        def mark_deleting(tx: Tx) -> None:
            snapshot, _record = snapshots_db.find(tx, id, name)
            if snapshot in self._needed_for_restore(id):
                raise NodeError(
                    f"Snapshot '{name}' is being restored: let the restore finish, or restore another snapshot"
                )
            snapshots_db.mark_deleting(tx, id, [snapshot], reason or Requested(requestor))

        async with self.locked(id, Action.DELETE_SNAPSHOT, consistent=False) as (driver, volume):
            await driver.check_delete([to_driver_snapshot(snapshots_db.find(self._node.store.view(), id, name)[0])])
            await self._transact(requestor, f"delete snapshot of volume {volume.name}/{name}", mark_deleting)
            await self.delete_incomplete(id)

    async def restore(self, id: str, name: str, check_idle: CheckIdle, requestor: str) -> None:
        """Restore a custom volume from a snapshot. No running instance may be using the volume."""
        check_idle(id)  # Before the lock, which aborts a backup of the volume.
        async with self.locked(id, Action.RESTORE, consistent=False):
            snapshot, _record = snapshots_db.find(self._node.store.view(), id, name)
            await self.restore_locked(id, RestoreIntent(snapshot), check_idle, requestor)

    async def restore_locked(self, id: str, restore: RestoreIntent, check_idle: CheckIdle, requestor: str) -> None:
        """Restore a custom volume from a snapshot. The caller must hold the volume's lock.

        Instances cannot start with the volume until the restore completes.
        """
        await self.check_restore(id, restore, check_idle)
        if superseded := self._node.local_state.get(_RESTORES, id):
            restore = msgspec.structs.replace(restore, must_finish=superseded.must_finish)
        await self.decide_restore(id, msgspec.structs.replace(restore, requestor=requestor))
        await self._finish_restore(id, requestor)

    async def check_restore(self, id: str, restore: RestoreIntent, check_idle: CheckIdle) -> None:
        """Raise NodeError or DriverError if a locked volume cannot be restored from a snapshot."""
        (driver, volume), files = self._find(id), to_driver_snapshot(restore.snapshot)
        if not await driver.has_volume(files):
            raise NodeError(f"The snapshot's data is missing from {driver.location(files)}")
        disk = await driver.disk_size(files) if volume.is_block else 0
        size = 0 if volume.is_block else parse_size(volume.config.get("size", ""))
        await driver.check_restore(files, to_driver_volume(volume), size, list(map(to_driver_snapshot, restore.lost)))
        await self._pools.disk_limit(driver.pool, volume.project).check_fits(files, size, volume.name)
        self._node.store.check_quorum()
        check_idle(id)
        try:
            self._node.store.dry_run(partial(_record_restore, id=id, restore=restore, disk=disk))
        except TooLarge as error:
            advice = (
                "delete the snapshots that the source does not have"
                if restore.lost
                else "shorten keys and descriptions"
            )
            raise TooLarge(f"{error}: {advice} first") from None

    async def decide_restore(self, id: str, restore: RestoreIntent) -> None:
        """Commit to a restore that has passed `check_restore`, by recording it on disk.

        `clean_up` then carries the restore out, even after a crash.
        """
        await self._node.local_state.put(_RESTORES, id, restore)

    async def _finish_restore(self, id: str, requestor: str) -> None:
        """Carry out a volume's pending restore, if it has one.

        The intent record is kept until the files are restored and the database is updated.
        """
        if (restore := self._node.local_state.get(_RESTORES, id)) is None:
            return
        try:
            await self._restore(id, restore, requestor)
        except (DriverError, NotFound):
            await self._node.local_state.delete(_RESTORES, id)
            raise
        await self._node.local_state.delete(_RESTORES, id)

    async def _restore(self, id: str, restore: RestoreIntent, requestor: str) -> None:
        driver, volume = self._find(id)
        _restore_source(self._node.store.view(), id, restore)  # For validation only.
        files = to_driver_snapshot(restore.snapshot)
        reason = Requested(restore.requestor)
        record_change = partial(
            self._node.local_state.put, _RESTORES, id, msgspec.structs.replace(restore, must_finish=True)
        )
        try:
            await deletions.restore_volume(driver, files, to_driver_volume(volume), reason, record_change)
        except DriverError as error:
            if isinstance(error, RestoreRefused) and not restore.must_finish:
                raise
            raise NodeError(
                f"Volume '{volume.name}' may be partly restored and cannot be used until a restore succeeds. "
                f"The restore is retried every minute: {error}"
            ) from error
        await self._node.local_state.delete(SHIFTS, id)
        disk = await driver.disk_size(to_driver_volume(volume)) if volume.is_block else 0
        write = partial(_record_restore, id=id, restore=restore, disk=disk)
        await self._transact(requestor, f"restore volume {volume.name}", write)
        await apply_size(driver, volume)

    async def delete_incomplete(self, id: str) -> None:
        """Delete a volume's partly created and partly deleted snapshots. The caller must hold its lock."""
        with self._node.jobs.retry_on_error(_FINISH_DELETIONS, id, self._finish_deletions):
            await self._remove(id, lambda snapshot: snapshot.phase != "created", Scratch())

    def resume_deletions(self, id: str) -> None:
        """Resume the deletions of a volume's snapshots that a crash, or a move to this member, has left unfinished."""
        if self._has_incomplete(id):
            self._node.jobs.request(_FINISH_DELETIONS, id, self._finish_deletions)

    async def _finish_deletions(self, id: str) -> None:
        await self._node.ready.wait()  # Crash recovery may still need a pending snapshot.
        async with self._node.locks.hold_briefly(id, Rank.VOLUME):
            if self._has_incomplete(id):
                await self._node.store.confirm()  # The snapshots or their volume may have changed hands.
            if self._has_incomplete(id):
                await self.delete_incomplete(id)

    def _has_incomplete(self, id: str) -> bool:
        """Return whether a complete volume of this member has partly created or partly deleted snapshots."""
        view = self._node.store.view()
        if any(snapshot.phase != "created" for _id, snapshot in view.all(VOLUME_SNAPSHOTS, id)):
            with suppress(NotFound):
                return volumes_db.locate_on_member(view, id, self._node.member)[1].phase == "created"
        return False

    async def remove_all(self, id: str, reason: Reason) -> None:
        """Delete a volume's snapshots, except those that go to the trash with it. The caller must hold its lock."""
        await self._node.local_state.delete(_RESTORES, id)
        is_kept = trash.keeping(self._node.store.view(), id) is not None
        await self._remove(id, lambda snapshot: not is_kept or snapshot.phase != "created", reason)

    def _needed_for_restore(self, id: str) -> set[str]:
        """Return the IDs of the snapshots that a volume's unfinished restore depends on."""
        restore = self._node.local_state.get(_RESTORES, id)
        return {restore.snapshot, *restore.gained} if restore else set()

    async def _remove(self, id: str, should_delete: Callable[[VolumeSnapshot], bool], reason: Reason) -> None:
        """Delete some snapshots of a volume. `reason` is for the snapshots that have no recorded reason."""
        view, needed = self._node.store.view(), self._needed_for_restore(id)
        for snapshot_id, snapshot in view.all(VOLUME_SNAPSHOTS, id):
            if should_delete(snapshot) and snapshot_id not in needed:
                pool, volume = volumes_db.locate(view, id)
                files = to_driver_snapshot(snapshot_id)
                await deletions.delete_volume(self._pools.driver(pool), files, snapshot.deletion or reason)
                forget = partial(snapshots_db.delete_record, volume=id, id=snapshot_id, member=self._node.member)
                await self._transact(
                    self._requestor, f"delete snapshot record of volume {volume.name}/{snapshot.name}", forget
                )

    async def recover_and_expire(self) -> None:
        """Complete interrupted restores, and delete snapshots that have expired or were left by failed operations.

        Volumes that are locked or failing over are skipped until the next call.
        """
        for id in sorted({*self._node.local_state.names(_RESTORES), *self._volumes_needing_cleanup()}):
            if self._node.locks.other_holder(id) or takeover_of(self._node.store.view(), id):
                continue
            with log_recovery_errors(volume=id):
                await self.clean_up(id)

    async def clean_up(self, id: str) -> None:
        """Complete a volume's interrupted restore, and delete its expired and incomplete snapshots."""
        try:
            await self._clean_up(id)
        except NotFound:  # The volume has left this member, so its restore can never be completed.
            await self._node.local_state.delete(_RESTORES, id)
            raise

    async def _clean_up(self, id: str) -> None:
        async with locking.locked(self._node, id, Action.SCHEDULED):  # An expiry must not abort a backup.
            if is_being_restored(self._node.local_state, id):
                async with locking.locked(self._node, id, Action.RESTORE):
                    await self._finish_restore(id, self._requestor)
            # One transaction each: together they may be too large.
            for snapshot in _due(self._node.store.view(), id):
                mark_deleting = partial(self._mark_deleting_if_due, id=id, snapshot=snapshot)
                await self._transact(self._requestor, "expire volume snapshot", mark_deleting)
            await self.delete_incomplete(id)

    def _volumes_needing_cleanup(self) -> list[str]:
        view = self._node.store.view()
        volumes = (pair for pool_id, _pool in view.all(POOLS) for pair in volumes_db.all_volumes(view, pool_id))
        local_ids = (id for id, volume in volumes if volume.member == self._node.member)
        return [id for id in local_ids if _due(view, id)]

    def _mark_deleting_if_due(self, tx: Tx, id: str, snapshot: str) -> None:
        """Mark a custom volume snapshot for deletion if it has expired or was left incomplete.

        This is checked in the transaction, because this member may not know yet of a new expiry time.
        """
        if (record := tx.get(VOLUME_SNAPSHOTS, snapshot, id)) and _is_due_for_deletion(record):
            reason = Expired("its expiry date") if record.phase == "created" else Scratch()
            snapshots_db.mark_deleting(tx, id, [snapshot], record.deletion or reason)

    @property
    def _requestor(self) -> str:
        return f"member:{self._node.member}"

    async def _transact(
        self, requestor: str, request: str, rule: Callable[[Tx], None], undo: Rollback | None = None
    ) -> None:
        await self._node.store.transact(rule, requestor=requestor, request=request, undo=undo, pure=True)


def _restore_source(view: View, id: str, restore: RestoreIntent) -> VolumeSnapshot:
    """Return the record of the snapshot that a volume is being restored from, or raise NotFound."""
    if (snapshot := view.get(VOLUME_SNAPSHOTS, restore.snapshot, id)) is None:
        raise NotFound(f"Cannot restore volume '{volumes_db.locate(view, id)[1].name}': the snapshot no longer exists")
    return snapshot


def _record_restore(tx: Tx, id: str, restore: RestoreIntent, disk: int) -> None:
    snapshots_db.record_restore(tx, id, _restore_source(tx, id, restore), disk)
    snapshots_db.update(tx, id, restore.gained, phase="created")
    left = [snapshot for snapshot in restore.lost if tx.get(VOLUME_SNAPSHOTS, snapshot, id)]
    snapshots_db.mark_deleting(tx, id, left, Requested(restore.requestor))


async def _next_name(view: View, id: str, volume: Volume) -> str:
    existing = {snapshot.name for snapshot in snapshots_db.list_snapshots(view, id).values()}
    pattern, now = volume.config.get("snapshots.pattern") or DEFAULT_PATTERN, datetime.now(local_zone())
    try:
        return await compute(snapshot_name, pattern, now, existing)
    except ValueError as error:
        raise NodeError(str(error)) from None


def _snapshot_of(volume: Volume, name: str, expires_at: float | None) -> VolumeSnapshot:
    now = datetime.now(UTC)
    if expires_at is None:
        expires_at = keys.expiry_time(volume.config.get("snapshots.expiry", ""), now)
    return VolumeSnapshot(
        name=name,
        description=volume.description,
        config=volume.config,
        created_at=now.timestamp(),
        expires_at=expires_at,
    )


def _due(view: View, volume: str) -> list[str]:
    return [id for id, snapshot in view.all(VOLUME_SNAPSHOTS, volume) if _is_due_for_deletion(snapshot)]


def _is_due_for_deletion(snapshot: VolumeSnapshot) -> bool:
    return snapshot.phase != "created" or 0 < snapshot.expires_at <= time.time()
