"""Both ends of a migration: words on the control socket, volumes on the other, by rsync or as streams of btrfs
(spec/migration.md 4).

Owns the order and what each side hears when the other gives up; refuses to know containers."""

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
"""Compression is left to networks that need it: it costs more than a fast one saves."""
_ANSWER_LIMIT = 30.0
"""Seconds in which a sink that is connected must say what it takes: the source is held for it."""
_PAUSE_LIMIT = 300.0
"""Seconds for which a container stands still at most while another server takes its files."""
_SLOWEST = 125_000
"""Bytes in a second (1 Mbit/s): one that goes with its processes stands still for longer, as if over such a link."""
_SILENCE = 120.0
"""Seconds without a byte either way after which processes stand still no longer for who takes them."""
_START_LIMIT = 300.0
"""Seconds for which they stand still until they run at the sink, which has all of them."""
_END_LIMIT = 30.0
"""Seconds in which the processes of a container that has left end at the source."""
_GIVEN_UP = "The other server gave the migration up"
_NOT_ASKED = "The other server sends the processes of a container, for which nobody has asked"
Departing = Callable[[], AbstractAsyncContextManager[Path]]
"""Lets a container stand still for a block, and gives the directory with the state of its processes. They end after it,
and go on when it fails."""
Fits = Callable[[list[Subvolume]], bool]
"""Whether a receiver can be told of these streams of btrfs."""
Report = Callable[[str], None]
"""Takes the text of `fs_progress`."""


class Named(Protocol):
    """The sockets of this side by name: those that clients connect, or those that we dialled."""

    async def get(self, name: str) -> Socket: ...


@dataclass(frozen=True)
class Item:
    """A volume to send: its name for the progress, and where it is. `still` lets a container that runs on it stand
    still for a block."""

    name: str
    path: Path
    still: Callable[[], AbstractAsyncContextManager[None]] = nullcontext


@dataclass(frozen=True)
class Native:
    """How a pool on btrfs sends. `opened(fits)` has the streams for a block, each with what it is; subvolumes in a
    volume have their own if their list `fits`. `name`: the container's. `limit`: `rsync.bwlimit` of the pool, for a
    sink that takes files only."""

    opened: Callable[[Fits], AbstractAsyncContextManager[Sequence[tuple[Subvolume, AsyncGenerator[bytes, None]]]]]
    name: str
    limit: str = ""


async def connected(sockets: Named, names: Iterable[str] = NAMES) -> None:
    """Returns when the sockets are connected; there is no limit on the time (spec/migration.md 1)."""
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
    """The source's side: returns when the sink has everything. The volumes go in the order of LXD; the last one twice
    when the header says that the container runs, which stands still for the second time. `departing`: with its
    processes, which run there then. `native`: the same volumes as streams, each once, if the sink takes them.

    NodeError with the sink's words, or that it broke off; DriverError with those of this host, which the sink hears."""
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
    """Why nothing can be sent to who has answered so; "" when it can."""
    if is_live and answer.criu != LIVE:
        return "Got no CRIU socket type for live migration"
    if (offer.fs == BLOCK) != (answer.fs == BLOCK):
        return "One server has a block volume and the other one files: ask for the content type of the source"
    return ""


@asynccontextmanager
async def _written(volume: Path) -> AsyncIterator[None]:
    """While a volume is sent that changes, and will be sent again: rsync goes by the times of files then, and a write
    by a memory mapping shows there only if the page was on the disk before."""
    await tree.sync(volume)
    yield
    await tree.sync(volume)


@contextmanager
def limited_pause(size: int = 0) -> Iterator[None]:
    """While a container stands still for another server, which may be slow, or mean it. NodeError when that takes too
    long. `size`: bytes for which there is time besides. Rejected: the bytes that go, as it can ask for them again."""
    limit = _PAUSE_LIMIT + size / _SLOWEST
    with trio.move_on_after(limit) as scope:
        yield
    if scope.cancelled_caught:
        raise NodeError(f"The container stood still for {limit:.0f} s, and the other server still takes its files")


async def _answer(control: Socket) -> Header:
    try:
        with trio.fail_after(_ANSWER_LIMIT):
            return await trio.to_thread.run_sync(decode_header, await _binary(control))
    except trio.TooSlowError:
        raise NodeError(f"The other server did not say within {_ANSWER_LIMIT:g} s what it takes") from None


