"""TLS listener on core.https_address and cluster.https_address, for API and Raft connections, selected by ALPN.

It also listens on core.metrics_address, and marks the peers there as `metrics_only`.

Addresses and certificates can change at run time. As in LXD, any client certificate passes the handshake and is
authenticated later by fingerprint. That requires pyOpenSSL, because Python's `ssl` rejects self-signed certificates.
"""

import errno
import ipaddress
import socket
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from functools import partial
from itertools import count
from typing import cast
from weakref import WeakValueDictionary

import structlog
import trio
from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePrivateKey
from cryptography.hazmat.primitives.serialization import load_pem_private_key
from OpenSSL import SSL

from lxdnode.api.auth import UntrustedConnections, address_prefix
from lxdnode.api.server import proxy_protocol
from lxdnode.api.server.listener import BACKLOG, Server, accept
from lxdnode.node.auth.identity import Peer
from lxdnode.node.errors import Invalid, NodeError
from lxdnode.node.http.keepalive import enable_tcp_keepalive
from lxdnode.node.members.peers import HTTP_PROTOCOL, MEMBER_SNI, RAFT_PROTOCOL
from lxdnode.node.settings.keys import METRICS_SCHEME
from lxdnode.node.tls.chain_limits import ScreenedConnection, reject_expensive_chains
from lxdnode.node.tls.fingerprint import fingerprint_of
from lxdnode.node.tls.keypair import KeyPair, dns_names
from lxdnode.node.tls.stream import TLSStream

logger = structlog.get_logger(__name__)

RAFT = RAFT_PROTOCOL.encode()
MEMBER_HTTP = HTTP_PROTOCOL.encode()
HTTP = b"http/1.1"
_SSL_MODE_ENABLE_PARTIAL_WRITE = 1
_CIPHERS = (
    b"ECDHE-ECDSA-AES256-GCM-SHA384:ECDHE-RSA-AES256-GCM-SHA384:"
    b"ECDHE-ECDSA-AES128-GCM-SHA256:ECDHE-RSA-AES128-GCM-SHA256"
)
PORT = 8443
HANDSHAKE_TIMEOUT = 10.0
"""Seconds that a client has to complete the TLS handshake."""
THREADS = 2
"""Concurrent handshake threads, and the queue limit per address. 64 concurrent handshakes stalled the event loop for 65
ms.

Pausing accept() instead would let an attacker fill the kernel's backlog for everyone.
"""
_STEPS = 6
"""Handshake steps that take priority over new connections from the same address. Each read is a step; three are
typical.
"""
BIND_ATTEMPTS, BIND_RETRY_DELAY = 10, 0.1
"""Number of bind attempts while an address is in use, and the seconds between them."""

_OWN_NAME = MEMBER_SNI.encode()
OnRaft = Callable[[trio.abc.Stream, Peer], Awaitable[None]]


class _HandshakeQueue:
    """Queue of one client address's TLS handshakes for the worker threads."""

    def __init__(self, threads: trio.CapacityLimiter) -> None:
        self._threads = threads
        self._turns = trio.Semaphore(THREADS)
        self._admission = trio.Lock()

    async def enter(self) -> None:
        """Wait until a new connection from this client address may start its TLS handshake.

        New connections are admitted one at a time, between the steps of running handshakes, so that they do not evict
        those.
        """
        async with self._admission, self._turns:
            pass

    async def compute(self, numbers: Iterator[int], step: Callable[[], str]) -> str:
        """Run one step of a TLS handshake in a worker thread, queued with others from the same address.

        `numbers` counts this handshake's steps. A handshake that takes too many queues behind new connections.
        """
        if next(numbers) >= _STEPS:
            await self.enter()
        async with self._turns:
            return await trio.to_thread.run_sync(step, limiter=self._threads)


