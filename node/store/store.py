"""Run transactions against the cluster database, retry them on conflict, and map Raft failures to API errors."""

import random
from collections.abc import Callable, Sequence
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from typing import TypeVar

import msgspec
import structlog
import trio

from lxdnode.drivers.cpu_work import origin
from lxdnode.drivers.rollback import Rollback
from lxdnode.node.errors import NodeError, TooLarge, Unavailable
from lxdnode.node.machinery import budgets
from lxdnode.node.store import follow_ups
from lxdnode.node.store.commit_markers import CommitMarkers, marker_index
from lxdnode.node.store.evaluation import Evaluator
from lxdnode.node.store.tables import Tx, View
from lxdnode.raft.errors import (
    DiskFull,
    MembershipRefused,
    NotProposed,
    OutcomeUnknown,
    Outdated,
    RaftError,
    Stale,
    Superseded,
)
from lxdnode.raft.errors import TooLarge as LogTooLarge
from lxdnode.raft.fsm.state import State
from lxdnode.raft.fsm.transaction import (
    TRANSACTION_LIMIT,
    Committed,
    Conflict,
    Expired,
    Outcome,
    Transaction,
    encode,
)
from lxdnode.raft.node import RaftNode

logger = structlog.get_logger(__name__)
T = TypeVar("T")
_SIZE_MARGIN = 4096
"""Bytes reserved for the parts of a transaction that a dry run cannot know: requestor, description, commit marker and
growing integers.
"""
_ATTEMPTS = 20
_BACKOFF_STEP = 0.1
"""Seconds added to the maximum random backoff after each conflict."""
_RETRY_INTERVAL = 0.5
"""Seconds between retries of a transaction whose outcome is unknown. Without quorum, it fails immediately."""
_CATCH_UP_TIMEOUT = 10.0
_UNCONFIRMED = "Nothing was changed: this member cannot confirm with the cluster that its database is up to date"
_IN_DOUBT = (
    "outcome unknown: no quorum responded in time. The change may still be applied, so check the result before "
    "repeating the request"
)
_CONFLICT_WHILE_IN_DOUBT = (
    "Nothing was changed: conflicting changes were made while the outcome of this request was unknown. Check the "
    "current state and retry"
)

_LEAVE_HINT = (
    'This server\'s instances keep running. To keep them, run "lxd-node cluster leave", which makes this a '
    "standalone server with all its data"
)
SUPERSEDED = (
    "Nothing was changed: the cluster was recovered on another member and no longer includes this server. "
    f"{_LEAVE_HINT}"
)
REMOVED = (
    "Nothing was changed: this server was removed from its cluster but still holds data that exists nowhere "
    f"else. {_LEAVE_HINT}"
)
_UNTIL_IT_LEAVES = f"outcome unknown until this server leaves the cluster that has excluded it. {_LEAVE_HINT}"
in_doubt: ContextVar[Callable[[Unavailable], None]] = ContextVar("in_doubt", default=lambda error: None)
"""Callback that tells the current task's client that a transaction's outcome is still unknown. The task then continues
without the client.
"""
reverting: ContextVar[tuple[str, str]] = ContextVar("reverting", default=("", ""))
"""The requestor that the current task works for, and the ID of the history entry that it reverts or ""."""


@dataclass(frozen=True)
class Schema:
    """What the store needs to know about the records. They are defined above the store, so the daemon supplies this.

    Attributes:
        with_events: Adds the lifecycle events of an open transaction to the Raft transaction that was built from it.
        describe_member: Returns a member's name and address for an error message, or "" if its ID is unknown.
        outdated_message: Returns the error for a write that needs the given schema version, which this daemon lacks.
    """

    with_events: Callable[[Tx, Transaction], Transaction]
    describe_member: Callable[[View, int], str]
    outdated_message: Callable[[View, int], str]


