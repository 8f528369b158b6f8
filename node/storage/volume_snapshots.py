"""Create, restore, delete and expire the snapshots of this member's custom volumes.

Every operation holds the volume's lock. A snapshot that is not in the `created` phase when the lock is acquired was
therefore left by a failed operation.
"""

import time
import uuid
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from functools import partial

import msgspec
import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage import block, keys
from lxdnode.drivers.storage.base import Driver
from lxdnode.drivers.undo import Undo
from lxdnode.node.durable import Notes, left_work
from lxdnode.node.errors import NodeError, NotFound, TooLarge
from lxdnode.node.node import Node
from lxdnode.node.storage import snapshot_rules, volume_rules
from lxdnode.node.storage.pools import Pools
from lxdnode.node.storage.records import POOLS, VOLUME_SNAPSHOTS, Volume, VolumeSnapshot, on_host, snapshot_on_host
from lxdnode.node.storage.sizes import apply_size
from lxdnode.node.store.documents import Draft, View
from lxdnode.raft.log import Log

SHIFTS, _RESTORES = "volumes", "volume-restores"
"""Kinds of intent records, keyed by volume ID: for a UID/GID shift, and for a restore."""
_LOOK = 60.0
"""Seconds between checks for expired snapshots, as in LXD."""
CheckIdle = Callable[[str], None]
"""Callable that raises NodeError if a running or starting container uses the volume with the given ID."""


class Restore(msgspec.Struct):
    """Intent record for restoring a custom volume from a snapshot, which is also the last step of a refresh.

    Attributes:
        snapshot: ID of the snapshot to restore.
        gained: IDs of the snapshots that a refresh adds.
        lost: IDs of the snapshots that a refresh deletes.
    """

    snapshot: str
    gained: list[str] = []
    lost: list[str] = []


def is_being_restored(notes: Notes, id: str) -> bool:
    """Return whether a volume has an unfinished restore, so that its files may be inconsistent."""
    return notes.get(_RESTORES, id, Restore) is not None


def check_owners(notes: Notes, id: str, volume: Volume) -> None:
    """Raise NodeError if a UID/GID shift of a custom volume was interrupted.

    Only the local intent record shows that file ownership differs from the database, so a copy or another member would
    not know.
    """
    if id in notes.names(SHIFTS):
        raise NodeError(
            f"A UID/GID shift of the files in volume '{volume.name}' was interrupted. Start a container that "
            "uses the volume on its member to complete the shift, or restore a snapshot"
        )


