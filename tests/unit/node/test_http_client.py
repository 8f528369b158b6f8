"""The HTTP client: redirects, proxies, certificate pinning and misbehaving servers."""

import gc
import ssl
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path
from urllib.parse import urlsplit

import pytest
import trio
import trio.testing

from lxdnode.node.errors import Invalid, NodeError
from lxdnode.node.http import client as http_client
from lxdnode.node.http.connection import Exchange, HttpResponse
from lxdnode.node.http.proxies import Proxies
from lxdnode.node.tls.keypair import generate, save
from tests.harness.fakes.canned_http import answering
from tests.harness.loop_lag import assert_loop_responsive
from tests.harness.tls_key_updates import KeyUpdates


@pytest.mark.parametrize(
    ("answer", "message"),
    [
        ("HTTP/1.1 302 Found\r\nLocation: {url}/on\r\n\r\n", "/path redirects more than 10 times"),
        ("HTTP/1.1 302 Found\r\nLocation: http://[x\r\n\r\n", r"redirects to 'http://\[x': "),
        ("HTTP/1.1 200 OK\r\nContent-Length: 11\r\n\r\n12345678901", "is larger than 10 bytes"),
        ("HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\n123", "the connection to the server broke"),
        pytest.param("HTTP/1.1 200 OK\r\n" + "a: b\r\n" * 101 + "\r\n", "more than 100 headers", id="many-headers"),
        ("SSH-2.0\r\n\r\n", "the connection to the server broke"),
        ("", "no data received for 0.2 s"),
    ],
)
async def test_invalid_response_is_an_error(answer: str, message: str, monkeypatch: pytest.MonkeyPatch) -> None:
    if not answer:
        monkeypatch.setattr(http_client, "_READ_TIMEOUT", 0.2)
    async with answering(answer) as url:
        with pytest.raises(NodeError, match=message):
            await http_client.fetch(f"{url}/path", limit=10)


@pytest.mark.parametrize("value", ["hunter2\r\nx: y", " hunter2", "hunter2\u00e9"])
async def test_header_that_cannot_be_sent_is_refused_without_its_value(value: str) -> None:
    near, _far = trio.testing.memory_stream_pair()
    with pytest.raises(Invalid) as raised:
        await Exchange(near).send("GET", "/", {"x-lxd-secret": value}, b"")
    assert "hunter2" not in str(raised.value)


async def test_server_that_hangs_up_is_reported_in_plain_words() -> None:
    near, far = trio.testing.memory_stream_pair()
    await far.send_eof()
    with pytest.raises(NodeError, match="closed without a response"):
        await Exchange(near).send("GET", "/", {}, b"")


