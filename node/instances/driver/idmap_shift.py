"""Shift the UID/GID ownership of root and custom volumes to match the ID map of the container that uses them.

The on-disk ID map is recorded in the database, so that files are never shifted twice. A shift that has failed, or that
a daemon crash has interrupted, is always completed. Files are shifted by way of the empty map, so the IDs on disk show
how far an interrupted shift got.
"""

import os
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import trio

from lxdnode.drivers.config import is_true
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux.idmap import IdMap, decode, encode, is_same, supports_idmapped_mount
from lxdnode.drivers.linux.idmap_shift import shift
from lxdnode.drivers.storage import fsutil
from lxdnode.drivers.storage.btrfs import nesting
from lxdnode.drivers.storage.keys import LAST_MAP, SHIFTED, UNMAPPED
from lxdnode.node.errors import NodeError, NotFound, Superseded, Unavailable
from lxdnode.node.instances import db as instance_db
from lxdnode.node.instances.driver.handle import InstanceHandle
from lxdnode.node.instances.intents import SHIFTS, current
from lxdnode.node.machinery.local_state import StateKind, log_recovery_errors
from lxdnode.node.machinery.locks import Action
from lxdnode.node.machinery.work_queue import JobKind
from lxdnode.node.projects import trash
from lxdnode.node.records.instances import INSTANCES, Expanded, expand
from lxdnode.node.records.projects import split_qualified
from lxdnode.node.records.storage import VOLUMES, Volume, to_driver_volume
from lxdnode.node.state import Node
from lxdnode.node.storage import disks, locking, volume_snapshots, volumes_db
from lxdnode.node.storage.manager import Storage
from lxdnode.node.storage.pools import Pools
from lxdnode.node.storage.volume_snapshots import ShiftIntent
from lxdnode.node.store.tables import Tx

_Devices = Mapping[str, Mapping[str, str]]


@dataclass(frozen=True, kw_only=True)
class _VolumeKind:
    """What a `Shifter` needs to know about root volumes, or about custom volumes. The functions take an object's ID.

    Attributes:
        table: The table of the objects' records.
        locate: Returns the directory with the files. Raises NotFound or Superseded unless this member has the object.
        lock: Returns a context manager that locks the object for a shift.
        record: Transaction function that stores the encoded on-disk ID map. It raises the same errors as `locate`,
            because after a failover the object's record describes the files of another member.
    """

    table: str
    intents: StateKind[ShiftIntent]
    locate: Callable[[str], Path]
    lock: Callable[[str], AbstractAsyncContextManager[None]]
    record: Callable[[Tx, str, str], None]


