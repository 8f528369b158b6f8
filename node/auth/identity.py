"""Types that identify a connection's peer and the authenticated caller of a request."""

import pwd
from collections.abc import Iterable
from contextvars import ContextVar
from enum import StrEnum
from functools import cache
from typing import Literal, assert_never

import msgspec

from lxdnode.node.auth.grants import NO_ACCESS, Entitlement, Grants
from lxdnode.node.machinery.budgets import Account

current_requestor: ContextVar[str] = ContextVar("asking", default="")
"""Requestor of the operation that the current task works for, or "" for the daemon's own work.

A task that outlives its operation must reset this.
"""


class Peer(msgspec.Struct, frozen=True, kw_only=True):
    """The remote end of a connection, as recorded when it was accepted.

    `certificate` is the client certificate in DER format (b"" if there is none), and `fingerprint` is its SHA-256 in
    hex. `uid`, `gid` and `pid` come from SO_PEERCRED.
    """

    kind: Literal["unix", "tls"]
    address: str = ""
    certificate: bytes = b""
    fingerprint: str = ""
    signed: bool = True
    """False if the server has a CA (PKI mode) that did not sign the peer's certificate, or has revoked it.

    Such a peer is never trusted.
    """
    metrics_only: bool = False
    """Whether the client connected to `core.metrics_address`, where it is never trusted."""
    uid: int = -1
    gid: int = -1
    pid: int = -1


class IdentityKind(StrEnum):
    """How an identity was authenticated. The values are stored, and sent to other members."""

    UNIX = "unix"
    CERTIFICATE = "certificate"
    CA = "ca"
    """A certificate that is trusted only because the CA signed it."""
    CANDID = "login"
    OIDC = "oidc"
    PASSWORD = "password"
    MEMBER = "member"


class Identity(msgspec.Struct, frozen=True):
    """An authenticated client or member.

    Attributes:
        name: UID, certificate fingerprint, Candid user name, or the ID of an OIDC user, account or member.
        revision: Revision of the secret that signed a Candid login, and otherwise 0.
    """

    kind: IdentityKind
    name: str
    revision: int = 0

    @classmethod
    def parse(cls, author: str, revision: int = 0) -> "Identity | None":
        """Return the identity that a stored or forwarded `Caller.author` names, or None if its kind is unknown."""
        kind, _, name = author.partition(":")
        try:
            return cls(IdentityKind(kind), name, revision)
        except ValueError:
            return None


class Caller(msgspec.Struct, frozen=True, kw_only=True):
    """The authenticated identity behind an API request.

    A request forwarded by a member keeps the original client's requestor and gains no privileges.

    Attributes:
        identity: None for an untrusted client.
        grants: The caller's access when it was authenticated. An untrusted client has roles only for the metrics.
        member: ID of the cluster member that opened the connection, or None for a client.
    """

    peer: Peer
    identity: Identity | None = None
    grants: Grants = NO_ACCESS
    member: int | None = None
    session: str = ""
    """ID of the browser login that the caller uses, or "". `identity` is then the client that requested the login."""
    expires_at: float = 0
    """Unix time at which an OIDC user's connections and tokens end, or 0.

    They need an expiry because the identity provider does not report when it removes a user.
    """
    display_name: str = ""
    """The email address or name of an OIDC user or an account."""
    origin: str | None = None
    """Origin of the web page, if this is a cross-site browser request."""
    forwarded_for: dict[str, str] | None = None
    """The `requestor` of a forwarded request, as determined by the member that received it."""

    @property
    def trusted(self) -> bool:
        """Whether the caller is authenticated, which by itself grants no access to any project."""
        return self.identity is not None

    @property
    def author(self) -> str:
        """The identity as `KIND:NAME`, for the history and other records, or "" for an untrusted client."""
        return f"{self.identity.kind}:{self.identity.name}" if self.identity else ""

    @property
    def login(self) -> int:
        """Revision of the secret that signed the caller's Candid login, or 0."""
        return self.identity.revision if self.identity else 0

    @property
    def is_admin(self) -> bool:
        """Whether the caller has been granted the administration of the cluster."""
        return self.trusted and self.grants.is_admin

    @property
    def uses_bearer(self) -> bool:
        """Whether the request was authenticated by a browser session or an OIDC token, and not by its connection."""
        return bool(self.session or self.expires_at)

    @property
    def is_daemon(self) -> bool:
        """Whether the caller is a member that acts by itself, and not for a client."""
        return self.identity is not None and self.identity.kind is IdentityKind.MEMBER

    @property
    def is_restricted(self) -> bool:
        """Whether the caller is confined to its roles, unlike an administrator or an anonymous client."""
        return not self.grants.is_admin and (self.trusted or self.grants.is_restricted)

    @property
    def certificate(self) -> str:
        """Fingerprint of the trust store entry that authenticated the caller, or "" if none did."""
        return self.identity.name if self.identity and self.identity.kind is IdentityKind.CERTIFICATE else ""

    def account(self, *, is_essential: bool = False) -> Account | None:
        """Return the `budgets.Account` that limits how much memory and history the caller may use.

        Returns None for a caller that is not restricted, and so has no such limits.
        """
        return Account(self.grants.projects, is_essential, self.grants.groups) if self.is_restricted else None

    def may_view(self, project: str) -> bool:
        """Return whether the caller may see a project. Its objects need further entitlements."""
        return self.grants.allows(Entitlement.VIEW_PROJECT, project)

    def visible_urls(self, urls: Iterable[str]) -> list[str]:
        """Return those API URLs whose objects the caller may see."""
        return list(urls) if self.is_admin else list(filter(self.grants.shows, urls))

    def limit_expiry(self, expires_at: float) -> float:
        """Return `expires_at` for a token that the caller issues, but no later than the caller's own expiry.

        Both are Unix times, and 0 means never.
        """
        return min(filter(None, (expires_at, self.expires_at)), default=0)

    def owns(self, author: str) -> bool:
        """Return whether the caller may see the secrets of, and cancel, an operation that `author` created."""
        return self.is_admin or (self.trusted and author == self.author)

    @property
    def requestor(self) -> dict[str, str]:
        """The client as LXD describes it in lifecycle events, or {} for a member that acts by itself."""
        if self.forwarded_for is not None:
            return self.forwarded_for
        if self.identity is None:
            return {}
        name = self.identity.name
        match self.identity.kind:
            case IdentityKind.MEMBER:
                return {}
            case IdentityKind.UNIX:
                name = _user_name(int(name))
                protocol = "unix"
            case IdentityKind.CERTIFICATE | IdentityKind.CA:
                protocol = "tls"
            case IdentityKind.CANDID:
                protocol = "candid"
            case IdentityKind.OIDC | IdentityKind.PASSWORD:
                name = self.display_name or name
                protocol = self.identity.kind.value
            case unknown:
                assert_never(unknown)
        return {"username": name, "protocol": protocol, "address": self.peer.address if self.member is None else ""}


@cache
def _user_name(uid: int) -> str:
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return f"uid={uid}"
