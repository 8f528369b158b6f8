"""A volume between two servers by rsync, over any stream of bytes both ways (spec/migration.md 5).

Owns the options of both sides, which are part of LXD's protocol; refuses to know what carries the bytes."""

import os
import subprocess
from collections.abc import Awaitable, Callable, Collection
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from typing import Protocol

import trio

from lxdnode.drivers import jail

_BLOCK = 128 * 1024
_SENDER = ("-ar", "--devices", "--numeric-ids", "--partial", "--sparse")
_RECEIVER = ("--server", "-vlogDtpre.iLsfx", "--numeric-ids", "--devices", "--partial", "--sparse")
_EXACT = "--modify-window=-1"
"""The receiver's own: times are compared to the nanosecond, as a container that runs writes on after a first pass."""
_FEATURES = {
    "xattrs": ("--xattrs", "--filter=-x security.selinux"),
    "delete": ("--delete",),
    "compress": ("--compress", "--compress-level=2"),
    "links": ("--hard-links",),
    "acls": ("--acls",),
    "checksum": ("--checksum",),
}
FEATURES = frozenset(_FEATURES)
"""What two sides may agree upon; both must have the same. Other servers know the first three alone. `checksum`: all
files are read, since their times do not tell whether they are the same."""
VANISHED = 24
"""rsync's status, on both sides, when files went away while one read: the container runs."""
_NOT_WRITTEN = 11
"""Its status when a file cannot be written, as in a full volume."""


class Duplex(Protocol):
    """The connection to the other rsync. `receive` gives b"" once the other side has ended its direction, `finish`
    ends ours."""

    async def receive(self) -> bytes: ...
    async def send(self, data: bytes) -> None: ...
    async def finish(self) -> None: ...


async def send(volume: Path, connection: Duplex, *, features: Collection[str] = (), limit: str = "") -> None:
    """Sends the content of a volume. DriverError with rsync's words. `limit`: `rsync.bwlimit` of its pool, which holds
    where two servers differ in their native way (spec/migration.md 5)."""
    inside, outside = os.pipe(), os.pipe()
    # rsync starts its "remote shell", which joins it with our two pipes (dash knows no two-digit descriptors). It ends
    # with what comes from the other side, since rsync waits for its end before it closes what goes there.
    joined = f"bash -c 'cat <&0 >&{outside[1]} {inside[0]}<&- & exec cat <&{inside[0]} {outside[1]}>&-'"
    argv = (
        "rsync",
        *_SENDER,
        *_options(features),
        "--blocking-io",  # Otherwise the remote shell gets a non-blocking stdout, and cat fails when that is full.
        "--bwlimit",
        limit or "0",
        "/volume/",
        "localhost:/tmp/foo",
        "-e",
        joined,
    )
    ours = (inside[0], outside[1])
    to_rsync, from_rsync = trio.lowlevel.FdStream(inside[1]), trio.lowlevel.FdStream(outside[0])
    async with to_rsync, from_rsync, AsyncExitStack() as stack:
        rsync = jail.running(
            *argv, name=f"sending {volume}", reads={"/volume": volume}, allowed=(0, VANISHED), pass_fds=ours
        )
        try:
            process = await stack.enter_async_context(rsync)
        finally:
            for descriptor in ours:
                os.close(descriptor)
        await _join(process, to_rsync, from_rsync, connection)


async def receive(
    volume: Path, connection: Duplex, *, features: Collection[str] = (), list_first: bool = False
) -> None:
    """Fills a volume with what the other side sends. DriverError with rsync's words; what came until then stays.
    `list_first`: all names come before any file, so that none is sent that is there under another of its names."""
    own = (_EXACT, "--no-inc-recursive") if list_first else (_EXACT,)
    async with jail.running(
        *("rsync", *_RECEIVER, *own, *_options(features), ".", "/volume/"),
        name=f"receiving {volume}",
        writes={"/volume": volume},
        allowed=(0, VANISHED),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    ) as process:
        assert process.stdin is not None and process.stdout is not None
        await _join(process, process.stdin, process.stdout, connection)


def _options(features: Collection[str]) -> list[str]:
    return [option for feature, options in _FEATURES.items() if feature in features for option in options]


async def _join(
    process: trio.Process, to_rsync: trio.abc.SendStream, from_rsync: trio.abc.ReceiveStream, connection: Duplex
) -> None:
    """Copies both ways until both directions have ended, and rsync with them."""
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_feed, connection.receive, to_rsync)
        while data := await from_rsync.receive_some(_BLOCK):
            await connection.send(bytes(data))
        # The sender would fail at our end, and its words would take the place of the reason.
        if from_rsync is process.stdout and await process.wait() == _NOT_WRITTEN:
            nursery.cancel_scope.cancel()
        else:
            await connection.finish()
    await process.wait()


async def _feed(read: Callable[[], Awaitable[bytes]], to_rsync: trio.abc.SendStream) -> None:
    """What comes goes to rsync; once that has ended, what still comes is read all the same, up to its end."""
    while data := await read():
        with suppress(trio.BrokenResourceError):
            await to_rsync.send_all(data)
    await to_rsync.aclose()
