"""Mutually authenticated TLS connections to other cluster members, pinned to the keys in their records."""

import math
from collections.abc import AsyncIterator, Callable, Collection, Mapping
from contextlib import asynccontextmanager
from functools import lru_cache, partial
from pathlib import Path

import trio
from OpenSSL import SSL
from OpenSSL.crypto import FILETYPE_ASN1, X509, dump_certificate

from lxdnode.node.errors import Unavailable
from lxdnode.node.members.members import REACHABLE
from lxdnode.node.members.records import MEMBERS
from lxdnode.node.members.rules import find_member, name_of, pins
from lxdnode.node.store.documents import View
from lxdnode.node.store.store import Store
from lxdnode.node.wire.chains import refuse_dear
from lxdnode.node.wire.fingerprint import fingerprint_of
from lxdnode.node.wire.http import Answer, Exchange, request
from lxdnode.node.wire.keepalive import notice_death
from lxdnode.node.wire.tls import TLSStream
from lxdnode.node.wire.waiting import ungrouped, unless
from lxdnode.node.wire.wrapped import Wrapped
from lxdnode.raft.membership import is_removed

RAFT_PROTOCOL = "lxd-node-raft/1"
HTTP_PROTOCOL = "http/1.1"
OWN_NAME = "member.lxd-node"
"""TLS server name (SNI) that asks a member to present its own certificate instead of the cluster's."""
_DIAL_LIMIT = 4.0
AWAY = 4.0
"""Seconds without a heartbeat (forty intervals) after which requests to a member are aborted."""
_LOOK_AGAIN = 0.5
"""Minimum seconds before a member is declared offline, because a new leader has not heard from anyone yet."""
_QUERY_LIMIT = 120.0
"""Seconds after which a query fails although the member still sends heartbeats."""


class Peers:
    """Connects to cluster members by ID. `directory` contains server.crt and server.key."""

    def __init__(self, directory: Path, store: Store) -> None:
        self._directory = directory
        self._store = store

    async def connect(self, number: int) -> trio.abc.Stream:
        """Open a TLS connection to a cluster member.

        Raises:
            Unavailable: The member is unknown or unreachable.
        """
        found = find_member(self._store.view(), number)
        if found is None:
            raise Unavailable(f"member {number} is not in the cluster")
        keys = pins(self._store.view(), found)
        try:
            return await dial_member(self._directory, found.address, keys)
        except Unavailable as error:
            raise Unavailable(f"{error}. Start lxd-node on member {found.name}, or check its network") from error

    def reach(self, number: int) -> tuple[str, set[str]]:
        """Return a member's address and accepted key fingerprints, or empty values if it has no record."""
        view = self._store.view()
        found = find_member(view, number)
        return (found.address, pins(view, found)) if found else ("", set())

    @asynccontextmanager
    async def connected(self, number: int) -> AsyncIterator[trio.abc.Stream]:
        """Connect to a cluster member for the duration of the block.

        Raises:
            Unavailable: The member is unreachable, or is removed from the cluster (and thus no longer trusted) while
                the block runs.
        """
        stream = await self.connect(number)
        try:
            with ungrouped():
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
    ) -> Answer:
        """Send an HTTP request with a JSON body to a cluster member, and return the complete response."""
        async with self.connected(number) as stream:
            return await request(stream, method, path, body, headers)

    async def query(self, number: int, path: str) -> Answer:
        """Send a GET request to a member, and wait for the response while the member sends heartbeats.

        A fixed deadline cannot tell a dead member from one that has many containers or little CPU time.

        Raises:
            Unavailable: The member is unreachable, or has not responded in two minutes.
        """
        with trio.move_on_after(_QUERY_LIMIT):
            answer = await unless(partial(self.request, number, "GET", path), partial(self._wait_unreachable, number))
            if answer is not None:
                return answer
        raise Unavailable(f"Member {name_of(self._store.view(), number)} has not responded to GET {path}")

    async def _wait_unreachable(self, number: int) -> None:
        await trio.sleep(REACHABLE)
        while (left := REACHABLE - self._age(number)) > 0:  # noqa: ASYNC110 - missing heartbeats cause no event
            await trio.sleep(max(left, 0.01))

    async def wait_away(self, number: int) -> None:
        """Wait until a member has sent no heartbeat for several seconds, which TCP alone would not detect."""
        while True:
            await trio.sleep(max(AWAY - self._age(number), _LOOK_AGAIN))
            if self._age(number) > AWAY:
                return

    def _age(self, number: int) -> float:
        return self._store.log.liveness().get(number, math.inf)


