"""Containers as streams of btrfs, in which what a container and its snapshots share comes once: those that go to
another member or server, and those of backups that have streams instead of files, which may be those of ZFS too.

Owns the place where streams are made and received: in the pool itself when that is on btrfs, so that snapshots go on
sharing what they have in common, and else in a file system that is made for it. Refuses to know what a backup says, and
what the streams of other drivers are, which members send each other as well: they need no such place."""

import uuid
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, aclosing, asynccontextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from itertools import zip_longest
from pathlib import Path

import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage import archive, tree
from lxdnode.drivers.storage.base import Driver, Sender, Still, Volume
from lxdnode.drivers.storage.btrfs import nesting, places, quotas, streams
from lxdnode.drivers.storage.btrfs.nesting import Inner, Layout
from lxdnode.drivers.storage.btrfs.places import Place
from lxdnode.drivers.storage.registry import find
from lxdnode.drivers.storage.zfs.driver import Zfs
from lxdnode.node.durable import left_work
from lxdnode.node.migration.messages import Snapshot, Subvolume
from lxdnode.node.migration.session import Fits, Sink
from lxdnode.node.node import Node
from lxdnode.node.storage.bases import Bases
from lxdnode.node.storage.pools import Pools
from lxdnode.node.storage.snapshots import volumes_of
from lxdnode.node.storage.strangers import Look, admit

BACKEND = "btrfs"
_DESCRIPTION = "backup.yaml"
_GROWTH, _LEAST = 3, 1 << 30
"""Bytes of a file system for each byte of streams, and at least: small files take more room than in their stream."""
_MOST_FILES, _LONGEST_NAME = 2000, 255
"""Streams of a backup in which subvolumes have their own, as tar is told all names at once; and bytes of a name."""
Sealed = tuple[Subvolume, Path, Path | None]
"""A read-only subvolume: what it is, where it is, and the one to which its stream says the difference, if any."""


@dataclass(frozen=True)
class Cargo:
    """What goes from one member to another: a container, with the names of its snapshots, the oldest first.

    The receiver chooses `move`, the word under which both keep a base (`bases.py`), and tells the one that it has in
    `last`. It says whether it takes subvolumes in these volumes (`nested`). An older version says none of this."""

    id: str
    pool: str
    name: str
    snapshots: Sequence[str]
    move: str = ""
    last: str = ""
    nested: bool = False


