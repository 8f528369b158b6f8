"""The disk of a block volume or a virtual machine: one sparse raw file in the volume's directory.

Containers cannot reach the file. The functions take the volume's path and raise `DriverError` on failure.
"""

import ctypes
import errno
import os
import stat
import struct
import time
import uuid
from collections.abc import AsyncGenerator, AsyncIterator, Iterable, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager, suppress
from pathlib import Path

import trio

from lxdnode.drivers.chunk_reader import ChunkReader
from lxdnode.drivers.config import parse_size
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux import fsync, inode_flags
from lxdnode.drivers.storage import disk_attributes

FILE = "root.img"
_DEFAULT_SIZE, _BOUNDARY = "10GiB", 8192
"""LXD's default size, and the multiple of bytes to which it rounds up."""
MAX_SIZE = 64 << 40
"""Bytes that a disk from an image, a backup or another server may have."""
_CHUNK_SIZE = 128 << 10
_MAX_EXTENT = 1 << 20
_MAX_COPY = 32 << 20
_EXTENT = struct.Struct("!QI")
"""Offset and length of the data that follows in a sparse stream. The last has the disk's size and the length 0."""
_PUNCH_HOLE_KEEP_SIZE = 3
_MIN_OVERHEAD = 384 << 20
_libc = ctypes.CDLL(None, use_errno=True)


def size_of(config: Mapping[str, str]) -> int:
    """Return the size in bytes that a block volume's configuration specifies, rounded up as in LXD."""
    size = parse_size(config.get("size", "")) or parse_size(_DEFAULT_SIZE)
    return size + -size % _BOUNDARY


def capacity_for(size: int) -> int:
    """Return the bytes that a file system needs for files of `size` bytes, its own metadata and some small files."""
    return size + size // 16 + _MIN_OVERHEAD


def is_plain(volume: Path) -> bool:
    """Return whether a directory has a disk with just the attributes that this module gives to one. Blocks."""
    try:
        status = (volume / FILE).lstat()
        names = set(os.listxattr(volume / FILE, follow_symlinks=False)) - {"security.selinux"}
    except OSError:
        return False
    return not names and (status.st_mode, status.st_uid, status.st_gid, status.st_nlink) == (
        stat.S_IFREG | 0o600,
        0,
        0,
        1,
    )


async def current_size(volume: Path) -> int:
    """Return the current size of a block volume in bytes."""
    async with opened(volume, os.O_RDONLY) as file:
        return os.fstat(file).st_size


async def create(volume: Path, *, in_place: bool = True, name: str = FILE) -> None:
    """Create an empty disk with the `disk_attributes`, unless the volume has one.

    The functions of this module do that themselves. Call it before another program writes a disk into the file.
    """
    with _wrapped_errors(volume / name), suppress(FileExistsError):
        await trio.to_thread.run_sync(os.mknod, volume / name, stat.S_IFREG | 0o600)
        await disk_attributes.apply(volume / name, in_place=in_place)


async def create_for_copy(volume: Path, source: Path) -> None:
    """Like `create`, for a copy of the disk of the volume `source`."""
    # btrfs shares data only between files that are both written in place, or both not.
    is_alike = await trio.to_thread.run_sync(lambda: source.stat().st_dev == volume.stat().st_dev)
    await create(volume, in_place=not is_alike or await is_in_place(source))


async def is_in_place(volume: Path) -> bool:
    """Return whether a volume has a disk that btrfs overwrites in place."""
    with _wrapped_errors(volume / FILE):
        return await trio.to_thread.run_sync(inode_flags.is_no_cow, volume / FILE)


async def set_in_place(volume: Path, in_place: bool) -> None:
    """Choose whether btrfs overwrites a new disk in place. Other file systems ignore this.

    A change moves the data to another file, and needs no room for two versions. A failure or a crash therefore destroys
    the disk, and the caller must discard the volume.
    """
    before = await is_in_place(volume)
    if before == in_place:
        return
    new = trio.Path(volume, f"{FILE}.{uuid.uuid4().hex}")
    await create(volume, in_place=in_place, name=new.name)
    with _wrapped_errors(volume / FILE):
        if await trio.to_thread.run_sync(inode_flags.is_no_cow, Path(new)) == before:
            await new.unlink()
            return
        async with opened(volume, os.O_RDWR) as source, opened(volume, os.O_RDWR, new.name) as file:
            await trio.to_thread.run_sync(_move_data, source, file)
        await new.replace(volume / FILE)
        await trio.to_thread.run_sync(fsync.sync_directory, volume)


