"""Mutually authenticated TLS connections to other cluster members, pinned to the keys in their records."""

import math
from collections.abc import AsyncIterator, Callable, Collection, Mapping
from contextlib import asynccontextmanager
from functools import lru_cache, partial
from operator import attrgetter
from pathlib import Path

import trio
from OpenSSL import SSL
from OpenSSL.crypto import FILETYPE_ASN1, X509, dump_certificate

from lxdnode.node.errors import Unavailable
from lxdnode.node.http.connection import Exchange, HttpResponse, request
from lxdnode.node.http.keepalive import enable_tcp_keepalive
from lxdnode.node.machinery.trio_util import StreamWrapper, run_until, take_turn, unwrap_exception_groups
from lxdnode.node.members.db import find_member, name_of, pins
from lxdnode.node.members.members import REACHABLE_WITHIN
from lxdnode.node.records.members import MEMBERS, Member
from lxdnode.node.store.store import Store
from lxdnode.node.store.tables import View
from lxdnode.node.tls.chain_limits import reject_expensive_chains
from lxdnode.node.tls.fingerprint import fingerprint_of
from lxdnode.node.tls.stream import Step, TLSStream
from lxdnode.raft.consensus.membership import is_removed

RAFT_PROTOCOL = "lxd-node-raft/2"
HTTP_PROTOCOL = "lxd-node-http/1"
"""ALPN name of HTTP/1.1 between members. A server that does not know this name, such as LXD, is not a member."""
MEMBER_SNI = "member.lxd-node"
"""TLS server name (SNI) that asks a member to present its own certificate instead of the cluster's."""
_CONNECT_TIMEOUT = 4.0
OFFLINE_AFTER = 4.0
"""Seconds without a heartbeat (forty intervals) after which requests to a member are aborted."""
_MIN_OFFLINE_WAIT = 0.5
"""Minimum seconds before a member is declared offline, because a new leader has not heard from anyone yet."""
_QUERY_LIMIT = 120.0
"""Seconds after which a query fails although the member still sends heartbeats."""


class Peers:
    """Connects to cluster members by ID.

    Args:
        directory: Contains server.crt and server.key.
        address_of: Returns the host:port at which to dial a member.
    """

    def __init__(
        self, directory: Path, store: Store, address_of: Callable[[Member], str] = attrgetter("address")
    ) -> None:
        self._address_of = address_of
        self._directory = directory
        self._store = store

    async def connect(self, number: int) -> trio.abc.Stream:
        """Open a TLS connection to a cluster member.

        Raises:
            Unavailable: The member is unknown or unreachable.
        """
        member = find_member(self._store.view(), number)
        if member is None:
            raise Unavailable(f"member {number} is not in the cluster")
        keys = pins(member)
        try:
            return await dial_member(self._directory, self._address_of(member), keys)
        except Unavailable as error:
            raise Unavailable(f"{error}. Start lxd-node on member {member.name}, or check its network") from error

    async def connect_raft(self, number: int) -> trio.abc.Stream:
        """Open a Raft stream to a member.

        Raises:
            OSError: The member is unreachable.
        """
        return await dial_raft(self._directory, partial(self._address_and_pins, number))

    def _address_and_pins(self, number: int) -> tuple[str, set[str]]:
        """Return a member's address and accepted key fingerprints, or empty values if it has no record."""
        view = self._store.view()
        member = find_member(view, number)
        return (self._address_of(member), pins(member)) if member else ("", set())

    @asynccontextmanager
    async def connected(self, number: int) -> AsyncIterator[trio.abc.Stream]:
        """Connect to a cluster member for the duration of the block.

        Raises:
            Unavailable: The member is unreachable, or is removed from the cluster (and thus no longer trusted) while
                the block runs.
        """
        stream = await self.connect(number)
        try:
            with unwrap_exception_groups():
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._fail_at_removal, number)
                    yield stream
                    nursery.cancel_scope.cancel()
        finally:
            await trio.aclose_forcefully(stream)

    async def _fail_at_removal(self, number: int) -> None:
        log = self._store.log
        async with log.watch(MEMBERS.name) as changes:
            while not is_removed(log.state, number):
                await anext(changes)
        raise Unavailable(f"Member {name_of(View(log.state), number)} was removed from the cluster")

    @asynccontextmanager
    async def exchange(
        self, number: int, method: str, path: str, headers: Mapping[str, str] | None = None, body: bytes = b""
    ) -> AsyncIterator[Exchange]:
        """Send an HTTP request to a cluster member, and yield the response for streaming."""
        async with self.connected(number) as stream:
            exchange = Exchange(stream)
            await exchange.send(method, path, headers or {}, body)
            yield exchange

    async def request(
        self, number: int, method: str, path: str, body: object = None, headers: Mapping[str, str] | None = None
    ) -> HttpResponse:
        """Send an HTTP request with a JSON body to a cluster member, and return the complete response."""
        async with self.connected(number) as stream:
            return await request(stream, method, path, body, headers)

    async def query(self, number: int, path: str, body: object = None) -> HttpResponse:
        """Send a GET request to a member, or a POST with a `body`, and wait while the member sends heartbeats.

        A fixed deadline cannot tell a dead member from one that has many instances or little CPU time.

        Raises:
            Unavailable: The member is unreachable, or has not responded in two minutes.
        """
        method = "GET" if body is None else "POST"
        with trio.move_on_after(_QUERY_LIMIT):
            response = await run_until(
                partial(self.request, number, method, path, body), partial(self._wait_unreachable, number)
            )
            if response is not None:
                return response
        raise Unavailable(f"Member {name_of(self._store.view(), number)} has not responded to {method} {path}")

    async def _wait_unreachable(self, number: int) -> None:
        await trio.sleep(REACHABLE_WITHIN)
        while (left := REACHABLE_WITHIN - self._age(number)) > 0:  # noqa: ASYNC110 - missing heartbeats cause no event
            await trio.sleep(max(left, 0.01))

    async def wait_offline(self, number: int) -> None:
        """Wait until a member has sent no heartbeat for several seconds, which TCP alone would not detect."""
        while True:
            await trio.sleep(max(OFFLINE_AFTER - self._age(number), _MIN_OFFLINE_WAIT))
            if self._age(number) > OFFLINE_AFTER:
                return

    def _age(self, number: int) -> float:
        return self._store.log.liveness().get(number, math.inf)