async def test_body_that_was_read_stays_at_its_end() -> None:
    near, far = trio.testing.memory_stream_pair()
    await far.send_all(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nab and more")
    exchange = Exchange(near)
    await exchange.send("GET", "/", {}, b"")
    with trio.fail_after(30):
        assert [chunk async for chunk in exchange.chunks()] == [b"ab"]
        assert [chunk async for chunk in exchange.chunks()] == []


async def test_redirect_to_invalid_host_fails_with_proxy() -> None:
    async with answering("HTTP/1.1 302 Found\r\nLocation: http://a b/\r\n\r\n") as url:
        with pytest.raises(NodeError, match="has no valid host"):
            await http_client.fetch(
                "http://images.example/", http_client.ConnectionOptions(proxies=Proxies(http=url)), limit=10
            )


@pytest.mark.parametrize("body", ["[]", "", "{", '{"more": ' + "[" * 100_000])
def test_malformed_envelope_raises_node_error(body: str) -> None:
    response = HttpResponse(200, {}, body.encode())
    with pytest.raises(NodeError, match="unexpected response with status 200"):
        response.metadata()


async def test_redirect_is_followed_and_path_is_quoted() -> None:
    async with (
        answering("HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok") as present,
        answering(f"HTTP/1.1 302 Found\r\nLocation: {present}/with space/ä?q=ö\r\n\r\n") as url,
    ):
        assert (await http_client.fetch(url, limit=10)).body == b"ok"


async def test_request_names_lxd_node() -> None:
    asked: list[bytes] = []
    async with answering("HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n", asked) as url:
        await http_client.fetch(url, limit=10)
    assert b"\r\nuser-agent: lxd-node/" in asked[0]


async def test_authorization_is_not_sent_to_other_host_on_redirect() -> None:
    asked: list[bytes] = []
    async with answering("HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok", asked) as present:
        for host, is_told in (("localhost", False), ("127.0.0.1", True)):
            moved = present.replace("127.0.0.1", host)
            async with answering(f"HTTP/1.1 302 Found\r\nLocation: {moved}/\r\n\r\n") as url:
                await http_client.fetch(url, limit=10, headers={"authorization": "secret"})
            assert (b"secret" in asked[-1]) == is_told


@pytest.mark.parametrize(
    ("url", "message"),
    [
        ("ftp://x/", 'unsupported protocol scheme "ftp"'),
        ("x", 'unsupported protocol scheme ""'),
        ("https://", "has no valid host"),
        ("https://bäd/", "has no valid host"),
        ("https://[::1", "Invalid IPv6 URL"),
        ("http://127.0.0.1:99999/", "Unable to connect to: 127.0.0.1:99999: Port out of range"),
        ("http://127.0.0.1:1/", "Unable to connect to: 127.0.0.1:1: "),
    ],
)
async def test_invalid_or_unreachable_url_gives_clear_error(url: str, message: str) -> None:
    with pytest.raises(NodeError, match=message):
        await http_client.fetch(url, limit=10)


@pytest.mark.parametrize(
    ("url", "proxy"),
    [
        ("http://images.example/", "http://p:1"),
        ("https://images.example/", "https://user:pw@q:2"),
        ("https://localhost/", ""),
        ("https://127.0.0.7/", ""),
        ("https://[::1]/", ""),
        ("https://inside.example:8443/", ""),
        ("https://a.inside.example/", ""),
        ("https://outside.example/", "https://user:pw@q:2"),
        ("https://b.dotted.example/", ""),
    ],
)
def test_proxy_selection(url: str, proxy: str) -> None:
    proxies = Proxies("p:1", "https://user:pw@q:2", "inside.example, .dotted.example")
    assert proxies.find(urlsplit(url)) == proxy
    assert Proxies("p:1", "q:2", "*").find(urlsplit(url)) == ""
    assert Proxies().find(urlsplit(url)) == ""


async def test_http_request_is_sent_to_proxy_in_absolute_form() -> None:
    asked: list[bytes] = []
    async with answering("HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok", asked) as proxy:
        through = proxy.replace("http://", "http://me:p%40ss@")
        response = await http_client.fetch(
            "http://images.example/a?b", http_client.ConnectionOptions(proxies=Proxies(http=through)), limit=10
        )
    assert response.body == b"ok"
    assert asked[0].startswith(b"GET http://images.example/a?b HTTP/1.1\r\n")
    assert b"\r\nhost: images.example\r\n" in asked[0].lower()
    assert b"\r\nproxy-authorization: Basic bWU6cEBzcw==\r\n" in asked[0]


async def test_https_is_tunnelled_through_proxy_and_pinned(tmp_path: Path) -> None:
    pair = generate()
    save(tmp_path, "server", pair)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "server.crt", tmp_path / "server.key")
    asked: list[bytes] = []

    async def serve(raw: trio.SocketStream) -> None:
        """Act as both the proxy and the server behind it."""
        asked.append(bytes(await raw.receive_some()))
        await raw.send_all(b"HTTP/1.1 200 Connection established\r\n\r\n")
        stream = trio.SSLStream(raw, context, server_side=True, https_compatible=True)
        with suppress(trio.BrokenResourceError):  # The client disconnects on a pin mismatch.
            asked.append(bytes(await stream.receive_some()))
            await stream.send_all(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok")
        await trio.aclose_forcefully(stream)

    async with trio.open_nursery() as nursery:
        [listener] = await trio.open_tcp_listeners(0, host="127.0.0.1")
        nursery.start_soon(trio.serve_listeners, serve, [listener])
        proxies = Proxies(https=f"127.0.0.1:{listener.socket.getsockname()[1]}")
        url = "https://images.example/x"
        response = await http_client.fetch(url, http_client.ConnectionOptions(pair.certificate, proxies), limit=10)
        with pytest.raises(NodeError, match="Unable to connect to: 127.0.0.1:.*: the server presented certificate"):
            await http_client.fetch(url, http_client.ConnectionOptions(generate().certificate, proxies), limit=10)
        nursery.cancel_scope.cancel()
    assert response.body == b"ok"
    assert asked[0].startswith(b"CONNECT images.example:443 HTTP/1.1\r\n") and asked[1].startswith(b"GET /x HTTP/1.1")


async def test_tls_key_update_flood_does_not_block_event_loop(tmp_path: Path) -> None:
    """Regression: processing one read took 70 ms."""
    pair, count = generate(), 8
    save(tmp_path, "server", pair)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "server.crt", tmp_path / "server.key")
    context.num_tickets, context.keylog_filename = 0, str(tmp_path / "keys")
    ready: list[bytes] = []
    go = trio.Event()

    async def serve(raw: trio.SocketStream) -> None:
        await trio.SSLStream(raw, context, server_side=True).do_handshake()
        updates = KeyUpdates(tmp_path / "keys", "SERVER")
        ready.append(sent := b"".join(updates.next() for _ in range(2_400)))
        await go.wait()
        await raw.send_all(sent)
        await raw.aclose()

    async def listen(stream: trio.abc.Stream) -> None:
        with suppress(trio.BrokenResourceError):
            await stream.receive_some()
        await trio.aclose_forcefully(stream)

    async with trio.open_nursery() as nursery:
        [listener] = await trio.open_tcp_listeners(0, host="127.0.0.1")
        nursery.start_soon(trio.serve_listeners, serve, [listener])
        port = listener.socket.getsockname()[1]
        streams: list[trio.abc.Stream] = []
        while len(streams) < count:
            streams.append(await http_client.connect_tls("127.0.0.1", port, pair.fingerprint))
            while len(ready) < len(streams):  # noqa: ASYNC110 - the secrets of one at a time are in the file
                await trio.sleep(0.01)
        async with assert_loop_responsive(0.2), trio.open_nursery() as clients:
            go.set()
            for stream in streams:
                clients.start_soon(listen, stream)
        nursery.cancel_scope.cancel()


