"""The file systems of volumes that are block devices: made, mounted and resized.

Owns the words of their tools and what each cannot do; refuses to know volumes. All that is in such a file system was
written through the kernel, so that its tools can trust its structure."""

import errno
import os
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import trio

from lxdnode.drivers.command import run, run_to_end
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage import disks

_SECTOR = 512


@dataclass(frozen=True)
class _Filesystem:
    """`make`, `grow`: the tool's words before the device, or (grow) the place where it is mounted. `options`: those of
    each mount."""

    make: tuple[str, ...]
    grow: Callable[[Path, Path], tuple[str | Path, ...]]
    options: tuple[str, ...] = ()


_SHRINKING = "ext4"
"""The only one that can leave a part of its device while it is not mounted."""
_KINDS = {
    "btrfs": _Filesystem(
        make=("mkfs.btrfs", "--quiet", "--force"),
        grow=lambda _device, path: ("btrfs", "filesystem", "resize", "max", path),
    ),
    "ext4": _Filesystem(
        make=("mkfs.ext4", "-q", "-F", "-m", "0", "-E", "nodiscard,assume_storage_prezeroed={zeroed:d}"),
        grow=lambda device, _path: ("resize2fs", device),
    ),
    "xfs": _Filesystem(
        make=("mkfs.xfs", "-q", "-f"),
        grow=lambda _device, path: ("xfs_growfs", path),
        options=("nouuid",),  # Else no clone could be mounted beside its origin.
    ),
}


async def make(device: Path, kind: str, *, is_zeroed: bool) -> None:
    """Makes an empty file system, which writes no zeros where there are some: those would take room in a thin pool.
    DriverError."""
    await run(*(word.format(zeroed=is_zeroed) for word in _KINDS[kind].make), device)


async def mount(device: Path, path: Path, options: str) -> None:
    """Mounts a device on a directory. DriverError."""
    kind = await kind_of(device)
    if kind not in _KINDS:
        raise DriverError(f"{device} has no file system that a volume can have")
    words = ",".join([*filter(None, options.split(",")), *_KINDS[kind].options]) or "defaults"
    await run("mount", "-t", kind, "-o", words, device, path)


async def grow(device: Path, path: Path) -> None:
    """Has a file system that is mounted take all of its device. DriverError."""
    kind = await kind_of(device)
    await run(*_KINDS[kind].grow(device, path))


async def kind_of(device: Path) -> str:
    """Which file system is on a device."""
    return await disks.probe(device, "TYPE", _KINDS)


def can_shrink(kind: str) -> bool:
    """Whether a file system can be made smaller."""
    return kind == _SHRINKING


def can_double(kind: str) -> bool:
    """Whether a clone of a file system can be used beside it: the kernel takes two of btrfs with one identity for the
    same."""
    return kind != "btrfs"


async def shrink(device: Path, size: int) -> None:
    """Has a file system that is not mounted leave all of its device but the first `size` bytes. DriverError, also while
    a container that runs has it mounted."""
    try:
        os.close(os.open(device, os.O_RDONLY | os.O_EXCL | os.O_CLOEXEC))
    except OSError:
        raise DriverError(f"{device} is in use: stop what uses it before you make it smaller") from None
    if not can_shrink(await kind_of(device)):
        raise DriverError(f"Only volumes with {_SHRINKING} can be made smaller: copy what is in this one to a new one")
    check = ("e2fsck", "-f", "-p", device)
    try:
        await run_to_end(*check)
    except DriverError:  # It may have mended something, and says so by its status. Then it finds nothing more.
        await run_to_end(*check)
    await run_to_end("resize2fs", device, f"{size // _SECTOR}s")


async def has_given_up(path: Path) -> bool:
    """Whether a file system takes no changes until it is mounted anew, as after its pool was full. ext4 shows that only
    to who tries one, so this removes an attribute that is not there."""
    try:
        await trio.to_thread.run_sync(os.removexattr, path, "trusted.lxd-node.none")
    except OSError as error:
        return error.errno in (errno.EROFS, errno.EIO)
    return False


async def usage(path: Path) -> int:
    """Bytes that are taken in the file system that is mounted there."""
    space = await trio.to_thread.run_sync(os.statvfs, path)
    return (space.f_blocks - space.f_bfree) * space.f_frsize
