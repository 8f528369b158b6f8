"""The owners of files that a container has on the disk: what is there is what its start wants, shifted once or never.
Its root file system is one such tree, each custom volume that it uses another (spec/storage.md 5, "Attach").

Owns when files are shifted, to the end though daemons fall meanwhile, the record of what is on the disk, and who must
wait for whom; refuses to change files itself (`drivers/host/shift.py` does), and to mount anything."""

from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from pathlib import Path

import msgspec
import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.host.idmap import IdMap, can_map, decode, encode, is_same
from lxdnode.drivers.host.shift import shift
from lxdnode.drivers.storage import tree
from lxdnode.drivers.storage.btrfs import nesting
from lxdnode.drivers.storage.keys import LAST_MAP, SHIFTED
from lxdnode.node.containers import rules
from lxdnode.node.containers.intents import SHIFTS
from lxdnode.node.containers.records import CONTAINERS, Expanded, expand
from lxdnode.node.durable import left_work
from lxdnode.node.errors import NodeError, NotFound, Unavailable
from lxdnode.node.node import Node
from lxdnode.node.storage import volume_copies, volume_rules, volume_snapshots
from lxdnode.node.storage.pools import Pools
from lxdnode.node.storage.records import Volume, on_host
from lxdnode.node.storage.storage import Storage
from lxdnode.node.store.documents import Draft

Users = Callable[[], Iterable[tuple[str, str, Iterable[Mapping[str, str]]]]]
"""Gives (id, name, entries of its devices) of each container that runs."""


class Shift(msgspec.Struct):
    """A note of a shift that was begun, by the id of its tree: both maps as documents have them. `read_only`: the
    numbers of the subvolumes in it that are writable only for the shift."""

    old: str
    new: str
    read_only: list[int] = []


class Shifts:
    """Shifts of one kind of tree, each with an id. `record(draft, id, map)` writes by which map its files are shifted.
    Methods raise NodeError or DriverError."""

    def __init__(self, node: Node, kind: str, record: Callable[[Draft, str, str], None]) -> None:
        self._node = node
        self._kind = kind
        self._record = record

    def begun(self) -> list[str]:
        """The ids of the trees whose shift a daemon of before has begun."""
        return self._node.notes.names(self._kind)

    def forget(self, id: str) -> None:
        """The files have gone, or are others now: no shift of theirs is to be finished."""
        self._node.notes.delete(self._kind, id)

    async def current(self, id: str, path: Path, recorded: IdMap) -> IdMap:
        """The map by which files are shifted: the recorded one, unless a shift was broken off, which is ended first."""
        begun = self._node.notes.get(self._kind, id, Shift)
        if begun is None:
            return recorded
        await self._shift(id, path, decode(begun.old), decode(begun.new), begun)
        return decode(begun.new)

    async def shift(self, id: str, path: Path, recorded: Callable[[], IdMap], new: IdMap) -> None:
        """Shifts files by way of the empty map: only so can be told what a shift that broke off has done. Unavailable
        without a majority: old documents may lack the last shift, and the files would be shifted twice."""
        if await self._node.store.barrier() is not None:
            raise Unavailable("The owners of files have to be changed first, which needs a majority of the cluster")
        old = await self.current(id, path, recorded())
        for before, after in ((old, ()), ((), new)) if old != new else ():
            if before != after:
                await self._shift(id, path, before, after)

    async def _shift(self, id: str, path: Path, old: IdMap, new: IdMap, begun: Shift | None = None) -> None:
        await trio.to_thread.run_sync(tree.refuse_mounts, path)
        read_only = begun.read_only if begun else await trio.to_thread.run_sync(nesting.read_only, path)
        self._node.notes.put(self._kind, id, Shift(encode(old), encode(new), read_only))
        await trio.to_thread.run_sync(nesting.set_read_only, path, read_only, False)
        try:
            await trio.to_thread.run_sync(partial(shift, path, old, new, resumed=begun is not None))
        except OSError as error:
            raise DriverError(f"The owners of the files in {path} cannot be changed: {error.strerror}") from error
        await trio.to_thread.run_sync(nesting.set_read_only, path, read_only, True)
        await tree.sync(path)
        await self._node.store.transact(
            lambda draft: self._record(draft, id, encode(new)),
            author=f"member:{self._node.member}",
            request="shift owners",
        )
        self.forget(id)


class RootOwners:
    """Those of containers' root file systems, by the id of the container. Methods raise DriverError or NodeError."""

    def __init__(self, node: Node, storage: Storage) -> None:
        self._node = node
        self._storage = storage
        self._shifts = Shifts(node, SHIFTS, rules.note_map)
        self.forget = self._shifts.forget

    async def prepare(self, found: Expanded, rootfs: Path) -> tuple[bool, str]:
        """Sees to it that the owners are right for a start: (whether the kernel maps them, what is on disk).

        Where the kernel can, nothing is ever shifted, and the map of the disk stays the empty one; else the files are
        shifted from the map that is recorded to the one that is wanted."""
        old = await self._shifts.current(found.id, rootfs, _of_root(found))
        new = found.idmap
        if not old and (not new or await trio.to_thread.run_sync(can_map, rootfs)):
            return bool(new), encode(())
        if old != new:
            await self._shifts.shift(found.id, rootfs, lambda: _of_root(expand(self._node.store.view(), found.id)), new)
        return False, encode(new)

    async def finish(self) -> None:
        """Ends the shifts that a daemon of before has begun: copies and images are made of what is recorded."""
        for id in self._shifts.begun():
            with left_work(container=id):
                try:
                    found = expand(self._node.store.view(), id)
                    rootfs = self._storage.root(found.container.pool, found.name)
                    await self._shifts.current(id, rootfs, _of_root(found))
                except NotFound:
                    self.forget(id)


