"""Types that identify a connection's peer and the authenticated caller of a request."""

import pwd
from collections.abc import Iterable
from contextvars import ContextVar
from functools import cache
from typing import Literal

import msgspec

from lxdnode.node.budgets import Account
from lxdnode.node.projects.records import project_of_url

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
    """False in PKI mode if the CA did not sign the certificate or has revoked it. It is then never trusted."""
    metrics_only: bool = False
    """Whether the client connected to `core.metrics_address`, where it is never trusted."""
    uid: int = -1
    gid: int = -1
    pid: int = -1


class Caller(msgspec.Struct, frozen=True, kw_only=True):
    """The authenticated identity behind an API request.

    A request forwarded by a member keeps the original client's requestor and gains no privileges.

    Attributes:
        author: Requestor for the history: `unix:UID`, `certificate:FINGERPRINT`, `login:USER`, `member:NUMBER`, or
            `ca:FINGERPRINT` for a certificate that is trusted only because the CA signed it.
        member: ID of the cluster member that opened the connection, or None for a client.
    """

    peer: Peer
    trusted: bool = False
    author: str = ""
    member: int | None = None
    login: int = 0
    """Revision of the secret that signed the caller's Candid login, or 0 if the caller has not logged in."""
    session: str = ""
    """ID of the browser login that the caller uses, or "". `author` is then the client that requested the login."""
    origin: str | None = None
    """Origin of the web page, if this is a cross-site browser request."""
    forwarded_for: dict[str, str] | None = None
    """The `requestor` of a forwarded request, as determined by the member that received it."""
    projects: frozenset[str] | None = None
    """Names of the projects that the caller's certificate is restricted to, or None if it is not restricted."""

    @property
    def is_admin(self) -> bool:
        """Whether the caller has full access: it is trusted and not restricted to projects."""
        return self.trusted and self.projects is None

    @property
    def certificate(self) -> str:
        """Fingerprint of the trust store entry that authenticated the caller, or "" if none did."""
        kind, _, name = self.author.partition(":")
        return name if kind == "certificate" else ""

    def account(self, *, is_essential: bool = False) -> Account | None:
        """Return the account whose budgets the caller uses, or None if it is not restricted."""
        return None if self.projects is None else Account(self.projects, is_essential)

    def may_access(self, project: str) -> bool:
        """Return whether the caller's restriction, if it has one, includes a project."""
        return self.projects is None or project in self.projects

    def visible_urls(self, urls: Iterable[str]) -> list[str]:
        """Return those API URLs whose objects are in a project that the caller may access."""
        return [url for url in urls if self.projects is None or project_of_url(url) in self.projects]

    def owns(self, author: str) -> bool:
        """Return whether the caller may see the secrets of, and cancel, an operation that `author` created."""
        return self.projects is None or author == self.author

    @property
    def requestor(self) -> dict[str, str]:
        """The client as LXD describes it in lifecycle events, or {} for a member that acts by itself."""
        if self.forwarded_for is not None:
            return self.forwarded_for
        kind, _, name = self.author.partition(":")
        if kind not in _PROTOCOLS:
            return {}
        return {
            "username": _user_name(int(name)) if kind == "unix" else name,
            "protocol": _PROTOCOLS[kind],
            "address": self.peer.address if self.member is None else "",  # Older members do not forward it.
        }


_PROTOCOLS = {"unix": "unix", "certificate": "tls", "ca": "tls", "login": "candid"}
"""LXD's name of the authentication protocol, by the prefix of `Caller.author`."""


@cache
def _user_name(uid: int) -> str:
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return f"uid={uid}"
