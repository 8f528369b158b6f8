"""One duplex stream to each other member, over streams that are given: framing, hello, dialling and silence.

Owns which stream is the link to a member; refuses to know TLS, addresses or what the messages mean."""

import math
import os
import struct
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress

import msgspec
import trio

from lxdnode.raft.core import Message
from lxdnode.raft.errors import HelloRefused
from lxdnode.raft.journal import Identity

Dial = Callable[[int], Awaitable[trio.abc.Stream]]

FRAME_LIMIT = 8 * 1024 * 1024
HELLO_LIMIT = 4 * 1024  # a frame of who is no member any more: 8 MB of `[[], [] ...` hold the loop for seconds
BACKLOG_LIMIT = 32 * 1024 * 1024
PING = 0.7  # a link that carries nothing else says so often that it lives
SILENCE = 2.5  # a link that carried nothing for so long is dead
CONNECT = 3.0  # for dialling and hello
REDIAL = 0.1, 2.0  # first and longest pause
PATIENCE = 1.5  # the lower number dials; the higher one only when nothing came for so long
ARRIVAL = 0.2  # and when it has just started: the other's pause may have grown while it was away

FAREWELL = 1.0  # the link to one that is no member any more lasts so long: it may be told so

_LENGTH = struct.Struct(">I")
_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(Message)
BROKEN = (
    OSError,
    trio.BrokenResourceError,
    trio.ClosedResourceError,
    trio.TooSlowError,
    HelloRefused,
)
"""How a stream ends, and what a hello that fails raises."""


def encode(message: Message) -> bytes:
    body = _encoder.encode(message)
    return _LENGTH.pack(len(body)) + body


def _decode(body: bytearray) -> Message:
    try:
        return _decoder.decode(body)
    except Exception as error:  # msgspec lets through what Python raises: for a text, a date, a depth
        raise trio.BrokenResourceError(f"a frame that is no message: {error}") from error


class _Frames:
    """Messages out of a stream of bytes."""

    def __init__(self, stream: trio.abc.ReceiveStream, limit: int) -> None:
        self._stream = stream
        self._limit = limit
        self._at_once = min(limit, 256 * 1024)  # all frames of one read are decoded in one step of the loop
        self._data = bytearray()

    async def read(
        self, silence: trio.CancelScope | None = None, is_late: Callable[[], bool] = lambda: False
    ) -> list[Message]:
        """All messages that one read completed; none at the end of the stream. `silence` ends when nothing came for
        SILENCE seconds: a long message on a slow link is none. What comes when it `is_late` breaks the stream."""
        while True:
            if silence is not None:
                silence.deadline = trio.current_time() + SILENCE
            received = await self._stream.receive_some(self._at_once)
            if not received:
                return []
            if is_late():
                raise trio.BrokenResourceError("the other end was removed meanwhile")
            self._data += received
            if messages := self._cut():
                return messages

    def _cut(self) -> list[Message]:
        messages, offset = [], 0
        while len(self._data) - offset >= _LENGTH.size:
            (length,) = _LENGTH.unpack_from(self._data, offset)
            if length > self._limit:
                raise trio.BrokenResourceError(f"a frame of {length} bytes")
            end = offset + _LENGTH.size + length
            if end > len(self._data):
                break
            messages.append(_decode(self._data[offset + _LENGTH.size : end]))
            offset = end
        del self._data[:offset]
        return messages


class _Link:
    """A stream that said hello. What the stream does not take at once waits for the writer."""

    def __init__(self, stream: trio.abc.Stream, frames: _Frames) -> None:
        self.stream = stream
        self.frames = frames
        self.scope = trio.CancelScope()
        self.hearing = trio.CancelScope()
        self.sent_at = trio.current_time()
        self._backlog = bytearray()
        self._work = trio.Event()
        self._writing = False

    def send(self, data: bytes) -> None:
        self.sent_at = trio.current_time()
        if self._backlog or self._writing:
            self._backlog += data
        elif not self._send_now(data):
            self._work.set()
        if len(self._backlog) > BACKLOG_LIMIT:
            self.scope.cancel()

    def end_soon(self) -> None:
        """The other end is no member any more: it hears what it was told, and is heard no more."""
        self.scope.deadline = min(self.scope.deadline, trio.current_time() + FAREWELL)
        self.hearing.cancel()

    def _send_now(self, data: bytes) -> bool:
        """Without waiting; whether all went out. What did not is in the backlog, or kept by the stream itself."""
        send_nowait = getattr(self.stream, "send_nowait", None)
        if send_nowait is not None:
            try:
                return bool(send_nowait(data))
            except trio.BrokenResourceError:
                self.scope.cancel()
                return True
        if isinstance(self.stream, trio.SocketStream):
            with suppress(OSError):  # full, or broken: then the writer meets the error
                data = data[os.write(self.stream.socket.fileno(), data) :]
        self._backlog += data
        return not data

    async def write(self) -> None:
        while True:
            await self._work.wait()
            self._work = trio.Event()
            while True:
                data, self._backlog = bytes(self._backlog), bytearray()
                self._writing = True
                await self.stream.send_all(data)  # first what the stream kept, also when nothing else is left
                self._writing = False
                if not self._backlog:
                    break

    async def ping(self) -> None:
        while True:
            await trio.sleep_until(self.sent_at + PING)
            if trio.current_time() >= self.sent_at + PING:
                self.send(encode({"type": "ping"}))


