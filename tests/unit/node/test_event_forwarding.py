"""Event feeds from a misbehaving member."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest
import trio
from wsproto import ConnectionType, WSConnection
from wsproto.events import AcceptConnection

from lxdnode.node.operations import event_forwarding
from tests.harness.fakes.websocket_frames import BEGIN, EMPTY
from tests.harness.inprocess_api import cluster
from tests.harness.raft.cluster import within


@asynccontextmanager
async def _fed(directory: Path, patch: pytest.MonkeyPatch, data: bytes, silent: int) -> AsyncIterator[trio.Event]:
    """Serve `data` on the first feed connection and leave the next `silent` connections unanswered.

    The yielded event is set when the first feed is closed.
    """
    pairs = [[trio.SocketStream(end) for end in trio.socket.socketpair()] for _ in range(1 + silent)]
    first, theirs, ended = [ours for ours, _ in pairs], pairs[0][1], trio.Event()

    async def serve() -> None:
        server = WSConnection(ConnectionType.SERVER)
        server.receive_data(bytes(await theirs.receive_some()))
        with suppress(trio.BrokenResourceError):
            await theirs.send_all(server.send(AcceptConnection()) + data)
            while (received := await theirs.receive_some()) and received[0] != 0x88:  # A close frame.
                pass
        ended.set()

    async def connect(number: int) -> trio.abc.Stream:
        return first.pop(0) if first else await truly(number)

    async with cluster(directory, 2) as (site, _other), trio.open_nursery() as nursery:
        truly = site.node.peers.connect
        patch.setattr(site.node.peers, "connect", connect)
        nursery.start_soon(serve)
        with site.parts.events.listen(frozenset({"operation"}), False):
            yield ended
        nursery.cancel_scope.cancel()
    for _ours, end in pairs:
        await end.aclose()


async def test_feed_is_closed_if_member_hangs_after_handshake(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(event_forwarding, "_PING_EVERY", 0.1)
    monkeypatch.setattr(event_forwarding, "_PONG_LIMIT", 0.1)
    async with _fed(tmp_path, monkeypatch, b"", silent=1) as ended:
        await within(5, ended.is_set)


async def test_feed_is_closed_on_endless_empty_frames(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(event_forwarding, "_PING_EVERY", 3600)
    async with _fed(tmp_path, monkeypatch, BEGIN + EMPTY * 70_000, silent=0) as ended:
        await within(20, ended.is_set)
