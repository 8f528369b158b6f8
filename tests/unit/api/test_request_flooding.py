"""Requests made of thousands of tiny chunks, frames, headers or objects must not block the event loop."""

from pathlib import Path

import pytest
import trio
import trio.testing
from quart.wrappers import Response

from lxdnode.api import responses
from lxdnode.api.request import UNTRUSTED_JSON_LIMIT, ApiRequest
from lxdnode.node.members.join_request import JoinPayload
from tests.harness.inprocess_api import route, routes_of, single_member
from tests.harness.loop_lag import assert_loop_responsive
from tests.harness.task_steps import EMPTY_FRAME_TAIL, UPGRADE_REQUEST, measure_steps


@route("POST", "/up")
async def count_bytes(call: ApiRequest) -> Response:
    return responses.sync(sum([len(chunk) async for chunk in call.stream()]))


@route("POST", "/join", allow_untrusted=True)
async def read_joiner(call: ApiRequest) -> Response:
    await call.json(JoinPayload)
    return responses.empty()


ROUTES = routes_of(up=count_bytes, join=read_joiner)


async def test_small_chunks_are_coalesced_within_one_request(tmp_path: Path) -> None:
    async def count(call: ApiRequest) -> Response:
        return responses.sync([len(chunk) async for chunk in call.stream()])

    async with single_member(tmp_path, routes_of(count=route("POST", "/count")(count))) as site:
        client = await site.connect()
        request = b"POST /count HTTP/1.1\r\nhost: l\r\ntransfer-encoding: chunked\r\n\r\n"
        request += b"4\r\nabcd\r\n" * 100 + b"0\r\n\r\n"
        await client.stream.send_all(request * 2)  # The second request is already buffered when the first ends.
        data = b""
        with trio.fail_after(20):
            while data.count(b'"metadata":[400]') < 2:
                more = await client.stream.receive_some(65536)
                assert more, data
                data += more


@pytest.mark.slow
async def test_empty_websocket_frames_do_not_block_event_loop(tmp_path: Path) -> None:
    async with single_member(tmp_path) as site:
        client = await site.connect()
        await client.stream.send_all(UPGRADE_REQUEST)
        assert (await client.stream.receive_some(4096)).startswith(b"HTTP/1.1 101 ")
        with measure_steps() as steps:
            await client.stream.send_all(
                b"\x01" + EMPTY_FRAME_TAIL + (b"\x00" + EMPTY_FRAME_TAIL) * 100_000 + b"\x89" + EMPTY_FRAME_TAIL
            )
            assert await client.stream.receive_some(2) == b"\x8a\0"
        assert steps.longest < 0.15