def _move_data(source: int, file: int) -> None:
    size = os.fstat(source).st_size
    os.ftruncate(file, size)
    offset = _next_data(source, 0, size)
    while offset < size:
        trio.from_thread.check_cancelled()
        data = os.pread(source, _MAX_EXTENT, offset)
        update(file, offset, data)
        _zero(source, offset, offset + len(data))
        offset = _next_data(source, offset + len(data), size)
    os.fsync(file)


async def grow(volume: Path, size: int) -> None:
    """Create or extend a block volume's file to at least `size` bytes. It is never shrunk, which could lose data."""
    if size >= 1 << 63:
        raise DriverError(f"A block volume of {size} bytes is too large. Specify a smaller size")
    async with opened(volume, os.O_RDWR | os.O_CREAT) as file:
        await trio.to_thread.run_sync(_grow, file, size)
        await trio.to_thread.run_sync(fsync.sync_directory, volume)


def _grow(file: int, size: int) -> None:
    if os.fstat(file).st_size < size:
        os.ftruncate(file, size)
        os.fsync(file)


async def read(volume: Path) -> AsyncGenerator[bytes, None]:
    """Stream the contents of a block volume."""
    async with opened(volume, os.O_RDONLY) as file:
        while piece := await trio.to_thread.run_sync(os.read, file, _CHUNK_SIZE):
            yield piece


async def write(volume: Path, pieces: AsyncIterator[bytes], *, max_size: int) -> None:
    """Replace a block volume's contents with a stream of at most `max_size` bytes. The caller must sync it."""
    async with opened(volume, os.O_RDWR | os.O_CREAT) as file:
        end = 0
        async for piece in pieces:
            if end + len(piece) > max_size:
                raise DriverError(
                    f"The disk image is larger than the volume's size of {max_size} bytes. Increase the size first"
                )
            await trio.to_thread.run_sync(update, file, end, piece)
            end += len(piece)
        await trio.to_thread.run_sync(os.ftruncate, file, end)


async def read_sparse(volume: Path) -> AsyncGenerator[bytes, None]:
    """Stream a disk without its holes, for `write_sparse`."""
    async with opened(volume, os.O_RDONLY) as file:
        size = os.fstat(file).st_size
        offset = 0
        while True:
            offset, data = await trio.to_thread.run_sync(_read_extent, file, offset, size)
            yield _EXTENT.pack(offset, len(data)) + data
            if not data:
                return
            offset += len(data)


def _read_extent(file: int, offset: int, size: int) -> tuple[int, bytes]:
    offset = min(_next_data(file, offset, size), size)
    return offset, os.pread(file, min(_MAX_EXTENT, size - offset), offset)


async def write_sparse(volume: Path, chunks: AsyncIterator[bytes]) -> None:
    """Replace a disk's contents with an untrusted stream from `read_sparse`. The caller must sync the volume."""
    reader = ChunkReader(chunks)
    end = 0
    async with opened(volume, os.O_RDWR | os.O_CREAT) as file:
        while len(header := await reader.read(_EXTENT.size)) == _EXTENT.size:
            offset, length = _EXTENT.unpack(header)
            if not end <= offset <= MAX_SIZE or length > _MAX_EXTENT:
                break
            if offset > end:
                await trio.to_thread.run_sync(_zero, file, end, offset)
            if not length and not await reader.read(1):
                await trio.to_thread.run_sync(os.ftruncate, file, offset)
                return
            await trio.to_thread.run_sync(update, file, offset, await reader.read(length))
            end = offset + length
    raise DriverError("The received disk is incomplete or invalid")


async def copy(volume: Path, disk: Path, *, rate: int = 0) -> None:
    """Replace a block volume's contents with those of another disk image. The caller must sync the volume.

    Args:
        rate: The most bytes to write per second, or 0 for no limit. Holes and unchanged data do not count.
    """
    async with opened(disk.parent, os.O_RDONLY, disk.name) as source, opened(volume, os.O_RDWR | os.O_CREAT) as file:
        await trio.to_thread.run_sync(_copy_changes, source, file, rate)


def _copy_changes(source: int, file: int, rate: int) -> None:
    """Make two files equal, without reading the holes that they have in common."""
    status = os.fstat(source)
    size = status.st_size
    os.ftruncate(file, size)
    offset = 0
    while (offset := min(_next_data(opened, offset, size) for opened in (source, file))) < size:
        trio.from_thread.check_cancelled()
        began = time.monotonic()
        written = update(file, offset, os.pread(source, _CHUNK_SIZE, offset))
        if rate and written:
            trio.from_thread.run(trio.sleep, max(0, began + written / rate - time.monotonic()))
        offset += _CHUNK_SIZE
    os.utime(file, ns=(status.st_atime_ns, status.st_mtime_ns))


