"""Limits on the connections, CPU time and memory that untrusted network clients can consume."""

import gc
import os
import secrets
import socket
import time
import timeit
import tracemalloc
from contextlib import suppress
from pathlib import Path
from typing import Any, cast
from urllib.parse import quote

import h11
import pytest
import structlog
import trio
import trio.testing
from quart.wrappers import Response
from trio_websocket import wrap_client_stream

from lxdnode.api import image_transfer, request, responses
from lxdnode.api.auth import RequestLimiter
from lxdnode.api.filtering import parse
from lxdnode.api.request import ApiRequest
from lxdnode.api.routes import images
from lxdnode.node.auth.grants import ADMIN
from lxdnode.node.auth.identity import Caller, Identity, Peer
from lxdnode.node.errors import Invalid
from lxdnode.node.http.operation_websockets import OperationWebsockets, receive_into
from lxdnode.node.operations.operations import Operation
from lxdnode.node.records.images import IMAGES, Image
from lxdnode.node.store.tables import Tx
from lxdnode.node.tls.stream import TLSStream
from tests.harness.certificates import expensive_chain
from tests.harness.daemons import scaled_timeout
from tests.harness.inprocess_api import ApiMember, Client, route, routes_of, single_member
from tests.harness.loop_lag import assert_loop_responsive
from tests.harness.tls_key_updates import KeyUpdates

QUICK = 0.02
"""Maximum event loop time in seconds for an untrusted request. A rejection takes about 1% of this."""


@route("POST", "/upload")
async def count_bytes(call: ApiRequest) -> Response:
    return responses.sync(sum([len(chunk) async for chunk in call.stream()]))


@route("POST", "/guest", allow_untrusted=True)
async def read_body(call: ApiRequest) -> Response:
    await call.json(dict)
    return responses.empty()


ROUTES = routes_of(upload=count_bytes, guest=read_body)


async def begin(client: Client, path: str, length: int = 10) -> None:
    """Send the request headers and the first byte of the body."""
    head = h11.Request(method="POST", target=path, headers=[("host", "l"), ("content-length", str(length))])
    await client.send(head, h11.Data(data=b"{"))


async def test_slow_uploads_do_not_block_other_requests(tmp_path: Path) -> None:
    async with single_member(tmp_path, ROUTES) as site:
        slow = [await site.connect() for _ in range(40)]
        for client in slow:
            await begin(client, "/upload")
        with trio.fail_after(5):
            assert (await site.request("POST", "/upload", b"x" * 100_000)).metadata == 100_000
            await slow[0].send(h11.Data(data=b"123456789"), h11.EndOfMessage())
            assert (await slow[0].read_response()).metadata == 10


async def test_slow_untrusted_bodies_do_not_block_other_untrusted_clients(tmp_path: Path) -> None:
    async with single_member(tmp_path, ROUTES) as site:
        for _ in range(12):
            await begin(await site.connect_tls(), "/guest")
        with trio.fail_after(5):
            assert (await (await site.connect_tls()).request("POST", "/guest", {})).status == 200


