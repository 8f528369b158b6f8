"""Authenticate API callers by TLS certificate, Unix socket credentials, a browser login, OIDC or a Candid login.

For a Candid login, the client presents a macaroon issued by this server and discharged by the identity server. Only the
identity server sees passwords.

The secret that signs Candid logins is a record. It is deleted, which ends all logins, when the Candid settings change
or a member is removed. Rejected: deriving it from the cluster key, which revives logins when a setting is changed back.
"""

import datetime
import time
from collections.abc import Mapping
from functools import lru_cache
from types import ModuleType
from typing import assert_never

import msgspec
import trio
from cryptography import x509

from lxdnode.drivers.config import InvalidKey, is_true
from lxdnode.node.auth import accounts
from lxdnode.node.auth.downloads import Downloads
from lxdnode.node.auth.entitlements import operator_of
from lxdnode.node.auth.grants import ADMIN, NO_ACCESS, Entitlement, Grants
from lxdnode.node.auth.groups import grants_of
from lxdnode.node.auth.identities import display_name
from lxdnode.node.auth.identity import Caller, Identity, IdentityKind, Peer
from lxdnode.node.auth.logins import BrowserLogins, id_of, is_local, unexpired
from lxdnode.node.auth.oidc import OidcLogins
from lxdnode.node.errors import Forbidden, NodeError, Unavailable
from lxdnode.node.http import client as http_client
from lxdnode.node.http.proxies import Proxies
from lxdnode.node.records.auth import IDENTITIES, LOGINS, OIDC, PASSWORD, TLS, IdentityRecord
from lxdnode.node.records.certificates import CERTIFICATES, METRICS_CERTIFICATES, TABLES
from lxdnode.node.records.members import MEMBERS
from lxdnode.node.records.projects import names_of_ids, project_names
from lxdnode.node.settings import candid as rules
from lxdnode.node.settings.keys import METRICS_AUTHENTICATION, ORIGIN, SERVER_KEYS, TRUST_CA
from lxdnode.node.settings.oidc import CONNECTION_GRACE, ISSUER
from lxdnode.node.settings.settings import Settings, value_of
from lxdnode.node.store.store import Store
from lxdnode.node.store.tables import View
from lxdnode.raft.consensus.membership import is_removed

NOTIFIER = "lxd-cluster-notifier"
_PROTOCOL = "bakery-protocol-version"
"""Header sent by clients that want to authenticate with a Candid login."""
_KEY_FETCH_TIMEOUT = 5.0
_KEY_TTL, _FAILURE_TTL = 60.0, 5.0
"""Seconds to cache a successful and a failed key request to the identity server. Untrusted clients can trigger these.
"""


class _Info(msgspec.Struct, rename="pascal"):
    """The identity server's response to GET /discharge/info."""

    public_key: str