class RevocableStream(StreamWrapper):
    """Raft stream that breaks if data arrives after the peer's key was revoked, since the key may be compromised.

    The key of a removed member does not count as revoked, so that the member can still be told of its removal.
    """

    def __init__(self, stream: trio.abc.Stream, is_revoked: Callable[[], bool]) -> None:
        super().__init__(stream)
        self._is_revoked = is_revoked
        self.send_nowait = getattr(stream, "send_nowait", None)

    async def receive_some(self, max_bytes: int | None = None) -> bytes | bytearray:
        data = await self._stream.receive_some(max_bytes)
        if self._is_revoked():
            raise trio.BrokenResourceError("the member's certificate was replaced or revoked")
        return data


async def dial_raft(directory: Path, lookup: Callable[[], tuple[str, Collection[str]]]) -> RevocableStream:
    """Open a Raft stream to a member. The stream breaks if the member's key is later revoked.

    Args:
        lookup: Returns the member's current address and accepted key fingerprints.

    Raises:
        OSError: The member is unreachable.
    """
    try:
        stream = await dial_member(directory, *lookup(), RAFT_PROTOCOL)
    except Unavailable as error:
        raise OSError(str(error)) from error
    presented = fingerprint_of(stream.certificate)
    return RevocableStream(stream, lambda: presented not in lookup()[1])


async def dial_member(directory: Path, address: str, keys: Collection[str], protocol: str = HTTP_PROTOCOL) -> TLSStream:
    """Open a TLS connection to a member, which must present its own certificate with a fingerprint in `keys`.

    The cluster certificate is not accepted, because every member, including removed ones, has its key.
    """
    return await dial(directory, address, keys, protocol, name=MEMBER_SNI)


