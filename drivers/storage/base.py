"""The storage driver interface, and the layout of volumes within a pool.

A driver manages one pool on this host and declares its optional features as `Capabilities`. One conformance test suite
runs against every driver.
"""

import time
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path, PurePath
from typing import ClassVar, Literal, Protocol

import trio

from lxdnode.drivers.config import format_size
from lxdnode.drivers.errors import DriverError, RestoreRefused
from lxdnode.drivers.linux import mountinfo
from lxdnode.drivers.rollback import Rollback
from lxdnode.drivers.storage import block_volume_files
from lxdnode.drivers.storage.usage import Category, Gauge, Space, Usage, of_file_system, space_of_file_system
from lxdnode.drivers.suggestions import quote_word

POOLS = "storage-pools"
"""Subdirectory of the state directory in which pools are mounted by name."""
FILES = "disks"
"""Subdirectory of the state directory that holds the loop files of pools."""
SCRATCH = ".scratch-"
"""Prefix of the image volumes that hold temporary files during a transfer."""
NO_PROJECT_QUOTAS = "the pool doesn't support quotas unless it is on ext4 or XFS that is mounted with prjquota"
ContentType = Literal["filesystem", "block", "iso"]
"""What a volume holds: files, one disk, or a read-only disc image. This is independent of its `Kind`."""
Hook = Callable[[], Awaitable[None]]
"""Lets the caller of a driver's method act at a certain step."""


async def no_hook() -> None:
    """Do nothing, as the default for a `Hook`."""


def loop_file_path(state: Path, pool: str) -> Path:
    """Return the path of a loop-backed pool's backing file."""
    return state / FILES / f"{pool}.img"


class Kind(StrEnum):
    """Volume types.

    A container snapshot is named CONTAINER/SNAPSHOT and appears in the API as a container volume. A custom volume
    snapshot is named after the ID of its database record.
    """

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
"""For each volume type, its directory in the pool and that directory's mode."""


@dataclass(frozen=True)
class Volume:
    """A volume in a pool. `config` holds the volume keys that affect its creation."""

    kind: Kind
    name: str
    config: Mapping[str, str] = field(default_factory=dict, compare=False)
    content_type: ContentType = field(default="filesystem", compare=False)

    @property
    def is_block(self) -> bool:
        return self.content_type != "filesystem"

    @property
    def path(self) -> PurePath:
        """The volume's path relative to the pool's mount point."""
        return PurePath(DIRECTORIES[self.kind][0], self.name)

    def __str__(self) -> str:
        return f"{self.kind} volume {self.name}"


STATE = "state"
"""Directory in a container's volume that holds its CRIU checkpoint, if it has one."""
BACKUP_YAML = "backup.yaml"
"""File in a container's volume with its configuration. Recovery trusts it, so none is accepted from elsewhere."""


def is_directory(path: Path) -> bool:
    """Return whether a path is a real directory, without following a symlink."""
    return not path.is_symlink() and path.is_dir()


def rootfs_of(volume: Path) -> Path:
    """Return the `rootfs` directory of a container's volume.

    Raises:
        DriverError: It is not a real directory. A symlink from an untrusted image or backup could lead to host files.
    """
    root = volume / "rootfs"
    if not is_directory(root):
        raise DriverError(f"The container has no root file system: {root} is not a directory")
    return root


class UndoLog(Protocol):
    """Records what a running guest overwrites in its disk, so that a slow copy can still show one moment."""

    async def start(self) -> None:
        """Make this the moment. The copy must begin afterwards."""

    async def apply(self, copy: int) -> bool:
        """Undo the writes since that moment in the copy with a descriptor. Return False if the log was lost."""


