"""Loop files and block devices that back storage pools: sizing, growing and probing."""

import os
from collections.abc import Awaitable, Callable, Iterable
from pathlib import Path

import structlog
import trio

from lxdnode.drivers.command import run
from lxdnode.drivers.config import format_size, parse_size
from lxdnode.drivers.errors import DriverError, InvalidSetting
from lxdnode.drivers.storage import fsutil
from lxdnode.drivers.suggestions import quote_word

logger = structlog.get_logger(__name__)
GIB = 1 << 30
_SHARE, _MIN_DEFAULT_GIB, _MAX_DEFAULT_GIB = 5, 15, 100
RESERVED_END = 1 << 20
"""Bytes left unused at the end of a device. RAID superblocks are stored there, and a container could otherwise forge
one so that the pool is not found after a reboot.
"""


def default_size_gib(directory: Path) -> int:
    """Return the default loop file size in GiB: a fifth of the containing file system, from 15 to 100."""
    space = os.statvfs(directory)
    return min(max(space.f_blocks * space.f_frsize // _SHARE // GIB, _MIN_DEFAULT_GIB), _MAX_DEFAULT_GIB)


def create_sparse_file(file: Path, size: int) -> None:
    """Create a sparse file of `size` bytes."""
    file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    file.touch(mode=0o600)
    os.truncate(file, size)


async def allocate(file: Path, size: int) -> None:
    """Reserve the disk space for the first `size` bytes of a loop file, which may be in use. Its length stays.

    Raises:
        DriverError: The file system lacks the space, or cannot reserve any.
    """
    space = os.statvfs(file)
    free = space.f_bavail * space.f_frsize
    needed = size - (await trio.Path(file).stat()).st_blocks * 512
    if needed > free:  # The attempt would fill the disk of the database, and keep what it has got.
        raise DriverError(
            f"Cannot preallocate the loop file: it needs {format_size(needed)}, and {file.parent} has "
            f"{format_size(free)} free. Specify a smaller size"
        )
    await run("fallocate", "--keep-size", "--length", str(size), file)


async def grow(
    file: Path, size: str, expand_pool: Callable[[], Awaitable[object]], *, preallocate: bool = False
) -> None:
    """Grow a mounted pool's loop file to `size`, and call `expand_pool` to make the pool use the new space.

    Does nothing if the file is missing or already that large. Can be repeated after a crash.

    Raises:
        DriverError: The file or the pool could not be grown.
    """
    wanted, unfinished = parse_size(size), trio.Path(file.with_name(f".{file.name}.grows"))
    if not await trio.Path(file).exists():
        return
    present = (await trio.Path(file).stat()).st_size
    if present > wanted or (present == wanted and not await unfinished.exists()):
        return
    if preallocate:
        await allocate(file, wanted)
    await unfinished.touch()
    await fsutil.sync_directories(file.parent)
    try:
        os.truncate(file, wanted)
    except OSError as error:
        await unfinished.unlink()
        raise DriverError(f"Failed to grow {file} to {size}: {error.strerror}. Specify a smaller size") from None
    await fsutil.sync_device(file)
    if loop := await loop_of(file):
        await run("losetup", "--set-capacity", loop)
    await expand_pool()
    await unfinished.unlink()


async def loop_of(file: Path) -> str:
    """Return the loop device that a file is attached to, or "" if there is none."""
    return os.fsdecode(await run("losetup", "--noheadings", "--output", "NAME", "--associated", file)).strip()


async def enable_direct_io(file: Path) -> None:
    """Enable direct I/O on a file's loop device, where the file system and disk support it.

    Otherwise data is cached twice, and every sync of the pool copies it first.
    """
    try:
        await run("losetup", "--direct-io=on", await loop_of(file))
    except DriverError as error:
        logger.info("could not enable direct I/O for a pool's loop file", file=str(file), reason=str(error))


def block_device(source: str) -> Path:
    """Return a pool's `source` as a block device path, or raise `DriverError` if it is not one."""
    device = Path(source)
    if device.is_file():
        raise DriverError(
            "Custom loop file locations are not supported: omit the storage pool's source, or set it to a block device"
        )
    if not device.is_block_device():
        raise InvalidSetting('invalid "source" property')
    return device


def usable_size(device: Path) -> int:
    """Return a block device's size in bytes, minus the reserved space at its end."""
    with device.open("rb") as opened:
        return opened.seek(0, os.SEEK_END) - RESERVED_END


async def require_blank(device: Path) -> None:
    """Raise `DriverError` if a block device has a file system, another signature or a partition table."""
    if await probe(device, "TYPE") or await probe(device, "PTTYPE"):
        raise DriverError(
            f"{device} already contains data. "
            f'If it can be erased, run "wipefs --all {quote_word(str(device))}" and try again'
        )


async def require_blank_file(file: Path) -> None:
    """Raise `DriverError` if the loop file for a new pool already exists and holds data."""
    if await trio.Path(file).exists() and await probe(file, "TYPE"):
        raise DriverError(f"{file} already contains data. To use it, set source.recover=true. Otherwise move it away")


def require_loop_file(file: Path) -> str:
    """Return the size of the loop file of a pool that is being recovered, or raise `DriverError` if it is missing."""
    if not file.is_file():
        raise DriverError(f"Cannot recover the pool: move its loop file to {file}, or set its source")
    return str(file.stat().st_size)


async def probe(device: Path, tag: str, kinds: Iterable[str] = ()) -> str:
    """Return a blkid tag of a device, such as TYPE or UUID, or "" if none is found.

    Args:
        kinds: Consider only these file system types. A volume's user controls the end of its device and could forge a
            RAID signature there.
    """
    only = ("--match-types", ",".join(kinds)) if kinds else ()
    return await query("blkid", "--probe", *only, "--match-tag", tag, "--output", "value", str(device))


async def query(*argv: str) -> str:
    """Run a query command and return its output, or "" if it finds nothing. The exit status is ignored."""
    done = await trio.run_process(argv, capture_stdout=True, check=False)
    return os.fsdecode(done.stdout).strip()
