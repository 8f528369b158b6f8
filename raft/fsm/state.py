"""Raft state machine: the database at one log index, and the function that applies the next entry.

A `State` is an immutable snapshot built from persistent maps. `apply` is deterministic and does not raise for any
decoded entry, so the same log yields the same state on every member.
"""

import hashlib
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Self

import msgspec
from immutables import Map
from msgspec.structs import replace

from lxdnode.raft.fsm.dedup import ResultTable, TxResult
from lxdnode.raft.fsm.transaction import (
    Committed,
    Conflict,
    Delete,
    Event,
    Expect,
    ExpectGroup,
    Expired,
    Outcome,
    Put,
    Transaction,
)

Key = tuple[str, str, str]
Replaced = tuple[int, tuple[bytes | None, ...]]

# Number of log indexes for which transaction results are kept. A later retry gets Expired (raft/DESIGN.md,
# "Transactions").
RESULTS_KEPT = 65_536
TRAIL_LIMIT = 8192
"""Number of writes after which a state begins a new `_Trail`."""


class RawRecord(msgspec.Struct, frozen=True, gc=False):
    """An encoded database record and the log index at which it was written."""

    value: bytes
    revision: int


class Group(msgspec.Struct, frozen=True):
    """A named group of records within a database table, with the log index of its last put or delete."""

    documents: Map[str, RawRecord]
    revision: int


_EMPTY_GROUP: Map[str, RawRecord] = Map()


@dataclass(frozen=True, slots=True)
class _Trail:
    """The keys of the last writes that led to a state. This is a local cache, and no part of the state's value.

    Successive states share one list, of which each has the first `length` items.
    """

    keys: list[Key] = field(default_factory=list, compare=False, repr=False)
    length: int = field(default=0, compare=False)

    def extended(self, key: Key) -> "_Trail":
        has_other_successor = len(self.keys) != self.length
        if has_other_successor or self.length >= TRAIL_LIMIT:
            return _Trail()
        self.keys.append(key)
        return _Trail(self.keys, self.length + 1)


class State(msgspec.Struct, frozen=True):
    """Immutable snapshot of the database at log index `index`.

    `level` is the highest schema version required by any committed transaction. `answers` holds the transaction results
    of the last `RESULTS_KEPT` indexes.
    """

    index: int = 0
    level: int = 1
    tables: Map[str, Map[str, Group]] = msgspec.field(default_factory=Map)
    answers: ResultTable = msgspec.field(default_factory=ResultTable)
    trail: _Trail = msgspec.field(default_factory=_Trail)

    def get(self, table: str, group: str, name: str) -> RawRecord | None:
        documents = self._group(table, group)
        return documents.documents.get(name) if documents else None

    def group(self, table: str, group: str) -> Map[str, RawRecord]:
        """Return all records in a group by name, or an empty map if the group does not exist."""
        documents = self._group(table, group)
        return documents.documents if documents else _EMPTY_GROUP

    def groups(self, table: str) -> Iterable[str]:
        """Return the names of a table's non-empty groups, in arbitrary order."""
        return [name for name, group in self.tables.get(table, Map()).items() if group.documents]

    def group_revision(self, table: str, group: str) -> int:
        """Return the log index of the last put or delete in a group, or 0 if there was none."""
        documents = self._group(table, group)
        return documents.revision if documents else 0

    def _group(self, table: str, group: str) -> Group | None:
        groups = self.tables.get(table)
        return groups.get(group) if groups is not None else None

    def put(self, index: int, table: str, group: str, name: str, value: bytes) -> Self:
        documents = self.group(table, group)
        return self._with((table, group, name), Group(documents.set(name, RawRecord(value, index)), index))

    def delete(self, index: int, table: str, group: str, name: str) -> Self:
        documents = self.group(table, group)
        return self._with(
            (table, group, name), Group(documents.delete(name) if name in documents else documents, index)
        )

    def _with(self, key: Key, group: Group) -> Self:
        table, name, _record = key
        groups: Map[str, Group] = self.tables.get(table, Map())
        return replace(self, tables=self.tables.set(table, groups.set(name, group)), trail=self.trail.extended(key))

    def changed_keys(self, other: "State", tables: Collection[str]) -> set[Key]:
        """Return the keys in some tables whose records may differ in any other state, older or newer.

        For states that are a few writes apart, the cost is that of those writes. Otherwise the tables are compared.
        """
        if self.trail.keys is other.trail.keys:
            first, last = sorted((self.trail.length, other.trail.length))
            return {key for key in self.trail.keys[first:last] if key[0] in tables}
        return {key for table in tables for key in (*self._not_in(other, table), *other._not_in(self, table))}

    def _not_in(self, other: "State", table: str) -> Iterator[Key]:
        for group, own in self.tables.get(table, Map()).items():
            others = other.group(table, group)
            if others is not own.documents:
                yield from (
                    (table, group, name) for name, document in own.documents.items() if others.get(name) != document
                )

    def without_results(self) -> Self:
        """Return the state without its transaction results, for a reader that keeps it for `changed_keys`."""
        return replace(self, answers=ResultTable())

    @property
    def oldest_result_index(self) -> int:
        """Oldest log index whose transaction results are still retained."""
        return max(self.index - RESULTS_KEPT + 1, 0)

    def outcome(self, tx_id: str) -> Outcome | None:
        """Return the outcome of the transaction with the given ID, or None if it is unknown or no longer retained."""
        result = self.answers.get(tx_id, self.oldest_result_index)
        return None if result is None else outcome_of(result)

    def sweep(self, before: int) -> Self:
        """Drop empty groups that were last modified before log index `before`.

        This is safe because any transaction that could still depend on their revision has expired.
        """
        tables = {
            table: Map({name: group for name, group in groups.items() if group.documents or group.revision >= before})
            for table, groups in self.tables.items()
        }
        return replace(self, tables=Map({table: groups for table, groups in tables.items() if groups}))

    def digest(self) -> str:
        """Return a SHA-256 digest of the whole replicated state. It is equal on all members at the same log index."""
        rows = [row for row in self.answers.rows(self.oldest_result_index, self.index) if row is not None]
        content = {
            "index": self.index,
            "level": self.level,
            "tables": {
                table: {
                    name: [group.revision, {key: [d.value, d.revision] for key, d in group.documents.items()}]
                    for name, group in groups.items()
                }
                for table, groups in self.tables.items()
            },
            "answers": {tx_id: result for _, results in rows for tx_id, result in results},
            "answered": [[index, sorted(tx_id for tx_id, _ in results)] for index, results in rows],
        }
        return hashlib.sha256(msgspec.msgpack.encode(content, order="deterministic")).hexdigest()


