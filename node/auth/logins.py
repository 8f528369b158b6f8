"""Browser logins: single-use links that are exchanged for sessions, and the sessions of OIDC users and accounts.

Tokens and secrets have the form `ID.RANDOM`, and only their hashes are kept. The hashes are normally in the database. A
local login, which is made without quorum, is kept in the memory of one daemon instead.

A session ends when its user has been idle. The web UI reports the user's input, because the server cannot tell the
user's requests from the requests that keep a page current. Each member remembers the reports that it has received, so
that sessions last without quorum. A member writes a report to the database only every few minutes.
"""

import hashlib
import hmac
import math
import re
import secrets
import time

import msgspec
import trio

from lxdnode.node.auth.identity import Caller, IdentityKind
from lxdnode.node.errors import Forbidden, Invalid, NotFound
from lxdnode.node.records import lifecycle_events
from lxdnode.node.records.auth import CREDENTIALS, LOGINS, Login
from lxdnode.node.settings.keys import LOGIN_IDLE
from lxdnode.node.settings.settings import value_of
from lxdnode.node.store.tables import Tx, View

LINK_LIFETIME = 3600.0
"""Seconds for which a login link can be used."""
_MAX_PER_AUTHOR = 100
_MAX_IDLE_LAG = 120.0
"""Seconds by which `Login.idle_at` in the database may be behind what a member knows."""
_LOCAL = "local-"
_SECRET = re.compile(rf"({_LOCAL})?[0-9a-f]{{16}}\.[\w-]+")
ENDED = "This login has ended: log in again"
INVALID_LINK = 'This login link is invalid, has expired or has been used. Get a new one with "lxd-node ui"'


def new_secret(id: str = "") -> str:
    """Generate a token or a session secret, for the login `id` or a new one."""
    return f"{id or secrets.token_hex(8)}.{secrets.token_urlsafe(32)}"


def is_secret(text: str) -> bool:
    """Return whether a bearer token has the form of a session secret."""
    return bool(_SECRET.fullmatch(text))


def id_of(secret: str) -> str:
    """Return the ID of the login to which a token or a session secret claims to belong."""
    return secret.partition(".")[0]


def is_local(id: str) -> bool:
    """Return whether a login ID belongs to a login that was made without quorum, and is kept in one daemon's memory."""
    return id.startswith(_LOCAL)


def hash_of(secret: str) -> str:
    """Return the hash to store for a random token or secret."""
    return hashlib.sha256(secret.encode(errors="replace")).hexdigest()


def unexpired(login: Login | None) -> Login | None:
    """Return `login` if it is still valid, or None if it is None or has expired."""
    return login if login is not None and login.expires_at > time.time() else None


def _is_usable(login: Login) -> bool:
    """Return whether a login is unexpired, or can still be renewed. It may have become idle a moment ago."""
    if 0 < login.idle_at <= time.time() - _MAX_IDLE_LAG:
        return False
    return (login.session_until if login.refresh_token else login.expires_at) > time.time()


def renewable(view: View, secret: str) -> Login:
    """Return the OIDC session that `secret` belongs to. Raises Forbidden if the session can no longer be renewed."""
    login = view.get(LOGINS, id_of(secret))
    if login and login.refresh_token and _is_usable(login) and hmac.compare_digest(login.secret_hash, hash_of(secret)):
        return login
    raise Forbidden(ENDED)


def idle_deadline(view: View) -> float:
    """Return the time at which a session that is active now would end for being idle (`Login.idle_at`)."""
    minutes = int(value_of(view, 0, LOGIN_IDLE))
    return time.time() + 60 * minutes if minutes else 0


def new_session(view: View, author: str, secret: str, session_until: float, address: str) -> Login:
    """Return the record of a browser session that begins with a password or single sign-on, not with a link."""
    return Login(
        author,
        hash_of(secret),
        time.time(),
        session_until,
        session_until,
        is_redeemed=True,
        idle_at=idle_deadline(view),
        address=address,
    )


def _matching(login: Login | None, secret: str, is_redeemed: bool) -> Login | None:
    if login is None or not unexpired(login) or login.is_redeemed != is_redeemed:
        return None
    return login if hmac.compare_digest(login.secret_hash, hash_of(secret)) else None