class CandidLogins:
    """Issues and verifies Candid logins. All members share the signing key, so a login is valid on every member."""

    def __init__(self, store: Store, settings: Settings) -> None:
        self._store = store
        self._settings = settings
        self._is_loaded = False
        self._key_lock = trio.Lock()
        self._key_cache: tuple[str, float, str | NodeError] = ("", 0.0, "")

    @property
    def server(self) -> str:
        """URL of the Candid identity server, or "" if none is configured."""
        return rules.identity_server(self._settings.get)

    @property
    def revision(self) -> int:
        """Revision of the key that signs logins. Logins signed with an earlier revision are invalid."""
        return rules.secret(self._store.view())[1]

    def applies_to(self, headers: Mapping[str, str]) -> bool:
        """Return whether a request is to be authenticated by a Candid login instead of a certificate."""
        return _PROTOCOL in headers and self.server != ""

    async def prepare(self) -> None:
        """Import the macaroon library in a thread on first use, because that takes half a second."""
        if not self._is_loaded:
            await trio.to_thread.run_sync(_macaroons)
            self._is_loaded = True

    def user(self, headers: Mapping[str, str]) -> str:
        """Return the logged-in user as NAME or NAME@DOMAIN, or "" if there is no valid login from an allowed domain."""
        secret, _revision = rules.secret(self._store.view())
        name: str = _macaroons().authenticated_user(headers, secret) if secret else ""
        domains = [domain.strip() for domain in self._settings.get("candid.domains").split(",") if domain.strip()]
        return name if not domains or name.partition("@")[2] in domains else ""

    async def challenge(self, headers: Mapping[str, str]) -> tuple[int, bytes, dict[str, str]]:
        """Return the (status, body, headers) of the response that makes a client log in with Candid.

        Raises:
            Unavailable: The identity server's public key cannot be fetched, or the settings have just changed.
        """
        if not self.revision:
            requestor = f"member:{self._store.member}"
            await self._store.transact(rules.ensure_secret, requestor=requestor, request="login")
        revision, server = self.revision, self.server
        public_key = self._settings.get("candid.api.key") or await self._key_of(server)
        secret, now = rules.secret(self._store.view())
        # Otherwise an identity server that is no longer trusted could authorize a login.
        if not secret or now != revision:
            raise Unavailable("The login configuration has just changed: try again")
        response: tuple[int, bytes, dict[str, str]] = _macaroons().discharge_required(
            headers, server, public_key, secret, self._settings.number("candid.expiry")
        )
        return response

    async def _key_of(self, server: str) -> str:
        """Return the identity server's public key. The result is cached, and concurrent callers share one request."""
        async with self._key_lock:
            cached_server, until, _answer = self._key_cache
            if cached_server != server or trio.current_time() > until:
                response = await self._fetch_key(server)
                rest = _FAILURE_TTL if isinstance(response, NodeError) else _KEY_TTL
                self._key_cache = (server, trio.current_time() + rest, response)
            response = self._key_cache[2]
        if isinstance(response, NodeError):
            raise Unavailable(
                f"Login is unavailable: cannot get the public key of the identity server {server}: {response}"
            )
        return response

    async def _fetch_key(self, server: str) -> str | NodeError:
        options = http_client.ConnectionOptions(proxies=Proxies.from_settings(self._settings.get))
        with trio.move_on_after(_KEY_FETCH_TIMEOUT):
            try:
                response = await http_client.fetch(f"{server.rstrip('/')}/discharge/info", options, limit=2**16)
                key = response.decode(_Info).public_key
                SERVER_KEYS.check("candid.api.key", key)
                return key or NodeError("the server returned an empty key")
            except InvalidKey as error:
                return NodeError(str(error))
            except NodeError as error:
                return error
        return NodeError(f"no response in {_KEY_FETCH_TIMEOUT:g} s")