class TlsListener:
    """Accepts TLS connections on any number of addresses. Start `run` before calling `listen`."""

    def __init__(
        self, pair: KeyPair, own: KeyPair, authority: str | None = None, revoked_serials: Collection[int] = ()
    ) -> None:
        """Create the listener. In PKI mode, `authority` is the PEM CA certificate, and `revoked_serials` its CRL."""
        self._server: Server
        self._on_raft: OnRaft
        self._threads = trio.CapacityLimiter(THREADS)
        self._queues: WeakValueDictionary[str, _HandshakeQueue] = WeakValueDictionary()
        self._untrusted, self._waiting = UntrustedConnections(), UntrustedConnections(are_waiting=True)
        self._accepting: dict[str, trio.CancelScope] = {}
        self._nursery: trio.Nursery | None = None
        self._authority = authority
        self._revoked_serials = revoked_serials
        self._domains: dict[bytes, SSL.Context] = {}
        self.set_certificates(pair, own)

    def set_certificates(self, pair: KeyPair, own: KeyPair) -> None:
        """Switch the server certificates for new connections.

        `own` is presented to members that request this member's own certificate by SNI, and `pair` to everyone else.
        """
        item = make_context(own, self._authority)
        pinned_names = {name.encode() for name in dns_names(pair.certificate)}
        self._context = make_context(pair, self._authority)
        self._context.set_tlsext_servername_callback(partial(self._select_certificate, item, pinned_names))

    def set_domain_certificates(self, pairs: Mapping[str, KeyPair]) -> None:
        """Set the certificates for the clients that request certain lowercase DNS names by SNI."""
        self._domains = {name.encode(): make_context(pair, self._authority) for name, pair in pairs.items()}

    def _select_certificate(
        self, own: SSL.Context, pinned_names: Collection[bytes], connection: SSL.Connection
    ) -> None:
        """SNI callback that switches from the server's certificate to this member's or to that of a domain.

        `lxc` and `incus` request a name from the certificate that they have pinned, whichever address they connect to.
        If the domain is one of these `pinned_names`, they differ from browsers by not offering HTTP/2.
        """
        name = (connection.get_servername() or b"").lower()
        is_browser = isinstance(connection, ScreenedConnection) and connection.offers_http2
        if name == _OWN_NAME:
            connection.set_context(own)
        elif (context := self._domains.get(name)) and (is_browser or name not in pinned_names):
            connection.set_context(context)

    async def run(
        self, server: Server, on_raft: OnRaft, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Serve connections until cancelled. Streams that negotiate the Raft protocol are passed to `on_raft`."""
        self._server, self._on_raft = server, on_raft
        async with trio.open_nursery() as self._nursery:
            task_status.started()
            await trio.sleep_forever()

    @property
    def addresses(self) -> frozenset[str]:
        """Addresses that the listener is bound to, in the form used in the configuration."""
        return frozenset(self._accepting)

    async def listen(self, addresses: Collection[str]) -> None:
        """Listen on exactly the given addresses, without interrupting those that are unchanged.

        Raises:
            Invalid: An address cannot be bound. The previous addresses are restored.
        """
        before = self.addresses
        # Close first: a wildcard and a specific address cannot share a port.
        self.close(before.difference(addresses))
        try:
            await self._open(addresses)
        except (OSError, Invalid) as error:
            self.close(self.addresses - before)
            await self._open_again(before)
            reason = (error.strerror if isinstance(error, OSError) else None) or error
            raise Invalid(f"cannot listen on https socket: {reason}") from error

    def close(self, addresses: Collection[str]) -> None:
        """Stop accepting on the given addresses, leaving existing connections open."""
        for address in addresses:
            self._accepting.pop(address).cancel()

    async def _open(self, addresses: Collection[str]) -> None:
        for address in sorted(set(addresses) - self.addresses):
            bound = await _bind_with_retry(address.removeprefix(METRICS_SCHEME))
            assert self._nursery is not None, "run() must be started first"
            self._accepting[address] = trio.CancelScope()
            self._nursery.start_soon(self._accept, bound, self._accepting[address], address.startswith(METRICS_SCHEME))

    async def _open_again(self, addresses: Collection[str]) -> None:
        """Rebind the previous addresses after a failed change, logging and skipping any that fail."""
        for address in addresses:
            try:
                await self._open([address])
            except OSError as error:
                logger.error("failed to listen on a previous address again", address=address, error=str(error))

    async def _accept(self, bound: socket.socket, scope: trio.CancelScope, metrics_only: bool) -> None:
        assert self._nursery is not None
        with scope, trio.socket.from_stdlib_socket(bound) as listening:
            while True:
                accepted = await accept(listening)
                self._nursery.start_soon(self._serve, accepted, metrics_only)

    async def _serve(self, accepted: trio.socket.SocketType, metrics_only: bool) -> None:
        """Perform the TLS handshake with one client and serve its connection."""
        stream = TLSStream(trio.SocketStream(accepted), self._context)
        try:
            host, port = accepted.getpeername()[:2]
            enable_tcp_keepalive(accepted)
            if self._server.is_trusted_proxy(host):
                if (client := await self._client_behind_proxy(accepted, host, port)) is None:
                    return
                host, port = client
            queue = self._queues.setdefault(address_prefix(host), _HandshakeQueue(self._threads))
            with self._waiting.track(host) as waiting:
                await queue.enter()
            if not waiting.cancel_called:
                await self._handshake_and_serve(stream, queue, host, port, metrics_only)
        except OSError as error:
            logger.debug("client disconnected before it was served", error=str(error))
        finally:
            await trio.aclose_forcefully(stream)

    async def _client_behind_proxy(
        self, accepted: trio.socket.SocketType, host: str, port: int
    ) -> tuple[str, int] | None:
        """Return the client address of a connection from a trusted proxy, or None if it must be closed."""
        with self._waiting.track(host), trio.move_on_after(HANDSHAKE_TIMEOUT):
            try:
                return await proxy_protocol.read_client_address(accepted) or (host, port)
            except ValueError as error:
                logger.info("closed a connection from a trusted proxy", address=host, error=str(error))
        return None

    async def _handshake_and_serve(
        self, stream: TLSStream, queue: _HandshakeQueue, host: str, port: int, metrics_only: bool
    ) -> None:
        with self._untrusted.track(host) as scope:
            if not await self._handshake(stream, queue):
                return
            peer = self._peer(stream.certificate, f"[{host}]:{port}" if ":" in host else f"{host}:{port}", metrics_only)
            if self._server.trusts(peer):
                self._untrusted.untrack(scope)
            if stream.protocol == RAFT and not metrics_only:
                await self._on_raft(stream, peer)
            else:
                await self._server.serve(stream, peer, partial(self._untrusted.untrack, scope))

    async def _handshake(self, stream: TLSStream, queue: _HandshakeQueue) -> bool:
        """Perform the server side of a TLS handshake, and return whether it succeeded.

        Failures are only debug-logged.
        """
        try:
            with trio.fail_after(HANDSHAKE_TIMEOUT):
                await stream.do_handshake(partial(queue.compute, count()))
        except (trio.BrokenResourceError, trio.ClosedResourceError, trio.TooSlowError) as error:
            logger.debug("TLS handshake failed", error=str(error))
            return False
        return True

    def _peer(self, certificate: bytes, address: str, metrics_only: bool) -> Peer:
        signed = self._authority is None or (
            is_signed(certificate, self._authority)
            and x509.load_der_x509_certificate(certificate).serial_number not in self._revoked_serials
        )
        fingerprint = fingerprint_of(certificate) if certificate else ""
        return Peer(
            kind="tls",
            address=address,
            certificate=certificate,
            fingerprint=fingerprint,
            signed=signed,
            metrics_only=metrics_only,
        )


async def _bind_with_retry(address: str) -> socket.socket:
    """Bind a listening socket, retrying briefly while the address is in use.

    Raises:
        Invalid: The address is malformed.
        OSError: The address cannot be bound.
    """
    for _attempt in range(BIND_ATTEMPTS - 1):
        try:
            return bind(*parse_address(address))
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                raise
            await trio.sleep(BIND_RETRY_DELAY)
    return bind(*parse_address(address))


def parse_address(text: str) -> tuple[str, int]:
    """Parse `host`, `host:port`, `[v6]:port`, `:port` or a bare IPv6 address into (host, port). Default port: 8443.

    Raises:
        Invalid: The address is malformed.
    """
    host, colon, port = text.rpartition(":")
    if not colon or text.endswith("]") or _is_v6(text):
        host, port = text, str(PORT)
    if not port.isdecimal() or int(port) > 65535:
        raise Invalid(f"Invalid address '{text}': '{port}' is not a valid port")
    host = host.strip("[]")
    try:
        host.encode("idna")
    except UnicodeError:
        raise Invalid(f"Invalid address '{text}': '{host}' is not a valid host name") from None
    return host, int(port)


def _is_v6(text: str) -> bool:
    try:
        return ipaddress.ip_address(text).version == 6
    except ValueError:
        return False


def bind(host: str, port: int) -> socket.socket:
    """Create a listening TCP socket. An empty host or `::` binds to all IPv4 and IPv6 addresses."""
    everywhere = host in ("", "::")
    if everywhere and not socket.has_dualstack_ipv6():
        host, everywhere = "0.0.0.0", False
    family = socket.AF_INET6 if everywhere else socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0][0]
    bound = socket.socket(family, socket.SOCK_STREAM)
    try:
        bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if family == socket.AF_INET6:
            bound.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0 if everywhere else 1)
        bound.bind((host or "::", port))
        bound.listen(BACKLOG)
    except OSError:
        bound.close()
        raise
    bound.setblocking(False)
    return bound


def make_context(pair: KeyPair, authority: str | None = None) -> SSL.Context:
    """Create a TLS server context that requires TLS 1.2 or later and requests an optional client certificate.

    Args:
        authority: PEM CA certificate in PKI mode, advertised so that clients choose a matching certificate.

    Raises:
        NodeError: OpenSSL rejects the key pair.
    """
    context = SSL.Context(SSL.TLS_SERVER_METHOD)
    context.set_min_proto_version(SSL.TLS1_2_VERSION)
    context.set_cipher_list(_CIPHERS)
    context.set_options(SSL.OP_NO_TICKET | SSL.OP_NO_RENEGOTIATION | SSL.OP_CIPHER_SERVER_PREFERENCE)
    context.clear_mode(_SSL_MODE_ENABLE_PARTIAL_WRITE)  # It costs a call from Python for every record of 16 KiB.
    # A resumed session would keep a client authenticated across a change of the server key.
    context.set_session_cache_mode(SSL.SESS_CACHE_OFF)
    first, *others = x509.load_pem_x509_certificates(pair.certificate.encode())
    try:
        context.use_certificate(first)
    except SSL.Error as error:
        reason = error.args[0][0][2]
        raise NodeError(
            "The key pair in server.crt and server.key, or cluster.crt and cluster.key, cannot be used: "
            f"{reason}. Replace it with a valid one"
        ) from None
    for certificate in others:
        context.add_extra_chain_cert(certificate)
    context.use_privatekey(cast(EllipticCurvePrivateKey, load_pem_private_key(pair.key.encode(), None)))
    context.set_verify(SSL.VERIFY_PEER, lambda *_: True)
    reject_expensive_chains(context)
    context.set_alpn_select_callback(_select_alpn)
    if authority is not None:
        context.add_client_ca(x509.load_pem_x509_certificate(authority.encode()))
    return context


def _select_alpn(_connection: SSL.Connection, offered: Sequence[bytes]) -> bytes:
    """ALPN callback that prefers the protocols of members. If none is known, continue without ALPN as HTTP/1.1."""
    for protocol in (RAFT, MEMBER_HTTP, HTTP):
        if protocol in offered:
            return protocol
    # Accepted by pyOpenSSL but missing from its types.
    return SSL.NO_OVERLAPPING_PROTOCOLS  # type: ignore[return-value]


def is_signed(certificate: bytes, authority: str) -> bool:
    """Return whether an untrusted DER certificate was issued directly by the PEM CA certificate `authority`."""
    try:
        x509.load_der_x509_certificate(certificate).verify_directly_issued_by(
            x509.load_pem_x509_certificate(authority.encode())
        )
    except (ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm, x509.InvalidVersion):
        return False
    return True
