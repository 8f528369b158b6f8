"""Turn a password or an invitation into a browser's session, and let that session change its credentials."""

import time
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from typing import NamedTuple, TypeVar
from weakref import WeakValueDictionary

import msgspec
import structlog
import trio

from lxdnode.node.auth import accounts, logins, password_strength, throttle, trust
from lxdnode.node.auth.entitlements import ENTITLEMENTS, SERVER
from lxdnode.node.auth.identity import Caller, Identity, IdentityKind
from lxdnode.node.errors import Forbidden, Invalid, Unavailable
from lxdnode.node.records.auth import CREDENTIALS, IDENTITIES, LOGINS, PASSWORD, Credentials, IdentityRecord, Login
from lxdnode.node.records.lifecycle_events import attributed_to
from lxdnode.node.settings.keys import LOGIN_EXPIRY
from lxdnode.node.settings.settings import value_of
from lxdnode.node.store.store import Store
from lxdnode.node.store.tables import Tx, View

T = TypeVar("T")
logger = structlog.get_logger(__name__)
_CONCURRENT_HASHES = 2
_KNOWN_SOURCES = 20
_FRESH_SECONDS = 300
_WRONG_CODE = "The code is wrong or has been used. Enter the next code that your app shows, or a recovery code"
_REFUSED = "The name, password or code is wrong, or the code has been used. An administrator can reset your account"
_INVALID_INVITATION = "This invitation is invalid, has expired or has been used. Ask an administrator for a new one"


class Attempt(NamedTuple):
    """A login attempt: what a person has entered, and from where.

    Attributes:
        totp_key: The key of a new second factor, for which `code` is the proof, or "".
        address: The client's address, for the history.
        source: The network that the client controls: its IPv4 address, or its IPv6 prefix.
        browser: A random value that the browser keeps, or "". The value gives no access. It only identifies the
            browser.
    """

    password: str
    code: str
    totp_key: str
    address: str
    source: str
    browser: str

    @property
    def sources(self) -> list[str]:
        """Where the attempt comes from (its browser and its network), the most specific first.

        These are compared with `Credentials.sources`, the places from which the account has logged in before.
        """
        return [logins.hash_of(self.browser), self.source] if self.browser else [self.source]


class SecondFactorNeeded(Forbidden):
    """The password is right, but the account must first get a second factor."""

    def __init__(self) -> None:
        super().__init__("This account needs a second factor: add a key to an authenticator app, and enter its code")


class _WrongCode(Forbidden):
    """The password or the session is right, but the code is not."""


def invited(view: View, token: str) -> IdentityRecord:
    """Return the account that an invitation token is for.

    Raises:
        Forbidden: The invitation is not valid, or its author would no longer be allowed to issue it.
    """
    invitation = accounts.invitation_of(view, token)
    record = view.get(IDENTITIES, logins.id_of(token), PASSWORD)
    held = invitation and trust.grants(view, Identity.parse(invitation.author, invitation.candid_revision))
    may_invite = held and all(map(held.allows, ENTITLEMENTS[SERVER]["permission_manager"].actions))
    if record is None or record.blocked or not may_invite:
        raise Forbidden(_INVALID_INVITATION)
    return record