class Authenticator:
    """Authenticates API requests against this member's copy of the database, without asking the leader."""

    def __init__(self, store: Store, settings: Settings, logins: CandidLogins, *, has_ca: bool) -> None:
        """`has_ca` says whether the server is in PKI mode, without which `Peer.signed` is always true."""
        self._has_ca = has_ca
        self._store = store
        self._settings = settings
        self._logins = logins
        self.browser_logins = BrowserLogins()
        self.downloads = Downloads()
        self.oidc = OidcLogins(store, settings)

    def authenticate(self, peer: Peer, headers: Mapping[str, str]) -> Caller | None:
        """Authenticate a request, returning the trusted caller or None.

        `headers` has lowercase names, and includes `origin` only for a cross-site request.
        """
        if peer.metrics_only:
            return None
        member = self.member_of(peer.fingerprint) if peer.fingerprint else 0
        if member:
            return self._caller(peer, Identity(IdentityKind.MEMBER, str(member)), member=member)
        if headers.get("user-agent") == NOTIFIER:
            return None
        if peer.kind == "unix":
            return self._caller(peer, Identity(IdentityKind.UNIX, str(peer.uid)))
        origin = headers.get("origin")
        if not _is_origin_allowed(origin, self._store.view()):
            return None  # Browsers present their client certificate for any web page.
        scheme, _, secret = headers.get("authorization", "").partition(" ")
        if scheme.lower() == "bearer" and origin is None and (caller := self._authenticate_session(peer, secret)):
            return caller
        if (token := self.oidc.token_of(headers)) is not None:
            return self._authenticate_token(peer, token, origin)
        if self._logins.applies_to(headers):
            identity = Identity(IdentityKind.CANDID, self._logins.user(headers), self._logins.revision)
            return self._caller(peer, identity, origin=origin) if identity.name else None
        caller = self._caller(peer, Identity(IdentityKind.CERTIFICATE, peer.fingerprint), origin=origin)
        if caller and is_valid(peer):
            return caller
        if self._is_trusted_by_ca(peer):
            return self._caller(peer, Identity(IdentityKind.CA, peer.fingerprint), origin=origin)
        return None

    def _caller(
        self,
        peer: Peer,
        identity: Identity | None,
        *,
        member: int | None = None,
        origin: str | None = None,
        session: str = "",
    ) -> Caller | None:
        if (granted := grants(self._store.view(), identity)) is None:
            return None
        return Caller(peer=peer, identity=identity, grants=granted, member=member, origin=origin, session=session)

    def forwarded_grants(self, identity: Identity | None, projects: frozenset[str] | None) -> Grants:
        """Return the access rights of a client whose request another member has forwarded to this member.

        The caller must then confirm with `is_still_trusted` that the client has not been revoked.

        Args:
            projects: The projects to which the forwarding member confines the client, or None if it names none.
        """
        if projects is None:
            return ADMIN if identity else NO_ACCESS
        own = grants(self._store.view(), identity)
        return own.within(projects) if own and own.is_restricted and projects <= own.projects else operator_of(projects)

    def _authenticate_session(self, peer: Peer, secret: str) -> Caller | None:
        view = self._store.view()
        if (login := self.browser_logins.find(view, secret, is_redeemed=True)) is None:
            return None
        caller = self._caller(peer, Identity.parse(login.author, login.candid_revision), session=id_of(secret))
        if caller is None or _is_caller_revoked(caller, view):
            return None
        if caller.identity and (account := view.get(IDENTITIES, caller.identity.name, PASSWORD)):
            return msgspec.structs.replace(caller, display_name=account.name)
        return self._as_oidc_user(caller, login.session_until)

    def _authenticate_token(self, peer: Peer, token: str, origin: str | None) -> Caller | None:
        if (verified := self.oidc.verified(token)) is None:
            return None
        caller = self._caller(peer, Identity(IdentityKind.OIDC, verified.user.id), origin=origin)
        return caller and self._as_oidc_user(caller, verified.expires_at + self._settings.number(CONNECTION_GRACE))

    def _as_oidc_user(self, caller: Caller, expires_at: float) -> Caller:
        """Add the name and the expiry to a caller if it is an OIDC user."""
        if (user := _oidc_user(caller, self._store.view())) is None:
            return caller
        self.browser_logins.add_expiry(expires_at)
        return msgspec.structs.replace(caller, display_name=display_name(user), expires_at=expires_at)

    def _is_trusted_by_ca(self, peer: Peer) -> bool:
        """Return whether `core.trust_ca_certificates` admits a peer. Removed members have a CA's certificate too."""
        if not self._has_ca or not _ca_grants_access(self._store.view(), peer.fingerprint):
            return False
        return is_valid(peer) and not self.former_member_of(peer.fingerprint)

    def may_read_metrics(self, peer: Peer, headers: Mapping[str, str]) -> bool:
        """Return whether a client that is otherwise untrusted may read the metrics."""
        if not self._settings.flag(METRICS_AUTHENTICATION):
            return True
        view = self._store.view()
        if _tls_identity(view, peer.fingerprint).blocked:
            return False
        is_known = any(view.get(table, peer.fingerprint) for table in TABLES.values())
        return is_known and is_valid(peer) and _is_origin_allowed(headers.get("origin"), view)

    def metrics_grants(self, peer: Peer) -> Grants:
        """Return the access rights that decide which metrics a client sees, if it is trusted only to read metrics."""
        is_open = not self._settings.flag(METRICS_AUTHENTICATION)
        view = self._store.view()
        projects = None if is_open else metrics_projects(view, _certificate_grants(view, peer.fingerprint))
        return ADMIN if projects is None else operator_of(projects)

    def is_still_trusted(self, caller: Caller) -> bool:
        """Return whether the caller of a running websocket or operation still has all the access that it had.

        The expiry of a Candid login or a certificate is ignored, because it would interrupt long-running shells. The
        expiry of a browser login counts, because an expired login could no longer be revoked. `Caller.expires_at`
        counts too.
        """
        if self._has_lost_membership(caller):  # That member could have claimed any requestor.
            return False
        if 0 < caller.expires_at <= time.time():
            return False
        # Only the member to which a browser is connected knows its local login, and its latest activity.
        is_browser = caller.session and caller.member is None
        if is_browser and self.browser_logins.get(self._store.view(), caller.session) is None:
            return False
        if caller.is_daemon:
            return self.member_of(caller.peer.fingerprint) != 0
        return not _is_caller_revoked(caller, self._store.view())

    def may_proceed(self, caller: Caller) -> bool:
        """Return whether a caller is still trusted after waiting for a concurrency slot or for the request body.

        For a forwarded request only the forwarding member is checked, because this member may not know the client yet.
        """
        return self.is_still_trusted(caller) if caller.member is None else not self._has_lost_membership(caller)

    def _has_lost_membership(self, caller: Caller) -> bool:
        """Return whether a request came from a member that is no longer trusted.

        That applies if the member was removed, has since replaced the key it used (which a removed server may also
        know), or belongs to a cluster that this server has left.
        """
        if caller.member is None:
            return False
        if self._store.view().get(MEMBERS, str(caller.member)) is None:
            return True
        has_old_key = self.is_key_revoked(caller.member, caller.peer.fingerprint)
        return has_old_key or is_removed(self._store.log.state, caller.member)

    def is_key_revoked(self, number: int, fingerprint: str) -> bool:
        """Return whether a key fingerprint is no longer listed in the given member's record."""
        member = self._store.view().get(MEMBERS, str(number))
        return member is not None and fingerprint not in (member.fingerprint, member.next_fingerprint)

    def member_of(self, fingerprint: str) -> int:
        """Return the ID of the member that owns a key fingerprint, including joining members.

        Returns 0 for an unknown key, and for a member that is removed or that peers report as removed.
        """
        for _id, member in self._store.view().all(MEMBERS):
            if fingerprint in (member.fingerprint, member.next_fingerprint) and member.phase != "removed":
                return 0 if self._store.log.is_reported_removed(member.number) else member.number
        return 0

    def reported_member_of(self, fingerprint: str) -> int:
        """Return the member ID that peers report for a key fingerprint not yet in the local database, or 0.

        This identifies a member that joined while this member was offline. Such a peer may open only a Raft connection.
        Always 0 while there is a leader, which will replicate the member record.
        """
        log = self._store.log
        number = log.reported_key_owner(fingerprint) if log.status().leader is None else 0
        return number if self._store.view().get(MEMBERS, str(number)) is None else 0

    async def wait_until_unconfirmed(self, fingerprint: str, number: int) -> None:
        """Wait until peers no longer report a key as belonging to member `number`.

        Waits forever once the database confirms the key. The reporting peer may have been removed and have invented the
        ID, which would never be marked as removed.
        """
        log = self._store.log
        await log.wait_until(
            lambda: self.member_of(fingerprint) == number or log.reported_key_owner(fingerprint) != number
        )
        if self.member_of(fingerprint) == number:
            await trio.sleep_forever()

    def former_member_of(self, fingerprint: str) -> int:
        """Return the highest ID of a removed member that owned a key fingerprint, or 0."""
        removed = (member for _id, member in self._store.view().all(MEMBERS) if member.phase == "removed")
        return max((member.number for member in removed if member.fingerprint == fingerprint), default=0)

    def is_client(self, peer: Peer) -> bool:
        """Return whether a peer's certificate is trusted with full access and currently valid."""
        granted = grants(self._store.view(), Identity(IdentityKind.CERTIFICATE, peer.fingerprint))
        return granted is not None and granted.is_admin and is_valid(peer)


