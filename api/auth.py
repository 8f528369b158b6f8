"""Authentication, authorization, cross-site checks and concurrency limits for API requests.

A request holds a concurrency slot while it is processed and releases it while waiting for its client, so that slow
clients block nobody.
"""

import ipaddress
import re
from collections import Counter
from collections.abc import AsyncIterator, Hashable, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager
from urllib.parse import parse_qsl, urlencode
from weakref import WeakValueDictionary

import msgspec
import trio

from lxdnode.node.auth.identity import Caller, Identity, Peer
from lxdnode.node.auth.logins import is_local
from lxdnode.node.auth.trust import Authenticator
from lxdnode.node.errors import Forbidden
from lxdnode.node.machinery import budgets

REQUESTOR_HEADER = "x-lxd-node-author"
"""Header with the original requestor of a forwarded request. Accepted only from cluster members."""
UNTRUSTED_HEADER = "x-lxd-node-guest"
"""Header that marks a forwarded request as coming from an untrusted client."""
LOGIN_HEADER = "x-lxd-node-login"
"""Header with the revision of the key that signed the Candid login of a forwarded request's client."""
ORIGIN_HEADER = "x-lxd-node-page"
"""Header with the origin of a forwarded cross-site browser request."""
CLIENT_HEADER = "x-lxd-node-client"
"""Header with the user name, protocol and address of a forwarded request's client, as a URL-encoded form."""
PROJECTS_HEADER = "x-lxd-node-projects"
"""Header with the comma-separated projects that a forwarded request's client is restricted to. It may be empty."""
SESSION_HEADER = "x-lxd-node-session"
"""Header with the ID of the browser login of a forwarded request's client."""
EXPIRY_HEADER = "x-lxd-node-expiry"
"""Header with the `Caller.expires_at` of a forwarded request's client."""
IDENTITY_HEADERS = frozenset(
    {
        SESSION_HEADER,
        PROJECTS_HEADER,
        CLIENT_HEADER,
        REQUESTOR_HEADER,
        UNTRUSTED_HEADER,
        LOGIN_HEADER,
        ORIGIN_HEADER,
        EXPIRY_HEADER,
    }
)
_CROSS_SITE_DENIED = (
    "not authorized: a cross-site request needs a trusted certificate and an origin allowed by "
    "core.https_allowed_origin"
)


def identify(trust: Authenticator, peer: Peer, headers: Mapping[str, str]) -> Caller:
    """Return the caller of a request, who may be untrusted.

    For a request forwarded by a member, the original client's identity is taken from the headers. One of an
    unknown kind is untrusted.
    """
    caller = trust.authenticate(peer, headers)
    if caller is None:
        return Caller(peer=peer)
    if caller.member is None or REQUESTOR_HEADER not in headers:
        return caller
    claimed = Identity.parse(headers[REQUESTOR_HEADER], int(headers.get(LOGIN_HEADER, "0")))
    identity = None if UNTRUSTED_HEADER in headers else claimed
    client = dict(parse_qsl(headers[CLIENT_HEADER], keep_blank_values=True)) if CLIENT_HEADER in headers else None
    projects = frozenset(filter(None, headers[PROJECTS_HEADER].split(","))) if PROJECTS_HEADER in headers else None
    expires_at = float(headers.get(EXPIRY_HEADER, "0"))
    trust.browser_logins.add_expiry(expires_at)
    return msgspec.structs.replace(
        caller,
        identity=identity,
        grants=trust.forwarded_grants(identity, projects),
        session=headers.get(SESSION_HEADER, ""),
        expires_at=expires_at,
        origin=headers.get(ORIGIN_HEADER),
        forwarded_for=client,
    )


