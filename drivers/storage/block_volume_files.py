"""Block volumes on `dir` and btrfs pools, stored as one sparse file in the volume's directory, as in LXD.

Containers cannot reach the file. The functions take the volume's path and raise `DriverError` on failure.
"""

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


def _update(file: int, offset: int, piece: bytes) -> None:
    """Write a chunk only if it differs, which preserves holes and extents shared with snapshots."""
    if os.pread(file, len(piece), offset).ljust(len(piece), b"\0") != piece:
        done = 0
        while done < len(piece):
            done += os.pwrite(file, piece[done:], offset + done)


@asynccontextmanager
async def _opened(volume: Path, flags: int) -> AsyncIterator[int]:
    try:
        file = await trio.to_thread.run_sync(_open, volume / FILE, flags)
        try:
            yield file
        finally:
            os.close(file)
    except OSError as error:
        raise DriverError(f"Failed to access disk image {volume / FILE}: {error.strerror}") from None


def _open(image: Path, flags: int) -> int:
    """Open a disk image. A device node from a backup would give access to that device of the host."""
    with suppress(FileNotFoundError):
        if not stat.S_ISREG(image.lstat().st_mode):
            raise DriverError(f"The disk image {image} is not a regular file")
    return os.open(image, flags | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