def _link(caller: Caller, token: str, session_until: float) -> Login:
    now = time.time()
    return Login(
        caller.author, hash_of(token), now, min(now + LINK_LIFETIME, session_until), session_until, caller.login
    )


def _redeemed(view: View, link: Login | None, token: str, secret: str) -> Login:
    if (link := _matching(link, token, is_redeemed=False)) is None:
        raise Forbidden(INVALID_LINK)
    return msgspec.structs.replace(
        link, secret_hash=hash_of(secret), is_redeemed=True, expires_at=link.session_until, idle_at=idle_deadline(view)
    )


class BrowserLogins:
    """Looks up browser logins, both in the database and among the local logins that this daemon keeps in memory."""

    def __init__(self) -> None:
        self._local: dict[str, Login] = {}
        self._expiries: set[float] = set()
        self._idle_at: dict[str, float] = {}
        """By the ID of a session, its `Login.idle_at` after the last activity that was reported to this member."""
        self.changed = trio.Event()
        """Set and replaced when a local login changes, or an expiry is added."""

    def get(self, view: View, id: str) -> Login | None:
        """Return the login with an ID, or None if it has expired or is idle."""
        login = unexpired(self._local.get(id) if is_local(id) else view.get(LOGINS, id))
        return login and self._unless_idle(id, login)

    def _unless_idle(self, id: str, login: Login) -> Login | None:
        """Return a login with the latest `idle_at` that this member knows, or None if that time has passed."""
        if not login.idle_at:
            return login
        idle_at = max(login.idle_at, self._idle_at.get(id, 0))
        return None if idle_at <= time.time() else msgspec.structs.replace(login, idle_at=idle_at)

    def note_activity(self, view: View, id: str) -> bool:
        """Postpone a session's idle timeout in this member's memory, because its user has been active.

        Returns whether the caller should also write the activity to the database with `record_activity`.
        """
        known = self.all(view)
        deadline = idle_deadline(view)
        self._idle_at = {other: at for other, at in self._idle_at.items() if other in known}
        if id not in known:
            return False
        self._idle_at[id] = deadline
        if is_local(id):
            self._set(id, msgspec.structs.replace(known[id], idle_at=deadline))
        recorded = view.get(LOGINS, id)
        return recorded is not None and abs(recorded.idle_at - deadline) >= _MAX_IDLE_LAG

    def find(self, view: View, secret: str, *, is_redeemed: bool) -> Login | None:
        """Return the unexpired login that has `secret`, or None.

        `secret` is a session's secret if `is_redeemed` is true, and otherwise the token of a login link.
        """
        return _matching(self.get(view, id_of(secret)), secret, is_redeemed)

    def all(self, view: View) -> dict[str, Login]:
        """Return the unexpired and the renewable logins by ID, without those that are idle."""
        active = ((id, self._unless_idle(id, login)) for id, login in (*view.all(LOGINS), *self._local.items()))
        return {id: login for id, login in active if login and _is_usable(login)}

    def add_expiry(self, expires_at: float) -> None:
        """Register the Unix time at which an OIDC user's access ends, so that `seconds_to_next_expiry` considers it."""
        if expires_at and expires_at not in self._expiries:
            self._expiries.add(expires_at)
            self._notify()

    def seconds_to_next_expiry(self, view: View) -> float:
        """Return the time until the next login or caller expires, which is infinite if there is none."""
        now = time.time()
        self._expiries = {expiry for expiry in self._expiries if expiry > now}
        of_logins = (at for login in self.all(view).values() for at in (login.expires_at, login.idle_at) if at > now)
        return min((*self._expiries, *of_logins), default=math.inf) - now

    def create_local(self, caller: Caller, session_until: float) -> tuple[str, Login]:
        """Create a login link that is kept only in this daemon's memory, and so works without quorum.

        Returns the link's token and its record.
        """
        token = new_secret(_LOCAL + secrets.token_hex(8))
        self._set(id_of(token), login := _link(caller, token, session_until))
        return token, login

    def redeem_local(self, view: View, token: str, secret: str) -> Login:
        """Exchange the token of an in-memory login link for a session with `secret`, or raise Forbidden."""
        self._set(id_of(token), login := _redeemed(view, self._local.get(id_of(token)), token, secret))
        return login

    def revoke_local(self, caller: Caller, id: str) -> None:
        """Delete a login from this daemon's memory. Raises NotFound if there is none that the caller may see."""
        _check_visible(self._local.get(id), caller)
        self._set(id, None)

    def _set(self, id: str, login: Login | None) -> None:
        self._local = {
            key: kept for key, candidate in (self._local | {id: login}).items() if (kept := unexpired(candidate))
        }
        self._notify()

    def _notify(self) -> None:
        self.changed.set()
        self.changed = trio.Event()