async def test_trickled_body_times_out(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(request, "BODY_TIMEOUT", 0.5)
    async with single_member(tmp_path, ROUTES) as site:
        client = await site.connect_tls()
        await begin(client, "/guest", 1000)

        async def drip() -> None:
            while True:
                await client.send(h11.Data(data=b" "))
                await trio.sleep(0.05)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(drip)
            with trio.fail_after(5):
                response = await client.read_response()
            nursery.cancel_scope.cancel()
        assert (response.status, response.json["error"]) == (400, "The body was not complete after 0.5 s")


async def test_large_untrusted_body_is_rejected(tmp_path: Path) -> None:
    async with single_member(tmp_path, ROUTES) as site:
        response = await (await site.connect_tls()).request("POST", "/guest", b" " * 300_000)
        assert response.status == 413


UPGRADE = b"Upgrade: websocket\r\nConnection: Upgrade\r\nSec-WebSocket-Version: 13\r\n"
KEY = b"Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n"
FRAME = b"\x81\x85\x00\x00\x00\x00hello"


@pytest.mark.parametrize(
    ("line", "headers", "status"),
    [
        (b"GET ?", b"", 400),
        (b"GET http://[/1.0", b"", 400),
        (b"CONNECT a:1", b"", 400),
        (b"GET /\xff", b"", 400),
        (b"GET //[", b"", 404),
        (b"GET /1.0/images/%", b"", 400),
        (b"GET /1.0?" + b"%" * 60_000, b"", 400),
        (b"GET /1.0?a=%e4%%25", b"", 400),
        (b"GET /1.0?a=%e4%25", b"", 200),
        (b"GET /1.0", b"x: \xff\r\n", 200),
        (b"GET /1.0/events", UPGRADE, 400),
        (b"GET /1.0/events", b"Upgrade: websocket\r\n" + KEY, 400),
        (b"GET /1.0/events", UPGRADE + KEY + b"Content-Length: 5\r\n", 400),
        (b"GET /1.0/events", UPGRADE + KEY + b"Transfer-Encoding: chunked\r\n", 400),
        (b"GET /1.0/events", UPGRADE + KEY + b"Content-Length: 0\r\n", 101),
        (b"GET /1.0/events", UPGRADE + KEY + b"Sec-WebSocket-Protocol: \xff\r\n", 101),
        (b"GET /1.0/events", UPGRADE + KEY + b"Sec-WebSocket-Extensions: permessage-deflate; a=b=c\r\n", 101),
        (b"GET /1.0/events", UPGRADE + KEY + b"\r\n" + FRAME, 101),
        (b"GET /1.0/operations/none/websocket", UPGRADE + KEY + b"\r\n" + FRAME, 400),
    ],
)
async def test_malformed_requests_are_answered_without_error_logs(
    tmp_path: Path, line: bytes, headers: bytes, status: int
) -> None:
    async with single_member(tmp_path) as site:
        with structlog.testing.capture_logs() as logged, trio.fail_after(5):
            client = await site.connect()
            await client.stream.send_all(line + b" HTTP/1.1\r\nhost: l\r\n" + headers + b"\r\n")
            response = await client.stream.receive_some(65536)
            await client.stream.aclose()
        assert response.startswith(b"HTTP/1.1 %d " % status), response
        assert not [entry for entry in logged if entry["log_level"] == "error"]


async def test_websocket_frame_sent_with_upgrade_request_is_read(tmp_path: Path) -> None:
    async def echo(call: ApiRequest) -> None:
        await call.socket.accept()
        await call.socket.send(await call.socket.receive())

    async with single_member(tmp_path, routes_of(echo=route("GET", "/echo", websocket=True)(echo))) as site:
        client = await site.connect()
        request = b"GET /echo HTTP/1.1\r\nhost: l\r\n" + UPGRADE + KEY + b"\r\n"
        await client.stream.send_all(request + FRAME)
        data = b""
        with trio.fail_after(5):
            while b"\x81\x05hello" not in data:
                data += await client.stream.receive_some(65536)


async def test_invalid_websocket_frame_closes_connection_without_error_logs(tmp_path: Path) -> None:
    async with single_member(tmp_path) as site:
        with structlog.testing.capture_logs() as logged, trio.fail_after(5):
            client = await site.connect()
            request = b"GET /1.0/events HTTP/1.1\r\nhost: l\r\n" + UPGRADE + KEY + b"\r\n"
            await client.stream.send_all(request + b"\xff" * 10)
            while await client.stream.receive_some(65536):
                pass
        assert not [entry for entry in logged if entry["log_level"] == "error"]


OBJECT = {"fingerprint": "0" * 64, "properties": {"os": "busybox", "a.b": "c"}, "aliases": [], "public": True}


@pytest.mark.parametrize(
    "text",
    [
        "a." * 30_000 + " eq b",
        "properties." + "a." * 2_000 + " eq b",
        " and ".join(["properties.os eq debian"] * 5_000),
        " or ".join(["properties.os eq debian"] * 32),
        "'" * 60_000,
    ],
)
def test_expensive_filter_does_not_block_event_loop(text: str) -> None:
    def apply() -> None:
        try:
            matches = parse(text)
        except Invalid:
            return
        assert not any(matches(OBJECT) for _ in range(50))

    # Take the best of several runs, because CPU time varies on a loaded machine.
    assert min(timeit.repeat(apply, timer=time.process_time, number=1)) < QUICK


async def test_filtering_1000_images_does_not_block_event_loop(tmp_path: Path) -> None:
    """Regression: each request blocked the loop for 0.3 s, and eight untrusted requests can run at once."""
    image = Image(size=1, architecture="x86_64", public=True, properties={"os": "busybox"})
    wanted = quote(" or ".join(["properties.os eq debian"] * 32))
    async with single_member(tmp_path, [images.blueprint]) as site:

        def add(draft: Tx) -> None:
            for _ in range(250):
                draft.put(IMAGES, secrets.token_hex(32), image)

        for _ in range(4):
            await site.node.store.transact(add, requestor="test", request="test")
        outsider = await site.connect_tls()
        assert len((await outsider.request("GET", "/1.0/images")).metadata) == 1000
        async with assert_loop_responsive(0.1):
            assert (await outsider.request("GET", f"/1.0/images?filter={wanted}")).metadata == []


async def test_query_with_too_many_parameters_is_rejected(tmp_path: Path) -> None:
    async with single_member(tmp_path) as site:
        response = await site.request("GET", "/1.0/certificates?" + "a=1&" * 10_000)
        assert (response.status, response.json["error"]) == (400, "The request has more than 100 parameters")


def alive(kind: type) -> int:
    return sum(type(one) is kind for one in gc.get_objects())


async def connect_silently(site: ApiMember) -> socket.socket:
    """Open a TCP connection to the TLS port without sending anything."""
    host, _, port = min(site.network.addresses).rpartition(":")
    client = socket.create_connection((host, int(port)))
    client.setblocking(False)
    return client


async def test_failed_handshakes_are_freed_without_gc(tmp_path: Path) -> None:
    async with single_member(tmp_path) as site:
        gc.collect()
        gc.disable()  # Memory must be freed without waiting for a collection.
        try:
            clients = [await connect_silently(site) for _ in range(50)]
            with trio.fail_after(10):
                while alive(TLSStream) < 50:  # noqa: ASYNC110
                    await trio.sleep(0.01)
                for number, client in enumerate(clients):
                    if number % 2:
                        client.send(b"GET / HTTP/1.1\r\n\r\n")
                        await trio.lowlevel.wait_readable(client)
                    client.close()
                while alive(TLSStream):  # noqa: ASYNC110
                    await trio.sleep(0.01)
        finally:
            gc.enable()


async def test_oldest_untrusted_connections_are_evicted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("lxdnode.api.auth.MAX_UNTRUSTED_CONNECTIONS", 10)
    async with single_member(tmp_path) as site:
        member = await site.connect_tls(site.node.client_keypair)
        await member.request("GET", "/1.0")  # Now the server has identified the client too.
        silent = [await connect_silently(site) for _ in range(30)]
        with trio.fail_after(10):
            for client in silent[:20]:
                await trio.lowlevel.wait_readable(client)
                assert client.recv(1) == b""
            assert (await (await site.connect_tls()).request("GET", "/1.0")).metadata["auth"] == "untrusted"
            assert (await member.request("GET", "/1.0")).metadata["auth"] == "trusted"
        for client in silent:
            client.close()


async def test_connection_with_operation_secret_is_not_evicted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """For example a server that spends hours copying a container, or a client logged in through Candid."""
    monkeypatch.setattr("lxdnode.api.auth.MAX_UNTRUSTED_CONNECTIONS", 10)
    sockets, root = (
        OperationWebsockets(("0",)),
        Caller(peer=Peer(kind="unix"), identity=Identity.parse("unix:0"), grants=ADMIN),
    )

    async def echo(_operation: Operation) -> None:
        socket = await sockets.get("0")
        await receive_into(socket, socket.send)

    async with single_member(tmp_path) as site, trio.open_nursery() as nursery:
        created = site.node.operations.create(kind="websocket", description="", run=echo, sockets=sockets, caller=root)
        url = f"{created.url}/websocket?secret={sockets.secrets['0']}"
        outsider: Any = (await site.connect_tls()).stream
        guest = await wrap_client_stream(nursery, outsider, "lxd", url)
        silent = [await connect_silently(site) for _ in range(30)]
        with trio.fail_after(10):
            await trio.lowlevel.wait_readable(silent[0])
            await guest.send_message(b"still here")
            assert await guest.get_message() == b"still here"
        for client in silent:
            client.close()
        nursery.cancel_scope.cancel()


TINY_CHUNKS = b"1\r\n \r\n" * 40_000
"""As many one-byte chunks as a single read can return."""


@pytest.mark.parametrize(("path", "trusted"), [("/guest", False), ("/1.0/profiles", False), ("/upload", True)])
async def test_body_of_tiny_chunks_does_not_block_event_loop(tmp_path: Path, path: str, trusted: bool) -> None:
    async with single_member(tmp_path, ROUTES) as site:
        client = await (site.connect() if trusted else site.connect_tls())
        head = f"POST {path} HTTP/1.1\r\nhost: l\r\ntransfer-encoding: chunked\r\n\r\n".encode()
        async with assert_loop_responsive(0.1):
            await client.stream.send_all(head + TINY_CHUNKS + b"0\r\n\r\n")
            response = await client.stream.receive_some(65536)
        assert response.split()[1] == (b"200" if trusted else b"400" if path == "/guest" else b"403")


@pytest.mark.parametrize("form", ["2001:db8::{}", "::ffff:192.0.2.{}", "192.0.2.{}"])
async def test_ipv6_prefix_counts_as_one_untrusted_client(form: str) -> None:
    slots, done = RequestLimiter(), trio.Event()

    async def work(host: str) -> None:
        async with slots.acquire(Caller(peer=Peer(kind="tls", address=f"[{host}]:1"))):
            await done.wait()

    async with trio.open_nursery() as nursery:
        for number in range(1, 20):
            nursery.start_soon(work, form.format(number))
        await trio.testing.wait_all_tasks_blocked()
        with trio.move_on_after(0.1) as scope:
            async with slots.acquire(Caller(peer=Peer(kind="tls", address="[2001:db8:1::1]:1"))):
                pass
        assert scope.cancelled_caught == ("db8" not in form)  # Distinct IPv4 hosts take all slots.
        done.set()


async def test_client_certificate_chain_is_not_verified(tmp_path: Path) -> None:
    """Two threads perform all handshakes, including those of members."""
    pair = expensive_chain()
    async with single_member(tmp_path) as site:
        started = time.process_time()
        response = await (await site.connect_tls(pair)).request("GET", "/1.0")
        assert response.status == 200
        assert time.process_time() - started < 0.4  # Verification took over a second.


async def test_tls_key_update_flood_is_disconnected(tmp_path: Path) -> None:
    """Regression: 250 KB of KeyUpdate records blocked the loop for 0.25 s per untrusted connection."""
    async with single_member(tmp_path) as site:
        outsider = cast(trio.SSLStream[trio.SocketStream], (await site.connect_tls()).stream)
        updates = KeyUpdates(site.node.directory / "client.keys")
        keys = b"".join(updates.next() for _ in range(9_000))
        with trio.fail_after(10):
            async with assert_loop_responsive(0.1):
                with suppress(trio.BrokenResourceError):
                    await outsider.transport_stream.send_all(keys)
                    assert not await outsider.receive_some()


async def test_unread_download_uses_little_memory(tmp_path: Path) -> None:
    """Regression: the 512 allowed untrusted downloads of a public image used more than a gigabyte."""
    image, count = tmp_path / "image", 10
    image.touch()
    os.truncate(image, 50 * 2**20)

    async def export(_call: ApiRequest) -> Response:
        return await image_transfer.send_file(image, {})

    async with single_member(tmp_path, routes_of(export=route("GET", "/export", allow_untrusted=True)(export))) as site:
        clients = [await site.connect_tls() for _ in range(count)]
        tracemalloc.start()
        for client in clients:
            await client.send(h11.Request(method="GET", target="/export", headers=[("host", "l")]), h11.EndOfMessage())
        with trio.fail_after(scaled_timeout(10)):
            while not all(one._sending.locked() for one in site.server._connections):  # noqa: ASYNC110 - no event
                await trio.sleep(0.1)
        held = tracemalloc.get_traced_memory()[0]
        tracemalloc.stop()
    assert held / count < 2**19
