"""Find out whether volumes have changed since their last replication. One check of a pool serves many callers."""

from collections import defaultdict
from collections.abc import Set
from dataclasses import dataclass, field

import trio

from lxdnode.drivers.storage.replicas import Captured, Replicas


@dataclass
class _Batch:
    copies: set[Captured] = field(default_factory=set)
    unchanged: set[Captured] | None = None


class ChangeDetector:
    """Checks pools for changes. All callers that arrive during a check of a pool share the next check."""

    def __init__(self) -> None:
        self._waiting: dict[str, _Batch] = {}
        self._locks = defaultdict[str, trio.Lock](trio.Lock)

    async def is_unchanged(self, pool: str, replicas: Replicas, copies: Set[Captured]) -> bool:
        """Return whether some volumes in one pool are unchanged since their copies were taken for replication.

        Every write from before this call is taken into account. Raises DriverError.
        """
        batch = self._waiting.setdefault(pool, _Batch())
        batch.copies |= copies
        async with self._locks[pool]:
            if self._waiting.get(pool) is batch:  # A check that began before a call cannot answer it.
                del self._waiting[pool]
            if batch.unchanged is None:
                batch.unchanged = await replicas.unchanged(batch.copies)
        return copies <= batch.unchanged
