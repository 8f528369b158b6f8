"""Who is at the other end of a connection, and who asks.

Owns the two records that the listener, the trust decision and the routes share; refuses to decide anything
(`node/members/trust.py` judges, `api/access.py` asks it)."""

from contextvars import ContextVar
from typing import Literal

import msgspec

asking: ContextVar[str] = ContextVar("asking", default="")
"""For whom this task works: the author of its operation, "" for the daemon's own work. A task that outlives the
operation from which it was started sets it back."""


class Peer(msgspec.Struct, frozen=True, kw_only=True):
    """The other end of one connection, as the listener saw it once.

    `certificate` is the DER of the certificate that the client presented, b"" when it presented none, `fingerprint`
    its SHA-256 in hex. uid, gid and pid come from SO_PEERCRED."""

    kind: Literal["unix", "tls"]
    address: str = ""
    certificate: bytes = b""
    fingerprint: str = ""
    signed: bool = True
    """False in PKI mode for a certificate that the CA did not sign: it makes no trusted client (spec/security.md 5)."""
    uid: int = -1
    gid: int = -1
    pid: int = -1


class Caller(msgspec.Struct, frozen=True, kw_only=True):
    """Who asks. `author` is written into the history: `unix:UID`, `certificate:FINGERPRINT`, `login:USER`
    or `member:NUMBER`.

    `member` is the number of the member whose connection this is, None for a client. A request that a member passes
    on keeps the author of its client, and adds no rights to it (api/DESIGN.md, "Requests for other members")."""

    peer: Peer
    trusted: bool = False
    author: str = ""
    member: int | None = None
    login: int = 0
    """The revision of the secret that signs the caller's login; 0 for who has not logged in."""
    origin: str | None = None
    """That of the page of another site for which a browser asks."""