class _Sender:
    """The volumes on their way. The sink decides how: LXD 5.0.2 takes what it knows of rsync, offered or not."""

    def __init__(self, sockets: Named, answer: Header, report: Report, limit: str) -> None:
        self._sockets = sockets
        self._limit = limit
        self._features = answer.features & rsync.FEATURES
        self._listed = answer.streams
        self._is_block = answer.fs == BLOCK
        self._report = report

    async def send_all(self, items: Sequence[Item]) -> None:
        """Sends volumes one after the other."""
        async with self._telling():
            for item in items:
                await self._send(item)

    async def send_streams(self, native: Native) -> None:
        """Sends volumes one after the other, as what they have in common wants it."""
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
        """The same, the last one with the processes that run on it."""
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
                raise NodeError(f"The other server has not started the processes within {_START_LIMIT:g} s")

    async def _send(self, item: Item, socket: str = FILES, silence: float = math.inf) -> None:
        async with item.still():
            files = Files(await self._sockets.get(socket), item.name, self._report, silence)
            if self._is_block:
                await files.send_all(block.read(item.path))
            else:
                await rsync.send(item.path, files, features=self._features, limit=self._limit)

    @asynccontextmanager
    async def _telling(self) -> AsyncIterator[None]:
        """The sink hears what fails here."""
        try:
            yield
        except (DriverError, NodeError) as error:
            await _decide(await self._sockets.get(CONTROL), Verdict(False, str(error)))
            raise


async def break_off(sockets: Named, reason: str) -> None:
    """Tells the other side that this one gives up, and why."""
    await _decide(await sockets.get(CONTROL), Verdict(False, reason))


async def _decide(control: Socket, verdict: Verdict) -> None:
    with suppress(trio.BrokenResourceError):
        await control.send(encode_verdict(verdict))
        await control.close()


class Sink:
    """The sink's side. `hear` and `answer` first, then `fill` per volume in the source's order, then `end`.

    Methods raise NodeError with the source's words, or that it broke off, and DriverError with this host's."""

    def __init__(self, sockets: Named, report: Report, *, live: bool = False) -> None:
        """`live`: the processes of a container may come along."""
        self._sockets = sockets
        self._report = report
        self._live = live
        self.header = Header()
        self.has_streams = False
        """Whether `subvolumes` and `take` follow, instead of `fill`."""

    async def hear(self) -> Header:
        """Waits for the source, and returns what it offers."""
        self._control = await self._sockets.get(CONTROL)
        self.header = await trio.to_thread.run_sync(decode_header, await _binary(self._control))
        return self.header

    async def answer(
        self, *, native: bool = False, is_block: bool = False, only: Collection[str] | None = None
    ) -> None:
        """Tells the source how to send. `only`: the snapshots that a refresh lacks. `native`: streams of btrfs may
        come. A container that comes with its processes comes as files: what it changed until they stand still
        follows. `is_block`: disks are to come, each by `take`."""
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
        """Fills a volume with the next one of the source; a directory with the state of processes, if the `socket` is
        theirs."""
        files = Files(await self._sockets.get(socket), name, self._report)
        has_links = "links" in self._features
        await self._heeding(partial(rsync.receive, path, files, features=self._features, list_first=has_links))

    async def subvolumes(self) -> list[Subvolume]:
        """What the streams are that follow: the volumes of the snapshots, the oldest first, then that of the container.
        Those that lay in one come after it."""
        volumes = [*(Subvolume("/", one.name) for one in self.header.snapshots), Subvolume("/")]
        if "migration_header" not in self._listed:
            return volumes
        text = bytearray()

        async def read(chunks: AsyncIterator[bytes]) -> None:
            async for chunk in chunks:
                text.extend(chunk)
                if len(text) > LARGEST:
                    raise NodeError(f"The other server lists its subvolumes in more than {LARGEST} bytes")

        await self.take("subvolumes", read)
        found = await trio.to_thread.run_sync(decode_subvolumes, bytes(text))
        if [Subvolume("/", one.snapshot) for one in found if one.path == "/"] != volumes:
            raise NodeError("The other server sends other volumes than it said")
        return found

    async def take(self, name: str, use: Callable[[AsyncIterator[bytes]], Awaitable[None]]) -> None:
        """Gives the next stream of the source to `use`."""
        files = Files(await self._sockets.get(FILES), name, self._report)
        await self._heeding(partial(use, files.chunks()))

    async def _heeding(self, work: Callable[[], Awaitable[None]]) -> None:
        """Does some work, unless the source says that it has failed."""
        with ungrouped():
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._heed)
                await work()
                nursery.cancel_scope.cancel()

    async def _heed(self) -> None:
        """Raises what the source says while it sends: that it has failed."""
        verdict = decode_verdict(await _binary(self._control))
        raise NodeError(verdict.message or _GIVEN_UP)

    async def end(self) -> None:
        """Tells the source that everything is in place. Processes that came have ended there afterwards: a client that
        moves a container deletes the old one at once. NodeError when it is not there to hear it: they go on there."""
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
