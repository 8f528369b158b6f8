"""HTTP(S) client for servers outside the cluster, with certificate pinning, proxies and redirects."""

import re
import ssl
from base64 import b64encode
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from urllib.parse import SplitResult, quote, unquote, urljoin, urlsplit

import trio

from lxdnode.node.errors import NodeError
from lxdnode.node.http.connection import Exchange, HttpResponse, read_response
from lxdnode.node.http.destinations import DestinationFilter
from lxdnode.node.http.keepalive import enable_tcp_keepalive
from lxdnode.node.http.proxies import Proxies
from lxdnode.node.machinery.trio_util import StreamWrapper
from lxdnode.node.tls.fingerprint import fingerprint_of, fingerprint_of_pem
from lxdnode.node.tls.stream import RecordLimitedStream
from lxdnode.node.version import VERSION

_USER_AGENT = f"lxd-node/{VERSION}"
"""The default of each request. Some content delivery networks refuse a request without one."""
_CONNECT_TIMEOUT = 10.0
_READ_TIMEOUT = 60.0
"""Seconds without data from a server after which a request fails."""
_TLS_RECORD = 16 << 10
_HANDSHAKE_BYTES = 24 * 2**10
"""Maximum bytes that a server may send in a TLS handshake; 3 to 8 KiB is normal.

OpenSSL's memory use can be quadratic in the certificate size (120 MB at this limit, 500 MB at twice that), and freeing
it blocks the event loop.
"""
_REDIRECTS = 10
_URL_SAFE = "%/:?#[]@!$&'()*+,;=~"
"""Characters that are not percent-encoded in a path or query."""
_HOST = re.compile("[!-~]+")
"""Allowed characters of a URL's user, host and port. Others would make a proxy request invalid HTTP."""
_REDIRECT_STATUSES = (301, 302, 303, 307, 308)


@dataclass(frozen=True)
class ConnectionOptions:
    """Options for connecting to a remote server.

    `certificate` is the PEM certificate that the server must present, or "" to verify it against the system CAs.
    `destinations` limits the addresses of the server and of its redirects.
    """

    certificate: str = ""
    proxies: Proxies = field(default_factory=Proxies)
    destinations: DestinationFilter | None = None


_DEFAULT_OPTIONS = ConnectionOptions()


def pin(certificate: str) -> str:
    """Return the fingerprint to pin for a PEM certificate, or "" if the certificate is empty.

    Raises:
        NodeError: The certificate is invalid.
    """
    if not certificate:
        return ""
    try:
        return fingerprint_of_pem(certificate)
    except ValueError:
        raise NodeError("Invalid certificate") from None


async def connect_tls(host: str, port: int, pin: str, destinations: DestinationFilter | None = None) -> trio.abc.Stream:
    """Open a TLS connection, verifying the server by the fingerprint `pin` or, if that is empty, by the system CAs.

    Raises:
        Forbidden: `destinations` refuses the server's address.
        OSError: The server is unreachable.
        trio.BrokenResourceError: The handshake or certificate verification failed.
    """
    return _BulkReader(await _open_tls(partial(_connect_tcp, host, port, destinations), host, pin))


class _BulkReader(StreamWrapper):
    """TLS stream that returns all records that have arrived. trio takes a step of the event loop for every 16 KiB."""

    def __init__(self, stream: trio.SSLStream[RecordLimitedStream]) -> None:
        super().__init__(stream)
        self._tls = stream._ssl_object

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        parts = [await self._stream.receive_some(max_bytes)]
        try:
            while max_bytes and parts[-1] and (max_bytes := max_bytes - len(parts[-1])):
                parts.append(self._tls.read(min(max_bytes, _TLS_RECORD)))
        except (ssl.SSLWantReadError, ssl.SSLZeroReturnError):
            pass
        except ssl.SSLError as error:
            raise trio.BrokenResourceError(f"TLS failed: {error}") from error
        return b"".join(parts)


