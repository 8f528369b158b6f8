"""Responses from other members are limited in size and aborted when the member is removed."""

from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import h11
import pytest
import trio

from lxdnode.api import forward
from lxdnode.api.member_connections import MemberConnection
from lxdnode.node.errors import NodeError, Unavailable
from lxdnode.node.http.connection import ConnectionBroken
from lxdnode.node.members import db as member_db
from tests.harness.inprocess_api import ApiMember, cluster

_HEAD = b"HTTP/1.1 400 No\r\nContent-Length: 1000000000000\r\n\r\n"


def _answering(nursery: trio.Nursery, megabytes: int) -> trio.abc.Stream:
    """Return a stream whose peer sends `megabytes` of an endless response and then disconnects."""
    ours, theirs = (trio.SocketStream(end) for end in trio.socket.socketpair())

    async def answer() -> None:
        async with theirs:
            await theirs.receive_some()
            with suppress(trio.BrokenResourceError):
                for part in (_HEAD, *[bytes(2**20)] * megabytes):
                    await theirs.send_all(part)

    nursery.start_soon(answer)
    return ours


def _lead(site: ApiMember, stream: trio.abc.Stream, monkeypatch: pytest.MonkeyPatch) -> None:
    async def connect(_number: int) -> trio.abc.Stream:
        return stream

    monkeypatch.setattr(site.node.peers, "connect", connect)


async def test_oversized_response_is_rejected(
    tmp_path: Path, nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with cluster(tmp_path, 2) as (site, _other):
        _lead(site, _answering(nursery, 80), monkeypatch)
        with pytest.raises(NodeError, match="is larger than"):
            await site.node.peers.request(2, "GET", "/1.0")


async def test_oversized_websocket_rejection_is_not_buffered(nursery: trio.Nursery) -> None:
    async with _answering(nursery, 80) as stream:
        link = MemberConnection(stream, "m2", reused=False)
        await link.send(h11.Request(method="GET", target="/", headers=[("host", "l")]), h11.EndOfMessage())
        with pytest.raises(ConnectionBroken, match="is larger than"):
            await forward._reject(link, await link.next(), cast(Any, SimpleNamespace()), h11.Connection(h11.SERVER))


@pytest.mark.parametrize("is_whole", [True, False], ids=["whole", "in chunks"])
async def test_pending_response_is_aborted_when_member_is_removed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_whole: bool
) -> None:
    ours, theirs = (trio.SocketStream(end) for end in trio.socket.socketpair())

    async def ask() -> None:
        if is_whole:
            await site.node.peers.request(2, "GET", "/1.0")
        async with site.node.peers.exchange(2, "GET", "/1.0") as exchange:
            await anext(exchange.chunks())

    async def go() -> None:
        await theirs.receive_some()
        await theirs.send_all(_HEAD)
        await site.node.store.transact(
            lambda draft: member_db.remove(draft, member_db.get_by_name(draft, "m2")), requestor="", request=""
        )

    async with theirs, cluster(tmp_path, 2) as (site, _other), trio.open_nursery() as nursery:
        _lead(site, ours, monkeypatch)
        nursery.start_soon(go)
        with trio.fail_after(5), pytest.raises(Unavailable, match="m2 was removed"):
            await ask()
