"""Writes to the replicated store: a rule is run on a snapshot and committed, again when the snapshot has moved.

Owns the retry on conflict and the translation of the log's outcomes into errors; refuses to know what is written."""

import random
from collections.abc import Awaitable, Callable, Sequence
from contextvars import ContextVar
from functools import partial
from typing import TypeVar

import structlog
import trio

from lxdnode.drivers.undo import Undo
from lxdnode.node.errors import AlreadyDone, Invalid, NodeError, TooLarge, Unavailable
from lxdnode.node.members.records import MEMBERS
from lxdnode.node.store.documents import Draft, View
from lxdnode.node.store.levels import outdated
from lxdnode.node.store.receipts import Receipts, receipt_index
from lxdnode.raft.errors import (
    DiskFull,
    LogError,
    MembershipRefused,
    NotProposed,
    OutcomeUnknown,
    Outdated,
    Stale,
    Superseded,
)
from lxdnode.raft.errors import TooLarge as LogTooLarge
from lxdnode.raft.log import Log
from lxdnode.raft.state import State
from lxdnode.raft.transaction import (
    TRANSACTION_LIMIT,
    Committed,
    Conflict,
    Expired,
    Outcome,
    Transaction,
    born_of,
    encode,
    new_id,
)

logger = structlog.get_logger(__name__)
T = TypeVar("T")
_Commit = Callable[[Transaction], Awaitable[object]]
_SPARE = 4096
"""Bytes of a change that are not known beforehand: who asks for what, its receipt, and numbers that grow."""
_ATTEMPTS = 20
_PAUSE = 0.1
"""Seconds that the pause after a conflict grows by: many who write the same must not meet again each time."""
_AGAIN = 0.5
"""Seconds until a change whose outcome is unknown is proposed again: without a quorum that is refused at once."""
_UNCONFIRMED = "Nothing was changed: this member cannot ask the others whether its state is the newest"
_IN_DOUBT = (
    "outcome unknown: no majority has answered in time. This may still be carried out: look before you ask again"
)
_OVERTAKEN = "Nothing was changed: other changes were made while this one was in doubt. Look, and ask again"

_WAY_OUT = (
    'Its containers run on. When they are to stay, "lxd-node cluster leave" makes it a server of its own with all that '
    "it has"
)
SUPERSEDED = (
    f"Nothing was changed: the cluster was recovered on another member, and goes on without this server. {_WAY_OUT}"
)
REMOVED = f"Nothing was changed: this server was removed from its cluster, and keeps what only it has. {_WAY_OUT}"
_UNTIL_IT_LEAVES = f"outcome unknown until this server has left its cluster, which goes on without it. {_WAY_OUT}"
in_doubt: ContextVar[Callable[[Unavailable], None]] = ContextVar("in_doubt", default=lambda error: None)
"""Tells the client of this task that a change which `waits` has no outcome yet. The task goes on without the client."""