def _of_root(found: Expanded) -> IdMap:
    return decode(found.status.volatile.get("volatile.last_state.idmap", ""))


class VolumeOwners:
    """Those of custom volumes, by id. Their files are shifted to the map of who uses them, as in LXD. With
    `security.shifted` the kernel maps them where it can, and any containers share a volume. Methods raise DriverError
    or NodeError."""

    def __init__(self, node: Node, pools: Pools, users: Users) -> None:
        self._node = node
        self._pools = pools
        self._shifts = Shifts(node, volume_snapshots.SHIFTS, volume_rules.note_map)
        self._users = users
        self._starting: list[tuple[str, str]] = []
        """(container, volume) for the volumes with which containers are about to run."""

    @asynccontextmanager
    async def fitted(self, container: str, disks: Iterable[Mapping[str, str]], idmap: IdMap) -> AsyncIterator[None]:
        """Gives the volumes among some disks the owners that a container with this map needs, and keeps them so for the
        block, at the end of which it runs with them. DriverError while another one uses them by another map."""
        async with AsyncExitStack() as stack:
            for id in sorted(self._volumes(disks)):
                async with self._node.locks.hold(f"owners:{id}", "use"):
                    volume, path = self._find(id)
                    volume_rules.check_mountable(volume)
                    is_mapped = idmap and volume.is_mapped and await trio.to_thread.run_sync(can_map, path)
                    await self._fit(container, id, () if is_mapped else idmap)
                    self._starting.append((container, id))
                    stack.callback(self._starting.remove, (container, id))
            yield

    def check_idle(self, id: str) -> None:
        """NodeError while a container runs with a volume, or is about to."""
        if names := ", ".join(sorted(self._using(id).values())):
            raise NodeError(
                f"Cannot restore custom volume used by running instances: stop {names}, or detach "
                f'"{self._find(id)[0].name}"'
            )

    def _using(self, id: str) -> dict[str, str]:
        """Id -> name of the containers that run with a volume, or are about to."""
        view = self._node.store.view()
        starting = {one: view.get(CONTAINERS, one) for one, volume in self._starting if volume == id}
        running = {one: name for one, name, disks in self._users() if id in self._volumes(disks)}
        return {one: record.name for one, record in starting.items() if record} | running

    def _volumes(self, disks: Iterable[Mapping[str, str]]) -> set[str]:
        """The volumes among some disks that are on this member."""
        view, member = self._node.store.view(), self._node.member
        named = [disk for disk in disks if disk.get("type") == "disk" and disk.get("pool") and disk.get("source")]
        return {id for disk in named if (id := volume_rules.find(view, disk, member)) is not None}

    def _find(self, id: str) -> tuple[Volume, Path]:
        """A volume of this member and where it is. NotFound."""
        pool, volume = volume_rules.locate_own(self._node.store.view(), id, self._node.member)
        return volume, self._pools.driver(pool).path(on_host(volume))

    async def _fit(self, container: str, id: str, wanted: IdMap) -> None:
        volume, path = self._find(id)
        if volume_snapshots.is_being_restored(self._node.notes, id):
            raise DriverError(f'Storage volume "{volume.name}" is being restored: try again after that')
        if self._node.locks.holder(id) == volume_copies.MOVE:
            raise DriverError(f'Storage volume "{volume.name}" is being moved: try again after that')
        if is_same(_of_volume(volume), wanted) and id not in self._shifts.begun():
            return
        self._check_unused(container, id, volume)
        # Who copies the files takes them as they are recorded, and may take long.
        if work := self._node.locks.holder(id):
            raise DriverError(f'Storage volume "{volume.name}" is busy ({work}): try again when that has ended')
        async with self._node.locks.hold(id, "shift owners"):
            await self._shifts.shift(id, path, lambda: _of_volume(self._find(id)[0]), wanted)

    def _check_unused(self, container: str, id: str, volume: Volume) -> None:
        for other, name in self._using(id).items():
            if other != container:
                way = "" if volume.is_mapped else f". To share it, set {SHIFTED}=true on it while both are stopped"
                raise DriverError(
                    f'Idmaps of container "{name}" and storage volume "{volume.name}" are not identical: it serves '
                    f"containers of one id map at a time. Stop {name} first, or give both the same "
                    f"security.privileged, security.idmap.* and raw.idmap{way}"
                )

    async def finish(self) -> None:
        """Ends the shifts that a daemon of before has begun: copies are made of what is recorded."""
        for id in self._shifts.begun():
            with left_work(volume=id):
                try:
                    volume, path = self._find(id)
                    await self._shifts.current(id, path, _of_volume(volume))
                except NotFound:
                    self._shifts.forget(id)


def _of_volume(volume: Volume) -> IdMap:
    return decode(volume.config.get(LAST_MAP, ""))
