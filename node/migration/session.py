"""Source and sink of LXD's migration protocol.

Headers and results go over the control websocket. Volumes go over the `fs` websocket, by rsync or as btrfs send
streams. Each side is told when the other fails.
"""

import math
import time
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Collection, Iterable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager, nullcontext, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Protocol

import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage import block, rsync, tree
from lxdnode.node.errors import NodeError
from lxdnode.node.migration.files import BROKEN_OFF, Files
from lxdnode.node.migration.messages import (
    BLOCK,
    BTRFS,
    LARGEST,
    LISTED,
    LIVE,
    RSYNC,
    STATELESS,
    Header,
    Subvolume,
    Verdict,
    decode_header,
    decode_subvolumes,
    decode_verdict,
    encode_header,
    encode_subvolumes,
    encode_verdict,
)
from lxdnode.node.wire.sockets import CONTROL, Socket
from lxdnode.node.wire.waiting import ungrouped

FILES = "fs"
PROCESSES = "criu"
NAMES = (CONTROL, FILES)
LIVE_NAMES = (*NAMES, PROCESSES)
_OFFERED = frozenset({"xattrs", "delete"})
"""rsync features that the source offers. Compression is not offered: on a fast network it costs more than it saves."""
_ANSWER_LIMIT = 30.0
"""Seconds within which a connected sink must send its header. The source container is locked during the wait."""
_PAUSE_LIMIT = 300.0
"""Maximum seconds for which a container stays frozen while another server receives its files."""
_SLOWEST = 125_000
"""Slowest assumed transfer rate in bytes per second (1 Mbit/s), used to extend the freeze limit of a live migration."""
_SILENCE = 120.0
"""Idle timeout in seconds for the transfer while a live-migrating container is frozen."""
_START_LIMIT = 300.0
"""Seconds for which the source stays frozen after the transfer, waiting for the sink to restore the container."""
_END_LIMIT = 30.0
"""Seconds for which the sink waits for the source to stop its copy of a live-migrated container."""
_GIVEN_UP = "The other server aborted the migration"
_NOT_ASKED = "The other server is attempting a live migration, which was not requested"
Departing = Callable[[], AbstractAsyncContextManager[Path]]
"""Factory for a context manager that checkpoints and freezes a container, and yields the checkpoint directory.

The container is stopped if the block succeeds, and resumes if it fails.
"""
Fits = Callable[[list[Subvolume]], bool]
"""Callable that returns whether a list of btrfs streams can be announced to the receiver."""
Report = Callable[[str], None]
"""Callback that receives the text for an operation's `fs_progress` metadata."""


class Named(Protocol):
    """The websockets of one side of a migration, by name. They may be incoming or outgoing connections."""

    async def get(self, name: str) -> Socket: ...


@dataclass(frozen=True)
class Item:
    """A volume to send in a migration.

    Attributes:
        name: Name shown in progress reports.
        still: Context manager factory that freezes the container running on the volume.
    """

    name: str
    path: Path
    still: Callable[[], AbstractAsyncContextManager[None]] = nullcontext


@dataclass(frozen=True)
class Native:
    """How to send a container from a btrfs pool as send streams.

    Attributes:
        opened: Context manager factory that yields (subvolume, stream) pairs. Nested subvolumes get their own streams
            if the callable passed to it accepts their list.
        name: Name of the container.
        limit: The pool's `rsync.bwlimit`, used if the sink accepts only rsync.
    """

    opened: Callable[[Fits], AbstractAsyncContextManager[Sequence[tuple[Subvolume, AsyncGenerator[bytes, None]]]]]
    name: str
    limit: str = ""


async def connected(sockets: Named, names: Iterable[str] = NAMES) -> None:
    """Wait, without a timeout, until the named websockets are connected."""
    for name in names:
        await sockets.get(name)