class Shifter:
    """Changes the owners of a volume's files to match a container's UID/GID map, in a way that survives a crash.

    There is one `Shifter` for each kind of volume. Methods raise NodeError or DriverError. A shift that has failed is
    retried in the background, because the volume cannot be replicated or backed up until the shift is complete.
    """

    def __init__(self, node: Node, kind: _VolumeKind) -> None:
        self._node = node
        self._kind = kind
        self._retry = JobKind("finish the UID/GID shift of", kind.table, last_retry=60.0)

    def is_unfinished(self, id: str) -> bool:
        """Return whether a change of the owners of a volume's files (a UID/GID shift) has begun and is not complete."""
        return id in self._node.local_state.names(self._kind.intents)

    async def recover(self) -> None:
        """Complete the shifts that a crash has interrupted. Copies rely on the files matching the recorded ID map."""
        for id in self._node.local_state.names(self._kind.intents):
            if self._node.locks.other_holder(id):  # The volume is being shifted right now.
                continue
            with log_recovery_errors(id=id):
                try:
                    await self._complete(id)
                except NotFound:
                    if not trash.keeping(self._node.store.view(), id):  # The user can still restore the files.
                        await self._node.local_state.delete(self._kind.intents, id)

    async def _complete_after_failure(self, id: str) -> None:
        await self._node.ready.wait()
        if self.is_unfinished(id):
            await self._node.store.confirm()  # Without a quorum, each attempt would walk through all files in vain.
            async with self._kind.lock(id):
                with suppress(NotFound, Superseded):  # A deletion or a failover decides what becomes of the files.
                    await self._complete(id)

    async def _complete(self, id: str) -> None:
        await self.current_idmap(id, self._kind.locate(id), ())

    async def current_idmap(self, id: str, path: Path, recorded: IdMap) -> IdMap:
        """Return the UID/GID map that a volume's files follow.

        An interrupted change of their owners is completed first.
        """
        intent = self._node.local_state.get(self._kind.intents, id)
        if intent is None:
            return recorded
        await self._shift(id, path, decode(intent.old), decode(intent.new), intent)
        return decode(intent.new)

    async def shift(self, id: str, path: Path, recorded: Callable[[], IdMap], new: IdMap) -> None:
        """Shift a volume's files to a new ID map.

        The files are unshifted first, because only then can the progress of an interrupted shift be determined.

        Raises:
            Unavailable: There is no quorum. A stale database may lack the last shift, and the files would be shifted
                twice.
        """
        if await self._node.store.barrier() is not None:
            raise Unavailable(
                "The UID/GID ownership of the files must be shifted first, which requires cluster quorum. Start the "
                "other members"
            )
        old = await self.current_idmap(id, path, recorded())
        if old != new:
            for before, after in ((old, ()), ((), new)):
                if before != after:
                    await self._shift(id, path, before, after)

    async def _shift(self, id: str, path: Path, old: IdMap, new: IdMap, intent: ShiftIntent | None = None) -> None:
        node = self._node
        with node.jobs.retry_on_error(self._retry, id, self._complete_after_failure):
            await trio.to_thread.run_sync(fsutil.require_no_mounts, path)
            read_only = intent.read_only if intent else await trio.to_thread.run_sync(nesting.read_only_ids, path)
            await node.local_state.put(self._kind.intents, id, ShiftIntent(encode(old), encode(new), read_only))
            await trio.to_thread.run_sync(nesting.set_read_only, path, read_only, False)
            try:
                await trio.to_thread.run_sync(partial(shift, path, old, new, resumed=intent is not None))
            except OSError as error:
                raise DriverError(
                    f"Failed to shift the UID/GID ownership of the files in {path}: {error.strerror}"
                ) from error
            await trio.to_thread.run_sync(nesting.set_read_only, path, read_only, True)
            await fsutil.sync(path)
            await node.store.transact(
                lambda tx: self._kind.record(tx, id, encode(new)),
                requestor=f"member:{node.member}",
                request="shift file ownership",
            )
            await node.local_state.delete(self._kind.intents, id)


class RootfsShifter:
    """Shifts the ownership of container root file systems, by container ID. Methods raise DriverError or NodeError."""

    def __init__(self, node: Node, storage: Storage) -> None:
        self._node = node
        self._storage = storage
        kind = _VolumeKind(
            table=INSTANCES.name,
            intents=SHIFTS,
            locate=self._locate,
            lock=partial(node.locks.hold, action=Action.SHIFT_OWNERS),
            record=self._record,
        )
        self._shifts = Shifter(node, kind)

    async def prepare(self, instance: Expanded, rootfs: Path) -> tuple[bool, str]:
        """Prepare the file ownership of a rootfs for a start.

        An unshifted rootfs stays unshifted if the kernel supports ID-mapped mounts for it. Otherwise the files are
        shifted from the recorded map to the container's map.

        Returns:
            Whether to use an ID-mapped mount, and the encoded on-disk ID map.
        """
        old = await self._shifts.current_idmap(instance.id, rootfs, rootfs_idmap(instance))
        new = instance.idmap
        if not old and (not new or await trio.to_thread.run_sync(_can_map_rootfs, rootfs)):
            return bool(new), encode(())
        if not is_same(old, new) and is_true(instance.config.get("security.protection.shift")):
            raise NodeError(
                "Container is protected against filesystem shifting: its files do not have the owners that its ID map "
                "needs. Restore the previous ID map, or unset security.protection.shift"
            )
        if old != new:
            await self._shifts.shift(
                instance.id, rootfs, lambda: rootfs_idmap(expand(self._node.store.view(), instance.id)), new
            )
        return False, encode(new)

    async def recover(self) -> None:
        """Complete the changes of file owners in root file systems that a crash has interrupted.

        Copies and published images rely on the files matching the recorded ID map.
        """
        await self._shifts.recover()

    def _locate(self, id: str) -> Path:
        instance = current(self._node, id)
        return self._storage.root(instance.pool, instance.qualified_name)

    def _record(self, tx: Tx, id: str, disk_map: str) -> None:
        current(self._node, id, tx)
        instance_db.set_disk_idmap(tx, id, disk_map)


