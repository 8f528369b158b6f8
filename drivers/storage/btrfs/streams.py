"""Create and receive `btrfs send` streams, for moves, migrations and optimized backups.

Streams may be untrusted, so `btrfs receive` runs in a sandbox that contains only the staging subvolume.
"""

import json
import struct
import subprocess
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import AsyncExitStack, aclosing, suppress
from pathlib import Path

import trio

from lxdnode.drivers import command, sandbox
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux.inotify import DirectoryWatch
from lxdnode.drivers.storage import block_volume_files, disk_attributes, tar_transfer
from lxdnode.drivers.storage.base import is_directory
from lxdnode.drivers.storage.btrfs import default_acl, set_id_bits, subvolumes
from lxdnode.drivers.storage.btrfs.nesting import NestedSubvolume

_RECEIVE = 'ulimit -v "$0" && exec btrfs receive --quiet "/place/$1"'
_UNPACK = 'ulimit -v "$2" && tar --no-unquote -xOf /archive "$0" | btrfs receive --quiet "/place/$1"'
_HEADER = struct.Struct("<?I")
"""Whether a volume's disk is written in place, which btrfs leaves out of a stream, and the length of the list of nested
subvolumes that follows.
"""
_FIRST_COMMAND = struct.Struct("<17xI6x")
"""The header of a stream and that of its first command, with the length of the command's data."""
_IOCTLS = (0x5000940E, 0x50009417, 0x80089419, 0x4008941A, 0xC0C89425, 0xD0009411, 0xD0009412)
"""ioctls that `btrfs receive` needs: SUBVOL_CREATE, SNAP_CREATE_V2, SUBVOL_GETFLAGS, SUBVOL_SETFLAGS,
SET_RECEIVED_SUBVOL, and TREE_SEARCH and INO_LOOKUP to find a parent.
"""
_MEMORY_LIMIT_KIB = 512 << 10
"""Memory limit in KiB per process. A stream command can demand a buffer of up to 4 GiB."""
_BASE_TIMEOUT, _MIN_BYTES_PER_SECOND = 600.0, 256 << 10
"""Base timeout in seconds, and tarball bytes per extra second. A stream can make `btrfs receive` hang on a FIFO."""


async def send(path: Path, base: Path | None) -> AsyncGenerator[bytes, None]:
    """Stream a read-only subvolume, in full or as the difference from `base`.

    Raises:
        DriverError: Sending failed, possibly after some blocks were yielded.
    """
    acl, base_acl = await _default_acls(path, base)
    sending = command.running(*_send_command(path, base), name=f"sending {path}", stdout=subprocess.PIPE)
    async with sending as process, AsyncExitStack() as corrections:
        blocks = tar_transfer.blocks(process)
        if acl or base_acl:
            blocks = await corrections.enter_async_context(aclosing(default_acl.set_last(blocks, acl)))
        if base:
            blocks = await corrections.enter_async_context(aclosing(set_id_bits.restored(blocks, path)))
        async for block in blocks:
            yield bytes(block)


async def save(path: Path, base: Path | None, file: Path) -> None:
    """Write the send stream of a read-only subvolume to a new file."""
    if base is None and not any(await _default_acls(path, base)):  # Such a stream needs no correction.
        await command.run(*_send_command(path, base), "-f", file)
        return
    with subvolumes.wrap_errors(f"Failed to write {file}"):
        async with await trio.open_file(file, "wb") as output, aclosing(send(path, base)) as blocks:
            async for block in blocks:
                await output.write(block)


async def _default_acls(path: Path, base: Path | None) -> tuple[bytes, bytes]:
    with subvolumes.wrap_errors(f"Failed to read the default ACL of {path}"):
        return await trio.to_thread.run_sync(lambda: (default_acl.read(path), default_acl.read(base)))


def _send_command(path: Path, base: Path | None) -> list[str | Path]:
    return ["btrfs", "send", "--quiet", *(("-p", base) if base else ()), path]


async def encode_header(volume: Path, nested: Sequence[NestedSubvolume]) -> bytes:
    """Return what precedes the streams of a volume: the attributes of its disk, and its list of nested subvolumes."""
    is_plain = await trio.to_thread.run_sync(block_volume_files.is_plain, volume)
    in_place = is_plain and await block_volume_files.is_in_place(volume)
    text = json.dumps(nested).encode()
    return _HEADER.pack(in_place, len(text)) + text


async def receive(chunks: AsyncIterator[bytes], staging: Path, directory: str) -> list[NestedSubvolume]:
    """Receive the output of `encode_header`, followed by the streams of a volume, from a trusted host.

    The volume becomes the subvolume "0" in a new directory of `staging`.

    Returns:
        The volume's nested subvolumes, which are in the same directory.
    """
    data = await _read(chunks, b"", _HEADER.size)
    in_place, length = _HEADER.unpack_from(data.ljust(_HEADER.size, b"\0"))
    end = _HEADER.size + length
    data = await _read(chunks, data, end)
    if len(data) < end:
        raise DriverError("The stream ended before its list of nested subvolumes was complete")
    async with aclosing(tar_transfer.prepend(data[end:], chunks)) as stream:
        await receive_one(stream, staging, directory, in_place=in_place)
    if not await trio.to_thread.run_sync(_is_leaf_subvolume, staging / directory / "0"):
        raise DriverError("The received stream does not contain the requested volume")
    return [NestedSubvolume(*fields) for fields in json.loads(data[_HEADER.size : end])]


