"""Optimized transfer of containers as storage driver send streams, for moves, migrations and backups.

Data that a container shares with its snapshots is sent only once. Migrations use btrfs streams, backups use btrfs or
ZFS streams, and moves use those of any driver that has them. btrfs streams are staged in the pool itself if it is on
btrfs, so that snapshots keep sharing data, and otherwise in a temporary btrfs file system.
"""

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
"""Ratio of temporary file system size to stream size, and its minimum in bytes. Small files need more space on disk."""
_MOST_FILES, _LONGEST_NAME = 2000, 255
"""Maximum number of streams in a backup, since tar gets all names at once, and maximum file name length in bytes."""
Sealed = tuple[Subvolume, Path, Path | None]
"""A read-only subvolume that is ready to send: its description, its path and its parent's path, if incremental."""


@dataclass(frozen=True)
class Cargo:
    """Parameters of an optimized container transfer between members.

    Older versions send none of `move`, `last` and `nested`.

    Attributes:
        snapshots: Snapshot names, oldest first.
        move: ID chosen by the receiver, under which both members cache the parent snapshot for the next move.
        last: ID of the cached parent that the receiver already has.
        nested: The receiver accepts nested subvolumes.
    """

    id: str
    pool: str
    name: str
    snapshots: Sequence[str]
    move: str = ""
    last: str = ""
    nested: bool = False


class Streams:
    """Sends and receives container volumes as send streams. Methods raise DriverError."""

    def __init__(self, node: Node, pools: Pools) -> None:
        self._node = node
        self._pools = pools
        self.bases = Bases(node, pools)

    def are_native(self, pool: str) -> bool:
        """Return whether a pool supports optimized migration to other servers."""
        return self._pools.driver(pool).capabilities.subvolumes

    def are_saved(self, pool: str) -> bool:
        """Return whether a pool supports optimized backups."""
        return self.are_native(pool) or isinstance(self._pools.driver(pool), Zfs)

    def are_sent(self, pool: str) -> bool:
        """Return whether a pool supports optimized moves between members."""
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
        """Yield read-only copies of a container's snapshots, oldest first, and then of the container, ready to send.

        Each volume is followed by its nested subvolumes.

        Args:
            fits: Decides whether the list of subvolumes can be transferred. If not, nested ones become directories.
            still: Freezes the container if it is running.
            description: Contents of the `backup.yaml` to write into each copy.
        """

        def can_be_listed(layout: Layout) -> bool:
            listed = _listed(snapshots, layout)
            # The list is sent as text, but file names are bytes.
            return all(one.path.isprintable() for one in listed) and fits(listed)

        async with places.made(self._pools.driver(pool)) as place:
            paths = await place.copy(volumes_of(name, snapshots), still)
            for path in paths if description else ():
                await quotas.limit(path, 0)  # A copy inherits the quota of its source, which may be full.
                await _describe(path, description)
            layout = await place.split(paths, can_be_listed)
            found = await trio.to_thread.run_sync(places.seal, paths, (), layout)
            yield [(one, *pair) for one, pair in zip(_listed(snapshots, layout), found, strict=True)]

    @asynccontextmanager
    async def saving(
        self, pool: str, name: str, snapshots: Sequence[str], still: Still | None, description: bytes
    ) -> AsyncIterator[Callable[[Path], Awaitable[list[Subvolume]]]]:
        """Take read-only copies of a container's volumes for an optimized backup.

        Yields a function that writes the send streams into a directory, in the backup's layout, and returns their list.
        """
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
        """Yield the send streams of a container and its snapshots, for another member."""
        volumes = volumes_of(cargo.name, cargo.snapshots)
        async with self._end(cargo) as end:
            sent = end.send(volumes, flat=not cargo.nested) if isinstance(end, Place) else end.send(volumes)
            async with aclosing(sent) as blocks:
                async for block in blocks:
                    yield block

    async def receive_from_member(self, cargo: Cargo, chunks: AsyncIterator[bytes], size: str) -> None:
        """Create a container's volumes from the send streams of another member, which is trusted.

        After a failure, the caller must delete any volumes that were created.
        """
        async with self._end(cargo) as end:
            await end.receive(volumes_of(cargo.name, cargo.snapshots, size), chunks)

    def _end(self, cargo: Cargo) -> AbstractAsyncContextManager[Place | Sender]:
        """Return a context manager for the object that sends or receives the streams on this member."""
        driver = self._pools.driver(cargo.pool)
        if driver.capabilities.subvolumes and cargo.move:
            return self.bases.renewing(cargo.pool, cargo.id, cargo.move, cargo.last)
        if driver.capabilities.subvolumes:
            return places.made(driver)
        if not isinstance(driver, Sender):
            raise DriverError(f'The driver of storage pool "{cargo.pool}" does not support optimized transfers')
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
        """Create the volumes of a container and its snapshots from a decompressed optimized backup.

        After a failure, the caller must delete any volumes that were created.

        Args:
            backend: Storage driver that produced the streams.
            snapshots: Snapshot names, oldest first.
            inner: Nested subvolumes that have their own streams.
        """
        driver, volumes = self._pools.driver(pool), _by_snapshot(name, snapshots, size)
        if backend == Zfs.name:
            await _unpack_zfs(driver, tarball, {archive.stream_of(one): volume for one, volume in volumes.items()})
            return
        listed = [*_listed(snapshots), *inner]
        _check(listed)
        order = {snapshot: number for number, snapshot in enumerate(volumes)}
        listed.sort(key=lambda one: order[one.snapshot])
        if len(set(_members(listed))) < len(listed):  # Otherwise one small stream could be received thousands of times.
            raise DriverError("The backup lists the same send stream twice")
        # One import at a time: the kernel finds the parent of an incremental stream by UUID, and could pick another
        # import's.
        async with self._node.locks.hold(f"streams:{pool}", "import"), self._place(driver, tarball) as place:
            received = await streams.unpack(tarball, _members(listed), place.path)
            await _make_volumes(place, list(zip(listed, received, strict=True)), driver, volumes, {})

    async def receive_from_server(self, pool: str, name: str, sink: Sink, looks: Mapping[str, Look], size: str) -> None:
        """Create the volumes of a container and its snapshots from the send streams of another server.

        After a failure, the caller must delete any volumes that were created.

        Args:
            looks: Checkpoint validators by snapshot name. Checkpoints without a validator are deleted.
        """
        driver, snapshots = self._pools.driver(pool), [one.name for one in sink.header.snapshots]
        async with self._turn(pool, sink.header.snapshots), places.made(driver) as place:
            received = await _receive(sink, name, place.path)
            await _make_volumes(place, received, driver, _by_snapshot(name, snapshots, size), looks)

    def _turn(self, pool: str, snapshots: Sequence[Snapshot]) -> AbstractAsyncContextManager[None]:
        """Return a lock that serializes incoming copies of the same container.

        LXD sends a snapshot with the same UUID each time, so the kernel could pick the parent from the other copy.
        Unrelated copies do not wait, because a remote server can take arbitrarily long.
        """
        same = [(one.name, one.created_at) for one in snapshots]
        return self._node.locks.hold(f"streams:{pool}:{same}", "copy") if same else nullcontext()

    @asynccontextmanager
    async def _place(self, driver: Driver, tarball: Path) -> AsyncIterator[Place]:
        """Yield a btrfs staging area in which to receive the streams of a backup."""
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
        """Directory of the temporary btrfs staging pools. Each has a subdirectory laid out like a state directory."""
        return self._node.directory / "streams"

    async def finish(self) -> None:
        """Remove the staging areas left by a daemon crash, and any qgroups without a volume."""
        for path in list(self._directory.glob("*")):
            with left_work(path=str(path)):
                await _remove(path)
        for driver in self._pools.usable():
            with left_work(pool=driver.pool):
                await places.tidy(driver)
                if driver.capabilities.subvolumes:
                    await trio.to_thread.run_sync(quotas.tidy, driver.mount_point)