def _can_map_rootfs(rootfs: Path) -> bool:
    """Return whether a rootfs can have an ID-mapped mount. As with LXD, the daemon's environment can forbid it."""
    return not is_true(os.environ.get("LXD_IDMAPPED_MOUNTS_DISABLE")) and supports_idmapped_mount(rootfs)


def rootfs_idmap(instance: Expanded) -> IdMap:
    """Return the UID/GID map that the owners of a container's files on disk currently follow."""
    return decode(instance.status.volatile.get("volatile.last_state.idmap", ""))


_AWAITED = (Action.SNAPSHOT, Action.SCHEDULED, Action.REPLICATE, Action.SHIFT_OWNERS)
"""The actions on a volume for which a start waits. They can begin without a client."""


class VolumeShifter:
    """Shifts the ownership of custom volumes to the ID map of the container that uses them, as LXD does.

    With `security.shifted`, an ID-mapped mount is used where possible, so that any containers can share the volume.
    With `security.unmapped`, the ownership is left as it is.
    Methods raise DriverError or NodeError.
    """

    def __init__(self, node: Node, pools: Pools) -> None:
        self._node = node
        self._pools = pools
        kind = _VolumeKind(
            table=VOLUMES.name,
            intents=volume_snapshots.SHIFTS,
            locate=lambda id: self._find(id)[1],
            lock=partial(locking.hold, node, action=Action.SHIFT_OWNERS),
            record=self._record,
        )
        self._shifts = Shifter(node, kind)
        self._live: list[Mapping[str, InstanceHandle]] = []
        self._starting: list[tuple[str, str]] = []
        """(container ID, volume ID) for each volume that a container is about to use."""

    def track(self, live: Mapping[str, InstanceHandle]) -> None:
        """Register an instance driver's running instances, so that the custom volumes they attach count as in use."""
        self._live.append(live)

    @asynccontextmanager
    async def shifted_for(self, instance: str, devices: _Devices, idmap: IdMap) -> AsyncIterator[None]:
        """Shift the custom volumes among `devices` to a container's ID map, and mark them as in use during the block.

        The container must be running with the volumes by the end of the block.

        Raises:
            DriverError: Another container is using one of the volumes with a different ID map.
        """
        async with AsyncExitStack() as stack:
            for id in sorted(self._volumes(expand(self._node.store.view(), instance).project, devices)):
                volume, path = self._find(id)
                volumes_db.check_not_reserved(volume)
                is_mapped = idmap and volume.is_mapped and await trio.to_thread.run_sync(supports_idmapped_mount, path)
                await self._shift_for(instance, id, () if is_mapped else idmap)
                self._starting.append((instance, id))  # Before the next checkpoint, so that no other shift can begin.
                stack.callback(self._starting.remove, (instance, id))
            yield

    def check_not_in_use(self, id: str) -> None:
        """Raise NodeError if a running or starting container uses a custom volume."""
        if names := ", ".join(sorted(self._instances_using(id).values())):
            raise NodeError(
                f"Cannot restore custom volume used by running instances: stop {names}, or detach "
                f'"{self._find(id)[0].name}"'
            )

    def _instances_using(self, id: str) -> dict[str, str]:
        """Return the names, by ID, of the running or starting containers that use a volume."""
        view = self._node.store.view()
        starting = {
            instance_id: view.get(INSTANCES, instance_id) for instance_id, volume in self._starting if volume == id
        }
        names = {instance_id: record.qualified_name for instance_id, record in starting.items() if record}
        for live in (live for handles in self._live for live in handles.values()):
            devices = {name: device.entry for name, device in live.attached_devices.items()}
            if id in self._volumes(split_qualified(live.running.name)[0], devices):
                names[live.id] = live.running.name
        return names

    def _volumes(self, project: str, devices: _Devices) -> set[str]:
        """Return the IDs of this member's custom volumes that devices in a project attach."""
        member = self._node.member
        attached = disks.resolve(self._node.store.view(), project, member, devices)
        return {disk.volume for disk in attached if disk.volume and disk.member == member}

    def _find(self, id: str) -> tuple[Volume, Path]:
        """Return the record and path of a custom volume on this member.

        Raises:
            NotFound: This member has no such volume.
        """
        pool, volume = volumes_db.locate_on_member(self._node.store.view(), id, self._node.member)
        return volume, self._pools.driver(pool).path(to_driver_volume(volume))

    def _record(self, tx: Tx, id: str, disk_map: str) -> None:
        volumes_db.locate_on_member(tx, id, self._node.member)
        volumes_db.set_disk_idmap(tx, id, disk_map)

    async def _shift_for(self, instance: str, id: str, wanted: IdMap) -> None:
        work = self._node.locks.other_holder(id)
        if work is not Action.SHIFT_OWNERS and not self._needs_shift(instance, id, wanted):
            return
        if work not in (None, *_AWAITED):  # A copy relies on the recorded ID map and may take a long time.
            raise DriverError(
                f'Storage volume "{self._find(id)[0].name}" is busy ({work}): try again when that operation has '
                "finished"
            )
        async with locking.locked(self._node, id, Action.SHIFT_OWNERS):
            if self._needs_shift(instance, id, wanted):  # The volume may have changed during the wait.
                await self._shifts.shift(id, self._find(id)[1], lambda: _volume_idmap(self._find(id)[0]), wanted)

    def _needs_shift(self, instance: str, id: str, wanted: IdMap) -> bool:
        """Return whether a volume has another ID map than `wanted`, or raise if the instance cannot use it now."""
        volume = self._find(id)[0]
        holder = self._node.locks.holder(id)
        # The restore of a stack starts its instances itself, before it releases the locks.
        is_awaited = self._node.locks.other_holder(id) in (Action.RESTORE, Action.RECOVER)
        if is_awaited or volume_snapshots.is_being_restored(self._node.local_state, id):
            raise DriverError(
                f'Storage volume "{volume.name}" is being restored: try again when the restore has finished'
            )
        is_shared = self._pools.driver(volumes_db.locate(self._node.store.view(), id)[0]).is_shared
        if disks.is_moving(holder, is_shared=is_shared):
            raise DriverError(f'Storage volume "{volume.name}" is being moved: try again when the move has finished')
        if volume.is_block or is_true(volume.config.get(UNMAPPED)):
            return False
        if is_same(_volume_idmap(volume), wanted) and not self._shifts.is_unfinished(id):
            return False
        self._check_unused(instance, id, volume)
        return True

    def _check_unused(self, instance: str, id: str, volume: Volume) -> None:
        for other, name in self._instances_using(id).items():
            if other != instance:
                hint = (
                    ""
                    if volume.is_mapped
                    else f". To share the volume, set {SHIFTED}=true on it while both containers are stopped"
                )
                raise DriverError(
                    f'Idmaps of container "{name}" and storage volume "{volume.name}" are not identical: containers '
                    f"with different ID maps cannot use the volume at the same time. Stop {name} first, or give both "
                    f"containers the same security.privileged, security.idmap.* and raw.idmap{hint}"
                )

    async def recover(self) -> None:
        """Complete the changes of file owners in custom volumes that a crash has interrupted.

        Copies rely on the files matching the recorded ID map.
        """
        await self._shifts.recover()


def _volume_idmap(volume: Volume) -> IdMap:
    return decode(volume.config.get(LAST_MAP, ""))