async def _read(chunks: AsyncIterator[bytes], read: bytes, size: int) -> bytes:
    """Append chunks to the bytes already `read` until there are at least `size` bytes or the stream ends."""
    while len(read) < size and (chunk := await anext(chunks, None)) is not None:
        read += chunk
    return read


async def receive_one(chunks: AsyncIterator[bytes], staging: Path, directory: str, *, in_place: bool = False) -> None:
    """Receive one stream into a new directory of the staging subvolume `staging`.

    The stream may be incremental to ones received earlier. Call `find` after the last stream.

    Args:
        in_place: The stream is trusted and creates the subvolume "0", whose new files are to be written in place.
    """
    await trio.Path(staging / directory).mkdir()
    command.require("btrfs")
    argv = ("bash", "-c", _RECEIVE, str(_MEMORY_LIMIT_KIB), directory)
    async with sandbox.running(
        *argv, name=f"receiving {staging}", writes={"/place": staging}, stdin=subprocess.PIPE, ioctls=_IOCTLS
    ) as process:
        rest = await _begin_in_place(process, chunks, staging / directory / "0") if in_place else b""
        async with aclosing(tar_transfer.prepend(rest, chunks)) as stream:
            await tar_transfer.feed(process, stream)


async def _begin_in_place(process: trio.Process, chunks: AsyncIterator[bytes], subvolume: Path) -> bytes:
    """Have `btrfs receive` create its subvolume, and make the files inherit the attribute. Returns the unused bytes.

    A file cannot get the attribute later, and a subvolume does not inherit it.
    """
    assert process.stdin is not None
    data = await _read(chunks, b"", _FIRST_COMMAND.size)
    if len(data) < _FIRST_COMMAND.size:
        return data
    end = _FIRST_COMMAND.size + _FIRST_COMMAND.unpack_from(data)[0]
    data = await _read(chunks, data, end)
    if len(data) < end:
        return data

    async def cancel_at_exit() -> None:  # The exit status then reports the error.
        await process.wait()
        nursery.cancel_scope.cancel()

    with DirectoryWatch() as watch:
        watch.add([subvolume])
        with suppress(trio.BrokenResourceError):
            await process.stdin.send_all(data[:end])
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cancel_at_exit)
            while not await trio.Path(subvolume).exists():
                await watch.wait()
            nursery.cancel_scope.cancel()
    if process.returncode is None:
        with subvolumes.wrap_errors(f"Failed to set the attributes of {subvolume}"):
            await trio.to_thread.run_sync(disk_attributes.set_in_place, subvolume, True)
    return data[end:]


async def unpack(archive: Path, members: Sequence[str], staging: Path) -> list[Path]:
    """Receive the streams in an uncompressed tarball into the empty subvolume `staging`, and return their paths in it.

    Each stream may be incremental to earlier ones.
    """
    for number, member in enumerate(members):
        await _unpack(archive, member, staging, str(number))
    return await find(staging, members)


async def find(staging: Path, names: Sequence[str]) -> list[Path]:
    """Validate the received subvolumes and return their paths relative to `staging`.

    Call this only after the last stream, because a stream can replace earlier results with symlinks.

    Args:
        names: Name of each stream, for error messages.

    Raises:
        DriverError: A stream did not produce exactly one subvolume.
    """
    return [await trio.to_thread.run_sync(_find, staging / str(number), name) for number, name in enumerate(names)]


async def _unpack(archive: Path, member: str, staging: Path, directory: str) -> None:
    await trio.Path(staging / directory).mkdir()
    command.require("btrfs")
    argv = ("bash", "-o", "pipefail", "-c", _UNPACK, member, directory, str(_MEMORY_LIMIT_KIB))
    name = f"receiving {member}"
    limit = _BASE_TIMEOUT + (await trio.Path(archive).stat()).st_size / _MIN_BYTES_PER_SECOND
    try:
        with trio.fail_after(limit):
            async with sandbox.running(
                *argv, name=name, reads={"/archive": archive}, writes={"/place": staging}, ioctls=_IOCTLS
            ):
                pass
    except trio.TooSlowError:
        raise DriverError(f"{name} took more than {limit:.0f} seconds and was killed") from None


def _find(directory: Path, member: str) -> Path:
    """Return the only subvolume in a directory, relative to the directory's parent."""
    entries = list(directory.iterdir()) if is_directory(directory) else []
    if len(entries) != 1 or not _is_leaf_subvolume(entries[0]):
        raise DriverError(f"{member} does not contain exactly one subvolume")
    return entries[0].relative_to(directory.parent)


def _is_leaf_subvolume(path: Path) -> bool:
    return subvolumes.is_subvolume(path) and not subvolumes.has_nested(path)