class Keyed(Wrapped):
    """Raft stream that breaks if data arrives after the peer's key was revoked, since the key may be compromised.

    A removed member's key is not revoked, so that it can still be told of its removal.
    """

    def __init__(self, stream: trio.abc.Stream, is_given_up: Callable[[], bool]) -> None:
        super().__init__(stream)
        self._is_given_up = is_given_up
        self.send_nowait = getattr(stream, "send_nowait", None)

    async def receive_some(self, max_bytes: int | None = None) -> bytes | bytearray:
        data = await self._stream.receive_some(max_bytes)
        if self._is_given_up():
            raise trio.BrokenResourceError("the peer's key is no longer valid for that member")
        return data


async def dial_raft(directory: Path, reach: Callable[[], tuple[str, Collection[str]]]) -> Keyed:
    """Open a Raft stream to a member. The stream breaks if the member's key is later revoked.

    Args:
        reach: Returns the member's current address and accepted key fingerprints.

    Raises:
        OSError: The member is unreachable.
    """
    try:
        stream = await dial_member(directory, *reach(), RAFT_PROTOCOL)
    except Unavailable as error:
        raise OSError(str(error)) from error
    shown = fingerprint_of(stream.certificate)
    return Keyed(stream, lambda: shown not in reach()[1])


async def dial_member(directory: Path, address: str, keys: Collection[str], protocol: str = HTTP_PROTOCOL) -> TLSStream:
    """Open a TLS connection to a member, which must present its own certificate with a fingerprint in `keys`.

    The cluster certificate is not accepted, because every member, including removed ones, has its key.
    """
    return await dial(directory, address, keys, protocol, name=OWN_NAME)


async def dial(
    directory: Path, address: str, pins: Collection[str], protocol: str = HTTP_PROTOCOL, name: str = ""
) -> TLSStream:
    """Open a TLS connection to `address` (host:port), requiring a certificate with a fingerprint in `pins`.

    The chain, host name and validity period are not checked, because an expired certificate must not stop a cluster.

    Args:
        name: Server name (SNI) to request, or "" for none.

    Raises:
        Unavailable: The server is unreachable or presented another certificate.
    """
    host, _colon, port = address.rpartition(":")
    if not port.isdecimal():
        raise Unavailable(
            f"Unable to connect to: '{address}' is not host:port: "
            "set the member's core.https_address or cluster.https_address"
        )
    try:
        with trio.fail_after(_DIAL_LIMIT):
            raw = await trio.open_tcp_stream(host.strip("[]"), int(port))
            notice_death(raw.socket)
            try:
                return await _pinned(raw, _own_context(directory, protocol), pins, name)
            except BaseException:
                await trio.aclose_forcefully(raw)
                raise
    except (OSError, UnicodeError, SSL.Error, trio.TooSlowError, trio.BrokenResourceError) as error:
        raise Unavailable(f"Unable to connect to: {address}: {str(error) or 'timed out'}") from error
    except _Unpinned as error:
        raise Unavailable(f"Unable to connect to: {address}: {error}") from error


class _Unpinned(Exception):
    """The server presented a certificate that does not match any pinned fingerprint."""


async def _pinned(raw: trio.SocketStream, context: SSL.Context, pins: Collection[str], name: str) -> TLSStream:
    """Perform a client TLS handshake, accepting only the pinned certificates.

    Raises:
        _Unpinned: The server presented another certificate.
    """
    judge = _Judge(pins)
    stream = TLSStream(raw, context, dialled=True, name=name, judge=judge)
    try:
        await stream.do_handshake(_at_once)
    except trio.BrokenResourceError:
        if judge.refused:
            expected = " or ".join(sorted(filter(None, pins)))
            raise _Unpinned(f"the server presented certificate {judge.refused}, expected {expected}") from None
        raise
    return stream


class _Judge:
    """Checks the server's certificate against pinned fingerprints during the TLS handshake.

    A mismatch then fails the handshake on both sides. Members running the previous release exit if a peer disconnects
    right after a successful handshake.
    """

    def __init__(self, pins: Collection[str]) -> None:
        self._pins = pins
        self.refused = ""

    def accepts(self, certificate: bytes) -> bool:
        shown = fingerprint_of(certificate)
        if shown not in self._pins:
            self.refused = shown
        return not self.refused


def _verify(connection: SSL.Connection, certificate: X509, _error: int, depth: int, _is_good: int) -> bool:
    """OpenSSL verify callback that checks the server's leaf certificate against the pins and ignores the chain."""
    return depth > 0 or connection.get_app_data().accepts(dump_certificate(FILETYPE_ASN1, certificate))


async def _at_once(step: Callable[[], str]) -> str:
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
    context.set_alpn_protos([protocol.encode()])
    context.set_verify(SSL.VERIFY_PEER, _verify)
    refuse_dear(context)
    return context