def identity_headers(caller: Caller) -> list[tuple[bytes, bytes]]:
    """Return the headers that carry a caller's identity when a request is forwarded to another member."""
    headers = [(REQUESTOR_HEADER.encode(), caller.author.encode()), (LOGIN_HEADER.encode(), str(caller.login).encode())]
    if client := caller.requestor:
        headers.append((CLIENT_HEADER.encode(), urlencode(client).encode()))
    if caller.is_restricted:
        headers.append((PROJECTS_HEADER.encode(), ",".join(sorted(caller.grants.projects)).encode()))
    if caller.session and not is_local(caller.session):  # Only this member can check a local login.
        headers.append((SESSION_HEADER.encode(), caller.session.encode()))
    if caller.expires_at:
        headers.append((EXPIRY_HEADER.encode(), str(caller.expires_at).encode()))
    if caller.origin is not None:
        headers.append((ORIGIN_HEADER.encode(), caller.origin.encode("latin-1")))
    return headers if caller.trusted else [*headers, (UNTRUSTED_HEADER.encode(), b"1")]


def is_cross_site(headers: Mapping[bytes, bytes]) -> bool:
    """Return whether a request comes from a web page on an origin other than this server or its reverse proxy.

    Websocket libraries also send an Origin header: either the server's own, or one with a ws:// or wss:// scheme.
    """
    origin = headers.get(b"origin")
    if origin is None or origin.startswith((b"ws://", b"wss://")) or headers.get(b"sec-fetch-site") == b"same-origin":
        return False
    return origin != b"https://" + headers.get(b"host", b"")


def is_embedded(headers: Mapping[bytes, bytes]) -> bool:
    """Return whether another site is embedding the response as a script, style or image, which sends no Origin."""
    is_foreign = headers.get(b"sec-fetch-site") in (b"cross-site", b"same-site")
    return is_foreign and headers.get(b"sec-fetch-mode") == b"no-cors" and b"origin" not in headers


def authorize(caller: Caller, headers: Mapping[str, str], allow_untrusted: bool) -> None:
    """Check that a caller may use a route. `allow_untrusted` means that the route is open to untrusted clients.

    Raises:
        Forbidden: The caller is untrusted, and either the route requires trust or the client claims to be
            authenticated.
    """
    if caller.trusted:
        return
    if not allow_untrusted or headers.get("x-lxd-authenticated"):
        raise Forbidden(_CROSS_SITE_DENIED) if "origin" in headers else Forbidden()


# Concurrency limits.

_TRUSTED, _MEMBERS, _UNTRUSTED, _UNTRUSTED_PER_ADDRESS = 32, 64, 8, 2
"""Maximum concurrent requests from administrators, members, all untrusted clients, and one untrusted address."""
_PER_ACCOUNT = 16
"""Maximum concurrent requests of one account of restricted clients."""
_STATE_PATH = re.compile(r"/1\.0/(instances|containers)(/[^/]+/state)?")
_GUEST_PATH = re.compile(r"/1\.0/(instances|containers)/[^/]+/(exec|console|files)")
MAX_UNTRUSTED_CONNECTIONS = 512
"""Maximum concurrent connections from untrusted clients, including those in the TLS handshake."""
MAX_HANDSHAKE_QUEUE = 1024
"""Maximum connections queued for a TLS handshake. The last one waits about as long as a member's connect timeout."""


def is_essential(method: str, path: str) -> bool:
    """Return whether a request reads, deletes, starts or stops, which a client needs in order to free its budgets."""
    return method in ("GET", "HEAD", "DELETE") or (method == "PUT" and bool(_STATE_PATH.fullmatch(path)))


def needs_history_budget(method: str, path: str) -> bool:
    """Return whether a request is refused once its client has used up the budget for the history."""
    return not (is_essential(method, path) or _GUEST_PATH.fullmatch(path))