async def data_extents(volume: Path, granularity: int) -> list[range]:
    """Return the ranges of a disk that may have data, which begin and end at multiples of `granularity` bytes."""

    def find(file: int) -> list[range]:
        size = os.fstat(file).st_size
        extents = []
        offset = _next_data(file, 0, size)
        while offset < size:
            trio.from_thread.check_cancelled()
            start = offset - offset % granularity
            extents.append(range(start, start + granularity))
            offset = _next_data(file, start + granularity, size)
        return extents

    async with opened(volume, os.O_RDONLY) as file:
        return await trio.to_thread.run_sync(find, file)


async def copy_extents(source: Path, target: Path, size: int, extents: Iterable[range]) -> None:
    """Give the volume `target` a new disk of `size` bytes, with some ranges of the disk of the volume `source`."""

    def fill(disk: int, file: int) -> None:
        os.ftruncate(file, 0)
        os.ftruncate(file, size)
        for extent in extents:
            copy_extent(disk, file, extent)

    await create_for_copy(target, source)
    async with opened(source, os.O_RDONLY) as disk, opened(target, os.O_RDWR) as file:
        await trio.to_thread.run_sync(fill, disk, file)


def copy_extent(source: int, file: int, extent: range, *, shift: int = 0) -> None:
    """Copy the data in a range of bytes to a hole that is `shift` bytes further. Call this in a worker thread."""
    offset = _next_data(source, extent.start, extent.stop)
    while offset < extent.stop:
        end = min(os.lseek(source, offset, os.SEEK_HOLE), extent.stop)
        while offset < end:
            trio.from_thread.check_cancelled()
            offset += _copy_some(source, file, offset, min(end - offset, _MAX_COPY), shift)
        offset = _next_data(source, end, extent.stop)


def _copy_some(source: int, file: int, offset: int, count: int, shift: int) -> int:
    """Copy at least one of `count` bytes, as a reflink if possible, and return how many."""
    try:
        copied = os.copy_file_range(source, file, count, offset, offset + shift)
    except OSError as error:
        if error.errno not in (errno.EXDEV, errno.EINVAL, errno.EOPNOTSUPP, errno.EAGAIN):
            raise
        os.lseek(file, offset + shift, os.SEEK_SET)
        copied = os.sendfile(file, source, offset, count)
    if not copied:
        raise OSError(errno.EIO, "it has shrunk while it was being copied")
    return copied


def _next_data(file: int, offset: int, size: int) -> int:
    try:
        return os.lseek(file, offset, os.SEEK_DATA)
    except OSError as error:
        if error.errno != errno.ENXIO:
            raise
        return size


def update(file: int, offset: int, data: bytes) -> int:
    """Write only the chunks that differ, which preserves extents shared with snapshots. Zeros become holes. Blocks.

    Returns:
        The number of bytes that were written.
    """
    written = 0
    for start in range(0, len(data), _CHUNK_SIZE):
        piece = data[start : start + _CHUNK_SIZE]
        position = offset + start
        if piece == bytes(len(piece)):
            _zero(file, position, position + len(piece))
        elif os.pread(file, len(piece), position) != piece:
            _write_all(file, position, piece)
            written += len(piece)
    return written


def _write_all(file: int, offset: int, piece: bytes) -> None:
    done = 0
    while done < len(piece):
        done += os.pwrite(file, piece[done:], offset + done)


def _zero(file: int, start: int, end: int) -> None:
    """Make a range of a file read as zeros, and free its space if the file system can."""
    while (start := _next_data(file, start, end)) < end:
        if not _libc.fallocate64(file, _PUNCH_HOLE_KEEP_SIZE, ctypes.c_int64(start), ctypes.c_int64(end - start)):
            return
        _write_all(file, start, bytes(min(_CHUNK_SIZE, end - start)))
        start += _CHUNK_SIZE


@asynccontextmanager
async def opened(volume: Path, flags: int, name: str = FILE) -> AsyncIterator[int]:
    """Yield a descriptor of a volume's disk. An `OSError` in the block becomes a `DriverError`."""
    if flags & os.O_CREAT:
        await create(volume)
    with _wrapped_errors(volume / name):
        file = await trio.to_thread.run_sync(_open, volume / name, flags)
        try:
            yield file
        finally:
            os.close(file)


@contextmanager
def _wrapped_errors(image: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise DriverError(f"Failed to access disk image {image}: {error.strerror}") from None


def _open(image: Path, flags: int) -> int:
    """Open a disk image. A device node from a backup would give access to that device of the host."""
    pinned = os.open(image, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC)
    try:
        if not stat.S_ISREG(os.fstat(pinned).st_mode):
            raise DriverError(f"The disk image {image} is not a regular file")
        return os.open(f"/proc/self/fd/{pinned}", flags & ~os.O_CREAT | os.O_CLOEXEC)
    finally:
        os.close(pinned)