async def test_many_empty_json_objects_do_not_block_event_loop(tmp_path: Path) -> None:
    """The null in the body triggers a second pass that looks for other nulls."""
    async with single_member(tmp_path, ROUTES) as site:
        outsider = await site.connect_tls()
        pools = b"{}," * ((UNTRUSTED_JSON_LIMIT - 100) // 3)
        with measure_steps() as steps:
            response = await outsider.request(
                "POST", "/join", b'{"name":null,"address":"x","pools":[' + pools + b"{}]}"
            )
        assert response.status == 400
        assert steps.longest < 0.15


@pytest.mark.parametrize(
    ("before", "status"),
    [
        (b"GET /1.0 HTTP/1.1\r\nhost: l\r\n", 431),
        (b"POST /up HTTP/1.1\r\nhost: l\r\ntransfer-encoding: chunked\r\n\r\n1\r\nx\r\n0\r\n", 400),
    ],
)
@pytest.mark.parametrize("pieces", [1, 3])
async def test_thousands_of_headers_or_trailers_are_rejected_quickly(
    tmp_path: Path, before: bytes, status: int, pieces: int
) -> None:
    async with single_member(tmp_path, ROUTES) as site:
        client = await site.connect()
        with measure_steps() as steps:
            await client.stream.send_all(before)
            for _ in range(pieces):
                await client.stream.send_all(b"a:\r\n" * (15_000 // pieces))
                await trio.testing.wait_all_tasks_blocked()
            await client.stream.send_all(b"\r\n")
            response = await client.read_response()
        await client.stream.aclose()
        assert steps.longest < 0.05
        assert (response.status, response.json["error_code"]) == (status, status)


async def test_header_count_limit_is_100(tmp_path: Path) -> None:
    async with single_member(tmp_path) as site:
        headers = {f"x-{number}": "y" for number in range(98)}  # In addition to host and content-length.
        assert (await site.request("GET", "/1.0", headers=headers)).status == 200
        assert (await site.request("GET", "/1.0", headers={**headers, "x": "y"})).status == 431


CHUNKED = b"POST /up HTTP/1.1\r\nhost: l\r\ntransfer-encoding: chunked\r\n\r\n"


@pytest.mark.parametrize(
    ("before", "after"),
    [
        *((b"GET /1.0 HTTP/1.1\r\nhost: l\r\na:", end) for end in (b"\0", b"\v", b"\f", b"\rx", b"\r\n \0")),
        (CHUNKED + b"0\r\na:", b"\0"),
        (CHUNKED + b"1;", b"\nx"),
    ],
)
async def test_malformed_whitespace_line_is_rejected_quickly(tmp_path: Path, before: bytes, after: bytes) -> None:
    """Regression: h11's regular expressions backtrack excessively on long runs of whitespace."""
    async with single_member(tmp_path, ROUTES) as site:
        outsider = await site.connect_tls()
        with measure_steps() as steps:
            await outsider.stream.send_all(before + b" \t" * 8000 + after + b"\r\n\r\n")
            response = b"".join([data async for data in outsider.stream])
        await outsider.stream.aclose()
        assert response.startswith(b"HTTP/1.1 40")
        assert steps.longest < 0.05


async def test_header_size_limit_applies_to_single_write(tmp_path: Path) -> None:
    async with single_member(tmp_path) as site:
        assert (await site.request("GET", "/1.0", headers={"x": "y" * 65_000})).status == 200
        assert (await site.request("GET", "/1.0", headers={"x": "y" * 66_000})).status == 431


def posted(body: bytes, kind: bytes = b"json") -> bytes:
    head = b"POST /join HTTP/1.1\r\nhost: l\r\ncontent-type: application/%s\r\ncontent-length: %d\r\n\r\n"
    return head % (kind, len(body)) + body


@pytest.mark.parametrize(
    "sent",
    [
        posted(b'{"name":null,"address":"x","pools":[' + b"{}," * 10_000 + b"{}]}"),
        posted(b"a=" + b"%41\xff" * 16_000, b"x-www-form-urlencoded"),
        CHUNKED + b"0\r\na:" + b"b " * 30_000 + b"\r\n\r\n",
    ],
    ids=["json", "form", "trailer"],
)
@pytest.mark.slow
async def test_simultaneous_untrusted_bodies_do_not_block_event_loop(tmp_path: Path, sent: bytes) -> None:
    """Each client withholds its last byte until the headers of all have been processed."""

    async def finish(stream: trio.abc.Stream) -> None:
        await stream.send_all(sent[-1:] + b"GET / HTTP/1.0\r\n\r\n")
        assert b"".join([data async for data in stream]).startswith(b"HTTP/1.1 4")
        await stream.aclose()

    async with single_member(tmp_path, ROUTES) as site:
        strangers = [await site.connect_tls() for _ in range(100)]
        for one in strangers:
            await one.stream.send_all(sent[:-1])
        await trio.testing.wait_all_tasks_blocked()
        async with assert_loop_responsive(0.3), trio.open_nursery() as nursery:
            for one in strangers:
                nursery.start_soon(finish, one.stream)


async def test_simultaneous_requests_start_over_several_passes_of_the_event_loop(tmp_path: Path) -> None:
    started = [0]

    class Passes(trio.abc.Instrument):
        def before_io_wait(self, timeout: float) -> None:
            started.append(0)

    async def count(call: ApiRequest) -> Response:
        started[-1] += 1
        return responses.empty()

    async with single_member(tmp_path, routes_of(count=route("POST", "/count")(count))) as site:
        clients = [await site.connect() for _ in range(40)]
        trio.lowlevel.add_instrument(Passes())
        async with trio.open_nursery() as nursery:
            for client in clients:
                nursery.start_soon(client.request, "POST", "/count")

    assert sum(started) == len(clients)
    assert max(started) <= len(clients) / 4