def is_valid(peer: Peer) -> bool:
    """Return whether a peer's certificate is within its validity period and, in PKI mode, signed by the CA."""
    period = _validity_period(peer.certificate) if peer.signed else None
    return period is not None and period[0] <= datetime.datetime.now(datetime.UTC) <= period[1]


@lru_cache(maxsize=64)
def _validity_period(der: bytes) -> tuple[datetime.datetime, datetime.datetime] | None:
    """Return when a certificate is valid, or None if it is malformed. Cached, because every request needs it."""
    try:
        certificate = x509.load_der_x509_certificate(der)
        return certificate.not_valid_before_utc, certificate.not_valid_after_utc
    except (ValueError, x509.InvalidVersion):  # OpenSSL accepts some certificates that this parser rejects.
        return None


def check_still_trusted(caller: Caller, view: View) -> None:
    """Check inside a transaction that the client is still trusted.

    The member that authenticated the client may not have seen a revocation yet. Reading the trust records here makes
    the transaction conflict with one.

    Raises:
        Forbidden: The client's trust has been revoked.
    """
    if caller.member is None and _is_caller_revoked(caller, view):
        raise Forbidden


def _is_origin_allowed(origin: str | None, view: View) -> bool:
    return origin is None or value_of(view, 0, ORIGIN) in ("*", origin)