class RequestLimiter:
    """Limits on the concurrency and the memory of API requests.

    A restricted client can make its requests wait indefinitely, so it shares no pool with others, even when a member
    forwards them. The members' pool keeps two members that forward requests to each other from deadlocking. The Unix
    socket has its own pool. Untrusted clients are also limited per address.
    """

    def __init__(self) -> None:
        self.connections = budgets.Ledger(budgets.CONNECTIONS)
        self.requests = budgets.Ledger(budgets.REQUESTS)
        self._accounts: WeakValueDictionary[Hashable, trio.CapacityLimiter] = WeakValueDictionary()
        self._local = trio.CapacityLimiter(_TRUSTED)
        self._trusted = trio.CapacityLimiter(_TRUSTED)
        self._members = trio.CapacityLimiter(_MEMBERS)
        self._untrusted = trio.CapacityLimiter(_UNTRUSTED)
        self._addresses: WeakValueDictionary[str, trio.CapacityLimiter] = WeakValueDictionary()

    @asynccontextmanager
    async def acquire(self, caller: Caller) -> AsyncIterator["Slot"]:
        """Hold a concurrency slot for a request from `caller` for the duration of the block."""
        slot = Slot(self._limiters(caller))
        try:
            await slot.acquire()
            yield slot
        finally:
            slot.release()

    def _limiters(self, caller: Caller) -> list[trio.CapacityLimiter]:
        if caller.is_restricted:
            account = budgets.current_account() or caller.account()
            return [self._accounts.setdefault(account, trio.CapacityLimiter(_PER_ACCOUNT))]
        if caller.member is not None:
            return [self._members]
        if caller.trusted:
            return [self._local if caller.peer.kind == "unix" else self._trusted]
        host = address_prefix(caller.peer.address.rpartition(":")[0].strip("[]"))
        own = self._addresses.setdefault(host, trio.CapacityLimiter(_UNTRUSTED_PER_ADDRESS))
        return [own, self._untrusted]


class Slot:
    """The concurrency slot of one request."""

    def __init__(self, limiters: list[trio.CapacityLimiter]) -> None:
        self._limiters = limiters
        self._held: list[trio.CapacityLimiter] = []

    async def acquire(self) -> None:
        """Acquire the concurrency slot, without yielding to other tasks if one is free."""
        for limiter in self._limiters:
            try:
                limiter.acquire_on_behalf_of_nowait(self)
            except trio.WouldBlock:
                await limiter.acquire_on_behalf_of(self)
            self._held.append(limiter)

    def release(self) -> None:
        """Release the concurrency slot. Does nothing if it is not held."""
        while self._held:
            self._held.pop().release_on_behalf_of(self)

    @asynccontextmanager
    async def released(self) -> AsyncIterator[None]:
        """Release the concurrency slot for the duration of the block, and reacquire it afterwards."""
        was_held = bool(self._held)
        self.release()
        yield
        if was_held:
            await self.acquire()


def address_prefix(host: str) -> str:
    """Return the key by which a client is rate-limited: its IPv4 address, or its IPv6 /64 prefix."""
    address = ipaddress.IPv6Address(host) if ":" in host else None
    return host if address is None or address.ipv4_mapped else address.packed[:8].hex()


class UntrustedConnections:
    """Limits the number of connections from clients that are not yet trusted, to bound memory and descriptors."""

    def __init__(self, *, are_waiting: bool = False) -> None:
        """Create the connection limiter.

        Args:
            are_waiting: The connections are queued for a handshake. Evict the newest instead of the oldest, so that the
                queue makes progress.
        """
        self._hosts: dict[trio.CancelScope, str] = {}
        self._are_waiting = are_waiting

    @contextmanager
    def track(self, host: str) -> Iterator[trio.CancelScope]:
        """Count a connection from `host` toward the untrusted connection limit while the block runs.

        The block is cancelled if the connection is evicted to stay within the limit.
        """
        with trio.CancelScope() as scope:
            self._hosts[scope] = address_prefix(host)
            if len(self._hosts) > (MAX_HANDSHAKE_QUEUE if self._are_waiting else MAX_UNTRUSTED_CONNECTIONS):
                self._evict_one()
            try:
                yield scope
            finally:
                self.untrack(scope)

    def untrack(self, scope: trio.CancelScope) -> None:
        """Stop counting a connection, because it has closed or its client is now trusted."""
        self._hosts.pop(scope, None)

    def _evict_one(self) -> None:
        """Evict one connection from the address or prefix that has the most, sparing clients with few connections."""
        [(busiest_host, _count)] = Counter(self._hosts.values()).most_common(1)
        scopes = reversed(self._hosts) if self._are_waiting else iter(self._hosts)
        chosen = next(scope for scope in scopes if self._hosts[scope] == busiest_host)
        self.untrack(chosen)
        chosen.cancel()