class PasswordLogins:
    """The logins with a password on this member. `log_in` and `accept` return a new session's secret and record.

    The other methods act on the caller's own account. They raise Invalid if the caller has none, Forbidden for a wrong
    password or code, and OverBudget after too many of those.
    """

    def __init__(self, store: Store) -> None:
        self._store = store
        self._throttle = throttle.Throttle()
        self._hashing = trio.CapacityLimiter(_CONCURRENT_HASHES)
        self._rating = trio.CapacityLimiter(1)
        self._turns: WeakValueDictionary[str, trio.Lock] = WeakValueDictionary()

    async def log_in(self, name: str, attempt: Attempt) -> tuple[str, Login]:
        """Verify a password and a second-factor code, and return the secret and record of a new session.

        Raises:
            Forbidden: The login is refused. The message does not say why, and the response time does not reveal whether
                the account exists.
            SecondFactorNeeded: Repeat the attempt with a `totp_key`.
            OverBudget: The attempt comes too soon after failed attempts.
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
        secret = logins.new_secret()
        try:
            if not await self._is_password(attempt.password, known):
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
            if isinstance(error, _WrongCode):
                with _acting_as(id, name, attempt):
                    await self._count_wrong_code(id, name, attempt.code)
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
        password_hash = await self._hash_new_password(name, attempt.password)
        secret = logins.new_secret()

        def write(tx: Tx) -> Login:
            credentials = _enrolled(tx, id, invited(tx, token), Credentials(password_hash=password_hash), attempt)
            return _start_session(tx, id, credentials, attempt, secret)

        with _acting_as(id, name, attempt):
            return secret, await self._transact(id, write)

    async def confirm(self, caller: Caller, code: str) -> None:
        """Verify a second-factor code. The caller's session then counts as recently confirmed for five minutes."""
        self._require_second_factor(caller)

        def change(tx: Tx, credentials: Credentials) -> Credentials:
            login = tx.get(LOGINS, caller.session)
            assert login is not None, "the caller is still trusted"
            tx.put(LOGINS, caller.session, msgspec.structs.replace(login, confirmed_until=time.time() + _FRESH_SECONDS))
            return credentials

        await self._change(caller, None, code, "entered a fresh code for", change)

    async def change_password(self, caller: Caller, password: str, code: str, new_password: str) -> None:
        """Replace the password, and end the account's other logins. Raises Invalid if the new password is weak."""
        _id, account, _credentials = self._account_of(caller)
        password_hash = await self._hash_new_password(account.name, new_password)
        if new_password == password:
            raise Invalid("The new password is the same as the current password. Choose a different password")

        def change(tx: Tx, credentials: Credentials) -> Credentials:
            logins.revoke_others(tx, caller)
            return msgspec.structs.replace(credentials, password_hash=password_hash, wrong_codes=0)

        await self._change(caller, password, code, "changed the password of", change)

    async def change_second_factor(
        self, caller: Caller, password: str, code: str, totp_key: str, new_code: str
    ) -> None:
        """Set the second factor, or remove it if `totp_key` is "". This ends the account's other logins.

        Raises:
            Invalid: `new_code` does not fit the key, or the account must keep its second factor.
        """
        _id, account, _credentials = self._account_of(caller)
        if not totp_key and accounts.needs_second_factor(self._store.view(), account):
            raise Invalid("Your account must have a second factor. You can replace it, but not remove it")
        new = accounts.with_second_factor(Credentials(), totp_key, new_code) if totp_key else Credentials()

        def change(tx: Tx, credentials: Credentials) -> Credentials:
            logins.revoke_others(tx, caller)
            kept = credentials.recovery_hashes if totp_key else []
            return msgspec.structs.replace(
                credentials, totp_key=totp_key, last_step=new.last_step, recovery_hashes=kept
            )

        await self._change(caller, password, code, f"{'set' if totp_key else 'removed'} the second factor of", change)

    async def replace_recovery_codes(self, caller: Caller, password: str, code: str) -> list[str]:
        """Return new recovery codes, which replace all earlier ones."""
        self._require_second_factor(caller)
        codes = accounts.new_recovery_codes()

        def change(_tx: Tx, credentials: Credentials) -> Credentials:
            return msgspec.structs.replace(credentials, recovery_hashes=list(map(accounts.recovery_hash, codes)))

        await self._change(caller, password, code, "created recovery codes for", change)
        return codes

    def _account_of(self, caller: Caller) -> tuple[str, IdentityRecord, Credentials]:
        view = self._store.view()
        id = caller.identity.name if caller.identity and caller.identity.kind is IdentityKind.PASSWORD else ""
        account = view.get(IDENTITIES, id, PASSWORD)
        credentials = view.get(CREDENTIALS, id)
        if account is None or credentials is None:
            raise Invalid("You are not logged in with a password, so you have no password or code on this server")
        return id, account, credentials

    def _require_second_factor(self, caller: Caller) -> None:
        _id, _account, credentials = self._account_of(caller)
        if not credentials.totp_key:
            raise Invalid("Your account has no second factor. Set one up on the Account page first")

    async def _change(
        self,
        caller: Caller,
        password: str | None,
        code: str,
        action: str,
        change: Callable[[Tx, Credentials], Credentials],
    ) -> None:
        """Verify the code and, unless it is None, the password, and store the credentials that `change` returns.

        Args:
            action: What the history says, before the account's name.
        """
        id, account, known = self._account_of(caller)
        self._store.check_quorum()  # Otherwise the right credentials would count as a failure.
        # Guesses from a stolen session must not keep the owner from logging in and ending that session.
        counters = [throttle.code_counter(f"session {caller.session}")]
        self._throttle.check(counters, trio.current_time())
        self._throttle.add(counters, trio.current_time())
        if password is not None and not await self._is_password(password, known):
            raise Forbidden("The current password is wrong")

        def write(tx: Tx) -> None:
            trust.check_still_trusted(caller, tx)
            credentials = tx.get(CREDENTIALS, id)
            if credentials is None or credentials.password_hash != known.password_hash:
                raise Forbidden("The password has just been changed. Try again with the new password")
            if credentials.totp_key and (credentials := accounts.use_code(credentials, code, time.time())) is None:
                raise _WrongCode(_WRONG_CODE)
            tx.put(CREDENTIALS, id, change(tx, credentials))

        try:
            await self._store.transact(write, requestor=caller.author, request=f"{action} {account.name}")
        except _WrongCode:
            await self._count_wrong_code(id, account.name, code)
            raise
        self._throttle.forgive(counters)

    async def _count_wrong_code(self, id: str, name: str, code: str) -> None:
        with suppress(Unavailable):  # A different error would reveal that the password is right.
            await self._store.transact(
                lambda tx: accounts.count_wrong_code(tx, id, code),
                requestor=accounts.author_of(id),
                request=f"entered a wrong code for {name}",
            )

    async def _hash_new_password(self, name: str, password: str) -> str:
        """Return the hash of a new password for the account `name`, or raise Invalid if the password is weak."""
        # This can take a second. The accounts take turns, so that one account's requests cannot hold up all logins.
        async with self._turns.setdefault(name, trio.Lock()):
            await password_strength.check(password, name, self._rating)
            return await self._hash(lambda: accounts.hash_password(password))

    async def _is_password(self, password: str, credentials: Credentials) -> bool:
        bounded = password[: password_strength.MAX_LENGTH + 1]
        return await self._hash(lambda: accounts.is_password(bounded, credentials.password_hash))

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
    if (used := accounts.use_code(credentials, attempt.code, time.time())) is None:
        raise _WrongCode(_REFUSED)
    return _start_session(tx, id, used, attempt, secret)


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
    login = logins.new_session(tx, accounts.author_of(id), secret, until, attempt.address)
    logins.add_session(tx, logins.id_of(secret), login)
    return login