def outcome_of(result: TxResult) -> Outcome:
    """Convert a stored transaction result to an `Outcome`."""
    return Committed(result) if isinstance(result, int) else result


@dataclass(frozen=True, slots=True)
class ApplyResult:
    """Result of applying one log entry: the new state, transaction outcomes, written keys and events.

    `replaced` holds each committed transaction's position in the entry and the values that its writes replaced, except
    for routine ones. `at` is the latest timestamp of the committed transactions, or 0 if there are none.
    """

    state: State
    outcomes: tuple[Outcome, ...]
    keys: tuple[Key, ...]
    events: tuple[Event, ...]
    replaced: tuple[Replaced, ...]
    at: float


def apply(state: State, index: int, transactions: Sequence[Transaction]) -> ApplyResult:
    """Apply the transactions of the log entry at `index`, which must be greater than `state.index`."""
    state = _advance(state, index)
    results, first = state.answers, state.oldest_result_index
    outcomes: list[Outcome] = []
    keys: dict[Key, None] = {}
    events: list[Event] = []
    replaced: list[Replaced] = []
    at = 0.0
    for position, transaction in enumerate(transactions):
        known = results.get(transaction.id, first)
        if known is not None:
            outcomes.append(outcome_of(known))
            continue
        outcome = _check_preconditions(state, index, transaction)
        if isinstance(outcome, Committed):
            if not transaction.is_routine:
                replaced.append((position, tuple(_value(state, write) for write in transaction.writes)))
            at = max(at, transaction.at)
            state = _write(state, index, transaction)
            keys.update(((write.table, write.group, write.name), None) for write in transaction.writes)
            events.extend(transaction.attributed_events)
        if not isinstance(outcome, Expired):
            result = outcome.index if isinstance(outcome, Committed) else outcome
            results = results.add(transaction.id, index, result, first)
        outcomes.append(outcome)
    state = replace(state, answers=results)
    return ApplyResult(state, tuple(outcomes), tuple(keys), tuple(events), tuple(replaced), at)


def _value(state: State, write: Put | Delete) -> bytes | None:
    document = state.get(write.table, write.group, write.name)
    return None if document is None else document.value


def _check_preconditions(state: State, index: int, transaction: Transaction) -> Outcome:
    if transaction.born < index - RESULTS_KEPT:
        return Expired(index)
    for expect in transaction.expects:
        if not _holds(state, expect):
            return Conflict(index, expect)
    return Committed(index)


def _holds(state: State, expect: Expect | ExpectGroup) -> bool:
    if isinstance(expect, ExpectGroup):
        return state.group_revision(expect.table, expect.group) == expect.revision
    document = state.get(expect.table, expect.group, expect.name)
    return (document.revision if document else 0) == expect.revision


def _write(state: State, index: int, transaction: Transaction) -> State:
    for write in transaction.writes:
        if isinstance(write, Put):
            state = state.put(index, write.table, write.group, write.name, write.value)
        else:
            state = state.delete(index, write.table, write.group, write.name)
    return state if transaction.level <= state.level else replace(state, level=transaction.level)


def _advance(state: State, index: int) -> State:
    state = replace(state, index=index)
    return state.sweep(index - RESULTS_KEPT) if index % RESULTS_KEPT == 0 else state
