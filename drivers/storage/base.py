"""The contract of storage drivers: what a pool can do on this host, with its capabilities as data.

Owns where a volume lies in a pool (spec/storage.md 4) and who may enter the pool's directory, and no storage of its
own. A driver knows one pool by its name and configuration; it refuses to know members, users of volumes, and HTTP.
tests/drivers/test_storage_conformance.py is the same suite for every driver."""

from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, aclosing, asynccontextmanager, nullcontext
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path, PurePath
from typing import ClassVar, Protocol, Self

import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage import stream
from lxdnode.drivers.storage.gauges import Gauge, of_file_system
from lxdnode.drivers.undo import Undo

POOLS = "storage-pools"
"""The directory below the state directory in which pools are mounted, by name."""
FILES = "disks"
"""The directory below the state directory in which the files of pools are."""


def own_file(state: Path, pool: str) -> Path:
    """Where the file of a pool is, if it lies in one."""
    return state / FILES / f"{pool}.img"


class Kind(StrEnum):
    """The kinds of volumes. A snapshot's name is CONTAINER/SNAPSHOT; the API shows it as a container volume. The
    name of a snapshot of a custom volume is the id of its document."""

    CONTAINER = "container"
    SNAPSHOT = "snapshot"
    IMAGE = "image"
    CUSTOM = "custom"
    CUSTOM_SNAPSHOT = "custom-snapshot"

    @property
    def is_snapshot(self) -> bool:
        return self in (Kind.SNAPSHOT, Kind.CUSTOM_SNAPSHOT)


DIRECTORIES = {
    Kind.CONTAINER: ("containers", 0o711),
    Kind.SNAPSHOT: ("snapshots", 0o700),
    Kind.IMAGE: ("images", 0o700),
    Kind.CUSTOM: ("custom", 0o711),
    Kind.CUSTOM_SNAPSHOT: ("custom-snapshots", 0o700),
}
"""Kind -> (directory below the pool, its mode)."""


@dataclass(frozen=True)
class Volume:
    """One volume of a pool. `config`: its keys (`keys.VOLUME`), as far as they count when it is made."""

    kind: Kind
    name: str
    config: Mapping[str, str] = field(default_factory=dict, compare=False)

    @property
    def path(self) -> PurePath:
        """Where it lies, relative to the pool's mount point."""
        return PurePath(DIRECTORIES[self.kind][0], self.name)

    def __str__(self) -> str:
        return f"{self.kind} volume {self.name}"


STATE = "state"
"""Where the state of a container's processes is in its volume, if it is kept."""


def is_directory(path: Path) -> bool:
    """Whether a path is a directory itself, and no link to one. Nobody looks where a link leads."""
    return not path.is_symlink() and path.is_dir()


def root_of(volume: Path) -> Path:
    """The root file system in the volume of a container. DriverError unless it is a directory itself: whoever made an
    image, a backup or a stream chose what is there, and a link would lead to files of the host."""
    root = volume / "rootfs"
    if not is_directory(root):
        raise DriverError(f"{root} is no directory: the container has no root file system")
    return root


class Still(Protocol):
    """Lets a container that runs stand still while its files are copied."""

    def __call__(self) -> AbstractAsyncContextManager[None]:
        """It stands still during the block."""

    async def ended(self) -> None:
        """Returns when it has ended: nobody changes its files any more."""


@dataclass(frozen=True)
class Capabilities:
    """What callers must know before they call.

    `quotas`: volumes can be limited in size.
    `optimized_images`: containers are cloned from a volume of their image instead of being unpacked each time.
    `loses_newer`: a restore removes the snapshots that are newer, which `zfs.remove_snapshots` must allow.
    `subvolumes`: volumes are those of btrfs. Backups and other servers have their streams, and moves leave a base."""

    quotas: bool = False
    optimized_images: bool = False
    loses_newer: bool = False
    subvolumes: bool = False


@dataclass(frozen=True)
class Resources:
    """Bytes and inodes of a pool. An inode count of 0 means that the driver has none to tell."""

    used: int
    total: int
    inodes_used: int = 0
    inodes_total: int = 0


@dataclass(frozen=True)
class ImageContent:
    """What a container volume is made of: `unpack(directory)` puts the image's files there."""

    fingerprint: str
    unpack: Callable[[Path], Awaitable[None]]


