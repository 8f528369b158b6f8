"""The websocket client against a hostile server."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import pytest
import trio
from trio_websocket import wrap_server_stream
from wsproto import ConnectionType, WSConnection
from wsproto.events import AcceptConnection

from lxdnode.node.errors import NodeError
from lxdnode.node.http.websocket_client import upgrade
from lxdnode.node.migration_protocol.dial import ClientWebsocket, open_member_websocket
from tests.harness.fakes.websocket_frames import BEGIN, EMPTY, END, ONE_BYTE
from tests.harness.task_steps import measure_steps

PING, PONG = b"\x89\x00", b"\x8a\x00"


@asynccontextmanager
async def dialled(
    data: bytes, *, accepts: bool = True, sent: trio.Event | None = None
) -> AsyncIterator[ClientWebsocket]:
    """Yield a websocket whose server sends `data` and then stays silent. `sent` is set once the send completes."""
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
            async with open_member_websocket(ours, "/socket") as socket:
                yield socket
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("frame", [EMPTY, ONE_BYTE, PONG], ids=["empty", "one byte", "pong"])
async def test_tiny_frames_do_not_starve_other_tasks(frame: bytes, nursery: trio.Nursery) -> None:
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


async def test_message_of_endless_empty_frames_closes_socket() -> None:
    async with dialled(BEGIN + EMPTY * 70_000 + END) as socket:
        with pytest.raises(trio.EndOfChannel):
            await socket.receive()


async def test_rejection_body_is_truncated() -> None:
    refusal = b"HTTP/1.1 403 Forbidden\r\nContent-Length: 1000000000000\r\n\r\n" + b"x" * 100_000
    with pytest.RaisesGroup(pytest.RaisesExc(NodeError, match="403 x{4096}$")):
        async with dialled(refusal, accepts=False):
            pass


async def test_data_after_invalid_frame_is_not_buffered() -> None:
    """Regression: the socket counted as closed, but its input was buffered until the operation ended."""
    sent = trio.Event()
    async with dialled(b"\xff" * 2**24, sent=sent) as socket:
        with pytest.raises(trio.EndOfChannel):
            await socket.receive()
        with trio.move_on_after(2):
            await sent.wait()
        assert not sent.is_set()


async def test_eof_during_handshake_is_an_error() -> None:
    """Regression: the migration target waited forever while holding the container's lock."""
    ours, theirs = (trio.SocketStream(end) for end in trio.socket.socketpair())
    async with theirs:
        await theirs.send_eof()
        with trio.fail_after(5), pytest.raises(NodeError, match="Websocket handshake with .* failed"):
            async with open_member_websocket(ours, "/socket"):
                pass


async def test_ping_during_close_is_not_an_error() -> None:
    async with dialled(BEGIN + END + PONG * 100 + PING) as socket:
        assert await socket.receive() == b"x"


async def test_client_ping_receives_pong() -> None:
    """Event feeds rely on pings to detect dead peers."""
    ours, theirs = (trio.SocketStream(end) for end in trio.socket.socketpair())
    async with ours, theirs, trio.open_nursery() as nursery:

        async def accept() -> None:
            await (await wrap_server_stream(nursery, theirs)).accept()

        nursery.start_soon(accept)
        with trio.fail_after(5):
            await (await upgrade(nursery, ours, "host", "/socket")).ping()
        nursery.cancel_scope.cancel()


async def test_malformed_whitespace_header_is_rejected_quickly() -> None:
    with (
        measure_steps() as steps,
        pytest.RaisesGroup(pytest.RaisesExc(NodeError, match="Websocket handshake with .* failed")),
    ):
        async with dialled(b"HTTP/1.1 101 \r\na:" + b" " * 16000 + b"\0\r\n\r\n", accepts=False):
            pass
    assert steps.longest < 0.05
