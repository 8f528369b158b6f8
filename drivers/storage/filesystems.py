"""Create, mount and resize the file systems of block-backed volumes (ext4, XFS and btrfs).

Their contents were written only through the kernel, so the file system tools can trust their structure. Failures raise
`DriverError`.
"""

import errno
import os
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import trio

from lxdnode.drivers.command import run, run_uninterruptible
from lxdnode.drivers.config import format_size
from lxdnode.drivers.errors import DriverError, InvalidSetting
from lxdnode.drivers.storage import backing_device

_SECTOR = 512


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
    await run(*(arg.format(zeroed=is_zeroed) for arg in _KINDS[kind].make), device)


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


async def shrink(device: Path, size: int) -> None:
    """Shrink an unmounted file system to `size` bytes.

    Raises:
        DriverError: It is in use, for example by a running container, or cannot be shrunk.
    """
    if is_in_use(device):
        raise DriverError(f"{device} is in use. Stop whatever uses it before shrinking it")
    if not can_shrink(await kind_of(device)):
        raise DriverError(
            f"Only volumes with {_SHRINKABLE} can be shrunk. Copy this volume's contents to a smaller volume instead"
        )
    check = ("e2fsck", "-f", "-p", device)
    try:
        await run_uninterruptible(*check)
    except DriverError:  # e2fsck also exits non-zero after a successful repair, so check again.
        await run_uninterruptible(*check)
    try:
        await run_uninterruptible("resize2fs", device, f"{size // _SECTOR}s")
    except DriverError as error:
        if "smaller than minimum" not in str(error):
            raise
        raise InvalidSetting(
            f"The data on {device} does not fit into {format_size(size)}. Choose a larger size, or delete files"
        ) from None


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
