"""HTTP connection handling: streaming, malformed input, disconnects, draining and concurrency limits."""

import os
from collections.abc import AsyncIterator
from pathlib import Path

import h11
import pytest
import trio
import trio.testing
from quart.wrappers import Response

from lxdnode.api import responses
from lxdnode.api.request import ApiRequest, ClientDisconnected
from lxdnode.api.server import listener
from lxdnode.api.server.listener import bind_unix
from lxdnode.node.errors import NodeError
from tests.harness.daemons import scaled_timeout
from tests.harness.inprocess_api import ApiMember, Client, node_of, route, routes_of, single_member
from tests.harness.loop_lag import assert_loop_responsive
from tests.harness.raft.cluster import within

MIB = 2**20


@route("POST", "/up")
async def count_bytes(call: ApiRequest) -> Response:
    return responses.sync(sum([len(chunk) async for chunk in call.stream()]))


@route("GET", "/down")
async def send_bytes(call: ApiRequest) -> Response:
    async def chunks() -> AsyncIterator[bytes]:
        for _ in range(16):
            yield b"x" * MIB

    return responses.raw(chunks(), {"X-LXD-type": "file"}, length=16 * MIB)


@route("GET", "/long", long_running=True)
async def wait_long(call: ApiRequest) -> Response:
    node_of(call).seen.append("began")
    try:
        await trio.sleep_forever()
    finally:
        node_of(call).seen.append("ended")


@route("POST", "/work")
async def work(call: ApiRequest) -> Response:
    node_of(call).seen.append("began")
    await node_of(call).gate.wait()
    return responses.empty()


@route("POST", "/late")
async def read_late(call: ApiRequest) -> Response:
    node_of(call).seen.append("began")
    await node_of(call).gate.wait()
    try:
        await call.json(dict)
    except Exception as error:
        node_of(call).seen.append(type(error).__name__)
        raise
    return responses.empty()


@route("POST", "/guest", allow_untrusted=True)
async def work_for_guests(call: ApiRequest) -> Response:
    await call.json(dict)
    return responses.empty()


ROUTES = routes_of(a=count_bytes, b=send_bytes, c=wait_long, d=work, e=work_for_guests, f=read_late)


def watch(site: ApiMember) -> list[str]:
    """Attach a gate and an event list for the test handlers to the node, and return the list."""
    site.node.seen = []  # type: ignore[attr-defined]
    site.node.gate = trio.Event()  # type: ignore[attr-defined]
    return site.node.seen  # type: ignore[attr-defined,no-any-return]


@pytest.mark.parametrize("over", ["unix", "tls"])
@pytest.mark.slow
async def test_bodies_stream_both_ways_on_one_connection(tmp_path: Path, over: str) -> None:
    async with single_member(tmp_path, ROUTES) as site:
        client = await (site.connect() if over == "unix" else _trusted(site))
        for _ in range(3):
            assert (await client.request("POST", "/up", b"x" * (5 * MIB + 7))).metadata == 5 * MIB + 7
            response = await client.request("GET", "/down")
            assert (len(response.body), response.headers["x-lxd-type"]) == (16 * MIB, "file")


async def _trusted(site: ApiMember) -> Client:
    """Open a trusted TLS connection, using the member's own key."""
    return await site.connect_tls(site.node.client_keypair)


async def test_upload_with_form_content_type_is_streamed(tmp_path: Path) -> None:
    async with single_member(tmp_path, ROUTES) as site:
        for size in (10, 100_000, 5 * MIB):
            form = {"Content-Type": "application/x-www-form-urlencoded"}
            assert (await site.request("POST", "/up", b"=" * size, form)).metadata == size


async def test_slow_handler_applies_backpressure(tmp_path: Path) -> None:
    async with single_member(tmp_path, ROUTES) as site:
        watch(site)
        client = await site.connect()
        size = 64 * MIB
        head = h11.Request(method="POST", target="/work", headers=[("host", "l"), ("content-length", str(size))])
        await client.send(head)
        sent = 0
        with trio.move_on_after(0.5):
            while sent < size:
                await client.stream.send_all(b"x" * 65536)
                sent += 65536
        # Only the socket buffers fill up, because a body is not read until the handler requests it.
        assert sent < 4 * MIB
        site.node.gate.set()  # type: ignore[attr-defined]
        assert (await client.read_response()).status == 200


async def test_unread_body_does_not_close_connection(tmp_path: Path) -> None:
    async with single_member(tmp_path, ROUTES) as site:
        client = await site.connect()
        for _ in range(3):
            assert (await client.request("POST", "/nothing", b"x" * 1000)).status == 404
        assert (await client.request("POST", "/nothing", b"x" * MIB)).status == 404