async def send(
    sockets: Named,
    header: Header,
    items: Sequence[Item],
    report: Report,
    departing: Departing | None = None,
    native: Native | None = None,
) -> None:
    """Run the source side of a migration, and return when the sink has received everything.

    Volumes are sent in LXD's order. For a running container, the last volume is sent twice, and the container is frozen
    for the second pass.

    Args:
        departing: Performs the cutover of a live migration.
        native: Sends each volume once as a btrfs stream instead, if the sink accepts that.

    Raises:
        NodeError: The sink reported an error or disconnected.
        DriverError: A local operation failed. The sink is notified.
    """
    control, features = await sockets.get(CONTROL), _OFFERED | header.features
    if header.criu is not None:
        last = items[-1]
        items = [*items[:-1], replace(last, still=partial(_written, last.path)), last]
    offer = replace(header, fs=BTRFS, streams=LISTED) if native else header
    await control.send(encode_header(replace(offer, features=features)))
    answer = await _answer(control)
    if answer.refresh:
        wanted = {one.name for one in answer.snapshots}
        older = (item for item, one in zip(items, header.snapshots, strict=False) if one.name in wanted)
        items, native = [*older, *items[len(header.snapshots) :]], None
    if words := _disagreement(header, answer, is_live=departing is not None):
        await _decide(control, Verdict(False, words))
        raise NodeError(words)
    sender, has_arrived = _Sender(sockets, answer, report, native.limit if native else ""), trio.Event()
    with ungrouped():
        async with trio.open_nursery() as nursery:
            if departing:
                nursery.start_soon(sender.send_running, items, departing, has_arrived)
            elif native and answer.fs == BTRFS:
                nursery.start_soon(sender.send_streams, native)
            else:
                nursery.start_soon(sender.send_all, items)
            verdict = decode_verdict(await _binary(control))
            has_arrived.set()
            if not (departing and verdict.success):
                nursery.cancel_scope.cancel()
    if not verdict.success:
        raise NodeError(verdict.message or _GIVEN_UP)


def _disagreement(offer: Header, answer: Header, *, is_live: bool) -> str:
    """Return an error message if the sink's header is incompatible with the source's offer, otherwise ""."""
    if is_live and answer.criu != LIVE:
        return "Got no CRIU socket type for live migration"
    if (offer.fs == BLOCK) != (answer.fs == BLOCK):
        return (
            "One server has a block volume and the other a file system volume: request the content type of the source"
        )
    return ""


@asynccontextmanager
async def _written(volume: Path) -> AsyncIterator[None]:
    """Sync a changing volume before and after an rsync pass that will be repeated.

    rsync compares modification times, and a write through mmap updates the time only if the page was clean.
    """
    await tree.sync(volume)
    yield
    await tree.sync(volume)


@contextmanager
def limited_pause(size: int = 0) -> Iterator[None]:
    """Limit how long a container stays frozen for another server, which may be slow or malicious.

    Args:
        size: Bytes for which extra time is allowed. The bytes actually sent are not used, because the sink can request
            data repeatedly.

    Raises:
        NodeError: The limit was exceeded.
    """
    limit = _PAUSE_LIMIT + size / _SLOWEST
    with trio.move_on_after(limit) as scope:
        yield
    if scope.cancelled_caught:
        raise NodeError(
            f"Migration timed out: the container was frozen for {limit:.0f} s, and the other server is still "
            "receiving its files"
        )


async def _answer(control: Socket) -> Header:
    try:
        with trio.fail_after(_ANSWER_LIMIT):
            return await trio.to_thread.run_sync(decode_header, await _binary(control))
    except trio.TooSlowError:
        raise NodeError(f"The other server did not send its migration header within {_ANSWER_LIMIT:g} s") from None


