"""Turn a password or an invitation into a browser's session."""

import time
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import NamedTuple, TypeVar

import msgspec
import structlog
import trio

from lxdnode.node.auth import accounts, logins, throttle, trust
from lxdnode.node.auth.entitlements import ENTITLEMENTS, SERVER
from lxdnode.node.auth.identity import Identity
from lxdnode.node.errors import Forbidden
from lxdnode.node.records.auth import CREDENTIALS, IDENTITIES, PASSWORD, Credentials, IdentityRecord, Login
from lxdnode.node.records.lifecycle_events import attributed_to
from lxdnode.node.settings.keys import LOGIN_EXPIRY
from lxdnode.node.settings.settings import value_of
from lxdnode.node.store.store import Store
from lxdnode.node.store.tables import Tx, View

T = TypeVar("T")
logger = structlog.get_logger(__name__)
_CONCURRENT_HASHES = 2
_KNOWN_SOURCES = 20
_REFUSED = "The name, password or code is wrong, or the code has been used. An administrator can reset your account"
_INVALID_INVITATION = "This invitation is invalid, has expired or has been used. Ask an administrator for a new one"


class Attempt(NamedTuple):
    """What a person has entered, and from where.

    Attributes:
        totp_key: A new second factor, for which `code` is the proof, or "".
        address: The client's address, for the history.
        source: The network that the client controls: its IPv4 address, or its IPv6 prefix.
        browser: A random value that the browser keeps, or "". It gives no access, but tells the browser from others.
    """

    password: str
    code: str
    totp_key: str
    address: str
    source: str
    browser: str

    @property
    def sources(self) -> list[str]:
        """The attempt's entries in `Credentials.sources`, the most specific first."""
        return [logins.hash_of(self.browser), self.source] if self.browser else [self.source]


class SecondFactorNeeded(Forbidden):
    """The password is right, but the account must first get a second factor."""

    def __init__(self) -> None:
        super().__init__("This account needs a second factor: add a key to an authenticator app, and enter its code")


def invited(view: View, token: str) -> IdentityRecord:
    """Return the account of an invitation. Raises Forbidden, also if its author could no longer issue it."""
    invitation = accounts.invitation_of(view, token)
    record = view.get(IDENTITIES, logins.id_of(token), PASSWORD)
    held = invitation and trust.grants(view, Identity.parse(invitation.author, invitation.candid_revision))
    may_invite = held and all(map(held.allows, ENTITLEMENTS[SERVER]["permission_manager"].actions))
    if record is None or record.blocked or not may_invite:
        raise Forbidden(_INVALID_INVITATION)
    return record


