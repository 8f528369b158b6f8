"""Admit transactions, forward them to the leader, batch them into log entries and deliver their outcomes.

An outcome is known only when the entry is applied locally. Until then, the transaction is resent under the same ID.
"""

from collections.abc import Callable, Iterator, Sequence, Set
from contextlib import suppress
from dataclasses import dataclass, field

import msgspec

from lxdnode.raft.consensus import membership
from lxdnode.raft.consensus.election import Election
from lxdnode.raft.consensus.pysyncobj_adapter import MAX_INFLIGHT_BYTES, Consensus, Message
from lxdnode.raft.errors import DiskFull, MembershipRefused, NotProposed, OutcomeUnknown, Outdated, Superseded, TooLarge
from lxdnode.raft.fsm.state import State, apply
from lxdnode.raft.fsm.transaction import (
    ENTRY_LIMIT,
    SCHEMA_VERSION,
    TRANSACTION_LIMIT,
    Members,
    Outcome,
    Put,
    Transaction,
    decode,
    encode,
    pack,
)
from lxdnode.raft.storage.log import RaftLog

RETRY = 0.3
MIN_FREE_BYTES = 1024 * 1024
"""Free bytes required for a transaction that creates records.

The reserve detects a full disk before the transaction is proposed, and leaves space for deletions.
"""
_ENTRY_BYTES = ENTRY_LIMIT - TRANSACTION_LIMIT // 8  # Leaves space for framing.


class HaltReasons:
    """Flags that record why this member has stopped accepting writes.

    Attributes:
        removed: Other members reported that this member was removed from the cluster.
        needs_level: A committed entry requires this newer schema version. The log is kept, but nothing more is applied.
        superseded: A cluster recovery started a new epoch without this member (raft/DESIGN.md, "Recovery").
    """

    def __init__(self, election: Election) -> None:
        self._election = election
        self.removed = False
        self.needs_level: int | None = None
        self.superseded = False
        self.is_halted = False
        """Whether this member must reject writes even if it has quorum."""

    def mark_removed(self) -> None:
        self.removed = self._election.is_ineligible = True

    def mark_outdated(self, level: int) -> None:
        self.needs_level, self.is_halted, self._election.is_ineligible = level, True, True

    def mark_superseded(self) -> None:
        self.superseded = self.is_halted = self._election.is_ineligible = True


@dataclass(frozen=True, slots=True)
class Refused:
    """Proposal result: the leader rejected the transaction's membership change."""

    reason: str


@dataclass(frozen=True, slots=True)
class Unreachable:
    """Proposal result: not proposed for lack of quorum. `missing` lists the unreachable voters."""

    missing: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Full:
    """Proposal result: the local disk is full. If the transaction was already proposed, its outcome is unknown."""


@dataclass(frozen=True, slots=True)
class Forgotten:
    """Proposal result: the transaction's outcome is unknown.

    This member caught up from a snapshot whose history of outcomes does not reach back to the transaction.
    """


Result = Outcome | Refused | Unreachable | Full | Forgotten
Listener = Callable[[Result], None]


@dataclass(slots=True)
class Waiter:
    """A pending local transaction and the callbacks that are waiting for its result."""

    transaction: Transaction
    data: bytes  # The encoded transaction.
    listeners: list[Listener] = field(default_factory=list)
    proposed: bool = False  # Whether it may already be in a Raft log.
    sent_at: float = float("-inf")
    sent_to: tuple[int | None, int] = (None, -1)
    retry_interval: float = RETRY  # Doubles on each retry, so resends do not saturate a slow connection.

    def notify(self, result: Result) -> None:
        for listener in self.listeners:
            listener(result)


@dataclass(slots=True)
class _Queued:
    transaction: Transaction
    data: bytes
    origin: int


