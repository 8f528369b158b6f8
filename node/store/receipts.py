"""Receipts: a document that a change writes of itself, and that outlasts the log's memory of its outcome.

Owns when one is written and deleted (node/DESIGN.md, "Notes and intents"); refuses to commit anything."""

from collections.abc import Iterator
from contextlib import contextmanager

from msgspec.structs import replace

from lxdnode.node.store.documents import RECEIPTS, Mark
from lxdnode.raft.state import State
from lxdnode.raft.transaction import Delete, Put, Transaction


class Receipts:
    """Those of one member, which alone writes them."""

    def __init__(self) -> None:
        self._awaited: list[str] = []
        """An id is there twice while a client repeats a change that is still waited for."""

    @contextmanager
    def added(self, state: State, change: Transaction) -> Iterator[Transaction]:
        """The change with a receipt, which is kept while the block runs. It deletes those that nobody waits for, and
        expects nothing of them: changes do not conflict by their receipts."""
        table, group = RECEIPTS.name, str(change.member)
        old = [Delete(table, group, id) for id in state.group(table, group) if id not in self._awaited]
        self._awaited.append(change.id)
        try:
            yield replace(change, writes=(*change.writes, *old, Put(table, group, change.id, RECEIPTS.encode(Mark()))))
        finally:
            self._awaited.remove(change.id)


def receipt_index(state: State, change: Transaction) -> int:
    """The index at which a change with a receipt was carried out; 0 when it was not."""
    found = state.get(RECEIPTS.name, str(change.member), change.id)
    return found.revision if found else 0