class PasswordLogins:
    """The logins with a password on this member. Methods return a new session's secret and record."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._throttle = throttle.Throttle()
        self._hashing = trio.CapacityLimiter(_CONCURRENT_HASHES)

    async def log_in(self, name: str, attempt: Attempt) -> tuple[str, Login]:
        """Verify a password and a code.

        Raises:
            Forbidden: Something is wrong. The message does not tell what, nor the time whether the account exists.
            SecondFactorNeeded: Repeat the attempt with a `totp_key`.
            OverBudget: It comes too soon after failed ones.
            Unavailable: There is no quorum, without which a code could be used on several members.
        """
        name = name.strip().lower()[:100]
        view = self._store.view()
        id = accounts.find(view, name) or ""
        known = view.get(CREDENTIALS, id) or Credentials()
        account = logins.hash_of(f"{known.password_hash} {name}")  # A new password starts without waits.
        source = next((source for source in attempt.sources if source in known.sources), attempt.source)
        counters = throttle.counters_of(account, source, known.sources)
        codes = [throttle.code_counter(account)]
        self._throttle.check([*counters, *codes], trio.current_time())
        self._throttle.add(counters, trio.current_time())
        password = attempt.password[: accounts.MAX_PASSWORD_LENGTH + 1]
        secret = logins.new_secret()
        try:
            if not await self._hash(lambda: accounts.is_password(password, known.password_hash)):
                raise Forbidden(_REFUSED)
            self._throttle.check(codes, trio.current_time())
            self._throttle.add(codes, trio.current_time())
            with _acting_as(id, name, attempt):
                login = await self._transact(id, lambda tx: _log_in(tx, id, known.password_hash, attempt, secret))
        except Forbidden as error:
            if isinstance(error, SecondFactorNeeded):
                self._throttle.forgive([*counters, *codes])
            else:  # An unknown name may be a password that was typed into the wrong field.
                logger.warning("login refused", account=name if id else "", address=attempt.address)
            raise
        self._throttle.forgive([*counters, *codes])
        return secret, login

    async def accept(self, token: str, attempt: Attempt) -> tuple[str, Login]:
        """Use an invitation to set a password and optionally a second factor.

        Raises:
            Forbidden: The invitation is not valid, or the account needs a second factor.
            Invalid: The password is weak, or the code is wrong. The invitation can be used again.
        """
        id = logins.id_of(token)
        name = invited(self._store.view(), token).name
        accounts.check_new_password(attempt.password, name)
        password_hash = await self._hash(lambda: accounts.hash_password(attempt.password))
        secret = logins.new_secret()

        def write(tx: Tx) -> Login:
            credentials = _enrolled(tx, id, invited(tx, token), Credentials(password_hash=password_hash), attempt)
            return _start_session(tx, id, credentials, attempt, secret)

        with _acting_as(id, name, attempt):
            return secret, await self._transact(id, write)

    async def _hash(self, work: Callable[[], T]) -> T:
        return await trio.to_thread.run_sync(work, limiter=self._hashing)

    async def _transact(self, id: str, func: Callable[[Tx], Login]) -> Login:
        return await self._store.transact(func, requestor=accounts.author_of(id), request="login")


def _acting_as(id: str, name: str, attempt: Attempt) -> AbstractContextManager[None]:
    return attributed_to(accounts.author_of(id), {"username": name, "protocol": PASSWORD, "address": attempt.address})


def _log_in(tx: Tx, id: str, verified_hash: str, attempt: Attempt, secret: str) -> Login:
    record = tx.get(IDENTITIES, id, PASSWORD)
    credentials = tx.get(CREDENTIALS, id)
    if record is None or record.blocked or credentials is None or credentials.password_hash != verified_hash:
        raise Forbidden(_REFUSED)
    if not credentials.totp_key:
        return _start_session(tx, id, _enrolled(tx, id, record, credentials, attempt), attempt, secret)
    step = accounts.step_of(credentials.totp_key, attempt.code, time.time())
    if step <= credentials.last_step:
        raise Forbidden(_REFUSED)
    return _start_session(tx, id, msgspec.structs.replace(credentials, last_step=step), attempt, secret)


def _enrolled(tx: Tx, id: str, record: IdentityRecord, credentials: Credentials, attempt: Attempt) -> Credentials:
    """Return credentials that have no second factor yet with that of an attempt, if it has one."""
    if attempt.totp_key:
        logins.revoke_all(tx, accounts.author_of(id))  # The password alone has opened those sessions.
        return accounts.with_second_factor(credentials, attempt.totp_key, attempt.code)
    if accounts.needs_second_factor(tx, record):
        raise SecondFactorNeeded
    return credentials


def _start_session(tx: Tx, id: str, credentials: Credentials, attempt: Attempt, secret: str) -> Login:
    sources = list(dict.fromkeys([*attempt.sources, *credentials.sources]))
    tx.put(CREDENTIALS, id, msgspec.structs.replace(credentials, sources=sources[:_KNOWN_SOURCES]))
    until = time.time() + 3600 * int(value_of(tx, 0, LOGIN_EXPIRY))
    login = logins.new_session(accounts.author_of(id), secret, until)
    logins.add_session(tx, logins.id_of(secret), login)
    return login
