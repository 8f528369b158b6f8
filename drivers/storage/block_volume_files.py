"""Block volumes on `dir` and btrfs pools, stored as one sparse file in the volume's directory, as in LXD.

Containers cannot reach the file. The functions take the volume's path and raise `DriverError` on failure.
"""

import errno
import os
import stat
from collections.abc import AsyncGenerator, AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import trio

from lxdnode.drivers.config import parse_size
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage import fsutil

FILE = "root.img"
_DEFAULT_SIZE, _BOUNDARY = "10GiB", 8192
"""LXD's default size, and the multiple of bytes to which it rounds up."""
_CHUNK_SIZE = 128 << 10


def size_of(config: Mapping[str, str]) -> int:
    """Return the size in bytes that a block volume's configuration specifies, rounded up as in LXD."""
    size = parse_size(config.get("size", "")) or parse_size(_DEFAULT_SIZE)
    return size + -size % _BOUNDARY


async def current_size(volume: Path) -> int:
    """Return the current size of a block volume in bytes."""
    async with _opened(volume, os.O_RDONLY) as file:
        return os.fstat(file).st_size


async def grow(volume: Path, size: int) -> None:
    """Create or extend a block volume's file to at least `size` bytes. It is never shrunk, which could lose data."""
    if size >= 1 << 63:
        raise DriverError(f"A block volume of {size} bytes is too large. Specify a smaller size")
    async with _opened(volume, os.O_RDWR | os.O_CREAT) as file:
        await trio.to_thread.run_sync(_grow, file, size)
    await fsutil.sync_directories(volume)


def _grow(file: int, size: int) -> None:
    if os.fstat(file).st_size < size:
        os.ftruncate(file, size)
        os.fsync(file)


async def read(volume: Path) -> AsyncGenerator[bytes, None]:
    """Stream the contents of a block volume."""
    async with _opened(volume, os.O_RDONLY) as file:
        while piece := await trio.to_thread.run_sync(os.read, file, _CHUNK_SIZE):
            yield piece


async def write(volume: Path, pieces: AsyncIterator[bytes], *, max_size: int) -> None:
    """Replace a block volume's contents with a stream of at most `max_size` bytes. The caller must sync it."""
    async with _opened(volume, os.O_RDWR | os.O_CREAT) as file:
        end = 0
        async for piece in pieces:
            if end + len(piece) > max_size:
                raise DriverError(
                    f"The disk image is larger than the volume's size of {max_size} bytes. Increase the size first"
                )
            await trio.to_thread.run_sync(_update, file, end, piece)
            end += len(piece)
        await trio.to_thread.run_sync(os.ftruncate, file, end)


async def copy(volume: Path, disk: Path) -> None:
    """Replace a block volume's contents with those of another disk image. The caller must sync the volume."""
    async with _opened(disk.parent, os.O_RDONLY, disk.name) as source, _opened(volume, os.O_RDWR | os.O_CREAT) as file:
        await trio.to_thread.run_sync(_copy_changes, source, file)


def _copy_changes(source: int, file: int) -> None:
    """Make two files equal, without reading the holes that they have in common."""
    size = os.fstat(source).st_size
    os.ftruncate(file, size)
    offset = 0
    while (offset := min(_next_data(one, offset, size) for one in (source, file))) < size:
        trio.from_thread.check_cancelled()
        _update(file, offset, os.pread(source, _CHUNK_SIZE, offset))
        offset += _CHUNK_SIZE


def _next_data(file: int, offset: int, size: int) -> int:
    try:
        return os.lseek(file, offset, os.SEEK_DATA)
    except OSError as error:
        if error.errno != errno.ENXIO:
            raise
        return size


def _update(file: int, offset: int, piece: bytes) -> None:
    """Write a chunk only if it differs, which preserves holes and extents shared with snapshots."""
    if os.pread(file, len(piece), offset).ljust(len(piece), b"\0") != piece:
        done = 0
        while done < len(piece):
            done += os.pwrite(file, piece[done:], offset + done)


@asynccontextmanager
async def _opened(volume: Path, flags: int, name: str = FILE) -> AsyncIterator[int]:
    try:
        file = await trio.to_thread.run_sync(_open, volume / name, flags)
        try:
            yield file
        finally:
            os.close(file)
    except OSError as error:
        raise DriverError(f"Failed to access disk image {volume / name}: {error.strerror}") from None


def _open(image: Path, flags: int) -> int:
    """Open a disk image. A device node from a backup would give access to that device of the host."""
    with suppress(FileNotFoundError):
        if not stat.S_ISREG(image.lstat().st_mode):
            raise DriverError(f"The disk image {image} is not a regular file")
    return os.open(image, flags | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
