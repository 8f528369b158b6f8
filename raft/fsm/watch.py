"""In-memory subscriptions to applied database changes, and a buffer of recent changes for late subscribers."""

from collections import deque
from collections.abc import Set
from dataclasses import dataclass
from itertools import islice
from types import TracebackType
from typing import Self

import trio

from lxdnode.raft.fsm.state import Key
from lxdnode.raft.fsm.transaction import Event

RECENT_LIMIT = 4096
WATCH_LIMIT = 4096


@dataclass(frozen=True, slots=True)
class Change:
    """The keys written and the events emitted by the log entry at `index`.

    The n-th event is identified by (index, n) on every member. `at` is the Unix time of the request, by the clock of
    the member that received it.
    """

    index: int
    keys: tuple[Key, ...] = ()
    events: tuple[Event, ...] = ()
    at: float = 0.0


@dataclass(frozen=True, slots=True)
class Reset:
    """Notification that changes up to `index` were skipped, so the watcher must reread the database.

    Sent after a snapshot is installed or when the watcher falls too far behind.
    """

    index: int


class RecentChanges:
    """Bounded buffer of the most recent database changes, in log index order and without gaps."""

    def __init__(self, index: int) -> None:
        self._changes: deque[Change] = deque()
        self._complete_since = index

    def add(self, change: Change) -> None:
        self._changes.append(change)
        if len(self._changes) > RECENT_LIMIT:
            self._complete_since = self._changes.popleft().index

    def reset(self, index: int) -> None:
        self._changes.clear()
        self._complete_since = index

    def since(self, index: int) -> tuple[Change, ...] | None:
        """Return the changes after log index `index`, or None if some of them are no longer buffered."""
        if index < self._complete_since:
            return None
        missing = self._changes[-1].index - index if self._changes else 0
        return tuple(islice(reversed(self._changes), missing))[::-1]


class Watch:
    """Subscription that yields, in order, the database changes applied after its context was entered.

    Yields `Reset` after a snapshot install or when the subscriber falls too far behind.
    """

    def __init__(self, watchers: set["Watch"], tables: frozenset[str]) -> None:
        self._watchers = watchers
        self._tables = tables
        self._queue: deque[Change | Reset] = deque()
        self._arrived = trio.Event()

    def add(self, change: Change | Reset, tables: Set[str]) -> None:
        """Queue a database change or a `Reset` for this subscriber.

        `tables` lists the tables that the change wrote. The change is skipped if the subscriber watches none of them.
        """
        if self._tables and isinstance(change, Change) and self._tables.isdisjoint(tables):
            return
        if len(self._queue) >= WATCH_LIMIT or isinstance(change, Reset):
            self._queue.clear()
            change = Reset(change.index)
        self._queue.append(change)
        self._arrived.set()

    def discard_pending(self) -> None:
        """Drop the queued changes, for a subscriber that is about to read the latest state anyway."""
        self._queue.clear()

    async def __aenter__(self) -> Self:
        self._watchers.add(self)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._watchers.discard(self)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Change | Reset:
        while not self._queue:
            self._arrived = trio.Event()
            await self._arrived.wait()
        return self._queue.popleft()
