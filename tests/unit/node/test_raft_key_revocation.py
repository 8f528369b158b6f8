"""A Raft connection ends when the key that opened it is replaced, because that key may be compromised."""

from contextlib import suppress
from pathlib import Path
from typing import Any, cast

import pytest
import trio
import trio.testing

from lxdnode.node.auth.identity import Peer
from lxdnode.node.cluster_admin.membership import Membership
from lxdnode.node.daemon import _Daemon
from lxdnode.node.members import db as member_db
from lxdnode.node.operations.events import Events
from lxdnode.node.tls.keypair import generate
from lxdnode.raft.transport import encode
from tests.harness.inprocess_api import ApiMember, cluster


async def _accepted(site: ApiMember, other: ApiMember, nursery: trio.Nursery) -> trio.abc.Stream:
    """Return the remote end of a Raft connection that `site` has accepted from `other`."""
    ours, theirs = trio.testing.memory_stream_pair()
    peer = Peer(kind="tls", fingerprint=other.node.client_keypair.fingerprint)
    nursery.start_soon(Membership(site.node, *[cast(Any, None)] * 4).serve_raft, ours, peer)
    own = site.node.log.identity
    await theirs.send_all(encode({"type": "hello", "cluster": own.cluster, "epoch": own.epoch, "member": 2}))
    await site.node.log.wait_until(lambda: 2 in site.node.log.status().connected)
    return theirs


async def _take_another_key(site: ApiMember) -> None:
    await site.node.store.transact(lambda draft: member_db.activate_key(draft, 2, generate()), requestor="", request="")


async def _rest_of(stream: trio.abc.Stream) -> bytes:
    received = b""
    with trio.fail_after(10), suppress(trio.BrokenResourceError):
        async for data in stream:
            received += data
    return received


async def test_incoming_connection_is_ignored_after_key_change(tmp_path: Path, nursery: trio.Nursery) -> None:
    async with cluster(tmp_path, 2) as (site, other):
        stream = await _accepted(site, other, nursery)
        await _take_another_key(site)
        await stream.send_all(encode({"type": "stale", "term": 1000}))
        await _rest_of(stream)
        assert site.node.log.status().term < 1000


async def test_outgoing_connection_breaks_after_key_change(tmp_path: Path) -> None:
    async with cluster(tmp_path, 2) as (site, _other):
        daemon = _Daemon(site.node.directory, None, Events())
        daemon._peers = site.node.peers
        async with await daemon._dial(2) as stream:
            assert await stream.receive_some(1) == b"r"
            await _take_another_key(site)
            with pytest.raises(trio.BrokenResourceError, match="certificate was replaced or revoked"):
                await stream.receive_some()


async def test_removed_member_is_still_notified(tmp_path: Path, nursery: trio.Nursery) -> None:
    async with cluster(tmp_path, 2) as (site, other):
        stream = await _accepted(site, other, nursery)
        await site.node.store.transact(
            lambda draft: member_db.remove(draft, member_db.get_by_name(draft, "m2")), requestor="", request=""
        )
        await site.node.log.wait_until(lambda: 2 not in site.node.log.status().members.all)
        await stream.send_all(encode({"type": "ping"}))
        assert b"removed" in await _rest_of(stream)
