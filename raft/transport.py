"""Raft peer connections: message framing, handshake, reconnection and keepalive.

There is one duplex stream per member. The caller supplies the streams and handles TLS and addresses.
"""

import math
import os
import struct
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress

import msgspec
import trio

from lxdnode.raft.consensus.pysyncobj_adapter import Message
from lxdnode.raft.errors import HandshakeRejected
from lxdnode.raft.storage.log import Identity

Dial = Callable[[int], Awaitable[trio.abc.Stream]]

FRAME_LIMIT = 8 * 1024 * 1024
# Frame limit for removed members: decoding 8 MB of `[[], [] ...` blocks the event loop for seconds.
HELLO_LIMIT = 4 * 1024
BACKLOG_LIMIT = 32 * 1024 * 1024
PING_INTERVAL = 0.7  # Seconds between pings on an idle connection.
IDLE_TIMEOUT = 2.5  # Seconds without data after which a connection is considered dead.
CONNECT_TIMEOUT = 3.0  # Timeout in seconds for connecting and for the handshake.
REDIAL = 0.1, 2.0  # Initial and maximum reconnect delay in seconds.
PASSIVE_DIAL_DELAY = 1.5  # The lower member ID dials first. The higher one waits this many seconds.
STARTUP_DIAL_DELAY = 0.2  # Shorter wait after startup, when the peer's backoff may be long.

REMOVAL_GRACE = 1.0  # Seconds to keep a removed member's connection open so that it can be notified.

_LENGTH = struct.Struct(">I")
_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(Message)
BROKEN = (
    OSError,
    trio.BrokenResourceError,
    trio.ClosedResourceError,
    trio.TooSlowError,
    HandshakeRejected,
)
"""Exceptions raised by a broken stream or a failed handshake."""


def encode(message: Message) -> bytes:
    body = _encoder.encode(message)
    return _LENGTH.pack(len(body)) + body


def _decode(body: bytearray) -> Message:
    try:
        return _decoder.decode(body)
    except Exception as error:  # msgspec also raises built-in errors for bad text, dates or nesting depth.
        raise trio.BrokenResourceError(f"cannot decode Raft message: {error}") from error


class _FrameReader:
    """Reader of length-prefixed Raft messages from a byte stream."""

    def __init__(self, stream: trio.abc.ReceiveStream, limit: int) -> None:
        self._stream = stream
        self._limit = limit
        self._read_size = min(limit, 256 * 1024)  # All frames from one read are decoded in one event loop step.
        self._data = bytearray()

    async def read(
        self, idle_scope: trio.CancelScope | None = None, is_removed: Callable[[], bool] = lambda: False
    ) -> list[Message]:
        """Read until at least one message is complete and return all complete ones, or an empty list at EOF.

        Args:
            idle_scope: Cancel scope that expires after `IDLE_TIMEOUT` seconds without any data. A long message on a
                slow connection does not trigger it.
            is_removed: Checked after each read. If it returns True, the stream is treated as broken.
        """
        while True:
            if idle_scope is not None:
                idle_scope.deadline = trio.current_time() + IDLE_TIMEOUT
            received = await self._stream.receive_some(self._read_size)
            if not received:
                return []
            if is_removed():
                raise trio.BrokenResourceError("the peer was removed from the cluster during the handshake")
            self._data += received
            if messages := self._parse():
                return messages

    def _parse(self) -> list[Message]:
        messages, offset = [], 0
        while len(self._data) - offset >= _LENGTH.size:
            (length,) = _LENGTH.unpack_from(self._data, offset)
            if length > self._limit:
                raise trio.BrokenResourceError(f"Raft frame of {length} bytes exceeds the size limit")
            end = offset + _LENGTH.size + length
            if end > len(self._data):
                break
            messages.append(_decode(self._data[offset + _LENGTH.size : end]))
            offset = end
        del self._data[:offset]
        return messages