class LiveDisk(Protocol):
    """A disk to which a running virtual machine can write. Methods raise DriverError."""

    def undo_log(self, directory: Path) -> AbstractAsyncContextManager[UndoLog]:
        """Keep a log, which takes its space in `directory`, during the block."""

    async def track(self, reader: str, mark: str, granularity: int, keep: str) -> None:
        """Record the changes from now on under the name `mark`, and drop the other marks of `reader` except `keep`.

        Args:
            granularity: The bytes that count as changed together, a power of two.
        """

    async def changes(self, reader: str, mark: str) -> list[range] | None:
        """Return the ranges of bytes that may have changed since `track` set a mark, or None if that is unknown."""


class Freezer(Protocol):
    """Freezes a running instance while its files are copied."""

    @property
    def disk(self) -> LiveDisk | None:
        """The root disk of a virtual machine, which can be copied without a freeze."""

    def __call__(self) -> AbstractAsyncContextManager[None]:
        """Keep the container frozen during the `async with` block."""

    async def wait_stopped(self) -> None:
        """Wait until the container has stopped, after which its files no longer change."""


@dataclass(frozen=True)
class Capabilities:
    """Optional features and behaviours of a storage driver.

    Attributes:
        quotas: Volumes can have a size limit.
        optimized_images: Containers are cloned from an image volume instead of unpacking the image each time.
        restore_deletes_newer: Restoring a snapshot deletes newer ones, which `zfs.remove_snapshots` must allow.
        subvolumes: Volumes are btrfs subvolumes, which can have nested ones.
        quota_excludes_image: The data that a clone shares with an image volume does not count towards its quota.
    """

    quotas: bool = False
    optimized_images: bool = False
    restore_deletes_newer: bool = False
    subvolumes: bool = False
    quota_excludes_image: bool = False


@dataclass(frozen=True)
class Resources:
    """Used and total bytes and inodes of a pool. Inode counts are 0 if the driver does not report them."""

    used: int
    total: int
    inodes_used: int = 0
    inodes_total: int = 0


@dataclass(frozen=True)
class ImageContent:
    """The image from which to create a volume. `unpack` extracts its files into a directory.

    `size` is the bytes that the volume needs, or 0 if that is unknown.
    """

    fingerprint: str
    unpack: Callable[[Path], Awaitable[None]]
    size: int = 0


