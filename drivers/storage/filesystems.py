"""Create, mount and resize the file systems of block-backed volumes (ext4, XFS and btrfs).

Their contents were written only through the kernel, so the file system tools can trust their structure. Failures raise
`DriverError`.
"""

import errno
import os
import subprocess
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import trio

from lxdnode.drivers.command import run, running
from lxdnode.drivers.config import format_size
from lxdnode.drivers.errors import DriverError, InvalidSetting
from lxdnode.drivers.storage import backing_device, fsutil

LOST_AND_FOUND = "lost+found"
_SECTOR = 512
_REPAIRED = 1
"""The exit status of `e2fsck` after a successful repair."""
_EXT4_STATE_OFFSET = 1024 + 0x3A
"""The position on the device of the field `s_state` in the superblock."""
_EXT4_ERROR_FLAG = 2


@dataclass(frozen=True)
class _Filesystem:
    """Commands and options for one file system type.

    Attributes:
        make: mkfs command, to which the device is appended.
        grow: Returns the grow command for a device and its mount point.
        options: Options added to every mount.
        min_size: Bytes of a device that mkfs is sure to accept.
    """

    make: tuple[str, ...]
    grow: Callable[[Path, Path], tuple[str | Path, ...]]
    options: tuple[str, ...] = ()
    min_size: int = 0


_SHRINKABLE = "ext4"
"""The only file system that can be shrunk while unmounted."""
_KINDS = {
    "btrfs": _Filesystem(
        make=("mkfs.btrfs", "--quiet", "--force"),
        grow=lambda _device, path: ("btrfs", "filesystem", "resize", "max", path),
        min_size=128 << 20,
    ),
    "ext4": _Filesystem(
        make=("mkfs.ext4", "-q", "-F", "-m", "0", "-E", "nodiscard,assume_storage_prezeroed={zeroed:d}"),
        grow=lambda device, _path: ("resize2fs", device),
    ),
    "xfs": _Filesystem(
        make=("mkfs.xfs", "-q", "-f"),
        grow=lambda _device, path: ("xfs_growfs", path),
        options=("nouuid",),  # Otherwise a clone cannot be mounted alongside its origin.
        min_size=320 << 20,
    ),
}


async def make(device: Path, kind: str, *, is_zeroed: bool) -> None:
    """Create an empty file system. With `is_zeroed`, zeroing is skipped, since it would use space in a thin pool."""
    async with _checking_writes(device):
        await run(*(arg.format(zeroed=is_zeroed) for arg in _KINDS[kind].make), device)


@asynccontextmanager
async def _checking_writes(device: Path) -> AsyncIterator[None]:
    """Raise `DriverError` if a write to a device during the `async with` block was lost, as in a full thin pool.

    `resize2fs` ignores the error of its own fsync and exits with 0. After that, the kernel reports the error only to
    the descriptors that were already open.
    """
    try:
        descriptor = await trio.to_thread.run_sync(os.open, device, os.O_RDONLY | os.O_CLOEXEC)
        try:
            yield
            await trio.to_thread.run_sync(_flush_and_forget, descriptor)
        finally:
            os.close(descriptor)
    except OSError as error:
        raise DriverError(f"Failed to write to {device}: {error.strerror}") from None


def _flush_and_forget(descriptor: int) -> None:
    """Flush a device's cached writes, and drop its cache so that the next reads show what it really holds."""
    os.fsync(descriptor)
    os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)


def min_size(kind: str) -> int:
    """Return the bytes that a device needs for `make` to succeed."""
    return _KINDS[kind].min_size


async def mount(device: Path, path: Path, options: str) -> None:
    """Mount a volume's device on a directory."""
    kind = await kind_of(device)
    if kind not in _KINDS:
        raise DriverError(f"{device} has no supported file system (btrfs, ext4 or xfs)")
    all_options = ",".join([*filter(None, options.split(",")), *_KINDS[kind].options]) or "defaults"
    await run("mount", "-t", kind, "-o", all_options, device, path)


async def grow(device: Path, path: Path) -> None:
    """Grow a mounted file system to fill its device."""
    if not await trio.Path(path).is_mount():  # Without the journal, lost writes would corrupt ext4.
        raise DriverError(f"Cannot grow {device}: it is not mounted. The daemon's log has the cause")
    kind = await kind_of(device)
    await run(*_KINDS[kind].grow(device, path))


