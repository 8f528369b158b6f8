"""Who is let in: the trust decision of a request, whose request it is when a member passes it on, and how many are
worked on at a time, so that a burst of some leaves room for everybody else.

Owns the order of checks in front of a handler (spec/security.md 3), the identity headers between members, and the
slots; refuses to know certificates: `node.trust` judges them. A request has its slot while it works, and gives it
back while it waits for its client: who sends slowly holds up nobody."""

import ipaddress
from collections import Counter
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager
from typing import Protocol
from weakref import WeakValueDictionary

import msgspec
import trio

from lxdnode.node.errors import Forbidden
from lxdnode.node.members.callers import Caller, Peer

AUTHOR = "x-lxd-node-author"
"""Whose request a member passes on; believed from members only."""
GUEST = "x-lxd-node-guest"
"""Set when that client is not trusted."""
LOGIN = "x-lxd-node-login"
"""Which secret signs that client's login."""
PAGE = "x-lxd-node-page"
"""The origin of the page of another site for which that client asks."""
OWN = frozenset({AUTHOR, GUEST, LOGIN, PAGE})
_FOR_PAGES = "not authorized: a page needs a trusted certificate, and its origin in core.https_allowed_origin"


class Judge(Protocol):
    """What the node must offer: the trusted caller behind a connection, or None (spec/security.md 3, steps 1 to 6).

    `headers` has lower-case names. It must be quick (each request asks) and needs no barrier (api/DESIGN.md,
    "Reads")."""

    def judge(self, peer: Peer, headers: Mapping[str, str]) -> Caller | None: ...


def identify(trust: Judge, peer: Peer, headers: Mapping[str, str]) -> Caller:
    """Who asks; untrusted when nobody vouches. A member's request may carry its client's identity."""
    caller = trust.judge(peer, headers)
    if caller is None:
        return Caller(peer=peer)
    if caller.member is None or AUTHOR not in headers:
        return caller
    author, login, origin = headers[AUTHOR], int(headers.get(LOGIN, "0")), headers.get(PAGE)
    return msgspec.structs.replace(caller, author=author, trusted=GUEST not in headers, login=login, origin=origin)


def identity_headers(caller: Caller) -> list[tuple[bytes, bytes]]:
    """What tells another member whose request it gets."""
    headers = [(AUTHOR.encode(), caller.author.encode()), (LOGIN.encode(), str(caller.login).encode())]
    if caller.origin is not None:
        headers.append((PAGE.encode(), caller.origin.encode("latin-1")))
    return headers if caller.trusted else [*headers, (GUEST.encode(), b"1")]


def is_of_another_site(headers: Mapping[bytes, bytes]) -> bool:
    """Whether a browser asks for a page that is not this server's, or of a proxy in front of it. Libraries for
    websockets send an origin too: the server's own, or one with a scheme that no page has."""
    origin = headers.get(b"origin")
    if origin is None or origin.startswith((b"ws://", b"wss://")) or headers.get(b"sec-fetch-site") == b"same-origin":
        return False
    return origin != b"https://" + headers.get(b"host", b"")


def is_embedded(headers: Mapping[bytes, bytes]) -> bool:
    """Whether a page of another site wants the answer as a script, a style or a picture. No origin is named then."""
    is_foreign = headers.get(b"sec-fetch-site") in (b"cross-site", b"same-site")
    return is_foreign and headers.get(b"sec-fetch-mode") == b"no-cors" and b"origin" not in headers


def admit(caller: Caller, headers: Mapping[str, str], guest: bool) -> None:
    """Forbidden unless the caller is trusted, or the route is open and the client does not think that it is trusted."""
    if caller.trusted:
        return
    if not guest or headers.get("x-lxd-authenticated"):
        raise Forbidden(_FOR_PAGES) if "origin" in headers else Forbidden()


# Slots.

