"""TLS streams between members: immediate and buffered sends, read sizes and certificate pinning."""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import pytest
import trio
import trio.testing
from OpenSSL import SSL

from lxdnode.api.server.tls_listener import make_context
from lxdnode.node.errors import Unavailable
from lxdnode.node.members.peers import RAFT_PROTOCOL, dial
from lxdnode.node.tls import keypair
from lxdnode.node.tls.stream import TLSStream

MESSAGE = bytes(range(256)) * 64


async def at_once(step: Callable[[], str]) -> str:
    return step()


@asynccontextmanager
async def connected(directory: Path) -> AsyncIterator[tuple[TLSStream, trio.abc.Stream]]:
    """Yield the server and client ends of a TLS connection."""
    pair = keypair.load_or_generate(directory, "server")
    [listener] = await trio.open_tcp_listeners(0, host="127.0.0.1")
    address = f"127.0.0.1:{listener.socket.getsockname()[1]}"
    accepted: list[TLSStream] = []

    async def accept() -> None:
        accepted.append(TLSStream(await listener.accept(), make_context(pair)))
        await accepted[0].do_handshake(at_once)

    async with listener, trio.open_nursery() as nursery:
        nursery.start_soon(accept)
        dialled = await dial(directory, address, {pair.fingerprint}, RAFT_PROTOCOL)
    async with accepted[0], dialled:
        yield accepted[0], dialled


async def receive(stream: trio.abc.Stream, size: int) -> bytes:
    data = b""
    with trio.fail_after(10):
        while len(data) < size:
            data += await stream.receive_some()
    return data


async def test_send_nowait_works_in_both_directions(tmp_path: Path) -> None:
    async with connected(tmp_path) as ends:
        assert ends[0].protocol == RAFT_PROTOCOL.encode()
        for sender, receiver in (ends, ends[::-1]):
            assert isinstance(sender, TLSStream)
            assert sender.send_nowait(MESSAGE)
            assert await receive(receiver, len(MESSAGE)) == MESSAGE


async def test_buffered_data_is_sent_in_order(tmp_path: Path) -> None:
    async with connected(tmp_path) as (accepted, dialled):
        sent = MESSAGE
        while accepted.send_nowait(MESSAGE):
            sent += MESSAGE
        assert not accepted.send_nowait(MESSAGE)  # Queued behind the buffered data.
        sent += MESSAGE
        async with trio.open_nursery() as nursery:
            nursery.start_soon(accepted.send_all, b"")
            assert await receive(dialled, len(sent)) == sent
        assert accepted.send_nowait(MESSAGE)
        assert await receive(dialled, len(MESSAGE)) == MESSAGE


async def test_send_nowait_reports_completion_of_large_message(tmp_path: Path) -> None:
    async with connected(tmp_path) as (accepted, dialled):
        warm = MESSAGE * 200  # Grows the kernel's socket buffers.
        async with trio.open_nursery() as nursery:
            nursery.start_soon(accepted.send_all, warm)
            assert await receive(dialled, len(warm)) == warm
        message = MESSAGE * 24
        out = accepted.send_nowait(message)
        async with trio.open_nursery() as nursery:
            if not out:
                nursery.start_soon(accepted.send_all, b"")
            assert await receive(dialled, len(message)) == message


async def test_one_read_decrypts_limited_number_of_records(tmp_path: Path) -> None:
    """Decryption blocks the event loop, and one socket read can hold 11,000 minimal records."""
    async with connected(tmp_path) as (accepted, dialled):
        for _ in range(1000):
            assert isinstance(dialled, TLSStream) and dialled.send_nowait(b"x")
        received = 0
        while received < 1000:
            data = await accepted.receive_some()
            assert 0 < len(data) < 50
            received += len(data)


async def test_small_message_needs_one_decryption_call(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with connected(tmp_path) as (accepted, dialled):
        await dialled.send_all(b"first")  # Reading it also accounts for the records of the handshake.
        assert await accepted.receive_some() == b"first"
        calls, recv = [], SSL.Connection.recv

        def counted(connection: SSL.Connection, size: int) -> bytes:
            calls.append(size)
            return recv(connection, size)

        monkeypatch.setattr(SSL.Connection, "recv", counted)
        for _ in range(10):
            await dialled.send_all(b"next")
            assert await accepted.receive_some() == b"next"
        assert len(calls) == 10


@pytest.mark.parametrize("piece", [1, 4, 7, 30])
async def test_records_that_arrive_in_pieces_are_decrypted(tmp_path: Path, piece: int) -> None:
    async with connected(tmp_path) as (accepted, dialled), trio.open_nursery() as nursery:
        assert isinstance(dialled, TLSStream)
        for part in (b"a", b"bc", b"def"):
            dialled._tls.sendall(part)
        ciphertext = dialled._take()

        async def trickle() -> None:
            for start in range(0, len(ciphertext), piece):
                await dialled.transport_stream.send_all(ciphertext[start : start + piece])
                await trio.testing.wait_all_tasks_blocked()

        nursery.start_soon(trickle)
        assert await receive(accepted, 6) == b"abcdef"


async def test_closing_ends_current_and_later_reads(tmp_path: Path) -> None:
    async with connected(tmp_path) as (accepted, _dialled), trio.open_nursery() as nursery:
        nursery.start_soon(accepted.aclose)
        for _ in range(2):
            with pytest.raises(trio.ClosedResourceError):
                await accepted.receive_some()


async def test_certificate_other_than_pinned_is_rejected(tmp_path: Path) -> None:
    pair = keypair.load_or_generate(tmp_path, "server")

    async def serve(accepted: trio.SocketStream) -> None:
        await TLSStream(accepted, make_context(pair)).do_handshake(at_once)

    async with trio.open_nursery() as nursery:
        [listener] = await nursery.start(partial(trio.serve_tcp, serve, 0, host="127.0.0.1"))
        port = listener.socket.getsockname()[1]
        with pytest.raises(Unavailable, match="expected 00"):
            await dial(tmp_path, f"127.0.0.1:{port}", {"00"}, RAFT_PROTOCOL)
        nursery.cancel_scope.cancel()


async def test_pin_mismatch_aborts_before_handshake_completes(tmp_path: Path) -> None:
    pair = keypair.load_or_generate(tmp_path, "server")
    [listener] = await trio.open_tcp_listeners(0, host="127.0.0.1")
    address = f"127.0.0.1:{listener.socket.getsockname()[1]}"

    async def accept() -> None:
        async with TLSStream(await listener.accept(), make_context(pair)) as stream:
            with pytest.raises(trio.BrokenResourceError, match="handshake failed"):
                await stream.do_handshake(at_once)

    async with listener, trio.open_nursery() as nursery:
        nursery.start_soon(accept)
        with pytest.raises(Unavailable, match=f"the server presented certificate {pair.fingerprint}, expected 00"):
            await dial(tmp_path, address, {"00"}, RAFT_PROTOCOL)
