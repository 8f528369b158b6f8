"""Who asks, and whether to trust them (spec/security.md 3): by their key, by their user on this host, or by a login at
an identity server (spec/security.md 6), for which a client shows a macaroon of ours that the server has discharged.

Owns the judgement of a connection, whose logins count, and until when; refuses transport (the listener says who is at
the other end), and to see passwords: only the identity server does."""

import datetime
from collections.abc import Mapping
from types import ModuleType

import msgspec
import trio
from cryptography import x509

from lxdnode.drivers.config import InvalidKey
from lxdnode.node.certificates.records import CERTIFICATES
from lxdnode.node.errors import Forbidden, NodeError, Unavailable
from lxdnode.node.members.callers import Caller, Peer
from lxdnode.node.members.records import MEMBERS
from lxdnode.node.settings import logins as rules
from lxdnode.node.settings.keys import ORIGIN, SERVER_KEYS
from lxdnode.node.settings.settings import Settings, value_of
from lxdnode.node.store.documents import View
from lxdnode.node.store.store import Store
from lxdnode.node.wire import web
from lxdnode.node.wire.proxies import Proxies
from lxdnode.raft.membership import is_removed

NOTIFIER = "lxd-cluster-notifier"
_PROTOCOL = "bakery-protocol-version"
"""The header of clients that want to be known by their login."""
_PATIENCE = 5.0
_FRESH, _DEAD = 60.0, 5.0
"""Seconds for which the answer of the identity server counts, and for which it is left alone after none: strangers can
have it asked."""


class _Info(msgspec.Struct, rename="pascal"):
    """What an identity server says of itself."""

    public_key: str


class Logins:
    """Reads logins, and asks for them. All members have the same secret: a login at one is good at all."""

    def __init__(self, store: Store, settings: Settings) -> None:
        self._store = store
        self._settings = settings
        self._is_loaded = False
        self._asking = trio.Lock()
        self._told: tuple[str, float, str | NodeError] = ("", 0.0, "")

    @property
    def server(self) -> str:
        """The URL of the identity server; "" for none."""
        return rules.identity_server(self._settings.get)

    @property
    def revision(self) -> int:
        """Which secret signs the logins: another one has ended those before."""
        return rules.secret(self._store.view())[1]

    def decide(self, headers: Mapping[str, str]) -> bool:
        """Whether it is the login that counts for a request, and no certificate."""
        return _PROTOCOL in headers and self.server != ""

    async def prepare(self) -> None:
        """Loads what reads macaroons, in a thread: that takes half a second, once."""
        if not self._is_loaded:
            await trio.to_thread.run_sync(_macaroons)
            self._is_loaded = True

    def user(self, headers: Mapping[str, str]) -> str:
        """Who has logged in, as NAME or NAME@DOMAIN; "" for nobody whom the settings let in."""
        secret, _revision = rules.secret(self._store.view())
        name: str = _macaroons().user(headers, secret) if secret else ""
        domains = [one.strip() for one in self._settings.get("candid.domains").split(",") if one.strip()]
        return name if not domains or name.partition("@")[2] in domains else ""

    async def ask(self, headers: Mapping[str, str]) -> tuple[int, bytes, dict[str, str]]:
        """(status, body, headers) of the answer that makes a client log in. Unavailable when the identity server does
        not say its key."""
        if not self.revision:
            author = f"member:{self._store.member}"
            await self._store.transact(rules.make_secret, author=author, request="login")
        revision, server = self.revision, self.server
        public_key = self._settings.get("candid.api.key") or await self._key_of(server)
        secret, now = rules.secret(self._store.view())
        if not secret or now != revision:  # Else a server that is believed no more could let somebody in.
            raise Unavailable("Whoever may log in has just changed: try again")
        answer: tuple[int, bytes, dict[str, str]] = _macaroons().offer(
            headers, server, public_key, secret, self._settings.number("candid.expiry")
        )
        return answer

    async def _key_of(self, server: str) -> str:
        """The public key of the identity server. One request at a time asks for it, and all others share the answer."""
        async with self._asking:
            asked, until, _answer = self._told
            if asked != server or trio.current_time() > until:
                answer = await self._fetch_key(server)
                rest = _DEAD if isinstance(answer, NodeError) else _FRESH
                self._told = (server, trio.current_time() + rest, answer)
            answer = self._told[2]
        if isinstance(answer, NodeError):
            raise Unavailable(f"The identity server {server} does not say its key, so nobody can log in: {answer}")
        return answer

    async def _fetch_key(self, server: str) -> str | NodeError:
        way = web.Way(proxies=Proxies.of(self._settings.get))
        with trio.move_on_after(_PATIENCE):
            try:
                answer = await web.ask(f"{server.rstrip('/')}/discharge/info", way, limit=2**16)
                key = answer.decode(_Info).public_key
                SERVER_KEYS.check("candid.api.key", key)
                return key or NodeError("its key is empty")
            except InvalidKey as error:
                return NodeError(str(error))
            except NodeError as error:
                return error
        return NodeError(f"no answer in {_PATIENCE:g} s")


