"""The network listener: TLS on core.https_address and cluster.https_address, for clients, members and Raft alike.

Owns handshakes, the certificate that is shown and the addresses that are bound; all change while it runs. Every client
certificate gets through, as LXD wants it, and is judged later by its fingerprint: Python's `ssl` refuses self-signed
ones during the handshake, so the context is pyOpenSSL's (the stream is `node/wire/tls.py`). Refuses to know HTTP and
Raft: ALPN says which of the two gets the stream."""

import errno
import ipaddress
import socket
from collections.abc import Awaitable, Callable, Collection, Iterator, Sequence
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

from lxdnode.api.access import Strangers, neighbourhood
from lxdnode.api.listener import BACKLOG, Server, accept
from lxdnode.node.errors import Invalid, NodeError
from lxdnode.node.members.callers import Peer
from lxdnode.node.members.peers import OWN_NAME
from lxdnode.node.wire.chains import refuse_dear
from lxdnode.node.wire.fingerprint import fingerprint_of
from lxdnode.node.wire.keepalive import notice_death
from lxdnode.node.wire.keypair import KeyPair
from lxdnode.node.wire.tls import TLSStream

logger = structlog.get_logger(__name__)

RAFT = b"lxd-node-raft/1"
HTTP = b"http/1.1"
_CIPHERS = (
    b"ECDHE-ECDSA-AES256-GCM-SHA384:ECDHE-RSA-AES256-GCM-SHA384:"
    b"ECDHE-ECDSA-AES128-GCM-SHA256:ECDHE-RSA-AES128-GCM-SHA256"
)
PORT = 8443
HANDSHAKE_TIMEOUT = 10.0
"""Seconds that a client has for its handshake."""
THREADS = 2
"""Handshakes computed at a time: 64 at once had held the loop for 65 ms. One address has no more in the queue for them.
Rejected: a pause in accepting while that is long. Whoever keeps it long then fills the kernel's, for everybody."""
_STEPS = 6
"""Steps of a handshake that go before new connections of its address. Most have three; each read makes one."""
TRIES, PAUSE = 10, 0.1
"""How often a bind is tried while something is still there, and the seconds between (spec/security.md 1)."""

_OWN_NAME = OWN_NAME.encode()
OnRaft = Callable[[trio.abc.Stream, Peer], Awaitable[None]]


class _Queue:
    """The handshakes of one address on their way to the threads."""

    def __init__(self, threads: trio.CapacityLimiter) -> None:
        self._threads = threads
        self._turns = trio.Semaphore(THREADS)
        self._door = trio.Lock()

    async def enter(self) -> None:
        """Lets in one new connection for each round of steps. More would end the older ones before they are through."""
        async with self._door, self._turns:
            pass

    async def compute(self, numbers: Iterator[int], step: Callable[[], str]) -> str:
        """Runs a step in a thread, when it has its turn. `numbers` counts those of its handshake."""
        if next(numbers) >= _STEPS:
            await self.enter()
        async with self._turns:
            return await trio.to_thread.run_sync(step, limiter=self._threads)


