"""Transfer a volume between servers with rsync over any bidirectional byte stream.

The rsync options of both sides are part of LXD's migration protocol.
"""

import os
import subprocess
from collections.abc import Awaitable, Callable, Collection
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Protocol

import trio

from lxdnode.drivers import sandbox
from lxdnode.drivers.linux import acl_aliases, bulk_pipes

_SENDER = ("-ar", "--devices", "--numeric-ids", "--partial", "--sparse")
_RECEIVER = ("--server", "-vlogDtpre.iLsfx", "--numeric-ids", "--devices", "--partial", "--sparse")
EXACT_TIMES = "--modify-window=-1"
"""Receiver option that compares times to the nanosecond, since a running container keeps writing after the first pass.
"""
IN_PLACE = ("--inplace", "--delete-before")
"""Options that need no space for two versions. The destination must have no hard links (`prepare_for_rsync`)."""
LOCAL_FILTERS = ("--filter=-x system.*", acl_aliases.RSYNC_FILTER)
"""The attributes that `--xattrs` must skip between two local trees, where `--acls` takes care of the ACLs."""
_FEATURES = {
    "xxhash": ("--checksum-choice=xxh128",),  # LXD's options select MD5, which takes most of the time.
    "xattrs": ("--xattrs", "--filter=-x security.selinux", acl_aliases.RSYNC_FILTER),
    "delete": ("--delete",),
    "compress": ("--compress", "--compress-level=2"),
    "links": ("--hard-links",),
    "acls": ("--acls",),
    "checksum": ("--checksum",),
    "in_place": IN_PLACE,
    "no_disk": ("--exclude=/root.img",),
}
FEATURES = frozenset(_FEATURES)
"""Optional rsync features, on which both sides must agree. LXD knows only `xattrs`, `delete` and `compress`.
`checksum` compares all file contents when times are unreliable.
"""
_NO_PATH_CHECKS = "--insecure-links"
"""Stops rsync 3.5 from checking each component of each path for symlinks, which triples the time of `--link-dest`. The
sandbox already confines symlinks, as it must for earlier versions.
"""
VANISHED = 24
"""rsync's exit code, on both sides, when source files vanished, as they do in a running container."""
_WRITE_ERROR = 11
"""rsync's exit code when a file cannot be written, such as on a full volume."""


class Duplex(Protocol):
    """Connection to the peer's rsync. `receive` returns b"" at EOF, and `send_eof` ends the stream."""

    async def receive(self) -> bytes: ...
    async def send(self, data: bytes) -> None: ...
    async def send_eof(self) -> None: ...


@dataclass(frozen=True)
class Destination:
    """Where rsync writes. The sandbox must mount `volume` at /volume.

    Attributes:
        directory: Directory in the volume that receives the files.
        bases: Directories in the volume with earlier versions of the files. Unchanged files become hard links to those,
            and changed ones need only their differences.
        basis: For `receive` into an empty volume, another volume with earlier versions of the files. Only differences
            are sent, and no file is assumed to be unchanged because of its size and time.
    """

    volume: Path
    directory: str = ""
    bases: tuple[str, ...] = ()
    basis: Path | None = None

    async def options(self) -> list[str]:
        """Return the options for the receiving rsync."""
        links = [f"--link-dest=/volume/{base}" for base in self.bases]
        return [*links, _NO_PATH_CHECKS] if links and _NO_PATH_CHECKS in await trio.to_thread.run_sync(_help) else links

    @property
    def argument(self) -> str:
        """The destination argument for the receiving rsync."""
        return f"/volume/{self.directory}"