async def _connect_tcp(host: str, port: int, destinations: DestinationFilter | None = None) -> trio.SocketStream:
    # Connect to the checked addresses, because the name could resolve differently a second time.
    stream = await _connect_first([host] if destinations is None else await destinations.check(host), port)
    enable_tcp_keepalive(stream.socket)
    return stream


async def _connect_first(hosts: list[str], port: int) -> trio.SocketStream:
    """Connect to the first of a server's addresses that accepts, or raise OSError."""
    if not hosts:
        raise OSError("Name or service not known")
    for host in hosts[:-1]:
        with suppress(OSError), trio.move_on_after(_CONNECT_TIMEOUT / 2 / len(hosts)):
            return await trio.open_tcp_stream(host, port)
    return await trio.open_tcp_stream(hosts[-1], port)


class ConnectionFailed(NodeError):
    """No connection to a server could be made."""


class PinMismatch(trio.BrokenResourceError):
    """The server has presented another certificate than the pinned one."""


async def _open_tls(
    connect: Callable[[], Awaitable[trio.abc.Stream]], host: str, pin: str
) -> trio.SSLStream[RecordLimitedStream]:
    """Connect and start TLS. A server that has an ACME certificate for `host` presents its own only without SNI."""
    try:
        return await _start_tls(await connect(), host, pin)
    except PinMismatch:
        if host[-1].isalpha() and ":" not in host:  # No SNI was sent for an IP address.
            with suppress(OSError, trio.BrokenResourceError):
                return await _start_tls(await connect(), None, pin)
        raise


async def _start_tls(raw: trio.abc.Stream, host: str | None, pin: str) -> trio.SSLStream[RecordLimitedStream]:
    """Start TLS on a connection, and close the connection if that fails."""
    try:
        context = await tls_context(pin)
        context.options |= ssl.OP_NO_RENEGOTIATION  # A renegotiation would run in the event loop.
        stream = trio.SSLStream(RecordLimitedStream(raw), context, server_hostname=host, https_compatible=True)
        await _handshake(stream)
        presented = fingerprint_of(stream.getpeercert(binary_form=True) or b"")
        if pin and presented != pin:
            raise PinMismatch(f"the server presented certificate {presented}, expected {pin}")
    except BaseException:
        await trio.aclose_forcefully(raw)
        raise
    return stream


async def _handshake(stream: trio.SSLStream[RecordLimitedStream]) -> None:
    """Perform a client TLS handshake in worker threads.

    trio's own handshake runs in the event loop. Parsing a malicious server's keys can take seconds, and Python's `ssl`
    cannot reject them beforehand.

    Raises:
        trio.BrokenResourceError: The handshake failed or exceeded the size limit.
    """
    size = 0
    while not await trio.to_thread.run_sync(_handshake_step, stream._ssl_object, abandon_on_cancel=True):
        await stream.transport_stream.send_all(stream._outgoing.read())
        if records := await stream.transport_stream.receive_some():
            size += stream._incoming.write(records)
        else:
            stream._incoming.write_eof()
        if size > _HANDSHAKE_BYTES:
            raise trio.BrokenResourceError(f"the server's TLS handshake has more than {_HANDSHAKE_BYTES} bytes")
    await stream.do_handshake()  # Only sends the remaining output.


def _handshake_step(tls: ssl.SSLObject) -> bool:
    """Run one TLS handshake step, and return whether the handshake is complete.

    Raises:
        trio.BrokenResourceError: The handshake failed.
    """
    try:
        tls.do_handshake()
    except ssl.SSLWantReadError:
        return False
    except ssl.SSLError as error:
        raise trio.BrokenResourceError from error
    return True


def failure_reason(error: Exception) -> str:
    """Return a readable reason for a connection failure, using the underlying cause if the error has no message."""
    return str(error) or str(error.__cause__ or "") or "timed out"