async def kind_of(device: Path) -> str:
    """Return the type of the file system on a device."""
    return await backing_device.probe(device, "TYPE", _KINDS)


def can_shrink(kind: str) -> bool:
    """Return whether a file system type supports shrinking."""
    return kind == _SHRINKABLE


def can_mount_clone(kind: str) -> bool:
    """Return whether a block-level clone of this file system type can be mounted alongside its origin.

    btrfs cannot, because it treats devices with the same UUID as one file system.
    """
    return kind != "btrfs"


def is_in_use(device: Path) -> bool:
    """Return whether a block device exists and is mounted in any mount namespace, or otherwise held exclusively."""
    try:
        os.close(os.open(device, os.O_RDONLY | os.O_EXCL | os.O_CLOEXEC))
    except OSError as error:
        return error.errno != errno.ENOENT
    return False


async def copy_blocks(source: Path, target: Path) -> None:
    """Copy the used blocks of an unmounted ext4 file system to a device of the same size."""
    argv = ("e2image", "-r", "-a", source, target)
    async with _checking_writes(target), running(*argv, name="e2image", stderr=subprocess.PIPE) as e2image:
        assert e2image.stderr is not None
        messages = b"".join([data async for data in e2image.stderr]).decode(errors="replace")
        if await e2image.wait() or "error reading block" in messages:  # After that error, it still exits with 0.
            last_line = messages.strip().rpartition("\n")[2]
            raise DriverError(f"Failed to copy {source}: {last_line}")


async def has_errors(device: Path) -> bool:
    """Return whether a device has an ext4 file system that has recorded an error, which prevents an online resize.

    The state is read directly, because `dumpe2fs` can fail on the checksum of a superblock that is in use.
    """
    if await kind_of(device) != "ext4":
        return False
    async with await trio.open_file(device, "rb") as file:
        await file.seek(_EXT4_STATE_OFFSET)
        return bool((await file.read(1))[0] & _EXT4_ERROR_FLAG)


async def repair(device: Path) -> None:
    """Check an unmounted ext4 file system, and make the repairs that are safe. This creates a missing `lost+found`."""
    async with _checking_writes(device):
        await run("e2fsck", "-f", "-p", device, allowed=(0, _REPAIRED))


async def shrink(device: Path, size: int) -> None:
    """Shrink an unmounted ext4 file system to `size` bytes. A failure or a crash can destroy it, so pass only a copy.

    Call `repair` first.

    Raises:
        InvalidSetting: The data does not fit.
    """
    async with _checking_writes(device):
        try:
            await run("resize2fs", device, f"{size // _SECTOR}s")
        except DriverError as error:
            if "smaller than minimum" not in str(error):
                raise
            raise InvalidSetting(
                f"The data does not fit into {format_size(size)}. Choose a larger size, or delete files"
            ) from None


async def verify(device: Path) -> None:
    """Raise `DriverError` unless an unmounted ext4 file system is consistent and fits its device. Writes nothing."""
    await run("e2fsck", "-f", "-n", device)


async def remove_lost_and_found(path: Path, before: os.stat_result) -> None:
    """Remove the `lost+found` that `repair` has added to a mounted file system, unless it has files.

    Programs such as `initdb` refuse a volume that is not empty.

    Args:
        before: The former status of the top directory, whose times are restored.
    """
    with suppress(OSError):
        await trio.Path(path, LOST_AND_FOUND).rmdir()
        await trio.to_thread.run_sync(lambda: os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns)))
    await fsutil.sync(path)


async def needs_remount(path: Path) -> bool:
    """Return whether a file system rejects writes until it is remounted, as after its pool was full.

    ext4 reveals this only on a write attempt, so a nonexistent xattr is removed as a probe.
    """
    try:
        await trio.to_thread.run_sync(os.removexattr, path, "trusted.lxd-node.none")
    except OSError as error:
        return error.errno in (errno.EROFS, errno.EIO)
    return False


async def usage(path: Path) -> int:
    """Return the used bytes of the file system mounted at a path."""
    space = await trio.to_thread.run_sync(os.statvfs, path)
    return (space.f_blocks - space.f_bfree) * space.f_frsize