async def send(volume: Path, connection: Duplex, *, features: Collection[str] = (), limit: str = "") -> None:
    """Send a volume's contents with rsync.

    Args:
        features: rsync features negotiated with the peer.
        limit: The pool's `rsync.bwlimit`.

    Raises:
        DriverError: rsync failed.
    """
    inside = os.pipe()
    outside = os.pipe()
    bulk_pipes.enlarge(outside[0])
    # rsync's "remote shell" connects it to our two pipes (bash, because dash has no two-digit descriptors). The shell
    # exits at the peer's EOF, since rsync waits for it before closing its own output.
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
        rsync = sandbox.running(
            *argv, name=f"sending {volume}", reads={"/volume": volume}, allowed=(0, VANISHED), pass_fds=ours
        )
        try:
            process = await stack.enter_async_context(rsync)
        finally:
            for descriptor in ours:
                os.close(descriptor)
        await _relay(process, to_rsync, from_rsync, connection)


async def receive(
    target: Path | Destination, connection: Duplex, *, features: Collection[str] = (), list_first: bool = False
) -> None:
    """Receive a volume's contents with rsync.

    Args:
        features: rsync features negotiated with the peer.
        list_first: Transfer the complete file list first, so that a file that exists under another hard link is not
            resent.

    Raises:
        DriverError: rsync failed. Files received so far are kept.
    """
    target = Destination(target) if isinstance(target, Path) else target
    own = [EXACT_TIMES, "--no-inc-recursive"] if list_first else [EXACT_TIMES]
    if target.basis and "checksum" not in features:  # rsync would copy equal files itself, and fill their holes.
        own += ["--copy-dest=/basis", "--ignore-times"]
    async with sandbox.running(
        *("rsync", *_RECEIVER, *own, *_options(features), *await target.options(), ".", target.argument),
        name=f"receiving {target.volume}",
        reads={"/basis": target.basis} if target.basis else None,
        writes={"/volume": target.volume},
        allowed=(0, VANISHED),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    ) as process:
        assert process.stdin is not None and process.stdout is not None
        await _relay(process, process.stdin, process.stdout, connection)


async def is_identical(tree: Path, other: Path, ignored: Collection[str] = ()) -> bool:
    """Return whether two trees have the same files, contents and attributes, apart from the times of directories.

    Args:
        ignored: Names in the top directory that may differ.

    Raises:
        DriverError: A tree cannot be read.
    """
    dry_run = ("rsync", "-aHAXni", *LOCAL_FILTERS, "--omit-dir-times", "--numeric-ids", "--delete", EXACT_TIMES)
    for options in ((), ("--checksum",)):  # Most differences show without reading any contents.
        argv = (*dry_run, *options, *(f"--exclude=/{name}" for name in ignored), "/tree/", "/other/")
        differs = False
        async with sandbox.running(
            *argv, name=f"comparing {tree}", reads={"/tree": tree, "/other": other}, stdout=subprocess.PIPE
        ) as process:
            assert process.stdout is not None
            async for _changes in process.stdout:
                differs = True
        if differs:
            return False
    return True


@cache
def _help() -> str:
    try:
        return subprocess.run([f"{sandbox.PATH}/rsync", "--help"], capture_output=True, text=True, check=False).stdout
    except OSError:  # Running it in the sandbox reports that it is missing.
        return ""


def _options(features: Collection[str]) -> list[str]:
    return [option for feature, options in _FEATURES.items() if feature in features for option in options]


async def _relay(
    process: trio.Process, to_rsync: trio.abc.SendStream, from_rsync: trio.abc.ReceiveStream, connection: Duplex
) -> None:
    """Relay data between rsync and the connection until both directions are closed and rsync has exited."""
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_feed, connection.receive, to_rsync)
        async for data in bulk_pipes.Blocks(from_rsync):
            await connection.send(bytes(data))
        # Sending EOF would make the sender fail, and its error would hide the real cause.
        if from_rsync is process.stdout and await process.wait() == _WRITE_ERROR:
            nursery.cancel_scope.cancel()
        else:
            await connection.send_eof()
    await process.wait()


async def _feed(read: Callable[[], Awaitable[bytes]], to_rsync: trio.abc.SendStream) -> None:
    """Copy incoming data to rsync. If rsync exits early, keep draining the connection until EOF."""
    while data := await read():
        with suppress(trio.BrokenResourceError):
            await to_rsync.send_all(data)
    await to_rsync.aclose()