async def test_continue_response_is_sent_only_when_body_is_read(tmp_path: Path) -> None:
    async with single_member(tmp_path, ROUTES) as site:
        for target, wanted in (("/up", True), ("/nothing", False)):
            client = await site.connect()
            headers = [("host", "l"), ("content-length", "5"), ("expect", "100-continue")]
            await client.send(h11.Request(method="POST", target=target, headers=headers))
            first = await client.next()
            assert isinstance(first, h11.InformationalResponse) == wanted
            if wanted:
                await client.send(h11.Data(data=b"12345"), h11.EndOfMessage())
                assert (await client.read_response()).metadata == 5
            else:
                assert first.status_code == 404


async def test_client_that_misses_the_continue_response_has_disconnected(tmp_path: Path) -> None:
    async with single_member(tmp_path, ROUTES) as site:
        seen = watch(site)
        client = await site.connect()
        headers = [("host", "l"), ("content-length", "2"), ("expect", "100-continue")]
        await client.send(h11.Request(method="POST", target="/late", headers=headers))
        await within(2, lambda: seen == ["began"])
        await client.stream.aclose()
        site.node.gate.set()  # type: ignore[attr-defined]
        await within(2, lambda: len(seen) == 2)
        assert seen[1] == ClientDisconnected.__name__


async def test_long_poll_is_cancelled_on_disconnect(tmp_path: Path) -> None:
    async with single_member(tmp_path, ROUTES) as site:
        seen = watch(site)
        client = await site.connect()
        await client.send(h11.Request(method="GET", target="/long", headers=[("host", "l")]), h11.EndOfMessage())
        await within(2, lambda: seen == ["began"])
        await client.stream.aclose()
        await within(2, lambda: seen == ["began", "ended"])


async def test_write_request_completes_after_disconnect(tmp_path: Path) -> None:
    async with single_member(tmp_path, ROUTES) as site:
        seen = watch(site)
        client = await site.connect()
        await client.send(h11.Request(method="POST", target="/work", headers=[("host", "l")]), h11.EndOfMessage())
        await within(2, lambda: seen == ["began"])
        await client.stream.aclose()
        site.node.gate.set()  # type: ignore[attr-defined]
        await within(2, lambda: not site.server.busy)


async def test_concurrency_limit_is_32_with_separate_slots_for_members(tmp_path: Path) -> None:
    async with single_member(tmp_path, ROUTES) as site, trio.open_nursery() as nursery:
        seen = watch(site)
        for _ in range(40):
            nursery.start_soon(site.request, "POST", "/work")
        await within(2, lambda: len(seen) == 32)
        await trio.testing.wait_all_tasks_blocked()
        assert len(seen) == 32
        member = await site.connect_tls(site.node.client_keypair)
        await member.send(h11.Request(method="POST", target="/work", headers=[("host", "l")]), h11.EndOfMessage())
        await within(2, lambda: len(seen) == 33)
        site.node.gate.set()  # type: ignore[attr-defined]
        assert (await member.read_response()).status == 200


async def test_stalled_untrusted_uploads_do_not_block_other_clients(tmp_path: Path) -> None:
    async with single_member(tmp_path, ROUTES) as site:
        for _ in range(12):
            outsider = await site.connect_tls()
            headers = [("host", "l"), ("content-length", "10")]
            await outsider.send(h11.Request(method="POST", target="/guest", headers=headers))
        with trio.fail_after(scaled_timeout(2)):
            assert (await site.request("POST", "/guest", {})).status == 200


@pytest.mark.slow
async def test_pipelined_untrusted_requests_do_not_block_event_loop(tmp_path: Path) -> None:
    count, request = 8, b"GET /none HTTP/1.1\r\nHost: l\r\n" + b"x-some: y\r\n" * 95 + b"\r\n"

    async def hear(stranger: Client) -> None:
        responses = b""
        while responses.count(b"HTTP/1.1 404") < count:
            responses += bytes(await stranger.stream.receive_some())

    async with single_member(tmp_path, ROUTES) as site:
        strangers = [await site.connect_tls() for _ in range(150)]
        async with trio.open_nursery() as sending:
            for one in strangers:
                sending.start_soon(one.stream.send_all, request * count)
        await trio.sleep(0.1)  # By now all requests are read, but few are answered.
        async with assert_loop_responsive(0.22), trio.open_nursery() as hearing:
            for one in strangers:
                hearing.start_soon(hear, one)


