"""Reading large and hostile simplestreams lists in the reader's process."""

import tracemalloc
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager, suppress
from itertools import chain, count, repeat

import psutil
import pytest
import trio

from lxdnode.node.errors import NodeError
from lxdnode.node.http.client import ConnectionOptions
from lxdnode.node.images.remotes import simplestreams
from lxdnode.node.images.remotes.simplestreams import ListingCache
from tests.harness.fakes.simplestreams import INDEX, ubuntu_list
from tests.harness.loop_lag import assert_loop_responsive

OPTIONS = ConnectionOptions()
Body = Callable[[], Iterable[bytes]]


@asynccontextmanager
async def serving(body: Body, index: Body = lambda: [INDEX]) -> AsyncIterator[str]:
    """Yield the URL of a server that calls `body` for each request for its list."""

    async def serve(stream: trio.SocketStream) -> None:
        pieces = index() if b"index.json" in await stream.receive_some() else body()
        with suppress(trio.BrokenResourceError):
            for piece in chain([b"HTTP/1.1 200 OK\r\n\r\n"], pieces):
                await stream.send_all(piece)

    async with trio.open_nursery() as nursery:
        [listener] = await trio.open_tcp_listeners(0, host="127.0.0.1")
        nursery.start_soon(trio.serve_listeners, serve, [listener])
        yield f"http://127.0.0.1:{listener.socket.getsockname()[1]}"
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize(
    "megabytes", [pytest.param(20, marks=pytest.mark.slow), pytest.param(200, marks=pytest.mark.release)]
)
async def test_long_list_takes_little_memory_and_does_not_block_event_loop(megabytes: int) -> None:
    pieces = list(ubuntu_list(megabytes * 5 // 2))
    assert sum(map(len, pieces)) > megabytes * 10**6
    tracemalloc.start()
    try:
        async with serving(lambda: pieces) as url, assert_loop_responsive(0.2):
            listing = await ListingCache().get(url, OPTIONS)
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert listing.find("7", "virtual-machine").properties["serial"] == "20240104"
    assert peak < megabytes * 10**6 / 3


def products(template: bytes) -> Iterable[bytes]:
    return chain([b'{"products": {'], (template.replace(b"#", b"%d" % number) for number in count()))


VERSIONS = b'"versions": {"20200101": {"items": {"": {"ftype": "lxd_combined.tar.gz", "size": 1, "sha256": "%s"}}}}' % (
    b"a" * 64
)
HOSTILE: dict[str, Body] = {
    "nesting": lambda: chain([b'{"products": {"x": '], repeat(b"[" * 100_000)),
    "string": lambda: chain([b'{"products": {"x": "'], repeat(b"x" * 100_000)),
    "objects": lambda: chain([b'{"products": {"x": ['], repeat(b"{}," * 100_000)),
    "aliases": lambda: products(b'"#": {"arch": "amd64", "aliases": "%s", %s},' % (b"#," * 100_000, VERSIONS)),
}


@pytest.mark.parametrize(
    "name",
    [pytest.param(name, marks=pytest.mark.slow if name == "nesting" else pytest.mark.release) for name in HOSTILE],
)
async def test_endless_list_is_refused(name: str) -> None:
    async with serving(HOSTILE[name]) as url, assert_loop_responsive(0.2):
        with pytest.raises(NodeError, match=f"^Cannot read {url}/images.json: .*memory"):
            await ListingCache().get(url, OPTIONS)


async def test_endless_index_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(simplestreams, "_MAX_DOWNLOAD", 1 << 20)
    async with serving(list, index=lambda: repeat(b" " * 100_000)) as url:
        with pytest.raises(NodeError, match="index.json: the server's lists exceed 1 MiB"):
            await ListingCache().get(url, OPTIONS)


@pytest.mark.parametrize(
    "body", [b'{"products": {"\xff": {}}}', b'{"products": {"x": {"arch": 1}}}', b'{"products": {']
)
async def test_invalid_list_is_refused(body: bytes) -> None:
    async with serving(lambda: [body]) as url:
        with pytest.raises(NodeError, match="images.json: it is not a valid simplestreams image list"):
            await ListingCache().get(url, OPTIONS)


@pytest.mark.parametrize(("body", "later"), [(b"{}", 1), (b"<html>", 2)])
async def test_concurrent_requests_share_one_download_and_its_failure(body: bytes, later: int) -> None:
    cache = ListingCache()
    sent: list[bytes] = []

    def respond() -> list[bytes]:
        sent.append(body)
        return [body]

    async def get() -> None:
        with suppress(NodeError):
            await cache.get(url, OPTIONS)

    async with serving(respond) as url:
        async with trio.open_nursery() as nursery:
            for _ in range(20):
                nursery.start_soon(get)
        assert len(sent) == 1
        await get()
        assert len(sent) == later


async def test_malformed_server_is_refused() -> None:
    with pytest.raises(NodeError, match="no valid host"):
        await ListingCache().get("https://\0" + "x" * 200_000, OPTIONS)


async def test_cancelled_request_ends_the_reader() -> None:
    before = psutil.Process().children()

    def cancel() -> Iterable[bytes]:
        scope.cancel()
        return repeat(b" ")

    async with serving(cancel) as url:
        with trio.CancelScope() as scope:
            await ListingCache().get(url, OPTIONS)
    assert psutil.Process().children() == before