class Driver(ABC):
    """One pool on this host. Every method raises DriverError with the host's or LXD's words.

    What a method has made, changed or removed is on the disk when it returns: the documents that then speak of it
    outlive a power cut as well.

    `create` and `delete` can be repeated after a crash: what is there already is kept, what is gone is no error.
    `state`: the member's state directory, below which the pool is mounted."""

    name: ClassVar[str]
    version: ClassVar[str]
    is_shared: ClassVar[bool] = False
    """Whether all members see the same volumes, so that one of them makes and deletes a pool, and one at a time has
    each volume in use."""

    def __init__(self, state: Path, pool: str, config: Mapping[str, str]) -> None:
        self.pool = pool
        self.config = dict(config)
        self.mount_point = state / POOLS / pool
        self._state = state
        self._listing = trio.CapacityLimiter(1)
        """The thread of `found`, which may wait for long and is asked again and again: none of those that all share."""

    @property
    @abstractmethod
    def capabilities(self) -> Capabilities:
        """What this pool can do."""

    def path(self, volume: Volume) -> Path:
        """Where a volume's files are: those of containers and custom volumes as long as the pool is in use, those of
        snapshots and images while they are `mounted`."""
        return self.mount_point.joinpath(DIRECTORIES[volume.kind][0], volume.name)

    async def found(self) -> list[Volume]:
        """The volumes that have a path here, but those of images."""
        return await trio.to_thread.run_sync(
            lambda: list(self._listed()), limiter=self._listing, abandon_on_cancel=True
        )

    def _listed(self) -> Iterator[Volume]:
        for kind in (Kind.CONTAINER, Kind.CUSTOM, Kind.SNAPSHOT, Kind.CUSTOM_SNAPSHOT):
            folder = self.mount_point / DIRECTORIES[kind][0]
            parents = _entries(folder) if kind is Kind.SNAPSHOT else [folder]
            for path in (path for parent in parents for path in _entries(parent)):
                yield Volume(kind, str(path.relative_to(folder)))

    def place(self, volume: Volume) -> str:
        """Where a person finds the data of a volume, mounted or not."""
        return str(self.path(volume))

    @asynccontextmanager
    async def mounted(self, volume: Volume) -> AsyncIterator[Path]:
        """Has the files of a volume at its path during the block. Two blocks of one snapshot or image may have to take
        turns."""
        yield self.path(volume)

    async def make_ready(self, volume: Volume) -> None:  # noqa: B027  # Most have nothing to do.
        """Has a volume ready, if it can be now. That of a container that is about to start may not have been when the
        pool was mounted, or its file system went read-only while the pool was full."""

    async def release(self, volume: Volume) -> None:  # noqa: B027  # Only shared pools have anything to do.
        """Takes a volume of a shared pool out of use on this host, so that another one can take it into use."""

    async def volumes(self) -> list[Volume]:
        """All volumes of a shared pool, in use or not, but those of images: each member has its own."""
        return []

    async def has_lost(self, volume: Volume) -> bool:
        """Whether another host has taken over a volume of a shared pool that was in use here."""
        return False

    @abstractmethod
    async def create(self) -> dict[str, str]:
        """Makes the pool; returns the configuration with what the driver chose (such as `source`).

        What was made is removed again when it fails."""

    @abstractmethod
    async def delete(self) -> None:
        """Removes the pool and all that is in it. A shared one stays while it has volumes, which may be others'."""

    @abstractmethod
    async def mount(self) -> None:
        """Brings a pool that exists into use; nothing when it is. The volumes of a shared one come by `make_ready`."""

    async def grow(self) -> None:  # noqa: B027  # Some never lie in a file.
        """Gives a pool that is in use, and lies in a file of its own, the larger `size` that it is to have by now."""

    @property
    @abstractmethod
    def is_mounted(self) -> bool:
        """Whether the pool is in use: what is done at its place when it is not, would be lost below the mount."""

    @abstractmethod
    async def unmount(self) -> None:
        """Takes a pool out of use without losing anything; nothing when it is not mounted."""

    @abstractmethod
    async def resources(self) -> Resources:
        """How full the pool is."""

    async def gauges(self) -> list[Gauge]:
        """How near the pool is to taking nothing more."""
        found = await self.resources()
        return [Gauge(found.used / (found.total or 1))]

    async def gauges_below(self) -> list[Gauge]:
        """How full the file system is that holds the pool's own file, which takes its room only as it fills."""
        file = own_file(self._state, self.pool)
        if self.config.get("source") != str(file):
            return []
        space, _inodes = await of_file_system(file)
        return [Gauge(space.share, "room on the host", f"make room in the file system of {file}")]

    async def breakdown(self) -> str:
        """What to tell of a pool that the kernel has given up; "" for one that works."""
        return ""

    async def keep_limits(self) -> None:  # noqa: B027  # Most never lose them.
        """Has the sizes of volumes hold again, where the kernel gives them up without a word. Called now and then."""

    @abstractmethod
    async def create_volume(self, volume: Volume, *, image: ImageContent | None = None) -> Path:
        """Makes a volume, empty or from an image; returns its path. One that exists is an error, and stays."""

    @abstractmethod
    async def copy_volume(
        self, source: Volume, target: Volume, *, origin: "Driver | None" = None, still: Still | None = None
    ) -> Path:
        """Makes a volume with the content of another, which may be in the pool `origin`; returns its path. `still` lets
        a container that runs on the source stand still, so that the copy is of one moment."""

    async def copy_volumes(
        self,
        sources: Sequence[Volume],
        targets: Sequence[Volume],
        *,
        origin: "Driver | None" = None,
        still: Still | None = None,
    ) -> None:
        """As `copy_volume`, for volumes that belong together: all are made, or none. Snapshots come first, the oldest
        first. `still` is for the last one."""
        async with Undo() as undo:
            for source, target in reversed(list(zip(sources, targets, strict=True))):
                await self.copy_volume(source, target, origin=origin, still=still if source == sources[-1] else None)
                undo.add(f"remove {target}", self.delete_volume, target)

    @abstractmethod
    async def restore_volume(self, snapshot: Volume, volume: Volume) -> None:
        """Gives a volume the content of a snapshot again; its own keys count on. Can be repeated after a crash, which
        leaves it in between."""

    @abstractmethod
    async def delete_volume(self, volume: Volume) -> None:
        """Removes a volume; nothing when there is none."""

    async def delete_volumes(self, volumes: Sequence[Volume]) -> None:
        """The same for several. Any of them may be left when it fails."""
        for volume in volumes:
            await self.delete_volume(volume)

    @abstractmethod
    async def rename_volume(self, volume: Volume, name: str) -> None:
        """Gives a volume another name."""

    @abstractmethod
    async def has_volume(self, volume: Volume) -> bool:
        """Whether the volume exists on this host."""

    @abstractmethod
    async def configure_volume(self, volume: Volume) -> None:
        """Takes over the keys of a volume that have changed. Its mount options may wait for the next mount."""

    @abstractmethod
    async def set_quota(self, volume: Volume, size: int) -> None:
        """Limits a volume to `size` bytes; 0 lifts the limit."""

    @abstractmethod
    async def usage(self, volume: Volume) -> int | None:
        """Bytes that a volume occupies, or None when the driver cannot tell at a bearable price."""