def _ca_grants_access(view: View, fingerprint: str) -> bool:
    """Return whether the CA's signature alone gives a certificate full access. A narrower trust store entry wins."""
    if not is_true(value_of(view, 0, TRUST_CA)) or view.get(METRICS_CERTIFICATES, fingerprint) is not None:
        return False
    record = view.get(CERTIFICATES, fingerprint)
    return record is None or not (record.restricted or _tls_identity(view, fingerprint).blocked)


def _tls_identity(view: View, fingerprint: str) -> IdentityRecord:
    return view.get(IDENTITIES, fingerprint, TLS) or IdentityRecord()


def _certificate_grants(view: View, fingerprint: str) -> Grants:
    record = view.get(CERTIFICATES, fingerprint) or view.get(METRICS_CERTIFICATES, fingerprint)
    if record is None:
        return operator_of(frozenset())
    if not record.restricted:
        return ADMIN
    projects = frozenset(names_of_ids(view, record.projects))
    return operator_of(projects, grants_of(view, _tls_identity(view, fingerprint)))


def metrics_projects(view: View, granted: Grants) -> frozenset[str] | None:
    """Return the projects whose metrics a client with the rights `granted` may read.

    Returns None if the client may read all metrics, including those of the member itself.
    """
    if granted.allows(Entitlement.VIEW_SERVER_METRICS):
        return None
    return frozenset(name for name in project_names(view) if granted.allows(Entitlement.VIEW_METRICS, name))


def grants(view: View, identity: Identity | None) -> Grants | None:
    """Return what an identity may do now, or None if it is unknown or revoked.

    Requests, browser logins, tokens, forwarding and revocation all ask this function. A member's key is checked with
    its connection.
    """
    if identity is None:
        return None
    match identity.kind:
        case IdentityKind.UNIX | IdentityKind.MEMBER:
            return ADMIN
        case IdentityKind.CERTIFICATE:
            is_trusted = view.get(CERTIFICATES, identity.name) and not _tls_identity(view, identity.name).blocked
            return _certificate_grants(view, identity.name) if is_trusted else None
        case IdentityKind.CA:
            return ADMIN if _ca_grants_access(view, identity.name) else None
        case IdentityKind.CANDID:
            return ADMIN if identity.revision == rules.secret(view)[1] else None
        case IdentityKind.OIDC:
            user = view.get(IDENTITIES, identity.name, OIDC)
            if user is None or user.blocked or user.issuer != value_of(view, 0, ISSUER):
                return None
            return grants_of(view, user)
        case IdentityKind.PASSWORD:
            return accounts.grants(view, identity.name)
        case unknown:
            assert_never(unknown)


def _oidc_user(caller: Caller, view: View) -> IdentityRecord | None:
    identity = caller.identity
    return view.get(IDENTITIES, identity.name, OIDC) if identity and identity.kind is IdentityKind.OIDC else None


def _is_caller_revoked(caller: Caller, view: View) -> bool:
    if caller.session and not is_local(caller.session) and not unexpired(view.get(LOGINS, caller.session)):
        return True
    if not _is_origin_allowed(caller.origin, view):
        return True
    return caller.trusted and is_revoked(view, caller.identity, caller.grants)


def is_revoked(view: View, identity: Identity | None, held: Grants) -> bool:
    """Return whether an identity is no longer trusted, or has lost any of its earlier access rights `held`."""
    current = grants(view, identity)
    return current is None or not current.covers(held, view)


def _macaroons() -> ModuleType:
    from lxdnode.node.auth import macaroons  # Its library is heavy, and few servers need it.

    return macaroons