class _Sender:
    """Sends the volumes of a migration as the sink's header dictates.

    LXD 5.0.2 enables all rsync features that it knows, whether or not they were offered.
    """

    def __init__(self, sockets: Named, answer: Header, report: Report, limit: str) -> None:
        self._sockets = sockets
        self._limit = limit
        self._features = answer.features & rsync.FEATURES
        self._listed = answer.streams
        self._is_block = answer.fs == BLOCK
        self._report = report

    async def send_all(self, items: Sequence[Item]) -> None:
        """Send volumes in sequence."""
        async with self._telling():
            for item in items:
                await self._send(item)

    async def send_streams(self, native: Native) -> None:
        """Send volumes in sequence as incremental btrfs streams."""
        async with self._telling(), native.opened(self._fits) as streams:
            if "migration_header" in self._listed:
                files = Files(await self._sockets.get(FILES), "subvolumes", self._report)
                await files.send(encode_subvolumes([one for one, _stream in streams]))
                await files.finish()
            for one, stream in streams:
                name = f"{native.name}/{one.snapshot}".rstrip("/")
                await Files(await self._sockets.get(FILES), name, self._report).send_all(stream)

    def _fits(self, subvolumes: list[Subvolume]) -> bool:
        return self._listed >= LISTED and len(encode_subvolumes(subvolumes)) <= LARGEST

    async def send_running(self, items: Sequence[Item], departing: Departing, has_arrived: trio.Event) -> None:
        """Send volumes for a live migration: a pre-copy, then the checkpoint and a final pass while frozen."""
        async with self._telling():
            began = time.time()
            for item in items[:-1]:
                await self._send(item)
            changed = await tree.size(items[-1].path, changed_since=began)
            async with departing() as state:
                with limited_pause(changed + await tree.size(state)):
                    await self._send(Item(f"{items[-1].name} (processes)", state), PROCESSES, _SILENCE)
                    await self._send(replace(items[-1], still=nullcontext), FILES, _SILENCE)
                with trio.move_on_after(_START_LIMIT):
                    await has_arrived.wait()
                    return
                raise NodeError(f"The other server did not restore the container within {_START_LIMIT:g} s")

    async def _send(self, item: Item, socket: str = FILES, silence: float = math.inf) -> None:
        async with item.still():
            files = Files(await self._sockets.get(socket), item.name, self._report, silence)
            if self._is_block:
                await files.send_all(block.read(item.path))
            else:
                await rsync.send(item.path, files, features=self._features, limit=self._limit)

    @asynccontextmanager
    async def _telling(self) -> AsyncIterator[None]:
        """Report any failure in the block to the sink."""
        try:
            yield
        except (DriverError, NodeError) as error:
            await _decide(await self._sockets.get(CONTROL), Verdict(False, str(error)))
            raise


async def break_off(sockets: Named, reason: str) -> None:
    """Abort a migration, sending the reason to the other side."""
    await _decide(await sockets.get(CONTROL), Verdict(False, reason))


async def _decide(control: Socket, verdict: Verdict) -> None:
    with suppress(trio.BrokenResourceError):
        await control.send(encode_verdict(verdict))
        await control.close()


