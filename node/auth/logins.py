"""Browser logins: single-use links that are exchanged for session secrets.

Tokens and secrets have the form `ID.RANDOM`. The database has only their hashes.
"""

import hashlib
import hmac
import secrets
import time

import msgspec

from lxdnode.node.auth.identity import Caller
from lxdnode.node.auth.records import LOGINS, Login
from lxdnode.node.errors import Forbidden, Invalid, NotFound
from lxdnode.node.store import lifecycle_events
from lxdnode.node.store.schema_version import require_schema_version
from lxdnode.node.store.tables import Tx, View

LINK_LIFETIME = 3600.0
"""Seconds for which a link can be used."""
_SCHEMA_VERSION = 4
_MAX_PER_AUTHOR = 100
INVALID_LINK = 'This login link is invalid, has expired or has been used. Get a new one with "lxd-node ui"'


def new_secret(id: str = "") -> str:
    """Generate a token or a session secret, for the login `id` or a new one."""
    return f"{id or secrets.token_hex(8)}.{secrets.token_urlsafe(32)}"


def id_of(secret: str) -> str:
    """Return the ID of the login to which a token or a session secret claims to belong."""
    return secret.partition(".")[0]


def _hash(secret: str) -> str:
    return hashlib.sha256(secret.encode(errors="replace")).hexdigest()


def find(view: View, secret: str, *, is_redeemed: bool) -> Login | None:
    """Return the unexpired login that has a session secret or, unless `is_redeemed`, a link's token, or None."""
    login = view.get(LOGINS, id_of(secret))
    if login is None or login.is_redeemed != is_redeemed or login.expires_at <= time.time():
        return None
    return login if hmac.compare_digest(login.secret_hash, _hash(secret)) else None


def visible(view: View, caller: Caller) -> dict[str, Login]:
    """Return the unexpired logins that a caller may see and revoke, by ID."""
    now = time.time()
    return {id: login for id, login in view.all(LOGINS) if login.expires_at > now and caller.owns(login.author)}


def create(tx: Tx, caller: Caller, token: str, session_until: float) -> Login:
    """Record a login link for a caller, and delete the expired logins.

    Raises:
        Forbidden: The caller is itself using a login, which could then outlive its expiry and its revocation.
        Invalid: The caller has too many logins.
    """
    if caller.session or caller.author.startswith("member:"):
        raise Forbidden('A browser login cannot create another one: run "lxd-node ui"')
    require_schema_version(tx, _SCHEMA_VERSION, "Browser logins")
    now, own = time.time(), 0
    for id, other in list(tx.peek.all(LOGINS)):
        if other.expires_at <= now:
            tx.delete(LOGINS, id)
        else:
            own += other.author == caller.author
    if own >= _MAX_PER_AUTHOR:
        raise Invalid(f"You have {own} logins: revoke some first")
    login = Login(
        caller.author, _hash(token), now, min(now + LINK_LIFETIME, session_until), session_until, caller.login
    )
    tx.put(LOGINS, id_of(token), login)
    tx.event("login-created", lifecycle_events.url("logins", id_of(token)))
    return login


def redeem(tx: Tx, token: str, secret: str) -> Login:
    """Replace a link's token with a session's secret, or raise Forbidden."""
    if (login := find(tx, token, is_redeemed=False)) is None:
        raise Forbidden(INVALID_LINK)
    login = msgspec.structs.replace(login, secret_hash=_hash(secret), is_redeemed=True, expires_at=login.session_until)
    tx.put(LOGINS, id_of(token), login)
    tx.event("login-redeemed", lifecycle_events.url("logins", id_of(token)))
    return login


def revoke(tx: Tx, caller: Caller, id: str) -> None:
    """Delete a login that a caller may see, or raise NotFound."""
    login = tx.get(LOGINS, id)
    if login is None or not caller.owns(login.author):
        raise NotFound("Login not found")
    tx.delete(LOGINS, id)
    tx.event("login-deleted", lifecycle_events.url("logins", id))