class VolumeSnapshots:
    """Manager for the snapshots of custom volumes on this member.

    Methods take volume IDs, and raise NodeError, or DriverError if a host operation fails.
    """

    def __init__(self, node: Node, pools: Pools) -> None:
        self._node = node
        self._pools = pools

    @asynccontextmanager
    async def held(self, id: str, work: str, *, whole: bool = True) -> AsyncIterator[tuple[Driver, Volume]]:
        """Lock a volume on this member for the block, and yield its driver and record.

        Args:
            whole: The files must be consistent. An interrupted restore is completed first, and an interrupted UID/GID
                shift raises NodeError.
        """
        await self._node.until_ready()
        async with self._node.locks.hold(id, work):
            if whole:
                await self._finish_restore(id, self._author)
                check_owners(self._node.notes, id, self._find(id)[1])
            yield self._find(id)

    def _find(self, id: str) -> tuple[Driver, Volume]:
        pool, volume = volume_rules.locate_own(self._node.store.view(), id, self._node.member)
        return self._pools.driver(pool), volume

    async def create(self, id: str, name: str, expires_at: float | None, author: str) -> None:
        """Create a snapshot of a custom volume.

        Args:
            name: Snapshot name, or "" for the next `snapN`.
            expires_at: A Unix time, 0 for never, or None to follow the volume's `snapshots.expiry`.
        """
        async with self.held(id, "snapshot") as (driver, volume), Undo() as undo:
            view, fresh = self._node.store.view(), str(uuid.uuid4())
            name = name or snapshot_rules.name_after(one.name for one in snapshot_rules.all_of(view, id).values())
            snapshot_rules.check_free(view, id, name)
            undo.add("remove the snapshot", self.tidy, id)
            await self.reserve(id, {fresh: _snapshot_of(volume, name, expires_at)}, author)
            await driver.copy_volume(on_host(volume), snapshot_on_host(fresh, volume.config))
            confirm = partial(snapshot_rules.change, volume=id, ids=[fresh], phase="created")
            await self._write(author, f"snapshot volume {volume.name}/{name}", confirm, undo)
        await self._node.bookmark.move()  # Crash recovery from an older database state would delete the snapshot.

    async def reserve(self, id: str, snapshots: Mapping[str, VolumeSnapshot], author: str) -> None:
        """Insert pending snapshot records before their data is created. The caller must hold the volume's lock."""
        if snapshots:
            request = f"begin snapshots of volume {self._find(id)[1].name}"
            await self._write(author, request, lambda draft: snapshot_rules.reserve(draft, id, snapshots))

    async def rename(self, id: str, name: str, new: str, author: str) -> None:
        """Rename a snapshot of a custom volume."""
        async with self.held(id, "rename a snapshot") as (_driver, volume):
            request = f"rename snapshot of volume {volume.name}/{name}"
            await self._write(author, request, lambda draft: snapshot_rules.rename(draft, id, name, new))

    async def delete(self, id: str, name: str, author: str) -> None:
        """Delete a snapshot of a custom volume."""

        def condemn(draft: Draft) -> None:
            snapshot, _record = snapshot_rules.find(draft, id, name)
            if snapshot in self._needed(id):
                raise NodeError(
                    f"Snapshot '{name}' is being restored: let the restore finish, or restore another snapshot"
                )
            snapshot_rules.change(draft, id, [snapshot], phase="deleting")

        async with self.held(id, "delete a snapshot", whole=False) as (_driver, volume):
            await self._write(author, f"delete snapshot of volume {volume.name}/{name}", condemn)
            await self.tidy(id)

    async def restore(self, id: str, name: str, check_idle: CheckIdle, author: str) -> None:
        """Restore a custom volume from a snapshot. No running container may be using the volume."""
        async with self.held(id, "restore", whole=False):
            snapshot, _record = snapshot_rules.find(self._node.store.view(), id, name)
            await self.put_back(id, Restore(snapshot), check_idle, author)

    async def put_back(self, id: str, restore: Restore, check_idle: CheckIdle, author: str) -> None:
        """Restore a volume whose lock the caller holds. Containers cannot start with it until the restore completes."""
        driver, files = self._find(id)[0], snapshot_on_host(restore.snapshot)
        if not await driver.has_volume(files):
            raise NodeError(f"The snapshot's data is missing from {driver.place(files)}")
        self._node.store.check_quorum()
        check_idle(id)
        try:
            self._node.store.rehearse(partial(_note_restored, id=id, restore=restore, disk=0))
        except TooLarge as error:
            advice = (
                "delete the snapshots that the source does not have"
                if restore.lost
                else "shorten keys and descriptions"
            )
            raise TooLarge(f"{error}: {advice} first") from None
        self._node.notes.put(_RESTORES, id, restore)
        await self._finish_restore(id, author)

    async def _finish_restore(self, id: str, author: str) -> None:
        """Carry out a volume's pending restore, if it has one.

        The intent record is kept until the files are restored and the database is updated.
        """
        if (restore := self._node.notes.get(_RESTORES, id, Restore)) is None:
            return
        try:
            await self._restore(id, restore, author)
        except (DriverError, NotFound):
            self._node.notes.delete(_RESTORES, id, durably=True)
            raise
        self._node.notes.delete(_RESTORES, id, durably=True)

    async def _restore(self, id: str, restore: Restore, author: str) -> None:
        driver, volume = self._find(id)
        _restored(self._node.store.view(), id, restore)  # For validation only.
        try:
            await driver.restore_volume(snapshot_on_host(restore.snapshot), on_host(volume))
        except DriverError as error:
            raise NodeError(
                f"Volume '{volume.name}' may be partly restored and cannot be used until a restore succeeds. "
                f"The restore is retried every minute: {error}"
            ) from error
        self._node.notes.delete(SHIFTS, id, durably=True)
        disk = await block.measure(driver.path(on_host(volume))) if volume.is_block else 0
        write = partial(_note_restored, id=id, restore=restore, disk=disk)
        await self._write(author, f"restore volume {volume.name}", write)
        await apply_size(driver, volume)

    async def tidy(self, id: str) -> None:
        """Delete a volume's partly created and partly deleted snapshots. The caller must hold its lock."""
        await self._remove(id, lambda snapshot: snapshot.phase != "created")

    async def remove_all(self, id: str) -> None:
        """Delete all snapshots of a volume that is being deleted. The caller must hold its lock."""
        self._node.notes.delete(_RESTORES, id)
        await self._remove(id, lambda snapshot: True)

    def _needed(self, id: str) -> set[str]:
        """Return the IDs of the snapshots that a volume's unfinished restore depends on."""
        restore = self._node.notes.get(_RESTORES, id, Restore)
        return {restore.snapshot, *restore.gained} if restore else set()

    async def _remove(self, id: str, goes: Callable[[VolumeSnapshot], bool]) -> None:
        view, needed = self._node.store.view(), self._needed(id)
        for one, snapshot in view.all(VOLUME_SNAPSHOTS, id):
            if goes(snapshot) and one not in needed:
                pool, volume = volume_rules.locate(view, id)
                await self._pools.driver(pool).delete_volume(snapshot_on_host(one))
                forget = partial(Draft.delete, table=VOLUME_SNAPSHOTS, id=one, group=id)
                await self._write(
                    self._author, f"delete snapshot record of volume {volume.name}/{snapshot.name}", forget
                )

    async def expire(self, own: Log) -> None:
        """Periodically delete expired volume snapshots and recover failed operations, until cancelled."""
        await self._node.ready.wait()
        while True:
            await trio.sleep(_LOOK)
            await self.finish()

    async def finish(self) -> None:
        """Complete interrupted restores, and delete snapshots that have expired or were left by failed operations.

        Locked volumes are skipped until the next call.
        """
        for id in sorted({*self._node.notes.names(_RESTORES), *self._with_work()}):
            if self._node.locks.holder(id):
                continue
            with left_work(volume=id):
                async with self._node.locks.hold(id, "clean up"):
                    await self._finish_restore(id, self._author)
                    # One transaction each: together they may be too large.
                    for one in _due(self._node.store.view(), id):
                        condemn = partial(self._condemn, id=id, snapshot=one)
                        await self._write(self._author, "expire volume snapshot", condemn)
                    await self.tidy(id)

    def _with_work(self) -> list[str]:
        view = self._node.store.view()
        found = (pair for pool_id, _pool in view.all(POOLS) for pair in volume_rules.all_volumes(view, pool_id))
        mine = (id for id, volume in found if volume.member == self._node.member)
        return [id for id in mine if _due(view, id)]

    def _condemn(self, draft: Draft, id: str, snapshot: str) -> None:
        """Mark a snapshot for deletion if it is still due.

        This is checked in the transaction, because this member may not know yet of a new expiry time or a new owner.
        """
        if volume_rules.locate(draft, id)[1].member != self._node.member:
            raise NotFound("The volume is no longer on this member")
        if (found := draft.get(VOLUME_SNAPSHOTS, snapshot, id)) and _is_to_go(found):
            snapshot_rules.change(draft, id, [snapshot], phase="deleting")

    @property
    def _author(self) -> str:
        return f"member:{self._node.member}"

    async def _write(self, author: str, request: str, rule: Callable[[Draft], None], undo: Undo | None = None) -> None:
        await self._node.store.transact(rule, author=author, request=request, undo=undo)


def _restored(view: View, id: str, restore: Restore) -> VolumeSnapshot:
    """Return the record of the snapshot that a volume is being restored from, or raise NotFound."""
    if (snapshot := view.get(VOLUME_SNAPSHOTS, restore.snapshot, id)) is None:
        raise NotFound(
            f"Cannot restore volume '{volume_rules.locate(view, id)[1].name}': the snapshot no longer exists"
        )
    return snapshot


def _note_restored(draft: Draft, id: str, restore: Restore, disk: int) -> None:
    snapshot_rules.note_restored(draft, id, _restored(draft, id, restore), disk)
    snapshot_rules.change(draft, id, restore.gained, phase="created")
    left = [one for one in restore.lost if draft.get(VOLUME_SNAPSHOTS, one, id)]
    snapshot_rules.change(draft, id, left, phase="deleting")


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
    return [id for id, snapshot in view.all(VOLUME_SNAPSHOTS, volume) if _is_to_go(snapshot)]


def _is_to_go(snapshot: VolumeSnapshot) -> bool:
    return snapshot.phase != "created" or 0 < snapshot.expires_at <= time.time()