async def dial(
    directory: Path, address: str, pins: Collection[str], protocol: str = HTTP_PROTOCOL, name: str = ""
) -> TLSStream:
    """Open a TLS connection to `address` (host:port), requiring a certificate with a fingerprint in `pins`.

    The chain, host name and validity period are not checked, because an expired certificate must not stop a cluster.

    Args:
        name: Server name (SNI) to request, or "" for none.

    Raises:
        Unavailable: The server is unreachable, presented another certificate or does not know `protocol`.
    """
    host, _colon, port = address.rpartition(":")
    if not port.isdecimal():
        raise Unavailable(
            f"Unable to connect to: '{address}' is not host:port: "
            "set the member's core.https_address or cluster.https_address"
        )
    try:
        with trio.fail_after(_CONNECT_TIMEOUT) as timeout:
            raw = await trio.open_tcp_stream(host.strip("[]"), int(port))
            enable_tcp_keepalive(raw.socket)
            try:
                step = _run_now if protocol == RAFT_PROTOCOL else partial(_run_in_turn, timeout)
                stream = await _pinned_handshake(raw, _own_context(directory, protocol), pins, name, step)
                if stream.protocol != protocol.encode():
                    raise Unavailable(f"The server at {address} is not lxd-node. An LXD cluster cannot be joined")
                return stream
            except BaseException:
                await trio.aclose_forcefully(raw)
                raise
    except (OSError, UnicodeError, SSL.Error, trio.TooSlowError, trio.BrokenResourceError) as error:
        raise Unavailable(f"Unable to connect to: {address}: {str(error) or 'timed out'}") from error
    except _PinMismatch as error:
        raise Unavailable(f"Unable to connect to: {address}: {error}") from error


class _PinMismatch(Exception):
    """The server presented a certificate that does not match any pinned fingerprint."""


async def _pinned_handshake(
    raw: trio.SocketStream, context: SSL.Context, pins: Collection[str], name: str, step: Step
) -> TLSStream:
    """Perform a client TLS handshake, accepting only the pinned certificates.

    Raises:
        _PinMismatch: The server presented another certificate.
    """
    verifier = _PinVerifier(pins)
    stream = TLSStream(raw, context, is_client=True, name=name, app_data=verifier)
    try:
        await stream.do_handshake(step)
    except trio.BrokenResourceError:
        if verifier.refused:
            expected = " or ".join(sorted(filter(None, pins)))
            raise _PinMismatch(f"the server presented certificate {verifier.refused}, expected {expected}") from None
        raise
    return stream


class _PinVerifier:
    """Checks the server's certificate against pinned fingerprints during the TLS handshake.

    A mismatch then fails the handshake on both sides.
    """

    def __init__(self, pins: Collection[str]) -> None:
        self._pins = pins
        self.refused = ""

    def accepts(self, certificate: bytes) -> bool:
        presented = fingerprint_of(certificate)
        if presented not in self._pins:
            self.refused = presented
        return not self.refused


def _verify(connection: SSL.Connection, certificate: X509, _error: int, depth: int, _is_good: int) -> bool:
    """OpenSSL verify callback that checks the server's leaf certificate against the pins and ignores the chain."""
    return depth > 0 or connection.get_app_data().accepts(dump_certificate(FILETYPE_ASN1, certificate))


async def _run_now(step: Callable[[], str]) -> str:
    return step()


async def _run_in_turn(timeout: trio.CancelScope, step: Callable[[], str]) -> str:
    """Run a handshake step after other long computations. Each takes milliseconds, and a list dials every member.

    `timeout` is paused while the step waits, because that delay says nothing about the other member.
    """
    left, timeout.deadline = timeout.deadline - trio.current_time(), math.inf
    await take_turn()
    timeout.deadline = trio.current_time() + left
    return step()


def _own_context(directory: Path, protocol: str) -> SSL.Context:
    """Return the TLS client context with this member's key pair and the given ALPN protocol."""
    return _context(directory, protocol, (directory / "server.crt").stat().st_mtime_ns)


@lru_cache(maxsize=8)
def _context(directory: Path, protocol: str, _written: int) -> SSL.Context:
    """Build a TLS client context, cached by the certificate's modification time because loading takes 0.75 ms."""
    context = SSL.Context(SSL.TLS_CLIENT_METHOD)
    context.set_min_proto_version(SSL.TLS1_2_VERSION)
    context.use_certificate_chain_file(str(directory / "server.crt"))
    context.use_privatekey_file(str(directory / "server.key"))
    context.set_alpn_protos([protocol.encode(), b"http/1.1"])  # LXD fails the handshake if it knows none.
    context.set_verify(SSL.VERIFY_PEER, _verify)
    reject_expensive_chains(context)
    return context
