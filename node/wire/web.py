"""Servers that are no members, as a client sees them: dialled, known by a pinned certificate or by whom the system
trusts, and asked over HTTP.

Owns the dialling, the pin, proxies and redirects; refuses to know what is asked (one request on a stream is
`node/wire/http.py`)."""

import re
import ssl
from base64 import b64encode
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from urllib.parse import SplitResult, quote, unquote, urljoin, urlsplit

import trio

from lxdnode.node.errors import NodeError
from lxdnode.node.wire.fingerprint import fingerprint_of, fingerprint_of_pem
from lxdnode.node.wire.http import Answer, Exchange, whole
from lxdnode.node.wire.keepalive import notice_death
from lxdnode.node.wire.proxies import Proxies
from lxdnode.node.wire.tls import Records
from lxdnode.node.wire.wrapped import Wrapped

_DIAL_LIMIT = 10.0
_SILENCE = 60.0
"""Seconds for which a server may say nothing while it is to answer: no download waits for ever."""
_HANDSHAKE_BYTES = 24 * 2**10
"""That a server may send in its handshake; usual are 3 to 8 KiB. The memory that the system's OpenSSL takes for a
certificate can grow with the square of its size: 120 MB at this one, 500 at twice as much. The loop stands while it is
freed."""
_REDIRECTS = 10
_PLAIN = "%/:?#[]@!$&'()*+,;=~"
"""What may stand in a path or query as it is."""
_HOST = re.compile("[!-~]+")
"""What a host, with a user and a port, is made of: more would be no HTTP for a proxy."""
_MOVED = (301, 302, 303, 307, 308)


@dataclass(frozen=True)
class Way:
    """How a server is reached. `certificate`: PEM that it must show, "" for whom the system trusts."""

    certificate: str = ""
    proxies: Proxies = field(default_factory=Proxies)


_STRAIGHT = Way()


def pin(certificate: str) -> str:
    """The fingerprint of a certificate (PEM) that a server is to show; "" for none. NodeError for what is none."""
    if not certificate:
        return ""
    try:
        return fingerprint_of_pem(certificate)
    except ValueError:
        raise NodeError("Invalid certificate") from None


async def connect_tls(host: str, port: int, pin: str) -> trio.SSLStream[Records]:
    """A TLS stream to the holder of the certificate with the fingerprint `pin`, or ("") to whom the system trusts.
    OSError or trio.BrokenResourceError when nobody answers, or somebody else."""
    return await _secure(await _connect_tcp(host, port), host, pin)


async def _connect_tcp(host: str, port: int) -> trio.SocketStream:
    stream = await trio.open_tcp_stream(host, port)
    notice_death(stream.socket)
    return stream


async def _secure(raw: trio.abc.Stream, host: str, pin: str) -> trio.SSLStream[Records]:
    """TLS over a connection, which is closed when that fails."""
    try:
        context = await _context(pin)
        context.options |= ssl.OP_NO_RENEGOTIATION  # A second handshake would be computed by the loop.
        stream = trio.SSLStream(Records(raw), context, server_hostname=host, https_compatible=True)
        await _shake_hands(stream)
        shown = fingerprint_of(stream.getpeercert(binary_form=True) or b"")
        if pin and shown != pin:
            raise trio.BrokenResourceError(f"it shows the certificate {shown}, expected {pin}")
    except BaseException:
        await trio.aclose_forcefully(raw)
        raise
    return stream


async def _shake_hands(stream: trio.SSLStream[Records]) -> None:
    """In threads, which trio's own handshake has not: the keys of a server may take seconds to read (`chains.py`), and
    Python's `ssl` cannot refuse them before. trio.BrokenResourceError when it fails, or is too long."""
    size = 0
    while not await trio.to_thread.run_sync(_shake, stream._ssl_object, abandon_on_cancel=True):
        await stream.transport_stream.send_all(stream._outgoing.read())
        if records := await stream.transport_stream.receive_some():
            size += stream._incoming.write(records)
        else:
            stream._incoming.write_eof()
        if size > _HANDSHAKE_BYTES:
            raise trio.BrokenResourceError(f"its TLS handshake has more than {_HANDSHAKE_BYTES} bytes")
    await stream.do_handshake()  # It only sends what is left.


def _shake(tls: ssl.SSLObject) -> bool:
    """One step of a handshake; whether it is complete. trio.BrokenResourceError when it fails."""
    try:
        tls.do_handshake()
    except ssl.SSLWantReadError:
        return False
    except ssl.SSLError as error:
        raise trio.BrokenResourceError from error
    return True


def reason(error: Exception) -> str:
    """Why a server could not be reached, in words; of a broken handshake its cause says it."""
    return str(error) or str(error.__cause__ or "") or "no answer in time"


async def _context(pin: str) -> ssl.SSLContext:
    """With a pin the certificate is the whole check, as between members. Whom the system trusts is read by a thread: it
    is a file of hundreds of certificates."""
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
    way: Way = _STRAIGHT,
    *,
    method: str = "GET",
    headers: Mapping[str, str] | None = None,
    body: bytes = b"",
) -> AsyncIterator[Exchange]:
    """A request to an http or https server, redirects followed, whose answer is read in chunks inside the block. Only
    the host that was asked gets an `authorization`.

    NodeError when the server cannot be reached, is another one, says nothing for a minute, or leads from https to
    http."""
    asked, sent = url, dict(headers or {})
    for _ in range(_REDIRECTS):
        async with _exchange(url, way, method, sent, body) as made:
            if made.status not in _MOVED or "location" not in made.headers:
                yield made
                return
            moved = _moved(url, made.headers["location"])
        if url.startswith("https:") and not moved.startswith("https:"):
            raise NodeError(f"{url} redirects to {moved}, which is not encrypted")
        if _split(url).hostname != _split(moved).hostname:
            sent.pop("authorization", None)
        url = moved
    raise NodeError(f"{asked} redirects more than {_REDIRECTS} times")