class _Connection:
    """Peer connection that has completed the handshake.

    Data that cannot be sent at once is queued for a writer task.
    """

    def __init__(self, stream: trio.abc.Stream, frames: _FrameReader) -> None:
        self.stream = stream
        self.frames = frames
        self.scope = trio.CancelScope()
        self.read_scope = trio.CancelScope()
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

    def close_soon(self) -> None:
        """Stop reading from a removed member, and close its connection after time to deliver pending messages."""
        self.scope.deadline = min(self.scope.deadline, trio.current_time() + REMOVAL_GRACE)
        self.read_scope.cancel()

    def _send_now(self, data: bytes) -> bool:
        """Try to send data without blocking, and return whether all of it was sent.

        The remainder is kept in the backlog or buffered by the stream.
        """
        send_nowait = getattr(self.stream, "send_nowait", None)
        if send_nowait is not None:
            try:
                return bool(send_nowait(data))
            except trio.BrokenResourceError:
                self.scope.cancel()
                return True
        if isinstance(self.stream, trio.SocketStream):
            with suppress(OSError):  # Full or broken. The writer task handles both.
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
                await self.stream.send_all(data)  # Also flushes the stream's own buffer when data is empty.
                self._writing = False
                if not self._backlog:
                    break

    async def ping(self) -> None:
        while True:
            await trio.sleep_until(self.sent_at + PING_INTERVAL)
            if trio.current_time() >= self.sent_at + PING_INTERVAL:
                self.send(encode({"type": "ping"}))