async def tls_context(pin: str) -> ssl.SSLContext:
    """Return a TLS client context that verifies servers against the system CAs, unless `pin` is set.

    With a pinned certificate fingerprint, the context verifies nothing, and the caller checks the fingerprint after the
    handshake. The system CAs are loaded in a thread, because there are hundreds of them.
    """
    if not pin:
        context = await trio.to_thread.run_sync(ssl.create_default_context)
        # Python 3.13 turned this on. It rejects private CAs without a key usage extension, which LXD and curl accept.
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        return context
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


@asynccontextmanager
async def exchange(
    url: str,
    options: ConnectionOptions = _DEFAULT_OPTIONS,
    *,
    method: str = "GET",
    headers: Mapping[str, str] | None = None,
    body: bytes = b"",
) -> AsyncIterator[Exchange]:
    """Send an HTTP(S) request, following redirects, and yield the response for streaming.

    The `authorization` header is dropped on a redirect to another host.

    Raises:
        NodeError: The server is unreachable, fails verification, sends nothing for a minute, or redirects from https to
            http.
    """
    original_url, sent = url, dict(headers or {})
    for _ in range(_REDIRECTS):
        async with _exchange(url, options, method, sent, body) as response:
            if response.status not in _REDIRECT_STATUSES or "location" not in response.headers:
                yield response
                return
            moved = _redirect_target(url, response.headers["location"])
        if url.startswith("https:") and not moved.startswith("https:"):
            raise NodeError(f"{url} redirects to {moved}, which is not encrypted")
        if _split(url).hostname != _split(moved).hostname:
            sent.pop("authorization", None)
        url = moved
    raise NodeError(f"{original_url} redirects more than {_REDIRECTS} times")


async def fetch(
    url: str,
    options: ConnectionOptions = _DEFAULT_OPTIONS,
    *,
    limit: int,
    method: str = "GET",
    headers: Mapping[str, str] | None = None,
    body: bytes = b"",
) -> HttpResponse:
    """Send an HTTP(S) request, following redirects, and return the complete response.

    Raises:
        NodeError: The request failed, or the response exceeds `limit` bytes.
    """
    async with exchange(url, options, method=method, headers=headers, body=body) as response:
        return await read_response(url, response, limit)


async def post(
    url: str, options: ConnectionOptions, headers: Mapping[str, str], chunks: AsyncIterator[bytes], *, limit: int
) -> HttpResponse:
    """POST a streamed body and return the complete response, of at most `limit` bytes.

    `headers` must include `content-length`. Redirects are not followed, because the body cannot be replayed.
    """
    async with _exchange(url, options, "POST", headers, chunks) as response:
        return await read_response(url, response, limit)


@asynccontextmanager
async def _exchange(
    url: str,
    options: ConnectionOptions,
    method: str,
    headers: Mapping[str, str],
    body: bytes | AsyncIterator[bytes],
) -> AsyncIterator[Exchange]:
    parts = _split(url)
    proxy = options.proxies.find(parts)
    stream = await _connect(url, parts, proxy, pin(options.certificate), options.destinations)
    try:
        path = quote(parts.path or "/", safe=_URL_SAFE) + (
            f"?{quote(parts.query, safe=_URL_SAFE)}" if parts.query else ""
        )
        host = parts.netloc.rpartition("@")[2]
        more = {}
        if proxy and parts.scheme == "http":
            path, more = f"http://{host}{path}", _credentials(proxy)
        sent = {"host": host, "user-agent": _USER_AGENT, **headers, **more}
        response = Exchange(_TimedReader(stream))
        await response.send(method, path, sent, body)
        yield response
    except trio.BrokenResourceError as error:
        raise NodeError(f"{url}: {error}") from error
    finally:
        await trio.aclose_forcefully(stream)


class _TimedReader(StreamWrapper):
    """Stream that breaks if the server sends nothing for `_READ_TIMEOUT` seconds."""

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        with trio.move_on_after(_READ_TIMEOUT):
            return bytes(await self._stream.receive_some(max_bytes))
        raise trio.BrokenResourceError(f"no data received for {_READ_TIMEOUT:g} s")


