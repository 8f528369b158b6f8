"""Revoking a client's or member's trust also ends its pending requests, tokens and event streams."""

from base64 import b64encode
from pathlib import Path

import h11
import msgspec
import pytest
import trio
from quart.wrappers import Response

from lxdnode.api.auth import REQUESTOR_HEADER
from lxdnode.api.request import ApiRequest
from lxdnode.api.responses import sync
from lxdnode.node.members import db as member_db
from lxdnode.node.tls.keypair import KeyPair, generate
from tests.harness.inprocess_api import ApiMember, cluster, route, routes_of
from tests.harness.raft.cluster import within


def _certificate(pair: KeyPair) -> bytes:
    return msgspec.json.encode({"type": "client", "certificate": b64encode(pair.der).decode()})


async def _remove(site: ApiMember, name: str) -> None:
    await site.node.store.transact(
        lambda draft: member_db.remove(draft, member_db.get_by_name(draft, name)), requestor="", request=""
    )


@pytest.mark.parametrize("who", ["client", "member"])
async def test_request_is_rejected_if_trust_is_revoked_before_body_arrives(tmp_path: Path, who: str) -> None:
    async with cluster(tmp_path, 2) as (site, other):
        pair, body = generate(), _certificate(generate())
        await site.request("POST", "/1.0/certificates", _certificate(pair))
        client = await site.connect_tls(pair if who == "client" else other.node.client_keypair)
        headers = {"host": "l", "content-length": str(len(body)), "expect": "100-continue", REQUESTOR_HEADER: "unix:0"}
        await client.send(h11.Request(method="POST", target="/1.0/certificates", headers=list(headers.items())))
        assert (await client.next()).status_code == 100
        await site.request("DELETE", f"/1.0/certificates/{pair.fingerprint}")
        await _remove(site, "m2")
        await client.send(h11.Data(data=body), h11.EndOfMessage())
        assert (await client.read_response()).status == 403
        assert (await site.request("GET", "/1.0/certificates")).metadata == []


async def test_queued_request_is_rejected_after_trust_is_revoked(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A member can delay its own request by filling the members' concurrency slots."""
    free, done = trio.Event(), list[ApiRequest]()

    @route("POST", "/work")
    async def work(call: ApiRequest) -> Response:
        done.append(call)
        await free.wait()
        return sync(None)

    monkeypatch.setattr("lxdnode.api.auth._MEMBERS", 1)
    async with cluster(tmp_path, 2, routes_of(work=work)) as (site, other):
        clients = [await site.connect_tls(other.node.client_keypair) for _ in range(2)]
        for client in clients:
            await client.send(h11.Request(method="POST", target="/work", headers=[("host", "l")]), h11.EndOfMessage())
        await within(5, lambda: site.server.busy == 2 and len(done) == 1)
        await _remove(site, "m2")
        free.set()
        assert sorted([(await client.read_response()).status for client in clients]) == [200, 403]


async def test_tokens_from_forwarded_requests_are_revoked_with_member(tmp_path: Path) -> None:
    @route("POST", "/token")
    async def lend(call: ApiRequest) -> Response:
        return sync(call.node.operations.create(kind="token", description="", requestor="", caller=call.caller).id)

    async with cluster(tmp_path, 2, routes_of(lend=lend)) as (site, other):
        client = await site.connect_tls(other.node.client_keypair)
        await client.request("POST", "/token", headers={REQUESTOR_HEADER: "unix:0"})
        assert site.node.operations.tokens()
        await _remove(site, "m2")
        await within(5, lambda: not site.node.operations.tokens())


async def test_event_feed_from_removed_member_is_closed(tmp_path: Path) -> None:
    """Otherwise the removed member could inject events for clients."""
    async with cluster(tmp_path, 2) as (site, other):
        with site.parts.events.listen(frozenset({"operation"}), False):
            await site.parts.event_forwarder.wait_until_ready(2)
            assert other.server.busy
            await _remove(site, "m2")
            await within(5, lambda: not other.server.busy)