class Store:
    """The documents as the node sees them. `author` of a write is that of a `Caller`
    (`members/callers.py`); `request` is what was asked, for the history."""

    def __init__(self, log: Log, member: int) -> None:
        self.log = log
        self.member = member
        self._receipts = Receipts()

    def view(self) -> View:
        """A snapshot of what this member has applied; after `await log.barrier()` it is linearizable."""
        return View(self.log.state)

    async def barrier(self) -> int | None:
        """Waits until this member has applied all that was committed before the call, so that a view is linearizable.

        Returns None, or the index that the local state is at when the cluster could not confirm it in 0.5 s."""
        try:
            await self.log.barrier()
        except Stale:
            return self.log.state.index if "stale_is_told" not in self.log.off else None
        return None

    async def transact(
        self,
        rule: Callable[[Draft], T],
        *,
        author: str,
        request: str,
        transaction: str | None = None,
        undo: Undo | None = None,
        waits: bool = False,
        joins: bool = False,
    ) -> T:
        """Runs `rule` on a draft of the newest snapshot and commits what it wrote; returns what it returned.

        On a conflict the rule runs again on the newer snapshot. `transaction` is an id given by the client, under
        which a repeated request is applied once: AlreadyDone when it was, Invalid when that cannot be told any more.
        `undo` takes back work on this host that stands or falls with the change: an unknown outcome is waited for then,
        however long the others are away, and nothing is taken back when the daemon ends before. `waits`: it is
        waited for without one too, since work must follow the change that nobody else would do. The client does not
        wait for that (`in_doubt`), and the rule does not run again after it: its names may mean other objects by then.
        `joins`: this server throws the log away when it is excluded. Any other keeps it, and `undo` waits for that.
        Raises what the rule raises; Unavailable when there is no quorum or the outcome is unknown."""
        commit = partial(self._commit, undo=undo, waits=waits, joins=joins)
        if transaction is None:
            return await self._transact(rule, author, request, None, commit)
        await self._check_new(transaction)
        try:
            return await self._transact(partial(_unless_done, transaction, rule), author, request, transaction, commit)
        except Unavailable as error:
            # Nothing was changed now, but what was asked before under this id may be in a log, and be committed later.
            raise Unavailable(self._unknown(transaction)) from error

    async def insist(self, rule: Callable[[Draft], T], *, author: str, request: str) -> T:
        """As `transact`, for what is a fact on this host already: a quorum is waited for, however long that takes.
        Unavailable only when the cluster goes on without this server."""
        said = ""
        while True:
            try:
                return await self.transact(rule, author=author, request=request, undo=Undo())
            except Unavailable as error:
                if self.excluded:
                    raise
                if str(error) != said:
                    logger.warning("a change waits until it can be committed", request=request, why=str(error))
                said = str(error)
            await trio.sleep(_AGAIN)

    def rehearse(self, rule: Callable[[Draft], object]) -> None:
        """Runs a rule for its refusals alone, before work on the host that cannot be undone. TooLarge as well."""
        rule(draft := Draft(self.log.state))
        size, most = len(encode(draft.transaction("", "", self.member))), TRANSACTION_LIMIT - _SPARE
        if size > most:
            raise TooLarge(f"the change is too large: {size} bytes, at most {most} can be stored at once")

    async def _transact(
        self, rule: Callable[[Draft], T], author: str, request: str, transaction: str | None, commit: _Commit
    ) -> T:
        for attempt in range(_ATTEMPTS):
            draft, answer = await self._draft(rule)
            if draft.is_empty:
                return answer
            id = transaction and _attempt_id(transaction, attempt)
            change = draft.transaction(author, request, self.member, id)
            outcome = await commit(change)
            if transaction is not None and isinstance(outcome, Committed) and self._is_of_another(outcome, change):
                raise _done(transaction, outcome)
            if isinstance(outcome, Expired) and transaction is not None:
                raise _forgotten(transaction)
            if not isinstance(outcome, Conflict | Expired):
                return answer
            # Nothing was done, also when it expired: its id was new, and this member far behind.
            await trio.sleep(random.uniform(0, _PAUSE * attempt))
        raise NodeError(f"{request}: gave up after {_ATTEMPTS} conflicts with other changes, try again")

    def new_id(self) -> str:
        """An id for a request that may have to be repeated."""
        return new_id(self.log.state.index)

    async def _check_new(self, transaction: str) -> None:
        """AlreadyDone when a client's transaction was committed, Invalid when that cannot be told."""
        try:
            born = born_of(transaction)
        except ValueError:
            raise Invalid(f"Transaction {transaction} is no id of ours: GET /internal/transaction gives one") from None
        await self.barrier()
        state = self.log.state
        if born + 1 < state.first_answered:
            raise _forgotten(transaction)
        _check_not_done(state, transaction)

    def _is_of_another(self, outcome: Committed, change: Transaction) -> bool:
        """Whether it is sure that an earlier run of the rule, which was still on its way, was committed under this id:
        the entry lacks a document of this run, such as one with a new id."""
        since = self.log.changes_since(outcome.index - 1)
        return bool(since and {(one.table, one.group, one.name) for one in change.writes}.difference(since[0].keys))

    async def _draft(self, rule: Callable[[Draft], T]) -> tuple[Draft, T]:
        """A draft and what the rule answered. What it writes is checked by the log, but that it refuses, or finds
        nothing to write, is an answer from what it read: it counts only when that was the newest, else Unavailable."""
        draft = Draft(self.log.state)
        try:
            answer = rule(draft)
            if not draft.is_empty:
                return draft, answer
        except NodeError:
            pass
        stale = await self.barrier()
        draft = Draft(self.log.state)
        try:
            answer = rule(draft)
        except NodeError as error:
            if stale is not None:
                raise Unavailable(self.excluded or f"{_UNCONFIRMED}, and what it has says: {error}") from error
            raise
        if stale is not None and draft.is_empty:
            raise Unavailable(self.excluded or _UNCONFIRMED)
        return draft, answer

    async def _commit(self, change: Transaction, undo: Undo | None, waits: bool, joins: bool) -> object:
        try:
            if undo is None and not waits:
                return await self.log.commit(change)
            with self._receipts.added(self.log.state, change) as with_receipt:
                return await self._find_out(with_receipt, undo, joins)
        except NotProposed as error:
            raise Unavailable(self._no_quorum(error)) from error
        except DiskFull as error:
            raise Unavailable(
                "The disk of this member is full: it is read-only until there is room below its state directory. "
                "Nothing was changed; ask another member, or make room"
            ) from error
        except Outdated as error:
            raise Unavailable(outdated(self.view(), error.needed)) from error
        except Superseded as error:
            raise Unavailable(SUPERSEDED) from error
        except OutcomeUnknown as error:
            raise Unavailable(self._unknown(error.transaction)) from error
        except MembershipRefused as error:
            raise NodeError(f"{change.request}: {error}; try again") from error
        except LogTooLarge as error:
            raise TooLarge(str(error)) from error

    async def _find_out(self, change: Transaction, undo: Undo | None, joins: bool) -> Outcome:
        """Commits a change, again under its id until its outcome is known. The daemon after this one finds that out as
        well, from the documents and its notes."""
        may_be_logged = is_told = False
        try:
            while True:
                try:
                    outcome = await self.log.commit(change)
                except OutcomeUnknown:
                    if undo is None and not may_be_logged:
                        in_doubt.get()(Unavailable(self._with_missing(_IN_DOUBT)))
                    may_be_logged = True
                except LogError:
                    if known := self._known(change):
                        return _unless_overtaken(known, undo is None and may_be_logged)
                    if not may_be_logged or (self.excluded and (undo is None or joins)):
                        raise
                    if self.excluded and not is_told:  # Who leaves takes its whole log along: that decides.
                        is_told = True
                        in_doubt.get()(Unavailable(_UNTIL_IT_LEAVES))
                else:
                    return _unless_overtaken(self._known(change) or outcome, undo is None and may_be_logged)
                await trio.sleep(_AGAIN)
        except trio.Cancelled:
            if undo is not None:
                undo.leave()
            raise

    def _known(self, change: Transaction) -> Outcome | None:
        """What has become of a change with a receipt, by what was applied here."""
        index = receipt_index(self.log.state, change)
        return Committed(index) if index else self.log.state.answer(change.id)

    @property
    def excluded(self) -> str:
        """Why the cluster goes on without this server, and what to do then; "" while it does not."""
        if self.log.is_superseded:
            return SUPERSEDED
        return REMOVED if self.log.is_removed else ""

    def check_quorum(self) -> None:
        """Unavailable while too many voters are missing for any change."""
        if missing := self.log.status().missing:
            raise Unavailable(self._no_quorum(NotProposed(missing)))

    def _no_quorum(self, error: NotProposed) -> str:
        """What a user reads when nothing can be written: who is missing, and what to do."""
        if self.excluded:
            return self.excluded
        names = self._names(error.missing)
        if not names:
            return f"No quorum: {error}. Nothing was changed; try again in a moment"
        return f"No quorum: nothing was changed. Start the missing members, or their network: {names}"

    def _unknown(self, transaction: str) -> str:
        return self._with_missing(
            f"outcome unknown, transaction {transaction}: repeat the request with the header "
            f"X-LXD-Node-Transaction: {transaction}"
        )

    def _with_missing(self, words: str) -> str:
        names = self._names(self.log.status().missing)
        return f"{words}. Before that start the missing members, or their network: {names}" if names else words

    def _names(self, numbers: Sequence[int]) -> str:
        known = dict(self.view().all(MEMBERS))
        members = [known[str(number)] for number in numbers if str(number) in known]
        return ", ".join(f"{member.name} ({member.address})" for member in members)