async def ask(
    url: str,
    way: Way = _STRAIGHT,
    *,
    limit: int,
    method: str = "GET",
    headers: Mapping[str, str] | None = None,
    body: bytes = b"",
) -> Answer:
    """A whole answer of at most `limit` bytes. NodeError as of `exchange`, and for one that is larger."""
    async with exchange(url, way, method=method, headers=headers, body=body) as made:
        return await whole(url, made, limit)


async def post(url: str, way: Way, headers: Mapping[str, str], chunks: AsyncIterator[bytes], *, limit: int) -> Answer:
    """Sends a body, whose `content-length` is in the `headers`, and returns the answer as `ask` does. No redirect is
    followed: the body is gone then."""
    async with _exchange(url, way, "POST", headers, chunks=chunks) as made:
        return await whole(url, made, limit)


@asynccontextmanager
async def _exchange(
    url: str,
    way: Way,
    method: str,
    headers: Mapping[str, str],
    body: bytes = b"",
    chunks: AsyncIterator[bytes] | None = None,
) -> AsyncIterator[Exchange]:
    parts = _split(url)
    proxy = way.proxies.find(parts)
    stream = await _connect(url, parts, proxy, pin(way.certificate))
    try:
        made = Exchange(_Impatient(stream))
        path = quote(parts.path or "/", safe=_PLAIN) + (f"?{quote(parts.query, safe=_PLAIN)}" if parts.query else "")
        host = parts.netloc.rpartition("@")[2]
        more = {}
        if proxy and parts.scheme == "http":
            path, more = f"http://{host}{path}", _credentials(proxy)
        await made.send(method, path, {"host": host, **headers, **more}, body, chunks)
        yield made
    except trio.BrokenResourceError as error:
        raise NodeError(f"{url}: {error}") from error
    finally:
        await trio.aclose_forcefully(stream)


def _split(url: str) -> SplitResult:
    try:
        parts = urlsplit(url)
    except ValueError as error:
        raise NodeError(f'Get "{url}": {error}') from None
    if parts.scheme not in ("http", "https"):
        raise NodeError(f'Get "{url}": unsupported protocol scheme "{parts.scheme}": give a URL with https or http')
    if not parts.hostname or not _HOST.fullmatch(parts.netloc):
        raise NodeError(f'Get "{url}": the URL names no server')
    return parts


def _moved(url: str, location: str) -> str:
    try:
        return urljoin(url, location)
    except ValueError as error:
        raise NodeError(f"{url} redirects to '{location}': {error}") from None


async def _connect(url: str, parts: SplitResult, proxy: str, pin: str) -> trio.abc.Stream:
    """A stream to a server; to a proxy that passes plain requests on, or through one that is a tunnel."""
    assert parts.hostname is not None, url
    called = urlsplit(proxy).netloc.rpartition("@")[2] if proxy else parts.netloc
    try:
        with trio.fail_after(_DIAL_LIMIT):
            if proxy and parts.scheme == "http":
                return await _connect_proxy(proxy)
            port = parts.port or {"http": 80, "https": 443}[parts.scheme]
            if proxy:
                return await _secure(await _tunnel(proxy, parts.hostname, port), parts.hostname, pin)
            if parts.scheme == "https":
                return await connect_tls(parts.hostname, port, pin)
            return await _connect_tcp(parts.hostname, port)
    except (OSError, ValueError, trio.TooSlowError, trio.BrokenResourceError) as error:
        raise NodeError(f'Get "{url}": Unable to connect to: {called}: {reason(error)}') from error


async def _connect_proxy(proxy: str) -> trio.abc.Stream:
    parts = _split(proxy)
    assert parts.hostname is not None, proxy
    if parts.scheme == "https":
        return await connect_tls(parts.hostname, parts.port or 443, "")
    return await _connect_tcp(parts.hostname, parts.port or 80)


async def _tunnel(proxy: str, host: str, port: int) -> trio.abc.Stream:
    """A connection to a server through a proxy. NodeError when that refuses."""
    stream = await _connect_proxy(proxy)
    try:
        target = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
        made = Exchange(stream)
        await made.send("CONNECT", target, {"host": target, **_credentials(proxy)}, b"")
        if made.status != 200:
            raise NodeError(f"The proxy {urlsplit(proxy).hostname} refuses to connect to {target}: {made.status}")
    except BaseException:
        await trio.aclose_forcefully(stream)
        raise
    return stream


def _credentials(proxy: str) -> dict[str, str]:
    """What a proxy is told of who asks: the user in its URL."""
    parts = urlsplit(proxy)
    if parts.username is None:
        return {}
    user = f"{unquote(parts.username)}:{unquote(parts.password or '')}"
    return {"proxy-authorization": f"Basic {b64encode(user.encode()).decode()}"}


class _Impatient(Wrapped):
    """A stream that breaks when nothing comes for too long."""

    async def receive_some(self, max_bytes: int | None = None) -> bytes | bytearray:
        try:
            with trio.fail_after(_SILENCE):
                return await self._stream.receive_some(max_bytes)
        except trio.TooSlowError:
            raise trio.BrokenResourceError(f"nothing came for {_SILENCE:g} s") from None
