"""Commit markers: records that show whether a transaction committed, even after Raft has dropped its result.

Rejected: inspecting the records that the transaction wrote, which others may have changed since.
"""

from collections.abc import Iterator
from contextlib import contextmanager

from msgspec.structs import replace

from lxdnode.node.store.tables import COMMIT_MARKERS, Marker
from lxdnode.raft.fsm.state import State
from lxdnode.raft.fsm.transaction import Delete, Put, Transaction


class CommitMarkers:
    """Manages a member's commit markers: database records that prove that a transaction committed.

    Only that member writes them.
    """

    def __init__(self) -> None:
        self._awaited: list[str] = []
        """An ID appears twice while a client retries a transaction that is still pending."""

    @contextmanager
    def with_marker(self, state: State, change: Transaction) -> Iterator[Transaction]:
        """Yield the transaction with an added marker record, whose presence later proves that it committed.

        The marker is kept at least until the block exits. The transaction also deletes markers that are no longer
        awaited. It has no preconditions on them, so markers never cause conflicts.
        """
        table, group = COMMIT_MARKERS.name, str(change.member)
        old = [Delete(table, group, id) for id in state.group(table, group) if id not in self._awaited]
        self._awaited.append(change.id)
        try:
            yield replace(
                change, writes=(*change.writes, *old, Put(table, group, change.id, COMMIT_MARKERS.encode(Marker())))
            )
        finally:
            self._awaited.remove(change.id)


def marker_index(state: State, change: Transaction) -> int:
    """Return the log index at which a transaction with a commit marker was committed, or 0 if it was not."""
    marker = state.get(COMMIT_MARKERS.name, str(change.member), change.id)
    return marker.revision if marker else 0
