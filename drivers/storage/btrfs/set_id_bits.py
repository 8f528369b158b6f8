"""Keep the set-user-ID and set-group-ID bits of the files whose owner changes in an incremental `btrfs send` stream.

If a file has a new owner but its old mode, the stream has a `chown` and no `chmod`. The receiver's kernel then clears
both bits. An ID shift does this to every such program of a container, so `sudo` would stop working after a failover.

The sender adds the missing commands at the end of the stream, where all files have their final paths. Finding those
files means walking the whole subvolume, so that is done only for a stream that has such a `chown`.
"""

import struct
import subprocess
from collections.abc import AsyncGenerator, AsyncIterator, Iterable
from contextlib import aclosing
from pathlib import Path

import trio

from lxdnode.drivers import sandbox
from lxdnode.drivers.storage.btrfs.stream_commands import (
    CHMOD,
    CHOWN,
    HEADER,
    STREAM_HEADER_SIZE,
    SYMLINK,
    attribute,
    encode,
)

_MAX_PATH = 3900
"""Bytes. `btrfs receive` puts its own directory before each path, and cannot use more than PATH_MAX."""


class CommandWatcher:
    """Follows the commands of a stream, without copying their bodies.

    Attributes:
        has_lone_chown: An existing file has got a new owner, and no mode afterwards.
    """

    def __init__(self) -> None:
        self.has_lone_chown = False
        self._skip = STREAM_HEADER_SIZE
        """Bytes until the next command begins."""
        self._incomplete_header = b""
        self._is_new_symlink = False
        self._expects_chmod = False

    def feed(self, block: bytes) -> None:
        """Look at the next bytes of the stream."""
        data = self._incomplete_header + block
        position = self._skip
        while position + HEADER.size <= len(data):
            length, command, _checksum = HEADER.unpack_from(data, position)
            self._see(command)
            position += HEADER.size + length
        self._incomplete_header = data[position:]
        self._skip = max(position - len(data), 0)

    def _see(self, command: int) -> None:
        if self._expects_chmod and command != CHMOD:
            self.has_lone_chown = True
        self._expects_chmod = command == CHOWN and not self._is_new_symlink  # A symlink has no mode.
        if command in (SYMLINK, CHOWN):
            self._is_new_symlink = command == SYMLINK


async def restored(stream: AsyncIterator[bytes | bytearray], subvolume: Path) -> AsyncGenerator[bytes, None]:
    """Yield an incremental stream of a read-only subvolume, with the commands that restore its set-ID bits."""
    watcher = CommandWatcher()
    held = b""  # The last command ends the stream, so the new ones must come before it.
    async for block in stream:
        watcher.feed(bytes(block))
        data = held + block
        held = data[-HEADER.size :]
        if len(data) > HEADER.size:
            yield data[: -HEADER.size]
    if watcher.has_lone_chown:
        async with aclosing(_chmod_commands(subvolume)) as commands:
            async for block in commands:
                yield block
    yield held


async def _chmod_commands(subvolume: Path) -> AsyncGenerator[bytes, None]:
    """Yield a `chmod` command for each file of a subvolume that has a set-ID bit."""
    tests = ("-path", "?" * _MAX_PATH + "*", "-prune", "-o", "!", "-type", "d", "-perm", "/6000")
    argv = ("find", "/tree", "-xdev", *tests, "-printf", r"%m %P\0")
    rest = b""
    async with sandbox.running(*argv, name="find", reads={"/tree": subvolume}, stdout=subprocess.PIPE) as find:
        assert find.stdout is not None
        async for data in find.stdout:
            *lines, rest = (rest + data).split(b"\0")
            if lines:
                yield await trio.to_thread.run_sync(_encode, lines)  # The checksums are slow.


def _encode(lines: Iterable[bytes]) -> bytes:
    """Encode a `chmod` command for each line with an octal mode and a path."""
    commands = []
    for line in lines:
        mode, _, path = line.partition(b" ")
        commands.append(encode(CHMOD, attribute("path", path) + attribute("mode", struct.pack("<Q", int(mode, 8)))))
    return b"".join(commands)