_ORDINARY, _MEMBERS, _GUESTS, _GUESTS_OF_ONE_ADDRESS = 32, 64, 8, 2
"""How many requests of each kind of client are in work at a time."""
MOST_STRANGERS = 512
"""Their connections at a time, those in their handshake included."""
MOST_WAITING = 1024
"""Connections whose handshake has not begun. The last of them waits about as long as a member does for another."""


class Slots:
    """All slots. Members have their own, so that two members full of forwarded requests cannot wait for each other.
    Strangers have theirs, of which one address gets a few only."""

    def __init__(self) -> None:
        self._ordinary = trio.CapacityLimiter(_ORDINARY)
        self._members = trio.CapacityLimiter(_MEMBERS)
        self._guests = trio.CapacityLimiter(_GUESTS)
        self._addresses: WeakValueDictionary[str, trio.CapacityLimiter] = WeakValueDictionary()

    @asynccontextmanager
    async def take(self, caller: Caller) -> AsyncIterator["Slot"]:
        """A slot for a request of `caller`, for as long as the block runs."""
        slot = Slot(self._limiters(caller))
        try:
            await slot.take()
            yield slot
        finally:
            slot.leave()

    def _limiters(self, caller: Caller) -> list[trio.CapacityLimiter]:
        if caller.member is not None:
            return [self._members]
        if caller.trusted:
            return [self._ordinary]
        host = neighbourhood(caller.peer.address.rpartition(":")[0].strip("[]"))
        own = self._addresses.setdefault(host, trio.CapacityLimiter(_GUESTS_OF_ONE_ADDRESS))
        return [own, self._guests]


class Slot:
    """The slot of one request."""

    def __init__(self, limiters: list[trio.CapacityLimiter]) -> None:
        self._limiters = limiters
        self._held: list[trio.CapacityLimiter] = []

    async def take(self) -> None:
        """Waits for a free one; where there is one already no other task runs in between."""
        for limiter in self._limiters:
            try:
                limiter.acquire_on_behalf_of_nowait(self)
            except trio.WouldBlock:
                await limiter.acquire_on_behalf_of(self)
            self._held.append(limiter)

    def leave(self) -> None:
        """Gives it back; nothing when it was given back before."""
        while self._held:
            self._held.pop().release_on_behalf_of(self)

    @asynccontextmanager
    async def left(self) -> AsyncIterator[None]:
        """Somebody else may have it while the block runs."""
        had = bool(self._held)
        self.leave()
        yield
        if had:
            await self.take()


def neighbourhood(host: str) -> str:
    """What one stranger has to choose from: an IPv4 address, or the 2^64 addresses of an IPv6 network."""
    address = ipaddress.IPv6Address(host) if ":" in host else None
    return host if address is None or address.ipv4_mapped else address.packed[:8].hex()


class Strangers:
    """The connections of clients that nobody trusts yet, the oldest first: they cost memory and descriptors."""

    def __init__(self, *, are_waiting: bool = False) -> None:
        """`are_waiting`: for their handshake. Then the newest are in the way: a queue must keep its head."""
        self._hosts: dict[trio.CancelScope, str] = {}
        self._are_waiting = are_waiting

    @contextmanager
    def hold(self, host: str) -> Iterator[trio.CancelScope]:
        """Counts a connection from `host` while the block runs, which ends early when it is in the way."""
        with trio.CancelScope() as scope:
            self._hosts[scope] = neighbourhood(host)
            if len(self._hosts) > (MOST_WAITING if self._are_waiting else MOST_STRANGERS):
                self._end_one()
            try:
                yield scope
            finally:
                self.let_go(scope)

    def let_go(self, scope: trio.CancelScope) -> None:
        """Counts a connection no longer: it has ended, or its client is trusted."""
        self._hosts.pop(scope, None)

    def _end_one(self) -> None:
        """Ends a connection of the neighbourhood that has the most: who is there once is not in the way."""
        [(crowded, _count)] = Counter(self._hosts.values()).most_common(1)
        scopes = reversed(self._hosts) if self._are_waiting else iter(self._hosts)
        chosen = next(scope for scope in scopes if self._hosts[scope] == crowded)
        self.let_go(chosen)
        chosen.cancel()