class Trust:
    """Judges connections by what this member has applied: no barrier, so that nobody waits for it."""

    def __init__(self, store: Store, settings: Settings, logins: Logins) -> None:
        self._store = store
        self._settings = settings
        self._logins = logins

    def judge(self, peer: Peer, headers: Mapping[str, str]) -> Caller | None:
        """The trusted caller behind a connection, or None. `headers` has lower-case names; `origin` is among them only
        when a page of another site asks."""
        member = self.member_of(peer.fingerprint) if peer.fingerprint else 0
        if member:
            return Caller(peer=peer, trusted=True, author=f"member:{member}", member=member)
        if headers.get("user-agent") == NOTIFIER:
            return None
        if peer.kind == "unix":
            return Caller(peer=peer, trusted=True, author=f"unix:{peer.uid}")
        origin = headers.get("origin")
        if not _is_allowed(origin, self._store.view()):
            return None  # A browser shows its certificate for whichever page asks.
        if self._logins.decide(headers):
            user, login = self._logins.user(headers), self._logins.revision
            return Caller(peer=peer, trusted=True, author=f"login:{user}", login=login, origin=origin) if user else None
        if not peer.fingerprint or not self.is_client(peer):
            return None
        return Caller(peer=peer, trusted=True, author=f"certificate:{peer.fingerprint}", origin=origin)

    def lasts(self, caller: Caller) -> bool:
        """Whether who was trusted when a websocket, or its operation, began still is. The end of the time of a login or
        a certificate ends no session: it would end the shell of who works for long."""
        if self._has_lost_membership(caller):  # It may have named any author.
            return False
        if caller.author.startswith("member:"):
            return self.member_of(caller.peer.fingerprint) != 0
        return not _has_ended(caller, self._store.view())

    def may_send(self, caller: Caller) -> bool:
        """Whether a request goes on that has waited for its slot or its body. A member that passes one on judges its
        client itself: this one may not know that client yet."""
        return self.lasts(caller) if caller.member is None else not self._has_lost_membership(caller)

    def _has_lost_membership(self, caller: Caller) -> bool:
        """Whether it has come by a member that was removed, or with a key that its member has given up since: a removed
        server may have had that one too. Or by one of a cluster that this server has left since."""
        if caller.member is None:
            return False
        if self._store.view().get(MEMBERS, str(caller.member)) is None:
            return True
        is_given_up = self.has_given_up(caller.member, caller.peer.fingerprint)
        return is_given_up or is_removed(self._store.log.state, caller.member)

    def has_given_up(self, number: int, fingerprint: str) -> bool:
        """Whether the document of a member names other keys than the one with which it has come."""
        found = self._store.view().get(MEMBERS, str(number))
        return found is not None and fingerprint not in (found.fingerprint, found.next_fingerprint)

    def member_of(self, fingerprint: str) -> int:
        """The number of the member that owns a key, joining ones included; 0 for any other, and for one that was
        removed while this server was away, as others say."""
        for _id, member in self._store.view().all(MEMBERS):
            if fingerprint in (member.fingerprint, member.next_fingerprint) and member.phase != "removed":
                return 0 if self._store.log.doubts(member.number) else member.number
        return 0

    def newcomer_of(self, fingerprint: str) -> int:
        """The number of a member that has joined while this one was away, as others say; 0 for any other key, and while
        there is a leader. It opens a stream of Raft and nothing else: only the leader sends the documents."""
        log = self._store.log
        number = log.vouched(fingerprint) if log.status().leader is None else 0
        return number if self._store.view().get(MEMBERS, str(number)) is None else 0

    async def until_disowned(self, fingerprint: str, number: int) -> None:
        """Returns when nobody says any more that a key is that newcomer's, unless the documents have come to say it.
        Who said it may have been removed, and nobody would ever call a number removed that it has made up."""
        log = self._store.log
        await log.until(lambda: self.member_of(fingerprint) == number or log.vouched(fingerprint) != number)
        if self.member_of(fingerprint) == number:
            await trio.sleep_forever()

    def former_member_of(self, fingerprint: str) -> int:
        """The last number of the removed member that owned a key; 0 for any other."""
        removed = (member for _id, member in self._store.view().all(MEMBERS) if member.phase == "removed")
        return max((member.number for member in removed if member.fingerprint == fingerprint), default=0)

    def is_client(self, peer: Peer) -> bool:
        """Whether its certificate is among the trusted ones, and valid now."""
        return self._store.view().get(CERTIFICATES, peer.fingerprint) is not None and is_valid(peer)


def is_valid(peer: Peer) -> bool:
    """Whether its certificate is within its dates, and of the CA if there is one."""
    now = datetime.datetime.now(datetime.UTC)
    try:
        certificate = x509.load_der_x509_certificate(peer.certificate)
        return peer.signed and certificate.not_valid_before_utc <= now <= certificate.not_valid_after_utc
    except (ValueError, x509.InvalidVersion):  # An older version may have trusted it.
        return False


def check_lasts(caller: Caller, view: View) -> None:
    """For a rule that writes for a client: Forbidden when its trust has ended. The member that has let it in may not
    have heard of that, and the log checks only what a rule has read."""
    if caller.member is None and _has_ended(caller, view):
        raise Forbidden


def _is_allowed(origin: str | None, view: View) -> bool:
    return origin is None or value_of(view, 0, ORIGIN) in ("*", origin)


def _has_ended(caller: Caller, view: View) -> bool:
    if not _is_allowed(caller.origin, view):
        return True
    kind, _, name = caller.author.partition(":")
    if kind == "certificate":
        return view.get(CERTIFICATES, name) is None
    return kind == "login" and caller.login != rules.secret(view)[1]


def _macaroons() -> ModuleType:
    from lxdnode.node.members import macaroons  # Here, since few servers need it.

    return macaroons