async def _describe(path: Path, description: bytes) -> None:
    await tree.remove(path / _DESCRIPTION)  # An untrusted image may have put a symlink there.
    (path / _DESCRIPTION).write_bytes(description)


def _by_snapshot(name: str, snapshots: Sequence[str], size: str) -> dict[str, Volume]:
    """Return the volumes of the given snapshots by name, with the container's volume under ""."""
    return dict(zip([*snapshots, ""], volumes_of(name, snapshots, size), strict=True))


def _listed(snapshots: Sequence[str], layout: Layout = ()) -> list[Subvolume]:
    """Return the subvolume list for a container and its snapshots in LXD's format, where snapshots are read-only."""
    listed = []
    for snapshot, inner in zip_longest([*snapshots, ""], layout):
        listed.append(Subvolume("/", snapshot, readonly=bool(snapshot)))
        listed += [Subvolume(one.path, snapshot, one.readonly) for one in inner or ()]
    return listed


def _check(listed: Sequence[Subvolume]) -> None:
    """Raise DriverError if an untrusted subvolume list has an invalid path or refers to an unknown volume."""
    volumes = {one.snapshot for one in listed if one.path == "/"}
    for one in listed:
        if one.path != "/" and not (one.snapshot in volumes and nesting.is_path(one.path)):
            raise DriverError(
                f"Invalid subvolume path {one.path[:100]!r}: it is not inside the container or one of its snapshots"
            )


def _members(listed: Sequence[Subvolume]) -> list[str]:
    return [archive.stream_of(one.snapshot, one.path) for one in listed]


def _can_be_files(listed: list[Subvolume]) -> bool:
    """Return whether the streams fit in a backup tarball with unique file names of acceptable length.

    LXD's naming scheme gives /a-/b and /a/-b the same file name.
    """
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
            f'The backup contains ZFS send streams, but storage pool "{driver.pool}" is not a ZFS pool. '
            "Select a ZFS pool with --storage, or export the container again without --optimized-storage"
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
    """Receive all send streams of a container into `place`, and return each subvolume with its path."""
    sent = await sink.subvolumes()
    _check(sent)
    names = [f"{name}/{one.snapshot}".rstrip("/") for one in sent]
    for number, label in enumerate(names):
        await sink.take(label, partial(streams.take, place=place, folder=str(number)))
    return list(zip(sent, await streams.find(place, names), strict=True))


async def _complete(volume: Path) -> None:
    """Remove `backup.yaml` from a received volume. It is outdated by the metadata that the sender supplied."""
    await tree.remove(volume / _DESCRIPTION)


async def _make_volumes(
    place: Place,
    received: Sequence[tuple[Subvolume, Path]],
    driver: Driver,
    volumes: Mapping[str, Volume],
    looks: Mapping[str, Look],
) -> None:
    """Create volumes from the subvolumes received in a staging area.

    Each volume is assembled there and then copied. Nested subvolumes become directories if the driver supports none or
    not that many.
    """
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