@dataclass(slots=True)
class Proposals:
    core: Consensus
    journal: RaftLog
    send: Callable[[int, Message], None]
    connected: Set[int]  # Currently connected members.
    halt: HaltReasons
    waiting: dict[str, Waiter] = field(default_factory=dict)
    _queue: dict[str, _Queued] = field(default_factory=dict)
    _logged: dict[str, int] = field(default_factory=dict)  # The origin of each appended transaction.
    _term: int = -1
    paused: bool = False  # Set during a leadership transfer.
    answered: set[int] = field(default_factory=set)  # Origins of the transactions applied in this step. Leader only.

    @property
    def own(self) -> int:
        return self.journal.identity.member

    def admit(self, transaction: Transaction, state: State, missing: tuple[int, ...], free: int) -> bytes:
        """Check that a transaction can be proposed, and return its encoding.

        Args:
            missing: The unreachable voters if there is no quorum, otherwise empty.
            free: Free disk space in bytes.

        Raises:
            RaftError: `TooLarge`, `Outdated`, `Superseded`, `NotProposed` or `DiskFull`.
        """
        data = _validate_and_encode(transaction)
        if self.halt.needs_level is not None:
            raise Outdated(self.halt.needs_level)
        if self.halt.superseded:
            raise Superseded
        if missing:
            raise self._not_proposed(missing)
        if free <= 0 or (free < MIN_FREE_BYTES and _creates_records(state, transaction)):
            raise DiskFull
        return data

    def get_outcome(self, waiter: Waiter, results: Sequence[Result]) -> Outcome:
        """Return a transaction's outcome, or raise the error that explains why there is none.

        `results` is empty if the wait timed out.
        """
        if not results:
            reasons = {
                None: "there is no leader",
                self.own: "the other members are not writing new log entries to disk",
            }
            reason = reasons.get(self.core.leader, "the transaction could not be sent to the leader in time")
            raise OutcomeUnknown(waiter.transaction.id) if waiter.proposed else NotProposed((), reason)
        result = results[0]
        if isinstance(result, Refused):
            raise MembershipRefused(result.reason)
        if isinstance(result, Full | Forgotten):
            raise OutcomeUnknown(waiter.transaction.id) if waiter.proposed else DiskFull
        if isinstance(result, Unreachable):
            raise self._not_proposed(result.missing)
        return result

    def _not_proposed(self, missing: tuple[int, ...]) -> NotProposed:
        if self.halt.removed:
            return NotProposed(missing, "this member was removed from the cluster")
        return NotProposed(missing)

    def propose(self, transaction: Transaction, data: bytes, listener: Listener) -> Waiter:
        """Queue a transaction, encoded as `data`, and register a callback for its result.

        If a transaction with the same ID is already pending, the callback is added to that one.
        """
        waiter = self.waiting.setdefault(transaction.id, Waiter(transaction, data))
        waiter.listeners.append(listener)
        return waiter

    def cancel(self, waiter: Waiter, listener: Listener) -> None:
        """Unregister a result callback, and stop resending the transaction if it was the last one.

        A transaction that was already proposed may still be applied.
        """
        waiter.listeners.remove(listener)
        if not waiter.listeners and self.waiting.get(waiter.transaction.id) is waiter:
            del self.waiting[waiter.transaction.id]
            if not waiter.proposed:
                self._queue.pop(waiter.transaction.id, None)

    def step(self, now: float, state: State) -> None:
        """Send pending transactions to the leader, and resend them after a timeout, reconnect or leader change."""
        if self.core.term != self._term:
            self._term = self.core.term
            self._queue.clear()
            self._logged.clear()
        if not self.waiting:
            return
        leader = (self.core.leader, self.core.term)
        if leader[0] is None or (leader[0] != self.own and leader[0] not in self.connected):
            return  # An unsent transaction is certainly in no log.
        ready = self.waiting.values() if leader[0] == self.own else self._oldest()
        due = [w for w in ready if w.sent_to != leader or now - w.sent_at > w.retry_interval]
        for waiter in due:
            waiter.retry_interval = 2 * waiter.retry_interval if waiter.sent_to == leader else RETRY
            waiter.sent_to, waiter.sent_at = leader, now
        if leader[0] == self.own:
            for waiter in due:
                self._enqueue(waiter.transaction, waiter.data, self.own)
        elif due:
            self._forward(leader[0], [waiter for waiter in due if not self._complete_if_applied(waiter, state)])

    def forget_link(self, member: int) -> None:
        """Mark the transactions sent to a member for resending, because its connection was lost."""
        for waiter in self.waiting.values():
            if waiter.sent_to[0] == member:
                waiter.sent_to = (None, -1)

    def _oldest(self) -> Iterator[Waiter]:
        """Yield the oldest pending transactions, up to the in-flight byte limit.

        Sending more would break the connection or delay this member's acknowledgements, without which it receives no
        outcomes.
        """
        size = 0
        for waiter in self.waiting.values():
            size += len(waiter.data)
            if size > MAX_INFLIGHT_BYTES:
                return
            yield waiter

    def _complete_if_applied(self, waiter: Waiter, state: State) -> bool:
        """Complete a pending transaction if it has already been applied locally, and return whether it was."""
        outcome = state.outcome(waiter.transaction.id)
        if outcome is not None:
            self.applied(waiter.transaction.id, outcome)
        return outcome is not None

    def _forward(self, leader: int, due: list[Waiter]) -> None:
        while due:
            batch = [due.pop(0)]
            while due and sum(len(w.data) for w in batch) + len(due[0].data) <= TRANSACTION_LIMIT:
                batch.append(due.pop(0))
            for waiter in batch:
                waiter.proposed = True
            self.send(leader, {"type": "propose", "transactions": [waiter.data for waiter in batch]})

    def on_forwarded(self, member: int, transactions: list[bytes], state: State) -> None:
        """Queue transactions forwarded by a follower.

        Undecodable ones are dropped, as they would break every member.
        """
        if self.core.is_leader and self.core.term == self._term:
            for data in transactions:
                with suppress(msgspec.DecodeError):
                    transaction = decode(data)
                    if not self._is_unacknowledged(state.outcome(transaction.id), member):
                        self._enqueue(transaction, data, member)

    def _is_unacknowledged(self, outcome: Outcome | None, member: int) -> bool:
        """Return whether a transaction was applied in a log entry that `member` has not yet acknowledged.

        Appending it again would not get the outcome to that member any sooner.
        """
        return outcome is not None and outcome.index > self.core.match_index(member)

    def _enqueue(self, transaction: Transaction, data: bytes, origin: int) -> None:
        if transaction.id not in self._queue and transaction.id not in self._logged:
            self._queue[transaction.id] = _Queued(transaction, data, origin)

    @property
    def has_queued(self) -> bool:
        """Whether any transaction is waiting to be appended to the log."""
        return bool(self._queue)

    def take_entry(self, state: State) -> bytes | None:
        """Batch the queued transactions into the next log entry, or return None if none is ready. Leader only.

        A membership or schema version change gets its own entry, once all earlier entries are applied. Transactions
        from members that have since been removed are dropped.
        """
        for tx_id in [tx_id for tx_id, queued in self._queue.items() if queued.origin not in self.journal.members]:
            del self._queue[tx_id]
        if not self._queue or self.paused:
            return None
        chosen: list[_Queued] = []
        size = 0
        for queued in self._queue.values():
            if membership.changes_membership(queued.transaction) or queued.transaction.level > state.level:
                return self._take(chosen, state.level) if chosen else self._take_alone(queued, state)
            size += len(queued.data)
            if chosen and size > _ENTRY_BYTES:
                break
            chosen.append(queued)
        return self._take(chosen, state.level)

    def _take(self, chosen: list[_Queued], level: int, members: Members | None = None) -> bytes:
        for queued in chosen:
            del self._queue[queued.transaction.id]
            self._logged[queued.transaction.id] = queued.origin
            if queued.transaction.id in self.waiting:
                self.waiting[queued.transaction.id].proposed = True
        return pack([queued.data for queued in chosen], level, members)

    def _take_alone(self, queued: _Queued, state: State) -> bytes | None:
        """Build a separate Raft log entry for a membership or schema version change.

        Returns None if the change must wait or is rejected.

        The outcome must be known before the append: a new configuration takes effect on append, and an outdated member
        halts at the entry even if it writes nothing. The whole log must therefore be applied first. This also
        serializes changes and places them after an entry of the current term (Raft paper, section 6).
        """
        if self.journal.last != self.core.applied or not self.core.has_committed_in_term:
            return None
        if queued.transaction.level > SCHEMA_VERSION:
            self._refuse(
                queued, f"this member supports schema version {SCHEMA_VERSION}, not {queued.transaction.level}"
            )
            return None
        after = apply(state, self.journal.last + 1, [queued.transaction]).state
        try:
            members = membership.configuration(after)
        except ValueError as error:  # Includes msgspec errors.
            self._refuse(queued, f"cannot decode a member record: {error}")
            return None
        if members == self.journal.members:
            return self._take([queued], after.level)
        reason = membership.rejection_reason(self.journal.members, members, self.own)
        if reason is not None:
            self._refuse(queued, reason)
            return None
        return self._take([queued], after.level, members)

    def _refuse(self, queued: _Queued, reason: str) -> None:
        del self._queue[queued.transaction.id]
        if queued.origin == self.own:
            self.on_refused(self.own, queued.transaction.id, reason)
        else:
            self.send(queued.origin, {"type": "refused", "id": queued.transaction.id, "reason": reason})

    def on_refused(self, member: int, tx_id: str, reason: str) -> None:
        """Handle a leader's rejection of a transaction.

        The rejection is ignored if the transaction has since been sent to another leader, which may have appended it.
        """
        waiter = self.waiting.get(tx_id)
        if waiter is not None and waiter.sent_to[0] == member:
            del self.waiting[tx_id]
            waiter.notify(Refused(reason))

    def resolve_from_snapshot(self, state: State) -> None:
        """Resolve the pending transactions whose log entries may have been replaced by an installed snapshot."""
        for waiter in list(self.waiting.values()):
            is_forgotten = waiter.proposed and waiter.transaction.born + 1 < state.oldest_result_index
            if not self._complete_if_applied(waiter, state) and is_forgotten:
                self._fail([waiter], Forgotten())

    def fail_unproposed(self, result: Unreachable | Full) -> None:
        """Fail all pending transactions that have certainly not reached any Raft log."""
        self._fail([waiter for waiter in self.waiting.values() if not waiter.proposed], result)

    def fail_all(self, result: Full) -> None:
        """Fail all pending transactions. Those already proposed may still be applied."""
        self._fail(list(self.waiting.values()), result)

    def _fail(self, waiters: list[Waiter], result: Result) -> None:
        for waiter in waiters:
            if not waiter.proposed:
                self._queue.pop(waiter.transaction.id, None)
            del self.waiting[waiter.transaction.id]
            waiter.notify(result)

    def applied(self, tx_id: str, outcome: Outcome) -> None:
        if tx_id in self._logged:
            self.answered.add(self._logged.pop(tx_id))
        self._queue.pop(tx_id, None)
        waiter = self.waiting.pop(tx_id, None)
        if waiter is not None:
            waiter.notify(outcome)


def _creates_records(state: State, transaction: Transaction) -> bool:
    """Return whether a transaction creates a new record."""
    puts = (write for write in transaction.writes if isinstance(write, Put))
    return any(state.get(put.table, put.group, put.name) is None for put in puts)


def _validate_and_encode(transaction: Transaction) -> bytes:
    if transaction.level > SCHEMA_VERSION:
        raise ValueError(
            f"transaction requires schema version {transaction.level}, "
            f"but this version of lxd-node supports {SCHEMA_VERSION}"
        )
    data = encode(transaction)
    if len(data) > TRANSACTION_LIMIT:
        puts = [write for write in transaction.writes if isinstance(write, Put)]
        largest = max(puts, key=lambda put: len(put.value), default=None)
        name = f"{largest.table}/{largest.group}/{largest.name}" if largest else transaction.request
        raise TooLarge(name, len(data), TRANSACTION_LIMIT)
    return data