async def test_malformed_http_gets_json_error(tmp_path: Path) -> None:
    async with single_member(tmp_path) as site:
        for garbage in (b"\x16\x03\x01\x02\x00\x01\r\n\r\n", b"GET /\r\n\r\n", b"GET / HTTP/1.1\r\nbad header\r\n\r\n"):
            client = await site.connect()
            await client.stream.send_all(garbage)
            data = b""
            while chunk := await client.stream.receive_some(65536):
                data += chunk
            assert data.startswith(b"HTTP/1.1 400") and b'"error_code":400' in data


async def test_malformed_chunked_body_gets_400(tmp_path: Path) -> None:
    async with single_member(tmp_path, ROUTES) as site:
        client = await site.connect()
        await client.stream.send_all(b"POST /up HTTP/1.1\r\nhost: l\r\ntransfer-encoding: chunked\r\n\r\nzz\r\n")
        response = await client.read_response()
        assert (response.status, response.json["error"].partition(":")[0]) == (400, "malformed body")
        assert await client.stream.receive_some(1) == b""


async def test_disconnect_during_upload_ends_request(tmp_path: Path) -> None:
    async with single_member(tmp_path, ROUTES) as site:
        client = await site.connect()
        head = h11.Request(method="POST", target="/up", headers=[("host", "l"), ("content-length", "10")])
        await client.send(head, h11.Data(data=b"12345"))
        await within(2, lambda: site.server.busy == 1)
        await client.stream.aclose()
        await within(2, lambda: not site.server.busy)


async def test_unterminated_headers_get_431(tmp_path: Path) -> None:
    async with single_member(tmp_path) as site:
        client = await site.connect()
        await client.stream.send_all(b"GET / HTTP/1.1\r\nx: " + b"y" * 100_000)
        assert b" 431 " in await client.stream.receive_some(65536)


async def test_idle_connections_time_out(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listener, "KEEP_ALIVE", 1.0)
    async with single_member(tmp_path, ROUTES) as site:
        seen = watch(site)
        silent, slow, working = await site.connect(), await site.connect(), await site.connect()
        await silent.request("GET", "/1.0")
        await slow.stream.send_all(b"GET / HTTP/1.1\r\n")
        await working.send(h11.Request(method="POST", target="/work", headers=[("host", "l")]), h11.EndOfMessage())
        with trio.fail_after(10):
            assert await silent.stream.receive_some(1) == b""
            await slow.stream.receive_some(1000)
        await within(1, lambda: seen == ["began"])
        site.node.gate.set()  # type: ignore[attr-defined]
        assert (await working.read_response()).status == 200


async def test_websocket_upgrade_on_other_routes_is_an_error(tmp_path: Path) -> None:
    async with single_member(tmp_path) as site:
        for path, status in (("/1.0", 501), ("/1.0/nothing", 404), ("/1.0/operations/x/websocket", 400)):
            response = await (await site.connect()).upgrade(path)
            assert (response.status, response.json["type"]) == (status, "error")


async def test_keep_alive_and_pipelining(tmp_path: Path) -> None:
    async with single_member(tmp_path) as site:
        client = await site.connect()
        one = b"GET / HTTP/1.1\r\nhost: l\r\n\r\n"
        await client.stream.send_all(one * 3)
        data = b""
        with trio.fail_after(scaled_timeout(2)):
            while data.count(b"HTTP/1.1 200") < 3:
                data += await client.stream.receive_some(65536)
        other = await site.connect()
        for _ in range(1500):
            assert (await other.request("GET", "/1.0")).status == 200


async def test_drain_closes_idle_connections_and_finishes_requests(tmp_path: Path) -> None:
    async with single_member(tmp_path, ROUTES) as site:
        seen = watch(site)
        resting, working = await site.connect(), await site.connect()
        await resting.request("GET", "/1.0")
        await working.send(h11.Request(method="POST", target="/work", headers=[("host", "l")]), h11.EndOfMessage())
        await within(2, lambda: seen == ["began"])
        async with trio.open_nursery() as nursery:
            nursery.start_soon(site.server.drain, 5.0)
            with trio.fail_after(scaled_timeout(2)):
                assert await resting.stream.receive_some(1) == b""
            site.node.gate.set()  # type: ignore[attr-defined]
            assert (await working.read_response()).status == 200


async def test_unix_socket_cannot_be_bound_twice(tmp_path: Path) -> None:
    async with single_member(tmp_path) as site:
        assert oct(site.socket.stat().st_mode & 0o777) == "0o660"
        with pytest.raises(NodeError, match="LXD is already running"):
            bind_unix(site.socket)
    # A stale socket file does not prevent binding.
    bind_unix(site.socket, group=os.getegid()).close()
