"""Volumes as streams of `btrfs send`: members and other servers send them to each other, and LXD's backups have them
with optimized storage.

Owns how a subvolume becomes a stream, and a stream a subvolume. Whoever made one chose what it says: the tool sees
nothing of the file system but the place that it fills."""

import json
import struct
import subprocess
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import aclosing
from pathlib import Path

import trio

from lxdnode.drivers import command, jail
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage import stream
from lxdnode.drivers.storage.base import is_directory
from lxdnode.drivers.storage.btrfs import subvolumes
from lxdnode.drivers.storage.btrfs.nesting import Inner, Layout

_RECEIVE = 'ulimit -v "$0" && exec btrfs receive --quiet "/place/$1"'
_UNPACK = 'ulimit -v "$2" && tar --no-unquote -xOf /archive "$0" | btrfs receive --quiet "/place/$1"'
_ANNOUNCEMENT, _MARK = struct.Struct("<13sI"), b"inner-volumes"
"""What stands before a layout, with its length. A stream of btrfs begins with as many bytes: a word and its version."""
_IOCTLS = (0x5000940E, 0x50009417, 0x80089419, 0x4008941A, 0xC0C89425, 0xD0009411, 0xD0009412)
"""What `btrfs receive` asks of the kernel: SUBVOL_CREATE, SNAP_CREATE_V2, SUBVOL_GETFLAGS, SUBVOL_SETFLAGS,
SET_RECEIVED_SUBVOL, and TREE_SEARCH and INO_LOOKUP to find a base."""
_MEMORY = 512 << 10
"""KiB for each tool: a command of a stream says itself how much of it is read at once, up to 4 GiB."""
_PATIENCE, _PACE = 600.0, 256 << 10
"""Seconds, and bytes of a tarball for which there is one more: a stream can have the tool open a pipe, and so wait for
ever."""


async def send(path: Path, base: Path | None) -> AsyncGenerator[bytes, None]:
    """A read-only subvolume as a stream: all of it, or the difference to another one. DriverError, perhaps after many
    blocks."""
    async with command.running(*_sending(path, base), name=f"sending {path}", stdout=subprocess.PIPE) as process:
        async for block in stream.blocks(process):
            yield bytes(block)


async def save(path: Path, base: Path | None, file: Path) -> None:
    """Writes that stream into a new file. DriverError."""
    await command.run(*_sending(path, base), "-f", file)


def _sending(path: Path, base: Path | None) -> list[str | Path]:
    return ["btrfs", "send", "--quiet", *(("-p", base) if base else ()), path]


def announce(layout: Layout) -> bytes:
    """What goes before the streams of volumes in which subvolumes lay, for `receive`."""
    text = json.dumps(layout).encode()
    return _ANNOUNCEMENT.pack(_MARK, len(text)) + text


async def receive(chunks: AsyncIterator[bytes], place: Path, folder: str, count: int) -> tuple[list[Path], Layout]:
    """As `take`, for the streams of so many volumes of a trusted host, which follow each other and are named by numbers
    from 0 on. Returns where they are in `place`, and what was announced, if anything."""
    first, layout = await _read(chunks, b"", _ANNOUNCEMENT.size), []
    if first.startswith(_MARK):
        end = _ANNOUNCEMENT.size + int.from_bytes(first[len(_MARK) : _ANNOUNCEMENT.size], "little")
        first = await _read(chunks, first, end)
        if len(first) < end:
            raise DriverError("The list of the subvolumes that come broke off")
        layout = [[Inner(*one) for one in inner] for inner in json.loads(first[_ANNOUNCEMENT.size : end])]
        first = first[end:]
    async with aclosing(stream.joined(first, chunks)) as whole:
        await take(whole, place, folder)
    paths = [Path(folder, str(number)) for number in range(count)]
    if not await trio.to_thread.run_sync(lambda: all(_is_whole(place / path) for path in paths)):
        raise DriverError("Something else has come than the volumes that were asked for")
    return paths, layout


async def _read(chunks: AsyncIterator[bytes], read: bytes, size: int) -> bytes:
    """What was read before, and more until there are so many bytes or all."""
    while len(read) < size and (chunk := await anext(chunks, None)) is not None:
        read += chunk
    return read


async def take(chunks: AsyncIterator[bytes], place: Path, folder: str) -> None:
    """Makes a subvolume in a new folder of `place`, a subvolume, of one stream. It may say the difference to those that
    were made there before. `find` follows when all have come. DriverError."""
    await trio.Path(place / folder).mkdir()
    command.require("btrfs")
    words = ("bash", "-c", _RECEIVE, str(_MEMORY), folder)
    async with jail.running(
        *words, name=f"receiving {place}", writes={"/place": place}, stdin=subprocess.PIPE, ioctls=_IOCTLS
    ) as process:
        await stream.feed(process, chunks)


async def unpack(archive: Path, members: Sequence[str], place: Path) -> list[Path]:
    """Makes a subvolume of each stream in a plain tarball; returns where they are in `place`, an empty subvolume. A
    stream may say the difference to those before it. DriverError."""
    for number, member in enumerate(members):
        await _unpack(archive, member, place, str(number))
    return await find(place, members)


async def find(place: Path, names: Sequence[str]) -> list[Path]:
    """Where the subvolumes are in `place` that lie in folders with the numbers from 0 on. `names`: what each is for
    people. DriverError when one is not there.

    Only now, when all have come: a stream may also rename what came before it, and put a link there."""
    return [await trio.to_thread.run_sync(_find, place / str(number), name) for number, name in enumerate(names)]


async def _unpack(archive: Path, member: str, place: Path, folder: str) -> None:
    await trio.Path(place / folder).mkdir()
    command.require("btrfs")
    words = ("bash", "-o", "pipefail", "-c", _UNPACK, member, folder, str(_MEMORY))
    name = f"receiving {member}"
    limit = _PATIENCE + (await trio.Path(archive).stat()).st_size / _PACE
    try:
        with trio.fail_after(limit):
            async with jail.running(
                *words, name=name, reads={"/archive": archive}, writes={"/place": place}, ioctls=_IOCTLS
            ):
                pass
    except trio.TooSlowError:
        raise DriverError(f"{name} took more than {limit:.0f} seconds and was ended") from None


def _find(folder: Path, member: str) -> Path:
    """The subvolume in a folder, as a path from the one around it."""
    found = list(folder.iterdir()) if is_directory(folder) else []
    if len(found) != 1 or not _is_whole(found[0]):
        raise DriverError(f"{member} has not one subvolume, but none or several")
    return found[0].relative_to(folder.parent)


def _is_whole(path: Path) -> bool:
    return subvolumes.is_subvolume(path) and not subvolumes.has_others(path)