class TlsListener:
    """Accepts on any number of addresses, once it runs."""

    def __init__(self, pair: KeyPair, own: KeyPair, authority: str | None = None) -> None:
        """`authority` is the CA of PKI mode (PEM)."""
        self._server: Server
        self._on_raft: OnRaft
        self._threads = trio.CapacityLimiter(THREADS)
        self._queues: WeakValueDictionary[str, _Queue] = WeakValueDictionary()
        self._strangers, self._waiting = Strangers(), Strangers(are_waiting=True)
        self._accepting: dict[str, trio.CancelScope] = {}
        self._nursery: trio.Nursery | None = None
        self._authority = authority
        self.show(pair, own)

    def show(self, pair: KeyPair, own: KeyPair) -> None:
        """Shows other certificates from the next connection on; open ones stay. `pair` is for everybody, `own` for who
        asks for the member's own key."""
        asked = make_context(own, self._authority)
        self._context = make_context(pair, self._authority)
        self._context.set_tlsext_servername_callback(
            lambda connection: connection.set_context(asked) if connection.get_servername() == _OWN_NAME else None
        )

    async def run(
        self, server: Server, on_raft: OnRaft, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Holds the connections until it is cancelled. `on_raft` gets the streams that ask for Raft."""
        self._server, self._on_raft = server, on_raft
        async with trio.open_nursery() as self._nursery:
            task_status.started()
            await trio.sleep_forever()

    @property
    def addresses(self) -> frozenset[str]:
        """What is listened on, as the settings have it."""
        return frozenset(self._accepting)

    async def listen(self, addresses: Collection[str]) -> None:
        """Listens on these addresses and on no other; one that stays is not interrupted. NodeError when one cannot be
        bound; those before are listened on again then."""
        before = self.addresses
        # First closed, then opened: a wildcard and an address of the same port exclude each other.
        self.close(before.difference(addresses))
        try:
            await self._open(addresses)
        except (OSError, Invalid) as error:
            self.close(self.addresses - before)
            await self._open_again(before)
            reason = (error.strerror if isinstance(error, OSError) else None) or error
            raise NodeError(f"cannot listen on https socket: {reason}") from error

    def close(self, addresses: Collection[str]) -> None:
        """Stops accepting there; what is connected stays."""
        for address in addresses:
            self._accepting.pop(address).cancel()

    async def _open(self, addresses: Collection[str]) -> None:
        for address in sorted(set(addresses) - self.addresses):
            bound = await _bind_patiently(address)
            assert self._nursery is not None, "run() comes first"
            self._accepting[address] = trio.CancelScope()
            self._nursery.start_soon(self._accept, bound, self._accepting[address])

    async def _open_again(self, addresses: Collection[str]) -> None:
        """One that is gone meanwhile keeps the others from nothing."""
        for address in addresses:
            try:
                await self._open([address])
            except OSError as error:
                logger.error("an address is not listened on any more", address=address, error=str(error))

    async def _accept(self, bound: socket.socket, scope: trio.CancelScope) -> None:
        assert self._nursery is not None
        with scope, trio.socket.from_stdlib_socket(bound) as listening:
            while True:
                accepted = await accept(listening)
                self._nursery.start_soon(self._serve, accepted)

    async def _serve(self, accepted: trio.socket.SocketType) -> None:
        """Shakes hands with one client and serves it."""
        stream = TLSStream(trio.SocketStream(accepted), self._context)
        try:
            host, port = accepted.getpeername()[:2]
            notice_death(accepted)
            queue = self._queues.setdefault(neighbourhood(host), _Queue(self._threads))
            with self._waiting.hold(host) as waiting:
                await queue.enter()
            if not waiting.cancel_called:
                await self._converse(stream, queue, host, port)
        except OSError as error:
            logger.debug("a client has gone before it was served", error=str(error))
        finally:
            await trio.aclose_forcefully(stream)

    async def _converse(self, stream: TLSStream, queue: _Queue, host: str, port: int) -> None:
        with self._strangers.hold(host) as scope:
            if not await self._shake_hands(stream, queue):
                return
            peer = self._peer(stream.certificate, f"[{host}]:{port}" if ":" in host else f"{host}:{port}")
            if self._server.trusts(peer):
                self._strangers.let_go(scope)
            if stream.protocol == RAFT:
                await self._on_raft(stream, peer)
            else:
                await self._server.serve(stream, peer, partial(self._strangers.let_go, scope))

    async def _shake_hands(self, stream: TLSStream, queue: _Queue) -> bool:
        """Whether TLS stands. What a client sends instead of TLS is its own fault, and no news."""
        try:
            with trio.fail_after(HANDSHAKE_TIMEOUT):
                await stream.do_handshake(partial(queue.compute, count()))
        except (trio.BrokenResourceError, trio.ClosedResourceError, trio.TooSlowError) as error:
            logger.debug("no TLS connection", error=str(error))
            return False
        return True

    def _peer(self, certificate: bytes, address: str) -> Peer:
        signed = self._authority is None or (bool(certificate) and is_signed(certificate, self._authority))
        fingerprint = fingerprint_of(certificate) if certificate else ""
        return Peer(kind="tls", address=address, certificate=certificate, fingerprint=fingerprint, signed=signed)


async def _bind_patiently(address: str) -> socket.socket:
    """A listening socket of an address; who was told to leave it may need a moment. OSError, or Invalid."""
    for _attempt in range(TRIES - 1):
        try:
            return bind(*parse_address(address))
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                raise
            await trio.sleep(PAUSE)
    return bind(*parse_address(address))


def parse_address(text: str) -> tuple[str, int]:
    """(host, port) of `host`, `host:port`, `[v6]:port`, `:port` or a bare IPv6 address; 8443 when no port is given.

    Invalid for anything else."""
    host, colon, port = text.rpartition(":")
    if not colon or text.endswith("]") or _is_v6(text):
        host, port = text, str(PORT)
    if not port.isdecimal() or int(port) > 65535:
        raise Invalid(f"Invalid address '{text}': '{port}' is no port")
    host = host.strip("[]")
    try:
        host.encode("idna")
    except UnicodeError:
        raise Invalid(f"Invalid address '{text}': '{host}' is no name of a host") from None
    return host, int(port)


def _is_v6(text: str) -> bool:
    try:
        return ipaddress.ip_address(text).version == 6
    except ValueError:
        return False


def bind(host: str, port: int) -> socket.socket:
    """A listening TCP socket; without a host, or with `::`, on all addresses of both families. OSError."""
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
    """The context of servers that show `pair`: TLS 1.2 or later, a client certificate asked for but not required.

    `authority` (PEM) is the CA of PKI mode, which clients are told so that they choose a certificate of it. NodeError
    for a pair that OpenSSL does not take."""
    context = SSL.Context(SSL.TLS_SERVER_METHOD)
    context.set_min_proto_version(SSL.TLS1_2_VERSION)
    context.set_cipher_list(_CIPHERS)
    context.set_options(SSL.OP_NO_TICKET | SSL.OP_NO_RENEGOTIATION | SSL.OP_CIPHER_SERVER_PREFERENCE)
    # A resumed session would carry a client's certificate past a change of the trust store's server key.
    context.set_session_cache_mode(SSL.SESS_CACHE_OFF)
    first, *others = x509.load_pem_x509_certificates(pair.certificate.encode())
    try:
        context.use_certificate(first)
    except SSL.Error as error:
        reason = error.args[0][0][2]
        raise NodeError(
            f"The pair in server.crt and server.key, or cluster.crt and cluster.key, cannot be used: {reason}. "
            "Put a better one in its place"
        ) from None
    for certificate in others:
        context.add_extra_chain_cert(certificate)
    context.use_privatekey(cast(EllipticCurvePrivateKey, load_pem_private_key(pair.key.encode(), None)))
    context.set_verify(SSL.VERIFY_PEER, lambda *_: True)
    refuse_dear(context)
    context.set_alpn_select_callback(_choose)
    if authority is not None:
        context.add_client_ca(x509.load_pem_x509_certificate(authority.encode()))
    return context


def _choose(_connection: SSL.Connection, offered: Sequence[bytes]) -> bytes:
    """The first protocol that we speak; a client that offers only others goes on without ALPN, as HTTP/1.1."""
    for protocol in (RAFT, HTTP):
        if protocol in offered:
            return protocol
    return SSL.NO_OVERLAPPING_PROTOCOLS  # type: ignore[return-value]  # pyOpenSSL takes it, but does not say so.


def is_signed(certificate: bytes, authority: str) -> bool:
    """Whether a certificate (DER), which may be anything, was issued by the CA (PEM)."""
    try:
        x509.load_der_x509_certificate(certificate).verify_directly_issued_by(
            x509.load_pem_x509_certificate(authority.encode())
        )
    except (ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm, x509.InvalidVersion):
        return False
    return True