class Store:
    """Entry point for reading and writing the cluster database.

    Each write takes a `requestor` and a description (`request`), which are recorded in the history.
    """

    def __init__(
        self, log: RaftNode, member: int, schema: Schema, admit: Callable[[Tx], None] = lambda tx: None
    ) -> None:
        """Create the store. `admit` runs after every transaction function, and raises NodeError to reject it."""
        self.log = log
        self._schema = schema
        self._admit = admit
        self.is_closed = False
        """Set when the daemon exits. No transaction can commit any more."""
        self.member = member
        self._commit_markers = CommitMarkers()
        self._evaluator = Evaluator()
        self.history_allowance = budgets.Allowance(budgets.HISTORY, budgets.HISTORY_REFILL)
        """Commits only count. The API refuses new requests, so that work which has begun can finish or roll back."""

    def view(self) -> View:
        """Return a snapshot of the locally applied database. Call `barrier` first for a linearizable read."""
        return View(self.log.state)

    async def barrier(self) -> int | None:
        """Wait until this member has applied everything committed before the call, for a linearizable read.

        Returns:
            None on success, or the possibly stale local log index if the cluster did not confirm it within 0.5 s.
        """
        try:
            await self.log.barrier()
        except Stale:
            return self.log.state.index if "report_stale_reads" not in self.log.disabled_checks else None
        return None

    async def confirm(self) -> None:
        """Confirm with the cluster that the local database is up to date.

        Call this before work on the host that must not be based on outdated records.

        Raises:
            Unavailable: The cluster did not confirm that.
        """
        if await self.barrier() is not None:
            raise Unavailable(self.exclusion_reason or _UNCONFIRMED)

    async def catch_up(self) -> None:
        """Confirm that the local database is up to date, like `confirm`, but wait out an election or a busy disk.

        Use this for work that is expensive to repeat.
        """
        with trio.move_on_after(_CATCH_UP_TIMEOUT):
            await self.log.barrier(float("inf"))
            return
        raise Unavailable(self.exclusion_reason or _UNCONFIRMED)

    async def transact(
        self,
        func: Callable[[Tx], T],
        *,
        requestor: str,
        request: str,
        undo: Rollback | None = None,
        waits: bool = False,
        joins: bool = False,
        pure: bool = False,
    ) -> T:
        """Run a transaction function on the latest snapshot, commit its writes and return its result.

        Args:
            func: Transaction function. It runs again after a conflict, and its exceptions propagate.
            undo: Rollback for host changes that depend on this transaction. If given, an unknown outcome is awaited
                indefinitely, and nothing is rolled back if the daemon stops first.
            waits: Await an unknown outcome even without `undo`, because follow-up work depends on it. The client is
                released through `in_doubt`. The function is not rerun after that, since its names may then refer to
                other objects.
            joins: This server is joining and will discard its log if it is excluded. Otherwise an excluded server keeps
                its log, and `undo` waits until it leaves the cluster.
            pure: `func` meets the conditions of `evaluate`. Set this wherever a client can make it slow.

        Raises:
            Unavailable: There is no quorum, or the outcome is unknown.
        """
        for attempt in range(_ATTEMPTS):
            tx, result = await self._prepare(func, pure)
            if tx.is_empty:
                return result
            change = self._build(tx, requestor, request)
            outcome = await self._commit(change, undo, waits, joins)
            if not isinstance(outcome, Conflict | Expired):
                if account := origin.get().account:
                    self.history_allowance.spend(account, _history_size(tx.state, change))
                self._add_follow_ups(tx, requestor)
                return result
            # Nothing was written. Expired is also safe to retry: the ID was new, and this member was far behind.
            await trio.sleep(random.uniform(0, _BACKOFF_STEP * attempt))
        raise NodeError(f"{request}: gave up after {_ATTEMPTS} conflicts with other changes, try again")

    async def transact_until_committed(self, func: Callable[[Tx], T], *, requestor: str, request: str) -> T:
        """Commit a transaction, retrying until the cluster has quorum.

        Use this to record a change that has already happened on the host.

        Raises:
            Unavailable: This server is no longer part of the cluster, or its daemon is exiting.
        """

        def mandatory(tx: Tx) -> T:
            tx.is_mandatory = True
            return func(tx)

        last_error = ""
        while True:
            try:
                return await self.transact(mandatory, requestor=requestor, request=request, undo=Rollback())
            except Unavailable as error:
                if self.exclusion_reason:
                    raise
                if str(error) != last_error:
                    logger.warning("cannot commit transaction yet; retrying", request=request, reason=str(error))
                last_error = str(error)
            await trio.sleep(_RETRY_INTERVAL)
            if self.is_closed:  # Only a rollback, which is shielded, gets here. The next daemon process finishes it.
                raise Unavailable(last_error)

    def dry_run(self, func: Callable[[Tx], object]) -> None:
        """Run a transaction function without committing, to validate it before irreversible work on the host.

        Raises:
            TooLarge: The transaction would exceed the size limit.
        """
        self._run(func, tx := Tx(self.log.state))
        self._check_size(tx)

    async def dry_run_pure(self, func: Callable[[Tx], T]) -> T:
        """Run a transaction function without committing, like `dry_run`, and return its result.

        The function may be slow, and so may run in a worker thread. It must not use trio or any mutable state.
        """
        tx, result = await self._open(func, pure=True)
        self._check_size(tx)
        return result

    async def evaluate(self, func: Callable[[Tx], T]) -> T:
        """Run a function on the latest database state, and return its result. Its writes are discarded.

        A slow function is aborted and run again in a worker thread, so it must not use trio or any mutable state.
        """
        return await self._evaluator.run(self.log, func)

    async def _open(self, func: Callable[[Tx], T], pure: bool) -> tuple[Tx, T]:
        def run(tx: Tx) -> tuple[Tx, T]:
            return tx, self._run(func, tx)

        return await self.evaluate(run) if pure else run(Tx(self.log.state))

    def _check_size(self, tx: Tx) -> None:
        size, most = len(encode(self._build(tx, "", ""))), TRANSACTION_LIMIT - _SIZE_MARGIN
        if size > most:
            raise TooLarge(f"the change is too large: {size} bytes, but a transaction is limited to {most}")

    def _run(self, func: Callable[[Tx], T], tx: Tx) -> T:
        tx.member = self.member
        result = func(tx)
        self._admit(tx)
        return result

    def _add_follow_ups(self, tx: Tx, requestor: str) -> None:
        if not requestor.startswith("member:"):  # Members send requests too.
            for request, func in tx.follow_ups.items():
                follow_ups.add(request, partial(self.transact, func, requestor=requestor, request=request, pure=True))

    def _build(self, tx: Tx, requestor: str, request: str) -> Transaction:
        """Build the Raft transaction for `tx`, with its lifecycle events and their origin."""
        author, reverted = reverting.get()
        if reverted and author == requestor:
            request = f"{request} (revert of {reverted})"
        change = self._schema.with_events(tx, tx.transaction(requestor, request, self.member))
        is_update = origin.get().is_update and not tx.is_mandatory
        return msgspec.structs.replace(change, is_update=is_update)

    async def _prepare(self, func: Callable[[Tx], T], pure: bool) -> tuple[Tx, T]:
        """Run a transaction function, and return the open transaction and the function's result.

        Raft validates writes at commit time. An error or an empty transaction depends only on reads, so the function is
        rerun after a read barrier to confirm it.

        Raises:
            Unavailable: Such a result could not be confirmed with the cluster.
        """
        try:
            tx, result = await self._open(func, pure)
            if not tx.is_empty:
                return tx, result
        except NodeError:
            pass
        stale = await self.barrier()
        try:
            tx, result = await self._open(func, pure)
        except NodeError as error:
            if stale is not None:
                raise Unavailable(
                    self.exclusion_reason or f"{_UNCONFIRMED}. According to the local database: {error}"
                ) from error
            raise
        if stale is not None and tx.is_empty:
            raise Unavailable(self.exclusion_reason or _UNCONFIRMED)
        return tx, result

    async def _commit(self, change: Transaction, undo: Rollback | None, waits: bool, joins: bool) -> Outcome:
        try:
            if undo is None and not waits:
                return await self.log.commit(change)
            with self._commit_markers.with_marker(self.log.state, change) as with_marker:
                return await self._commit_until_known(with_marker, undo, joins)
        except NotProposed as error:
            raise Unavailable(self._no_quorum_message(error)) from error
        except DiskFull as error:
            raise Unavailable(
                "The disk of this member is full: it is read-only until space is freed on the file system of "
                "its state directory. Nothing was changed; use another member, or free up space"
            ) from error
        except Outdated as error:
            raise Unavailable(self._schema.outdated_message(self.view(), error.needed)) from error
        except Superseded as error:
            raise Unavailable(SUPERSEDED) from error
        except OutcomeUnknown as error:
            raise Unavailable(self._with_missing(_IN_DOUBT)) from error
        except MembershipRefused as error:
            raise NodeError(f"{change.request}: {error}; try again") from error
        except LogTooLarge as error:
            raise TooLarge(str(error)) from error

    async def _commit_until_known(self, change: Transaction, undo: Rollback | None, joins: bool) -> Outcome:
        """Commit a transaction, retrying under the same ID until its outcome is known.

        If the daemon stops first, the next daemon process determines the outcome from the database and local state
        files.
        """
        may_be_logged = client_notified = False
        try:
            while True:
                try:
                    outcome = await self.log.commit(change)
                except OutcomeUnknown:
                    if undo is None and not may_be_logged:
                        in_doubt.get()(Unavailable(self._with_missing(_IN_DOUBT)))
                    may_be_logged = True
                except RaftError:
                    if known := self._local_outcome(change):
                        return _check_not_abandoned(known, undo is None and may_be_logged)
                    if not may_be_logged or (self.exclusion_reason and (undo is None or joins)):
                        raise
                    # A leaving server keeps its whole log, which decides the outcome.
                    if self.exclusion_reason and not client_notified:
                        client_notified = True
                        in_doubt.get()(Unavailable(_UNTIL_IT_LEAVES))
                else:
                    return _check_not_abandoned(self._local_outcome(change) or outcome, undo is None and may_be_logged)
                await trio.sleep(_RETRY_INTERVAL)
        except trio.Cancelled:
            if undo is not None:
                undo.discard()
            raise

    def _local_outcome(self, change: Transaction) -> Outcome | None:
        """Return the outcome of a transaction with a commit marker from the local database, or None if unknown."""
        index = marker_index(self.log.state, change)
        return Committed(index) if index else self.log.state.outcome(change.id)

    @property
    def exclusion_reason(self) -> str:
        """Error message explaining that this server was excluded from its cluster, or "" if it was not."""
        if self.log.is_superseded:
            return SUPERSEDED
        return REMOVED if self.log.is_removed else ""

    def check_quorum(self) -> None:
        """Check that enough voters are reachable to commit a transaction.

        Raises:
            Unavailable: There is no quorum.
        """
        if missing := self.log.status().missing:
            raise Unavailable(self._no_quorum_message(NotProposed(missing)))

    def _no_quorum_message(self, error: NotProposed) -> str:
        """Return the error message for a write without quorum, naming the unreachable members."""
        if self.exclusion_reason:
            return self.exclusion_reason
        names = self._names(error.missing)
        if not names:
            return f"No quorum: {error}. Nothing was changed; try again in a moment"
        return (
            f"No quorum: nothing was changed. Start the missing members or restore their network: {names}. "
            'If their addresses have changed, run "lxd-node cluster set-addresses" on each member'
        )

    def _with_missing(self, message: str) -> str:
        names = self._names(self.log.status().missing)
        return f"{message}. First start the missing members or restore their network: {names}" if names else message

    def _names(self, numbers: Sequence[int]) -> str:
        view = self.view()
        names = (self._schema.describe_member(view, number) for number in numbers)
        return ", ".join(name for name in names if name)


def _history_size(before: State, change: Transaction) -> int:
    """Return the bytes that a transaction adds to the history, which also keeps the values that it replaces."""
    replaced = (before.get(write.table, write.group, write.name) for write in change.writes)
    return len(encode(change)) + sum(len(record.value) for record in replaced if record)


def _check_not_abandoned(outcome: Outcome, is_abandoned: bool) -> Outcome:
    """Return a transaction's outcome, unless it conflicted or expired after its client stopped waiting.

    Raises:
        Unavailable: The client has stopped waiting, so the transaction must not be retried.
    """
    if is_abandoned and isinstance(outcome, Conflict | Expired):
        raise Unavailable(_CONFLICT_WHILE_IN_DOUBT)
    return outcome