def create(tx: Tx, caller: Caller, token: str, session_until: float) -> Login:
    """Record a login link for a caller, and delete the expired logins.

    Raises:
        Invalid: The caller has too many logins.
    """
    own = len(_prune(tx, caller.author))
    if own >= _MAX_PER_AUTHOR:
        raise Invalid(f'Cannot create a login: you already have {own}. Revoke some with "lxd-node ui revoke"')
    tx.put(LOGINS, id_of(token), login := _link(caller, token, session_until))
    tx.event("login-created", lifecycle_events.url("logins", id_of(token)))
    return login


def add_session(tx: Tx, id: str, login: Login) -> None:
    """Record a session. If the user has too many sessions, the oldest is deleted.

    The new session is not refused, because the user could not revoke any session without logging in first.
    """
    own = _prune(tx, login.author)
    if len(own) >= _MAX_PER_AUTHOR:
        delete(tx, min(own, key=lambda other: own[other].created_at))
    tx.put(LOGINS, id, login)
    tx.event("login-created", lifecycle_events.url("logins", id))


def _prune(tx: Tx, author: str) -> dict[str, Login]:
    """Delete the expired logins, and return the others of one requestor by ID."""
    own = {}
    for id, login in list(tx.peek.all(LOGINS)):
        if not _is_usable(login):
            tx.delete(LOGINS, id)
        elif login.author == author:
            own[id] = login
    return own


def redeem(tx: Tx, token: str, secret: str) -> Login:
    """Exchange the token of a login link for a browser session with `secret`, or raise Forbidden."""
    tx.put(LOGINS, id_of(token), login := _redeemed(tx, tx.get(LOGINS, id_of(token)), token, secret))
    tx.event("login-redeemed", lifecycle_events.url("logins", id_of(token)))
    return login


def record_activity(tx: Tx, id: str) -> None:
    """Postpone a session's idle timeout in the database, and thus on all members."""
    if login := tx.get(LOGINS, id):
        tx.is_routine = True
        tx.put(LOGINS, id, msgspec.structs.replace(login, idle_at=idle_deadline(tx)))


def revoke_others(tx: Tx, caller: Caller) -> None:
    """Delete the logins of a caller's identity, except for the login that the caller uses."""
    for id, login in list(tx.all(LOGINS)):
        if login.author == caller.author and id != caller.session:
            tx.delete(LOGINS, id)


def _check_visible(login: Login | None, caller: Caller) -> None:
    if login is None or not caller.owns(login.author):
        raise NotFound("Login not found")


def revoke(tx: Tx, caller: Caller, id: str) -> None:
    """Delete a login that a caller may see, or raise NotFound."""
    _check_visible(tx.get(LOGINS, id), caller)
    delete(tx, id)


def delete(tx: Tx, id: str) -> None:
    """Delete a login."""
    tx.delete(LOGINS, id)
    tx.event("login-deleted", lifecycle_events.url("logins", id))


def revoke_single_sign_on(tx: Tx) -> None:
    """Delete the sessions of all OIDC users."""
    for id, login in list(tx.all(LOGINS)):
        if login.author.startswith(f"{IdentityKind.OIDC}:"):
            tx.delete(LOGINS, id)


def revoke_all(tx: Tx, author: str = "") -> None:
    """Delete all logins and invitations, or only those of `author`. They stay invalid if `author` is trusted again."""
    for id, login in list(tx.all(LOGINS)):
        if author in ("", login.author):
            tx.delete(LOGINS, id)
    revoke_invitations(tx, author)


def revoke_invitations(tx: Tx, author: str = "") -> None:
    """Delete all unused invitations to accounts, or those that one requestor has issued. The accounts stay."""
    for id, credentials in list(tx.all(CREDENTIALS)):
        if credentials.invitation and author in ("", credentials.invitation.author):
            tx.put(CREDENTIALS, id, msgspec.structs.replace(credentials, invitation=None))
