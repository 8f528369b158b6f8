"""The other end of a websocket keeps to no rules: it is not trusted any more, or it is another server."""

from base64 import b64encode
from contextlib import suppress
from pathlib import Path

import h11
import pytest
import trio
import trio.testing

from lxdnode.node.members import rules
from lxdnode.node.members.callers import Peer
from lxdnode.node.operations.operations import Operation
from lxdnode.node.wire.keypair import make
from lxdnode.node.wire.sockets import CONTROL, Sockets
from tests.harness.api import Client, Site, alone, cluster

_PING = b"\x89\x80" + bytes(4)
_HANDSHAKE = {
    "Host": "l",
    "Upgrade": "websocket",
    "Connection": "Upgrade",
    "Sec-WebSocket-Key": "dGhlIHNhbXBsZSBub25jZQ==",
    "Sec-WebSocket-Version": "13",
}


async def _status(client: Client, path: str) -> int:
    await client.send(h11.Request(method="GET", target=path, headers=list(_HANDSHAKE.items())), h11.EndOfMessage())
    return int((await client.next()).status_code)


async def _upgraded(client: Client, path: str) -> trio.abc.Stream:
    assert await _status(client, path) == 101
    return client.stream


async def _until_gone(operation: Operation) -> None:
    assert operation.sockets is not None
    await (await operation.sockets.get(CONTROL)).wait_gone()


def _command(site: Site) -> tuple[Operation, str]:
    """An operation that tells its secret in an event, and that secret."""
    sockets = Sockets((CONTROL,))
    create = site.node.operations.create
    operation = create(kind="websocket", description="", run=_until_gone, sockets=sockets, metadata=sockets.secrets)
    return operation, sockets.secrets[CONTROL]


async def _stall(site: Site, stream: trio.abc.Stream) -> None:
    """Has the daemon wait to send a pong, behind events that are not read."""
    for _ in range(16):
        site.parts.events.logging(None, "info", {"event": "x" * 2**20})
    await trio.sleep(0.5)
    await stream.send_all(_PING * 1000)
    await trio.sleep(0.5)


@pytest.mark.parametrize("who", ["client", "member"])
async def test_who_reads_no_pongs_gets_no_events_after_the_trust_ended(tmp_path: Path, who: str) -> None:
    """The connection was to end with its next read, for which it could let the daemon wait as long as it liked."""
    async with cluster(tmp_path, 2) as (site, other):
        pair = make()
        await site.ask("POST", "/1.0/certificates", {"type": "client", "certificate": b64encode(pair.der).decode()})
        stream = await _upgraded(await site.dial(pair if who == "client" else other.node.own), "/1.0/events")
        await _stall(site, stream)
        await site.ask("DELETE", f"/1.0/certificates/{pair.fingerprint}")
        await site.node.store.transact(lambda one: rules.remove(one, rules.named(one, "m2")), author="", request="")
        await trio.sleep(0.5)
        secret, heard = _command(site)[1], bytearray()
        with trio.fail_after(10), suppress(trio.BrokenResourceError):
            async for data in stream:
                heard += data
        assert heard.find(secret.encode()) < 0


async def test_a_message_that_is_too_long_ends_its_connection(tmp_path: Path) -> None:
    """Who went on sending after the refusal had all of it kept in memory. The secret of a migration was enough."""
    async with alone(tmp_path) as site:
        operation, secret = _command(site)
        stream = await _upgraded(await site.dial(), f"{operation.url}/websocket?secret={secret}")
        with trio.fail_after(10):
            await stream.send_all(b"\x02\xff" + (2**40).to_bytes(8, "big") + bytes(4 + 5 * 2**20))
            assert b"".join([data async for data in stream]) == b"\x88\x02" + (1009).to_bytes(2, "big")


async def test_a_secret_opens_a_few_sockets(tmp_path: Path) -> None:
    """Each kept 70 MB of messages until the operation ended, and was no stranger's any more."""
    async with alone(tmp_path) as site:
        operation, secret = _command(site)
        path = f"{operation.url}/websocket?secret={secret}"
        for _ in range(3):
            await _upgraded(await site.dial(), path)
        assert await _status(await site.dial(), path) == 500


@pytest.mark.parametrize("lacking", ["Sec-WebSocket-Key", "Connection"])
async def test_no_later_http_asks_for_a_websocket(tmp_path: Path, lacking: str) -> None:
    """Such a one needed no key at first. hypercorn then refused it, stayed, and kept all that a stranger sent."""
    fields = "".join(f"{name}: {value}\r\n" for name, value in _HANDSHAKE.items() if name != lacking)
    async with alone(tmp_path) as site:
        stream = (await site.dial()).stream
        await stream.send_all(f"GET /1.0/events HTTP/2.0\r\n{fields}\r\n".encode())
        with trio.fail_after(5):
            assert b"A websocket is asked for with" in b"".join([data async for data in stream])


async def test_nothing_is_read_while_a_refusal_waits(tmp_path: Path) -> None:
    """A stranger who left earlier answers unread could have it wait, and all that he sent meanwhile was kept."""
    coming, going = trio.testing.lockstep_stream_one_way_pair(), trio.testing.lockstep_stream_one_way_pair()
    request = h11.Request(method="GET", target="/1.0/events", headers=list(_HANDSHAKE.items()))
    async with alone(tmp_path) as site:
        peer = Peer(kind="tls", address="192.0.2.1:1")
        site.nursery.start_soon(site.server.serve, trio.StapledStream(going[0], coming[1]), peer)
        await coming[0].send_all(h11.Connection(h11.CLIENT).send(request))
        with trio.move_on_after(2) as scope:
            await coming[0].send_all(bytes(2**20))
        assert scope.cancelled_caught
        assert b"not authorized" in b"".join([data async for data in going[1]])


async def test_trust_that_begins_during_the_handshake_ends_too(tmp_path: Path) -> None:
    """Who was a stranger for the connection and trusted for the handler, a moment later, got events for ever."""
    async with alone(tmp_path) as site:
        pair, accepted = make(), list[Client]()

        async def ask(client: Client) -> None:
            if await _status(client, "/1.0/events") == 101:
                accepted.append(client)

        clients = [await site.dial(pair) for _ in range(200)]
        async with trio.open_nursery() as nursery:
            for client in clients:
                nursery.start_soon(ask, client)
            await site.ask("POST", "/1.0/certificates", {"type": "client", "certificate": b64encode(pair.der).decode()})
        await site.ask("DELETE", f"/1.0/certificates/{pair.fingerprint}")
        await trio.sleep(0.5)
        secret = _command(site)[1]
        for client in accepted:
            with trio.fail_after(10), suppress(trio.BrokenResourceError):
                async for data in client.stream:
                    assert secret.encode() not in data