class Sink:
    """The receiving side of a migration.

    Call `hear` and `answer`, then `fill` for each volume in the source's order, then `end`. Methods raise NodeError if
    the source fails or disconnects, and DriverError if a local operation fails.
    """

    def __init__(self, sockets: Named, report: Report, *, live: bool = False) -> None:
        """Initialize the sink. With `live`, it accepts a live migration."""
        self._sockets = sockets
        self._report = report
        self._live = live
        self.header = Header()
        self.has_streams = False
        """Whether the volumes arrive as btrfs streams, to be read with `subvolumes` and `take` instead of `fill`."""

    async def hear(self) -> Header:
        """Wait for the source's migration header and return it."""
        self._control = await self._sockets.get(CONTROL)
        self.header = await trio.to_thread.run_sync(decode_header, await _binary(self._control))
        return self.header

    async def answer(
        self, *, native: bool = False, is_block: bool = False, only: Collection[str] | None = None
    ) -> None:
        """Send the sink's migration header, which selects the transfer method.

        Args:
            native: Accept btrfs streams. A live migration always uses rsync, because it needs a final pass.
            is_block: Expect block volumes, each to be read with `take`.
            only: For a refresh, the names of the missing snapshots.
        """
        self._features, criu = self.header.features & rsync.FEATURES, self.header.criu
        taken = criu if criu is None or (criu == LIVE and self._live) else STATELESS
        self.has_streams = native and self.header.fs == BTRFS and criu != LIVE
        self._listed = self.header.streams & LISTED if self.has_streams else frozenset()
        way = BLOCK if is_block else BTRFS if self.has_streams else RSYNC
        answer = Header(way, taken, features=self._features, streams=self._listed)
        if only is not None:
            lacking = tuple(one for one in self.header.snapshots if one.name in only)
            answer = replace(answer, refresh=True, snapshots=lacking)
        await self._control.send(encode_header(answer))
        if taken != criu:
            raise NodeError(_NOT_ASKED)

    async def fill(self, path: Path, name: str, socket: str = FILES) -> None:
        """Receive the next volume into `path` with rsync, or the checkpoint if `socket` is the CRIU websocket."""
        files = Files(await self._sockets.get(socket), name, self._report)
        has_links = "links" in self._features
        await self._heeding(partial(rsync.receive, path, files, features=self._features, list_first=has_links))

    async def subvolumes(self) -> list[Subvolume]:
        """Return the btrfs streams that will follow: the snapshots, oldest first, and then the container.

        Each volume is followed by its nested subvolumes.
        """
        volumes = [*(Subvolume("/", one.name) for one in self.header.snapshots), Subvolume("/")]
        if "migration_header" not in self._listed:
            return volumes
        text = bytearray()

        async def read(chunks: AsyncIterator[bytes]) -> None:
            async for chunk in chunks:
                text.extend(chunk)
                if len(text) > LARGEST:
                    raise NodeError(f"The other server's list of subvolumes is more than {LARGEST} bytes")

        await self.take("subvolumes", read)
        found = await trio.to_thread.run_sync(decode_subvolumes, bytes(text))
        if [Subvolume("/", one.snapshot) for one in found if one.path == "/"] != volumes:
            raise NodeError("The other server's list of subvolumes does not match its migration header")
        return found

    async def take(self, name: str, use: Callable[[AsyncIterator[bytes]], Awaitable[None]]) -> None:
        """Pass the next stream from the source to `use`."""
        files = Files(await self._sockets.get(FILES), name, self._report)
        await self._heeding(partial(use, files.chunks()))

    async def _heeding(self, work: Callable[[], Awaitable[None]]) -> None:
        """Run `work`, aborting it if the source reports a failure."""
        with ungrouped():
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._heed)
                await work()
                nursery.cancel_scope.cancel()

    async def _heed(self) -> None:
        """Wait for a control message from the source, which during a transfer means failure, and raise it as NodeError."""
        verdict = decode_verdict(await _binary(self._control))
        raise NodeError(verdict.message or _GIVEN_UP)

    async def end(self) -> None:
        """Report success to the source.

        For a live migration, also wait until the source has stopped its copy, because a client that moves a container
        deletes the source immediately.

        Raises:
            NodeError: The source of a live migration has disconnected, and so resumes its copy.
        """
        if self.header.criu == LIVE:
            try:
                await self._control.send(encode_verdict(Verdict(True)))
            except trio.BrokenResourceError:
                raise NodeError(BROKEN_OFF) from None
            socket = await self._sockets.get(PROCESSES)
            with trio.move_on_after(_END_LIMIT), suppress(trio.EndOfChannel):
                while True:
                    await socket.receive()
        else:
            await _decide(self._control, Verdict(True))


async def _binary(socket: Socket) -> bytes:
    try:
        message = await socket.receive()
    except trio.EndOfChannel:
        raise NodeError("Got error reading source: the other server closed the connection") from None
    if isinstance(message, str):
        raise NodeError("Only binary messages allowed")
    return message