class Sender(Driver):
    """A driver that has streams of its own, in which what volumes share comes once."""

    @abstractmethod
    def send(self, volumes: Sequence[Volume]) -> AsyncGenerator[bytes, None]:
        """A container's snapshots, the oldest first, and the container; or one volume of any kind. What is written
        to them after the first block has come is not sent."""

    @abstractmethod
    async def receive(self, volumes: Sequence[Volume], chunks: AsyncIterator[bytes]) -> None:
        """Makes volumes of what `send` gave in another pool, on a host that is trusted. What was made may stay when
        it fails, for the caller to remove."""

    def _gains_by_streams(self, origin: Driver) -> bool:
        """Whether what comes from a pool of the same driver is better sent than copied one by one."""
        return origin.mount_point != self.mount_point

    async def _can_receive(self, source: Volume, target: Volume, origin: Self) -> bool:
        """Whether the stream of a volume makes one with the keys of `target`."""
        return True

    async def copy_volumes(
        self,
        sources: Sequence[Volume],
        targets: Sequence[Volume],
        *,
        origin: Driver | None = None,
        still: Still | None = None,
    ) -> None:
        if not (
            isinstance(origin, type(self))
            and self._gains_by_streams(origin)
            and all([await self._can_receive(*pair, origin) for pair in zip(sources, targets, strict=True)])
        ):
            await super().copy_volumes(sources, targets, origin=origin, still=still)
            return
        async with Undo() as undo, aclosing(origin.send(sources)) as blocks:
            for target in targets:
                if await self.has_volume(target):
                    raise DriverError(f"{self.place(target)} exists already; it is not taken over as {target}")
                undo.add(f"remove {target}", self.delete_volume, target)
            async with still() if still else nullcontext():
                first = await anext(blocks)
            async with aclosing(stream.joined(first, blocks)) as whole:
                await self.receive(targets, whole)


def close_pool(directory: Path) -> None:
    """Shuts out everybody but root. What lies below belongs to containers: a file there may be set-user-id for the
    host's root, and modes of volumes are theirs to change. DriverError."""
    try:
        directory.chmod(0o700)
    except OSError as error:
        raise DriverError(f"{directory} cannot be closed to others: {error.strerror}") from None


def _entries(directory: Path) -> list[Path]:
    """List a directory that may be missing. From Python 3.13, `Path.glob` would also hide I/O errors."""
    try:
        return sorted(directory.iterdir())
    except (FileNotFoundError, NotADirectoryError):
        return []