class Transport:
    """Maintains one Raft connection to each peer.

    `deliver` sends messages. The `receive(member, messages)` and `link(member, up=...)` callbacks report incoming
    messages and connection changes.
    """

    def __init__(
        self,
        identity: Identity,
        dial: Dial | None,
        receive: Callable[[int, list[Message]], None],
        link: Callable[..., None],
        newer_epoch: Callable[[], None],
        is_removed: Callable[[int], bool],
    ) -> None:
        """Set up the transport. `newer_epoch` is called when a peer reports that the cluster is in a newer epoch."""
        self._identity = identity
        self._dial = dial
        self._receive = receive
        self._link = link
        self._newer_epoch = newer_epoch
        self._is_removed = is_removed
        self._links: dict[int, _Connection] = {}
        self._disconnected: dict[int, trio.Event] = {}
        self._dialers: dict[int, trio.CancelScope] = {}
        self._closed = False

    def deliver(self, member: int, message: Message) -> None:
        link = self._links.get(member)
        if link is not None:
            link.send(encode(message))
            if message["type"] == "removed":
                link.close_soon()

    def dial_to(self, members: Iterable[int], nursery: trio.Nursery) -> None:
        """Maintain outgoing connections to the given members, and stop dialling all others.

        This member's own ID is ignored.
        """
        wanted = {member for member in members if member != self._identity.member} if self._dial else set()
        for member in self._dialers.keys() - wanted:
            self._dialers.pop(member).deadline = trio.current_time() + REMOVAL_GRACE
        for member in wanted - self._dialers.keys():
            scope = self._dialers[member] = trio.CancelScope()
            nursery.start_soon(self._keep_dialling, member, scope)

    def close(self) -> None:
        """Close all peer connections and reject new ones."""
        self._closed = True
        for link in list(self._links.values()):
            link.scope.cancel()

    async def _keep_dialling(self, member: int, scope: trio.CancelScope) -> None:
        assert self._dial is not None
        pause, startup_delay = REDIAL[0], STARTUP_DIAL_DELAY
        with scope:
            while self._dialers.get(member) is scope:
                if member in self._links:
                    await self._disconnected[member].wait()
                    pause = REDIAL[0]
                await trio.sleep(pause if self._identity.member < member else max(pause, startup_delay))
                startup_delay = PASSIVE_DIAL_DELAY
                if member in self._links or self._dialers.get(member) is not scope:
                    continue
                try:
                    with trio.fail_after(CONNECT_TIMEOUT):
                        stream = await self._dial(member)
                    await self.serve(stream, member)
                    pause = REDIAL[0]
                except BROKEN:
                    pause = min(pause * 2, REDIAL[1])

    async def serve(self, stream: trio.abc.Stream, member: int) -> None:
        """Run an accepted or dialled stream as the Raft connection to `member` until it breaks, then close it.

        Stream errors during the handshake are propagated.

        Raises:
            HandshakeRejected: The peer is not the expected member of this cluster and epoch.
        """
        try:
            if member == self._identity.member:  # No genuine connection would ever replace it, even after a key change.
                raise HandshakeRejected("the Raft peer presented this member's own TLS key")
            frames, first = await self._handshake(stream, member, is_member=True)
            if self._closed:
                raise trio.BrokenResourceError("the Raft node has stopped")
            self._receive(member, first)
            await self._run(_Connection(stream, frames), member)
        finally:
            await trio.aclose_forcefully(stream)

    async def notify_removed(self, stream: trio.abc.Stream, member: int, message: Message) -> None:
        """Send one message to a removed member and close the stream, ignoring its input. Raises like `serve`."""
        try:
            await self._handshake(stream, member, is_member=False)
            with trio.move_on_after(REMOVAL_GRACE):
                await stream.send_all(encode(message))
                while await stream.receive_some():  # Closing with unread data could discard what was sent.
                    pass
        finally:
            await trio.aclose_forcefully(stream)

    async def _handshake(
        self, stream: trio.abc.Stream, member: int, *, is_member: bool
    ) -> tuple[_FrameReader, list[Message]]:
        """Perform the Raft handshake, and return the frame reader and any messages that followed the peer's hello.

        A newer epoch halts this member, so such a claim is accepted only from a current member.
        """
        own = self._identity
        hello = {"type": "hello", "cluster": own.cluster, "epoch": own.epoch, "member": own.member, "to": member}
        frames = _FrameReader(stream, FRAME_LIMIT if is_member else HELLO_LIMIT)
        with trio.fail_after(CONNECT_TIMEOUT):
            await stream.send_all(encode(hello))
            # A peer could delay its hello until after its removal. An honest one reconnects and is told that it was
            # removed.
            messages = await frames.read(is_removed=lambda: is_member and self._is_removed(member))
        if not messages:
            raise trio.BrokenResourceError("the peer closed the connection during the handshake")
        theirs = messages[0]
        if is_member and theirs.get("cluster") == own.cluster and theirs.get("epoch", 0) > own.epoch:
            self._newer_epoch()
        wanted = {"type": "hello", "cluster": own.cluster, "epoch": own.epoch, "member": member}
        for key, value in wanted.items():
            if theirs.get(key) != value:
                peer_value = str(theirs.get(key))[:100]
                raise HandshakeRejected(
                    f"the peer sent {key} {peer_value}, but {value} was expected from member {member}"
                )
        # The peer will disconnect, so do not let it replace the current connection.
        if theirs.get("to", own.member) != own.member:
            raise HandshakeRejected(f"the peer expected this server to be member {theirs['to']!s:.100}")
        return frames, messages[1:]

    async def _run(self, link: _Connection, member: int) -> None:
        """Run a connection until it breaks, replacing any older one to the same member, which may be dead."""
        previous = self._links.get(member)
        if previous is not None:
            previous.scope.cancel()
            self._link(member, up=False)
        self._links[member] = link
        self._disconnected.setdefault(member, trio.Event())
        self._link(member, up=True)
        try:
            with link.scope:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._read, link, member, nursery.cancel_scope)
                    nursery.start_soon(link.write)
                    nursery.start_soon(link.ping)
        except* BROKEN:
            pass  # The connection is lost and will be redialled.
        finally:
            if self._links.get(member) is link:
                del self._links[member]
                self._disconnected.pop(member).set()
                self._link(member, up=False)

    async def _read(self, link: _Connection, member: int, scope: trio.CancelScope) -> None:
        with link.read_scope as idle_scope:
            while messages := await link.frames.read(idle_scope):
                self._receive(member, messages)
        while link.scope.deadline < math.inf and await link.stream.receive_some():
            pass  # Closing with unread data could discard what was sent.
        scope.cancel()