class Driver(ABC):
    """Manages one storage pool on this host. Methods raise `DriverError` on failure.

    Every driver follows three rules, which drivers/DESIGN.md explains: a copy equals its source, an operation that
    fails has changed nothing, and objects that other programs have added to the storage are left alone.

    Changes are on disk when a method returns, so database records that refer to them stay valid after a power loss.
    `create` and `delete` are idempotent and can be retried after a crash.

    Args:
        state: The member's state directory, under which the pool is mounted.
    """

    name: ClassVar[str]
    version: ClassVar[str]
    is_shared: ClassVar[bool] = False
    """Whether all members see the same volumes. One member then creates and deletes the pool, and each volume is active
    on one member at a time.
    """
    clones_volumes: ClassVar[bool] = True
    """Whether a copy within the pool is made without copying each file."""
    stream_format: ClassVar[str] = ""
    """The key in `registry.STREAM_FORMATS` of the format for optimized backups and migrations, or ""."""

    def __init__(self, state: Path, pool: str, config: Mapping[str, str]) -> None:
        self.pool = pool
        self.config = dict(config)
        self.mount_point = state / POOLS / pool
        self._state = state
        self._listing_limiter = trio.CapacityLimiter(1)
        """Separate thread limiter for `list_local_volumes`, which can block for long and is called repeatedly."""

    @property
    @abstractmethod
    def capabilities(self) -> Capabilities:
        """The optional features that this pool supports."""

    def path(self, volume: Volume) -> Path:
        """Return the path of a volume's files.

        Container and custom volumes are there while the pool is mounted. Snapshots and images are there only inside
        `mounted`.
        """
        return self.mount_point.joinpath(DIRECTORIES[volume.kind][0], volume.name)

    async def list_local_volumes(self) -> list[Volume]:
        """List the volumes that have a directory in the pool on this host, excluding images."""
        return await trio.to_thread.run_sync(
            lambda: list(self._scan_volumes()), limiter=self._listing_limiter, abandon_on_cancel=True
        )

    def _scan_volumes(self) -> Iterator[Volume]:
        for kind in (Kind.CONTAINER, Kind.CUSTOM, Kind.SNAPSHOT, Kind.CUSTOM_SNAPSHOT):
            directory = self.mount_point / DIRECTORIES[kind][0]
            parents = _entries(directory) if kind is Kind.SNAPSHOT else [directory]
            for path in (path for parent in parents for path in _entries(parent)):
                yield Volume(kind, str(path.relative_to(directory)))

    def location(self, volume: Volume) -> str:
        """Return a human-readable location of a volume's data, whether or not it is mounted."""
        return str(self.path(volume))

    @asynccontextmanager
    async def mounted(self, volume: Volume) -> AsyncIterator[Path]:
        """Make a volume's files available during the `async with` block, and yield their path.

        Concurrent uses of the same snapshot or image may be serialized.
        """
        yield self.path(volume)

    def read_only(self, volume: Volume) -> AbstractAsyncContextManager[Path]:
        """Like `mounted`, but only for looking at a volume, which may be someone else's. The path can be any.

        This writes nothing to the volume, not even by replaying a journal or taking a lock. A volume that is mounted
        on this host anyway is read in place.

        Raises:
            DriverError: Another host is using the volume.
        """
        return self.mounted(volume)

    @asynccontextmanager
    async def disk(self, volume: Volume) -> AsyncIterator[Path]:
        """Yield the path of a block volume's disk, which exists after `grow_disk` or `write_disk`."""
        async with self.mounted(volume) as path:
            yield path / block_volume_files.FILE

    async def disk_size(self, volume: Volume) -> int:
        """Return the size in bytes of a block volume's disk. Anything else in its place is an error."""
        async with self.mounted(volume) as path:
            return await block_volume_files.current_size(path)

    async def grow_disk(self, volume: Volume) -> None:
        """Create or extend a block volume's disk to its configured size. It is never shrunk, which could lose data."""
        async with self.mounted(volume) as path:
            await block_volume_files.grow(path, block_volume_files.size_of(volume.config))

    async def write_disk(self, volume: Volume, chunks: AsyncIterator[bytes]) -> None:
        """Replace the contents of a block volume's disk, up to its configured size. The caller must sync the volume.

        Unchanged blocks stay shared with snapshots.
        """
        async with self.mounted(volume) as path:
            await block_volume_files.write(path, chunks, max_size=block_volume_files.size_of(volume.config))

    async def copy_disk(self, volume: Volume, disk: Path) -> None:
        """Like `write_disk`, but from the `disk` of another volume, whatever its size."""
        async with self.mounted(volume) as path:
            await block_volume_files.copy(path, disk)

    async def activate(self, volume: Volume) -> None:  # noqa: B027  # Most drivers need nothing.
        """Activate a volume if possible, for example before its container starts.

        It may have been unavailable when the pool was mounted, or have become read-only while the pool was full.
        """

    async def release(self, volume: Volume) -> None:  # noqa: B027  # Only shared pools need this.
        """Deactivate a shared pool's volume on this host, so that another host can activate it."""

    async def evict(self, volume: Volume, confirm: Callable[[], Awaitable[None]]) -> None:  # noqa: B027  # Only shared pools.
        """Cut off any other host that has a shared volume active, so that none of its later writes arrives.

        Args:
            confirm: Called after that host is identified and before it is cut off. It raises to prevent this.
        """

    async def volumes(self) -> list[Volume]:
        """List all volumes of a Ceph, LVM or ZFS pool, active or not, excluding images."""
        return []

    async def is_taken_over(self, volume: Volume) -> bool:
        """Return whether another host has taken over a shared volume that was active on this host."""
        return False

    @abstractmethod
    async def create(self) -> dict[str, str]:
        """Create the pool, rolling back on failure.

        Returns:
            The configuration, including values that the driver chose, such as `source`.
        """

    @abstractmethod
    async def delete(self) -> None:
        """Delete the pool and its own contents. A shared pool is kept while it has volumes, which may be in use."""

    @abstractmethod
    async def mount(self) -> None:
        """Mount an existing pool if it is not mounted. Volumes of a shared pool are activated by `activate`."""

    async def is_encrypted(self) -> bool:
        """Return whether the storage system encrypts a mounted pool. Encryption of the disk below is not detected."""
        return False

    async def grow(self) -> None:  # noqa: B027  # Some pools are never loop-backed.
        """Grow a mounted, loop-backed pool to its configured `size`."""

    @property
    @abstractmethod
    def is_mounted(self) -> bool:
        """Whether the pool is mounted. Files written to its mount point otherwise would be hidden by the mount."""

    @abstractmethod
    async def unmount(self) -> None:
        """Unmount the pool, keeping its data. Does nothing if it is not mounted."""

    @abstractmethod
    async def resources(self) -> Resources:
        """Return the pool's space and inode usage."""

    async def gauges(self) -> list[Gauge]:
        """Return the fill level of each resource that the pool can run out of."""
        usage = await self.resources()
        return [Gauge(usage.used / (usage.total or 1))]

    async def space(self) -> Space:
        """Return the pool's size and free space. A sparse loop file can grow only as far as the host has room."""
        space = await self._own_space()
        if not self.is_loop_backed:
            return space
        file = loop_file_path(self._state, self.pool)
        allocated = (await trio.Path(file).stat()).st_blocks * 512
        reusable = max(allocated - (space.total - space.free), 0)
        return Space(space.total, min(space.free, reusable + (await space_of_file_system(file)).free))

    async def _own_space(self) -> Space:
        usage = await self.resources()
        return Space(usage.total, usage.total - usage.used)

    @property
    def is_loop_backed(self) -> bool:
        """Whether the pool is in a loop file in the state directory."""
        return self.config.get("source") == str(loop_file_path(self._state, self.pool))

    async def backing_file_gauges(self) -> list[Gauge]:
        """Return the fill level of the host file system that holds the pool's sparse loop file, if it has one."""
        file = loop_file_path(self._state, self.pool)
        if not self.is_loop_backed:
            return []
        space, _inodes = await of_file_system(file)
        return [Gauge(space.fraction, "space on the host", f"free up space in the file system that contains {file}")]

    async def describe_failure(self) -> str:
        """Return a warning if the kernel has disabled the pool after an error, or "" if the pool is healthy."""
        if not await trio.to_thread.run_sync(self._has_become_read_only):
            return ""
        return (
            f'Storage pool "{self.pool}" has become read-only, probably because its disk is full or failing. '
            f'Fix the cause, then reboot the host, or run "lxd-node shutdown" and '
            f'"umount --recursive {quote_word(str(self.mount_point))}" and start the daemon again'
        )

    async def is_readable(self, volume: Volume) -> bool:
        """Return whether the files of a container or custom volume are at its path, even if the pool has failed."""
        return volume in await self.list_local_volumes()

    def _has_become_read_only(self) -> bool:
        writable = mountinfo.writability()
        path = self.mount_point.resolve()
        return not next((writable[str(point)] for point in (path, *path.parents) if str(point) in writable), True)

    async def delete_leftovers(self) -> None:  # noqa: B027  # Most drivers do this when the pool is mounted.
        """Delete the temporary data of transfers that a daemon crash has interrupted."""

    async def applied_sizes(self) -> dict[Volume, int] | None:
        """Return the quota in bytes of each volume that is known to have one, or None if a crash cannot lift quotas."""
        return None

    async def repair_quota(self, volume: Volume, size: int) -> None:
        """Like `set_quota`, but accept a volume that already uses more, which then cannot grow."""
        await self.set_quota(volume, size)

    async def exempt_snapshots(self, volume: Volume) -> None:  # noqa: B027  # Only ZFS counts snapshots.
        """Keep the snapshots that a new volume has received so far from counting towards its size."""

    async def reenable_quotas(self) -> None:  # noqa: B027  # Most drivers never lose their quotas.
        """Re-enable volume quotas that the kernel has dropped, or could not enforce in full. Called periodically."""

    async def free_deleted_space(self) -> None:  # noqa: B027  # Only ZFS keeps deleted volumes for others.
        """Free the space of the deleted volumes that another program has needed until now. Called periodically."""

    @abstractmethod
    async def create_volume(self, volume: Volume, *, image: ImageContent | None = None) -> Path:
        """Create a volume, empty or from an image, and return its path.

        Raises:
            DriverError: Creation failed, or the volume already exists. An existing volume is left intact.
        """

    @abstractmethod
    async def copy_volume(
        self, source: Volume, target: Volume, *, origin: "Driver | None" = None, freezer: Freezer | None = None
    ) -> Path:
        """Create the volume `target` as a copy of `source` and return its path.

        Args:
            origin: Pool that contains `source`. Defaults to this pool.
            freezer: Freezes a container that runs on the source, so that the copy is consistent.
        """

    def shares_storage_with(self, other: "Driver") -> bool:
        """Return whether this pool copies the volumes of the pool `other` in the same way as its own."""
        return other.mount_point == self.mount_point

    async def copy_volumes(
        self,
        sources: Sequence[Volume],
        targets: Sequence[Volume],
        *,
        origin: "Driver | None" = None,
        freezer: Freezer | None = None,
    ) -> None:
        """Copy several related volumes, creating either all of them or none.

        Snapshots come first, oldest first. `freezer` applies to the last volume. See `copy_volume`.
        """
        async with Rollback() as undo:
            for source, target in reversed(list(zip(sources, targets, strict=True))):
                await self.copy_volume(
                    source, target, origin=origin, freezer=freezer if source == sources[-1] else None
                )
                undo.add(f"remove {target}", self.delete_volume, target)

    async def snapshot_ids(self, snapshots: Collection[Volume]) -> dict[Volume, str]:
        """Return the file system's own IDs of instance snapshots, leaving out those that have none or are unreadable.

        A snapshot that has arrived as a native stream has the ID of its source. Two pools with a common ID can use that
        snapshot as the base of incremental streams.
        """
        return {}

    async def keep_snapshot_id(self, snapshot: Volume, id: str) -> None:  # noqa: B027  # Only btrfs has to be told.
        """Give a snapshot that has just arrived as a native stream the ID of its source. An invalid ID is ignored."""

    async def sized_for_copy(self, target: Volume, source: Volume, origin: "Driver") -> Volume:
        """Return `target` with the configuration that it needs to hold a file-by-file copy of `source`."""
        return target

    async def check_restore(  # noqa: B027  # Not every driver refuses.
        self, snapshot: Volume, volume: Volume, size: int, deleted: Collection[Volume], *, keeps_old: bool = False
    ) -> None:
        """Raise `RestoreRefused` if a restore, refresh or rebuild must not begin.

        Args:
            size: Bytes that the files of `snapshot` must fit in, or 0.
            deleted: The snapshots that are deleted afterwards.
            keeps_old: A snapshot keeps the present files, and none of their blocks can be reused.
        """

    def _no_room_to_restore(self, volume: Volume, needed: int, free: int, remedy: str) -> RestoreRefused:
        """Return the error for a restore whose copy needs more bytes than the pool has free."""
        return RestoreRefused(
            f"Cannot replace the files of {volume}: that needs room for a copy of {format_size(needed)}, and storage "
            f'pool "{self.pool}" has {format_size(free)} free. {remedy}'
        )

    @abstractmethod
    async def restore_volume(self, snapshot: Volume, volume: Volume, *, before_change: Hook = no_hook) -> None:
        """Restore a volume's contents from a snapshot, keeping the volume's configuration.

        A crash leaves a partial result, and the call can then be repeated.

        Args:
            before_change: Called before the volume's files can change. A crash before this call leaves them intact.

        Raises:
            RestoreRefused: The call failed without changing any file.
        """

    async def check_delete(self, volumes: Sequence[Volume]) -> None:  # noqa: B027  # Others can rarely depend on ours.
        """Raise `DriverError` if another program still needs one of the volumes, so that a deletion must not begin.

        Call this before recording a deletion that a user has requested. Missing volumes are ignored.

        Args:
            volumes: Snapshots first, followed by their volume if that is deleted too.
        """

    @abstractmethod
    async def delete_volume(self, volume: Volume) -> None:
        """Delete a volume if it exists."""

    async def delete_volumes(self, volumes: Sequence[Volume]) -> None:
        """Delete several volumes. On failure, any of them may remain."""
        for volume in volumes:
            await self.delete_volume(volume)

    async def adopt_volume(self, volume: Volume) -> None:  # noqa: B027  # Most pools have no foreign volumes.
        """Mark an orphaned volume as this driver's, so that it can be replaced and deleted like any other."""

    @abstractmethod
    async def rename_volume(self, volume: Volume, name: str) -> None:
        """Rename a volume within the pool."""

    @abstractmethod
    async def has_volume(self, volume: Volume) -> bool:
        """Return whether a volume exists on this host."""

    async def shut_down(self) -> None:  # noqa: B027 - most pools need nothing
        """Release the pool before the host shuts down, once its containers have stopped."""

    @abstractmethod
    async def configure_volume(self, volume: Volume) -> None:
        """Apply a volume's changed configuration. Mount options may take effect only at the next mount."""

    @abstractmethod
    async def set_quota(self, volume: Volume, size: int) -> None:
        """Limit a volume to `size` bytes, or remove the limit if `size` is 0."""

    @abstractmethod
    async def usage(self, volume: Volume) -> int | None:
        """Return the bytes that a volume uses, or None if that is too expensive to determine."""

    async def estimate_usage(self, volume: Volume, previous: Usage | None = None) -> Usage | None:
        """Like `usage`, but for background work: on btrfs without quotas, this reads all metadata of the volume.

        Args:
            previous: The last result, with which the driver can skip a volume that has not changed.
        """
        used = await self.usage(volume)
        return None if used is None else Usage(used, time.time())

    async def space_by_category(self, categorize: Callable[[Volume], Category]) -> Mapping[Category, int] | None:
        """Return the bytes that the volumes of each category take, or None if the driver cannot tell.

        This can take minutes, and writes nothing to the pool. `categorize` also gets the hidden image volumes, such as
        those of replicas.
        """
        return None

    @abstractmethod
    async def exceeds(self, volume: Volume, size: int) -> bool:
        """Return whether a volume or snapshot takes more space than a quota of `size` bytes would allow.

        Unlike `usage`, this waits for the accounting of recent writes. It is False in a pool without quotas.
        """


def restrict_to_root(directory: Path) -> None:
    """Make a pool's directory accessible to root only.

    Containers control the modes of their volumes, and their files may be setuid host root.

    Raises:
        DriverError: The mode could not be changed.
    """
    try:
        directory.chmod(0o700)
    except OSError as error:
        raise DriverError(f"Failed to restrict access to {directory}: {error.strerror}") from None


def _entries(directory: Path) -> list[Path]:
    """List a directory that may be missing. From Python 3.13, `Path.glob` would also hide I/O errors."""
    try:
        return sorted(directory.iterdir())
    except (FileNotFoundError, NotADirectoryError):
        return []
