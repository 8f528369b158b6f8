"""Websockets that we dial, at a server that is hostile."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import pytest
import trio
from trio_websocket import wrap_server_stream
from wsproto import ConnectionType, WSConnection
from wsproto.events import AcceptConnection

from lxdnode.node.errors import NodeError
from lxdnode.node.migration.dial import DialledSocket, upgraded
from lxdnode.node.wire.websocket import upgrade
from tests.harness.steps import measured

BEGIN, EMPTY, ONE_BYTE, END = b"\x02\x00", b"\x00\x00", b"\x00\x01x", b"\x80\x01x"
"""The frames of a binary message in parts."""
PING, PONG = b"\x89\x00", b"\x8a\x00"


@asynccontextmanager
async def dialled(data: bytes, *, accepts: bool = True, sent: trio.Event | None = None) -> AsyncIterator[DialledSocket]:
    """A socket whose server sends these bytes, and then nothing. `sent` is set once they are taken."""
    ours, theirs = (trio.SocketStream(end) for end in trio.socket.socketpair())

    async def serve() -> None:
        server = WSConnection(ConnectionType.SERVER)
        server.receive_data(bytes(await theirs.receive_some()))
        with suppress(trio.BrokenResourceError):
            await theirs.send_all((server.send(AcceptConnection()) if accepts else b"") + data)
            if sent:
                sent.set()

    async with theirs, trio.open_nursery() as nursery:
        nursery.start_soon(serve)
        with trio.fail_after(30):
            async with upgraded(ours, "/socket") as socket:
                yield socket
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("frame", [EMPTY, ONE_BYTE, PONG], ids=["empty", "one byte", "pong"])
async def test_others_have_their_turns_between_tiny_frames(frame: bytes, nursery: trio.Nursery) -> None:
    turns = 0

    async def count() -> None:
        nonlocal turns
        while True:
            await trio.lowlevel.checkpoint()
            turns += 1

    nursery.start_soon(count)
    async with dialled(BEGIN + frame * 5000 + END) as socket:
        assert await socket.receive() == b"x" * (5001 if frame == ONE_BYTE else 1)
        assert turns > 2500


async def test_a_message_of_ever_more_empty_frames_is_too_large() -> None:
    async with dialled(BEGIN + EMPTY * 70_000 + END) as socket:
        with pytest.raises(trio.EndOfChannel):
            await socket.receive()


async def test_only_the_beginning_of_a_refusal_is_read() -> None:
    refusal = b"HTTP/1.1 403 Forbidden\r\nContent-Length: 1000000000000\r\n\r\n" + b"x" * 100_000
    with pytest.RaisesGroup(pytest.RaisesExc(NodeError, match="403 x{4096}$")):
        async with dialled(refusal, accepts=False):
            pass


async def test_nothing_is_kept_of_what_follows_a_frame_that_is_none() -> None:
    """The socket counted as closed, and all that came was kept until its operation ended."""
    sent = trio.Event()
    async with dialled(b"\xff" * 2**24, sent=sent) as socket:
        with pytest.raises(trio.EndOfChannel):
            await socket.receive()
        with trio.move_on_after(2):
            await sent.wait()
        assert not sent.is_set()


async def test_a_server_that_goes_without_an_answer_is_not_waited_for() -> None:
    """The member that took a container waited for ever, with its lock."""
    ours, theirs = (trio.SocketStream(end) for end in trio.socket.socketpair())
    async with theirs:
        await theirs.send_eof()
        with trio.fail_after(5), pytest.raises(NodeError, match="offers no websocket"):
            async with upgraded(ours, "/socket"):
                pass


async def test_a_ping_that_crosses_our_goodbye_is_no_error() -> None:
    async with dialled(BEGIN + END + PONG * 100 + PING) as socket:
        assert await socket.receive() == b"x"


async def test_a_ping_of_ours_is_answered() -> None:
    """Feeds of events live by it."""
    ours, theirs = (trio.SocketStream(end) for end in trio.socket.socketpair())
    async with ours, theirs, trio.open_nursery() as nursery:

        async def accept() -> None:
            await (await wrap_server_stream(nursery, theirs)).accept()

        nursery.start_soon(accept)
        with trio.fail_after(5):
            await (await upgrade(nursery, ours, "host", "/socket")).ping()
        nursery.cancel_scope.cancel()


async def test_an_answer_of_blanks_that_end_badly_is_refused_at_once() -> None:
    with measured() as steps, pytest.RaisesGroup(pytest.RaisesExc(NodeError, match="offers no websocket")):
        async with dialled(b"HTTP/1.1 101 \r\na:" + b" " * 16000 + b"\0\r\n\r\n", accepts=False):
            pass
    assert steps.longest < 0.05
