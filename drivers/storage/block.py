"""Volumes whose content is a disk: one sparse file in the volume's directory, as LXD has it on `dir` and btrfs.

Owns that file, which no container reaches; refuses to look at what is in it. Functions take the volume's path, and
raise DriverError."""

import os
from collections.abc import AsyncGenerator, AsyncIterator, Mapping
from contextlib import asynccontextmanager
from pathlib import Path

import trio

from lxdnode.drivers.config import parse_size
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage import tree

DRIVERS = ("btrfs", "dir")
"""Those whose pools take such volumes. On the others LXD makes a device, for which a file cannot stand."""
_FILE = "root.img"
_USUAL, _BOUNDARY = "10GiB", 8192
"""LXD's size where none is given, and the bytes to which it rounds up."""
_PIECE = 128 << 10


def size_of(config: Mapping[str, str]) -> int:
    """Bytes of the disk of a volume with these keys."""
    size = parse_size(config.get("size", "")) or parse_size(_USUAL)
    return size + -size % _BOUNDARY


async def measure(volume: Path) -> int:
    """Bytes that the disk has."""
    async with _opened(volume, os.O_RDONLY) as file:
        return os.fstat(file).st_size


async def grow(volume: Path, size: int) -> None:
    """Has the disk there, with `size` bytes at least. It is never cut: nobody knows what its end holds."""
    if size >= 1 << 63:
        raise DriverError(f"No disk can have {size} bytes: give a smaller size")
    async with _opened(volume, os.O_RDWR | os.O_CREAT) as file:
        await trio.to_thread.run_sync(_grow, file, size)
    await tree.sync_names(volume)


def _grow(file: int, size: int) -> None:
    if os.fstat(file).st_size < size:
        os.ftruncate(file, size)
        os.fsync(file)


async def read(volume: Path) -> AsyncGenerator[bytes, None]:
    """All bytes of the disk."""
    async with _opened(volume, os.O_RDONLY) as file:
        while piece := await trio.to_thread.run_sync(os.read, file, _PIECE):
            yield piece


async def write(volume: Path, pieces: AsyncIterator[bytes], *, most: int) -> None:
    """Makes the disk equal to some bytes, of which there may be `most`. The caller waits for the disk."""
    async with _opened(volume, os.O_RDWR | os.O_CREAT) as file:
        end = 0
        async for piece in pieces:
            if end + len(piece) > most:
                raise DriverError(f"The disk has more than the {most} bytes that its volume says: set its size first")
            await trio.to_thread.run_sync(_update, file, end, piece)
            end += len(piece)
        await trio.to_thread.run_sync(os.ftruncate, file, end)


def _update(file: int, place: int, piece: bytes) -> None:
    """Writes only what differs, so that holes stay holes, and snapshots go on sharing the rest."""
    if os.pread(file, len(piece), place).ljust(len(piece), b"\0") != piece:
        done = 0
        while done < len(piece):
            done += os.pwrite(file, piece[done:], place + done)


@asynccontextmanager
async def _opened(volume: Path, flags: int) -> AsyncIterator[int]:
    try:
        file = await trio.to_thread.run_sync(
            lambda: os.open(volume / _FILE, flags | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
        )
        try:
            yield file
        finally:
            os.close(file)
    except OSError as error:
        raise DriverError(f"The disk {volume / _FILE} cannot be used: {error.strerror}") from None