def _split(url: str) -> SplitResult:
    try:
        parts = urlsplit(url)
    except ValueError as error:
        raise NodeError(f'Get "{url}": {error}') from None
    if parts.scheme not in ("http", "https"):
        raise NodeError(f'Get "{url}": unsupported protocol scheme "{parts.scheme}": give a URL with https or http')
    if not parts.hostname or not _HOST.fullmatch(parts.netloc):
        raise NodeError(f'Get "{url}": the URL has no valid host')
    return parts


def _redirect_target(url: str, location: str) -> str:
    try:
        return urljoin(url, location)
    except ValueError as error:
        raise NodeError(f"{url} redirects to '{location}': {error}") from None


async def _connect(
    url: str, parts: SplitResult, proxy: str, pin: str, destinations: DestinationFilter | None
) -> trio.abc.Stream:
    """Connect to a server directly or through a proxy: a plain proxy connection for http, a tunnel for https."""
    assert parts.hostname is not None, url
    endpoint = urlsplit(proxy).netloc.rpartition("@")[2] if proxy else parts.netloc
    try:
        with trio.fail_after(_CONNECT_TIMEOUT):
            if proxy and destinations is not None:
                await destinations.check(parts.hostname)
            if proxy and parts.scheme == "http":
                return await _connect_proxy(proxy)
            port = parts.port or {"http": 80, "https": 443}[parts.scheme]
            if proxy:
                return await _open_tls(partial(_tunnel, proxy, parts.hostname, port), parts.hostname, pin)
            if parts.scheme == "https":
                return await connect_tls(parts.hostname, port, pin, destinations)
            return await _connect_tcp(parts.hostname, port, destinations)
    except (OSError, ValueError, trio.TooSlowError, trio.BrokenResourceError) as error:
        raise ConnectionFailed(f'Get "{url}": Unable to connect to: {endpoint}: {failure_reason(error)}') from error


async def connect_for_https(server: SplitResult, options: ConnectionOptions) -> trio.abc.Stream:
    """Connect to a server directly or through a proxy's tunnel, and leave TLS to the caller.

    Raises:
        NodeError: The server is refused or unreachable.
    """
    host = server.hostname or ""
    try:
        with trio.fail_after(_CONNECT_TIMEOUT):
            if not (proxy := options.proxies.find(server)):
                return await _connect_tcp(host, server.port or 443, options.destinations)
            if options.destinations is not None:
                await options.destinations.check(host)
            return await _tunnel(proxy, host, server.port or 443)
    except (OSError, ValueError, trio.TooSlowError, trio.BrokenResourceError) as error:
        raise ConnectionFailed(f"Unable to connect to: {server.netloc}: {failure_reason(error)}") from error


async def _connect_proxy(proxy: str) -> trio.abc.Stream:
    parts = _split(proxy)
    assert parts.hostname is not None, proxy
    if parts.scheme == "https":
        return await connect_tls(parts.hostname, parts.port or 443, "")
    return await _connect_tcp(parts.hostname, parts.port or 80)


async def _tunnel(proxy: str, host: str, port: int) -> trio.abc.Stream:
    """Open a CONNECT tunnel to a server through a proxy.

    Raises:
        NodeError: The proxy rejected the request.
    """
    stream = await _connect_proxy(proxy)
    try:
        target = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
        headers = {"host": target, "user-agent": _USER_AGENT, **_credentials(proxy)}
        response = Exchange(_TimedReader(stream))
        await response.send("CONNECT", target, headers, b"")
        if response.status != 200:
            raise NodeError(f"The proxy {urlsplit(proxy).hostname} refuses to connect to {target}: {response.status}")
    except BaseException:
        await trio.aclose_forcefully(stream)
        raise
    return stream


def _credentials(proxy: str) -> dict[str, str]:
    """Return the Proxy-Authorization header for the credentials in a proxy URL, if it has any."""
    parts = urlsplit(proxy)
    if parts.username is None:
        return {}
    user = f"{unquote(parts.username)}:{unquote(parts.password or '')}"
    return {"proxy-authorization": f"Basic {b64encode(user.encode()).decode()}"}