def _unless_overtaken(outcome: Outcome, is_given_up: bool) -> Outcome:
    """Unavailable for a change that was not made, and whose client has stopped waiting: its rule must not run again."""
    if is_given_up and isinstance(outcome, Conflict | Expired):
        raise Unavailable(_OVERTAKEN)
    return outcome


def _attempt_id(transaction: str, attempt: int) -> str:
    """The id of each attempt under a client's id: an attempt that met a conflict has that as its recorded answer for
    ever, so the next one needs an id of its own, the same again when the client repeats the request."""
    return transaction if attempt == 0 else new_id(born_of(transaction), f"{transaction} {attempt}")


def _unless_done(transaction: str, rule: Callable[[Draft], T], draft: Draft) -> T:
    """Runs the rule of a client's transaction, which an earlier request may get committed at any time. The rule must
    not judge it again then: it would find taken the name that the transaction itself took."""
    _check_not_done(draft.state, transaction)
    return rule(draft)


def _check_not_done(state: State, transaction: str) -> None:
    for attempt in range(_ATTEMPTS):
        outcome = state.answer(_attempt_id(transaction, attempt))
        if outcome is None:
            return
        if isinstance(outcome, Committed):
            raise _done(transaction, outcome)


def _done(transaction: str, outcome: Committed) -> AlreadyDone:
    return AlreadyDone(f"transaction {transaction} was committed at index {outcome.index}")


def _forgotten(transaction: str) -> Invalid:
    return Invalid(
        f"Nothing was changed now: transaction {transaction} is so old that it cannot be told any more whether it was "
        "carried out before. Look, and ask anew without it"
    )