class Streams:
    """Methods raise DriverError."""

    def __init__(self, node: Node, pools: Pools) -> None:
        self._node = node
        self._pools = pools
        self.bases = Bases(node, pools)

    def are_native(self, pool: str) -> bool:
        """Whether containers in this pool go to other servers as streams."""
        return self._pools.driver(pool).capabilities.subvolumes

    def are_saved(self, pool: str) -> bool:
        """Whether they can go into backups as streams."""
        return self.are_native(pool) or isinstance(self._pools.driver(pool), Zfs)

    def are_sent(self, pool: str) -> bool:
        """Whether members send each other containers in this pool as streams."""
        return isinstance(self._pools.driver(pool), Sender)

    @asynccontextmanager
    async def sealed(
        self,
        pool: str,
        name: str,
        snapshots: Sequence[str],
        fits: Fits,
        still: Still | None = None,
        description: bytes = b"",
    ) -> AsyncIterator[list[Sealed]]:
        """What a container and its snapshots have now, during the block: the snapshots, the oldest first, then the
        container. After each come the subvolumes that lay in it; they are directories instead unless their list `fits`.

        `still`: see `Driver.copy_volume`. `description`: the `backup.yaml` that each gets."""

        def can_be_listed(layout: Layout) -> bool:
            listed = _listed(snapshots, layout)
            return all(one.path.isprintable() for one in listed) and fits(listed)  # Lists are text, names are bytes.

        async with places.made(self._pools.driver(pool)) as place:
            paths = await place.copy(volumes_of(name, snapshots), still)
            for path in paths if description else ():
                await quotas.limit(path, 0)  # A copy has the limit of its origin, which may be full.
                await _describe(path, description)
            layout = await place.split(paths, can_be_listed)
            found = await trio.to_thread.run_sync(places.seal, paths, (), layout)
            yield [(one, *pair) for one, pair in zip(_listed(snapshots, layout), found, strict=True)]

    @asynccontextmanager
    async def saving(
        self, pool: str, name: str, snapshots: Sequence[str], still: Still | None, description: bytes
    ) -> AsyncIterator[Callable[[Path], Awaitable[list[Subvolume]]]]:
        """As `sealed`, for a backup: the block gets what writes the streams into a directory, each where a tarball has
        it, and says what they are."""
        driver = self._pools.driver(pool)
        if isinstance(driver, Zfs):
            async with driver.copies(volumes_of(name, snapshots), still) as copies:
                async with driver.mounted(copies[-1]) as path:
                    await _describe(path, description)
                yield partial(_save_zfs, driver, copies, _listed(snapshots))
        else:
            async with self.sealed(pool, name, snapshots, _can_be_files, still, description) as found:
                yield partial(_save, found)

    async def send(self, cargo: Cargo) -> AsyncGenerator[bytes, None]:
        """The volumes of a container and of its snapshots."""
        volumes = volumes_of(cargo.name, cargo.snapshots)
        async with self._end(cargo) as end:
            sent = end.send(volumes, flat=not cargo.nested) if isinstance(end, Place) else end.send(volumes)
            async with aclosing(sent) as blocks:
                async for block in blocks:
                    yield block

    async def receive_from_member(self, cargo: Cargo, chunks: AsyncIterator[bytes], size: str) -> None:
        """Makes these volumes of what `send` gave on another member, which is trusted. What was made may stay when it
        fails, for the caller to remove."""
        async with self._end(cargo) as end:
            await end.receive(volumes_of(cargo.name, cargo.snapshots, size), chunks)

    def _end(self, cargo: Cargo) -> AbstractAsyncContextManager[Place | Sender]:
        """What sends or receives at this end of a move."""
        driver = self._pools.driver(cargo.pool)
        if driver.capabilities.subvolumes and cargo.move:
            return self.bases.renewing(cargo.pool, cargo.id, cargo.move, cargo.last)
        if driver.capabilities.subvolumes:
            return places.made(driver)
        if not isinstance(driver, Sender):
            raise DriverError(f'The driver of storage pool "{cargo.pool}" has no streams')
        return nullcontext(driver)

    async def unpack(
        self,
        pool: str,
        name: str,
        tarball: Path,
        backend: str,
        snapshots: Sequence[str],
        inner: Sequence[Subvolume],
        size: str,
    ) -> None:
        """Makes the volumes of a container and of its snapshots, the oldest first, of what a plain tarball has: streams
        of the driver `backend`, with those of the subvolumes `inner`. What was made stays when it fails, for the caller
        to remove."""
        driver, volumes = self._pools.driver(pool), _by_snapshot(name, snapshots, size)
        if backend == Zfs.name:
            await _unpack_zfs(driver, tarball, {archive.stream_of(one): volume for one, volume in volumes.items()})
            return
        listed = [*_listed(snapshots), *inner]
        _check(listed)
        order = {snapshot: number for number, snapshot in enumerate(volumes)}
        listed.sort(key=lambda one: order[one.snapshot])
        if len(set(_members(listed))) < len(listed):  # Or one small stream would be received thousands of times.
            raise DriverError("The backup names one of its streams twice")
        # One at a time: the kernel finds the base of a difference by its UUID, and could find that of another import.
        async with self._node.locks.hold(f"streams:{pool}", "import"), self._place(driver, tarball) as place:
            received = await streams.unpack(tarball, _members(listed), place.path)
            await _make_volumes(place, list(zip(listed, received, strict=True)), driver, volumes, {})

    async def receive_from_server(self, pool: str, name: str, sink: Sink, looks: Mapping[str, Look], size: str) -> None:
        """Makes the volumes of a container and of its snapshots of what another server sends. `looks`: see `admit`, by
        the names of snapshots. What was made stays when it fails, for the caller to remove."""
        driver, snapshots = self._pools.driver(pool), [one.name for one in sink.header.snapshots]
        async with self._turn(pool, sink.header.snapshots), places.made(driver) as place:
            received = await _receive(sink, name, place.path)
            await _make_volumes(place, received, driver, _by_snapshot(name, snapshots, size), looks)

    def _turn(self, pool: str, snapshots: Sequence[Snapshot]) -> AbstractAsyncContextManager[None]:
        """Lets two copies of one container follow each other, for the reason that `unpack` has: LXD sends a snapshot
        under the same UUID each time. Others do not wait: a server may take as long as it likes."""
        same = [(one.name, one.created_at) for one in snapshots]
        return self._node.locks.hold(f"streams:{pool}:{same}", "copy") if same else nullcontext()

    @asynccontextmanager
    async def _place(self, driver: Driver, tarball: Path) -> AsyncIterator[Place]:
        """Where the streams of a tarball are received."""
        if driver.capabilities.subvolumes:
            async with places.made(driver) as place:
                yield place
            return
        own = self._directory / str(uuid.uuid4())
        size = max((await trio.Path(tarball).stat()).st_size * _GROWTH, _LEAST)
        try:
            holder = _open(own, str(size))
            await holder.create()
            async with places.made(holder) as place:
                yield place
        finally:
            with trio.CancelScope(shield=True):
                await _remove(own)

    @property
    def _directory(self) -> Path:
        """Where pools are that hold nothing else. Each has a directory, as if it were a member's."""
        return self._node.directory / "streams"

    async def finish(self) -> None:
        """Removes the places that a daemon which died has left, and qgroups without a volume."""
        for path in list(self._directory.glob("*")):
            with left_work(path=str(path)):
                await _remove(path)
        for driver in self._pools.usable():
            with left_work(pool=driver.pool):
                await places.tidy(driver)
                if driver.capabilities.subvolumes:
                    await trio.to_thread.run_sync(quotas.tidy, driver.mount_point)