async def test_streamed_body_is_sent_in_order() -> None:
    received = bytearray()

    async def chunks() -> AsyncIterator[bytes]:
        for chunk in (b"first ", b"", b"last"):
            yield chunk

    async def serve(stream: trio.SocketStream) -> None:
        async for data in stream:
            received.extend(data)
            if received.endswith(b"last"):
                await stream.send_all(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok")

    async with trio.open_nursery() as nursery:
        [listener] = await trio.open_tcp_listeners(0, host="127.0.0.1")
        nursery.start_soon(trio.serve_listeners, serve, [listener])
        url = f"http://127.0.0.1:{listener.socket.getsockname()[1]}/"
        options = http_client.ConnectionOptions()
        response = await http_client.post(url, options, {"content-length": "10"}, chunks(), limit=10)
        nursery.cancel_scope.cancel()
    assert response.body == b"ok"
    assert b"\r\ncontent-length: 10\r\n" in received
    assert received.endswith(b"\r\n\r\nfirst last")


async def test_proxy_rejection_names_proxy() -> None:
    async with answering("HTTP/1.1 403 Forbidden\r\nContent-Length: 0\r\n\r\n") as proxy:
        with pytest.raises(NodeError, match="The proxy 127.0.0.1 refuses to connect to images.example:443: 403"):
            await http_client.fetch(
                "https://images.example/", http_client.ConnectionOptions(proxies=Proxies(https=proxy)), limit=10
            )


async def test_body_can_be_abandoned() -> None:
    async with answering("HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nok") as url:
        async with http_client.exchange(url) as response:
            assert await anext(response.chunks()) == b"ok"
        del response
        gc.collect()  # trio warns about an async generator that was left open.