class Transport:
    """`receive(member, messages)` and `link(member, up=...)` are called for what comes; `deliver` sends."""

    def __init__(
        self,
        identity: Identity,
        dial: Dial | None,
        receive: Callable[[int, list[Message]], None],
        link: Callable[..., None],
        newer_epoch: Callable[[], None],
        is_removed: Callable[[int], bool],
    ) -> None:
        """`newer_epoch` is called when another member says that the cluster has begun one."""
        self._identity = identity
        self._dial = dial
        self._receive = receive
        self._link = link
        self._newer_epoch = newer_epoch
        self._is_removed = is_removed
        self._links: dict[int, _Link] = {}
        self._gone: dict[int, trio.Event] = {}
        self._dialers: dict[int, trio.CancelScope] = {}
        self._closed = False

    def deliver(self, member: int, message: Message) -> None:
        link = self._links.get(member)
        if link is not None:
            link.send(encode(message))
            if message["type"] == "removed":
                link.end_soon()

    def dial_to(self, members: Iterable[int], nursery: trio.Nursery) -> None:
        """Keep links to exactly these members, of which this may be one."""
        wanted = {member for member in members if member != self._identity.member} if self._dial else set()
        for member in self._dialers.keys() - wanted:
            self._dialers.pop(member).deadline = trio.current_time() + FAREWELL
        for member in wanted - self._dialers.keys():
            scope = self._dialers[member] = trio.CancelScope()
            nursery.start_soon(self._keep_dialling, member, scope)

    def close(self) -> None:
        """Break all links, and take no more."""
        self._closed = True
        for link in list(self._links.values()):
            link.scope.cancel()

    async def _keep_dialling(self, member: int, scope: trio.CancelScope) -> None:
        assert self._dial is not None
        pause, patience = REDIAL[0], ARRIVAL
        with scope:
            while self._dialers.get(member) is scope:
                if member in self._links:
                    await self._gone[member].wait()
                    pause = REDIAL[0]
                await trio.sleep(pause if self._identity.member < member else max(pause, patience))
                patience = PATIENCE
                if member in self._links or self._dialers.get(member) is not scope:
                    continue
                try:
                    with trio.fail_after(CONNECT):
                        stream = await self._dial(member)
                    await self.serve(stream, member)
                    pause = REDIAL[0]
                except BROKEN:
                    pause = min(pause * 2, REDIAL[1])

    async def serve(self, stream: trio.abc.Stream, member: int) -> None:
        """Use a stream, accepted or dialled, as the link to `member` until it breaks; it is closed then.

        Raises HelloRefused when the other end is not that member of this cluster and epoch, and what breaks the hello.
        """
        try:
            if member == self._identity.member:  # no true stream would ever take its place, whatever key comes later
                raise HelloRefused("the other end has the key of this member")
            frames, first = await self._greet(stream, member, is_member=True)
            if self._closed:
                raise trio.BrokenResourceError("the log is closed")
            self._receive(member, first)
            await self._run(_Link(stream, frames), member)
        finally:
            await trio.aclose_forcefully(stream)

    async def dismiss(self, stream: trio.abc.Stream, member: int, message: Message) -> None:
        """Say one thing to who is no member any more, and listen to nothing. Raises what `serve` does."""
        try:
            await self._greet(stream, member, is_member=False)
            with trio.move_on_after(FAREWELL):
                await stream.send_all(encode(message))
                while await stream.receive_some():  # closed with something unread, it would lose what was sent
                    pass
        finally:
            await trio.aclose_forcefully(stream)

    async def _greet(self, stream: trio.abc.Stream, member: int, *, is_member: bool) -> tuple[_Frames, list[Message]]:
        """The hellos; gives what came right behind the other one. A newer epoch ends this one, so that only a member
        is believed to have one."""
        own = self._identity
        hello = {"type": "hello", "cluster": own.cluster, "epoch": own.epoch, "member": own.member, "to": member}
        frames = _Frames(stream, FRAME_LIMIT if is_member else HELLO_LIMIT)
        with trio.fail_after(CONNECT):
            await stream.send_all(encode(hello))
            # It can hold back its hello until it is removed. An honest one dials again, and is dismissed.
            messages = await frames.read(is_late=lambda: is_member and self._is_removed(member))
        if not messages:
            raise trio.BrokenResourceError("the other end closed the stream")
        theirs = messages[0]
        if is_member and theirs.get("cluster") == own.cluster and theirs.get("epoch", 0) > own.epoch:
            self._newer_epoch()
        wanted = {"type": "hello", "cluster": own.cluster, "epoch": own.epoch, "member": member}
        for key, value in wanted.items():
            if theirs.get(key) != value:
                said = str(theirs.get(key))[:100]
                raise HelloRefused(f"the other end says {key} {said}, member {member} here has {value}")
        if theirs.get("to", own.member) != own.member:  # it will hang up, and must not take the place of the link
            raise HelloRefused(f"the other end takes this one for member {theirs['to']!s:.100}")
        return frames, messages[1:]

    async def _run(self, link: _Link, member: int) -> None:
        """The newest stream is the link: an older one may be dead without knowing it."""
        previous = self._links.get(member)
        if previous is not None:
            previous.scope.cancel()
            self._link(member, up=False)
        self._links[member] = link
        self._gone.setdefault(member, trio.Event())
        self._link(member, up=True)
        try:
            with link.scope:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._read, link, member, nursery.cancel_scope)
                    nursery.start_soon(link.write)
                    nursery.start_soon(link.ping)
        except* BROKEN:
            pass  # the link is gone, and dialled again
        finally:
            if self._links.get(member) is link:
                del self._links[member]
                self._gone.pop(member).set()
                self._link(member, up=False)

    async def _read(self, link: _Link, member: int, scope: trio.CancelScope) -> None:
        with link.hearing as silence:
            while messages := await link.frames.read(silence):
                silence.deadline = math.inf
                self._receive(member, messages)
        while link.scope.deadline < math.inf and await link.stream.receive_some():
            pass  # closed with something unread, it would lose what was sent
        scope.cancel()