async def _describe(path: Path, description: bytes) -> None:
    await tree.remove(path / _DESCRIPTION)  # Whoever made the image may have put a link there.
    (path / _DESCRIPTION).write_bytes(description)


def _by_snapshot(name: str, snapshots: Sequence[str], size: str) -> dict[str, Volume]:
    """The volumes of some snapshots by their names, and that of their container by ""."""
    return dict(zip([*snapshots, ""], volumes_of(name, snapshots, size), strict=True))


def _listed(snapshots: Sequence[str], layout: Layout = ()) -> list[Subvolume]:
    """The streams of some snapshots and their container, as LXD lists them. Its snapshots are read-only."""
    listed = []
    for snapshot, inner in zip_longest([*snapshots, ""], layout):
        listed.append(Subvolume("/", snapshot, readonly=bool(snapshot)))
        listed += [Subvolume(one.path, snapshot, one.readonly) for one in inner or ()]
    return listed


def _check(listed: Sequence[Subvolume]) -> None:
    """DriverError when a stranger lists a subvolume that lies in none of the volumes."""
    volumes = {one.snapshot for one in listed if one.path == "/"}
    for one in listed:
        if one.path != "/" and not (one.snapshot in volumes and nesting.is_path(one.path)):
            raise DriverError(f"No subvolume can lie at {one.path[:100]!r} in the container or in its snapshots")


def _members(listed: Sequence[Subvolume]) -> list[str]:
    return [archive.stream_of(one.snapshot, one.path) for one in listed]


def _can_be_files(listed: list[Subvolume]) -> bool:
    """Whether each stream gets a name of its own in a tarball: LXD gives /a-/b and /a/-b the same."""
    members = set(_members(listed))
    is_short = all(len(Path(member).name.encode()) <= _LONGEST_NAME for member in members)
    return is_short and len(members) == len(listed) <= _MOST_FILES


async def _save(sealed: Sequence[Sealed], stage: Path) -> list[Subvolume]:
    for one, path, base in sealed:
        await streams.save(path, base, stage / archive.stream_of(one.snapshot, one.path))
    return [one for one, _path, _base in sealed]


async def _save_zfs(driver: Zfs, copies: Sequence[Volume], listed: list[Subvolume], stage: Path) -> list[Subvolume]:
    await driver.save(copies, [stage / member for member in _members(listed)])
    return listed


async def _unpack_zfs(driver: Driver, tarball: Path, volumes: Mapping[str, Volume]) -> None:
    if not isinstance(driver, Zfs):
        raise DriverError(
            f'The backup has streams of ZFS, and storage pool "{driver.pool}" is not on ZFS: name one that is with '
            "--storage, or export the container again without --optimized-storage"
        )
    await driver.unpack(tarball, volumes)
    for volume in volumes.values():
        async with driver.mounted(volume) as files:
            await admit(files, _complete)


def _open(directory: Path, size: str = "") -> Driver:
    return find(BACKEND)(directory, "streams", {"size": size})


async def _remove(directory: Path) -> None:
    await _open(directory).delete()
    await tree.remove(directory)


async def _receive(sink: Sink, name: str, place: Path) -> list[tuple[Subvolume, Path]]:
    """Takes all streams of a container in; returns what each is, and where it lies in `place`."""
    sent = await sink.subvolumes()
    _check(sent)
    names = [f"{name}/{one.snapshot}".rstrip("/") for one in sent]
    for number, label in enumerate(names):
        await sink.take(label, partial(streams.take, place=place, folder=str(number)))
    return list(zip(sent, await streams.find(place, names), strict=True))


async def _complete(volume: Path) -> None:
    """A `backup.yaml` says what was: what is was heard from who sends it."""
    await tree.remove(volume / _DESCRIPTION)


async def _make_volumes(
    place: Place,
    received: Sequence[tuple[Subvolume, Path]],
    driver: Driver,
    volumes: Mapping[str, Volume],
    looks: Mapping[str, Look],
) -> None:
    """Makes volumes of the subvolumes at some paths in a place. Each is put together there, and then copied as any
    other: what lies in it becomes directories where the driver has no subvolumes, or not so many."""
    parts: dict[str, dict[Inner, Path]] = {snapshot: {} for snapshot in volumes}
    wholes = {one.snapshot: path for one, path in received if one.path == "/"}
    for one, path in received:
        if one.path != "/":
            parts[one.snapshot][Inner(one.path, one.readonly)] = place.path / path
    for snapshot, volume in volumes.items():
        await trio.to_thread.run_sync(nesting.put_in, place.path / wholes[snapshot], parts[snapshot])
        await driver.copy_volume(place.volume(wholes[snapshot]), volume, origin=place.pool)
        async with driver.mounted(volume) as files:
            await admit(files, _complete, looks.get(snapshot))
