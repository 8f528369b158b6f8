"""Retry record deletions that failed because the cluster had no quorum.

The queue is kept in memory. After a restart, the daemon finds the remaining records by their phase.
"""

from collections.abc import Awaitable, Callable
from functools import partial

import structlog

from lxdnode.node.errors import Unavailable
from lxdnode.node.machinery.tasks import Task

logger = structlog.get_logger(__name__)
_RETRY_INTERVAL = 0.5
"""Seconds between attempts. Without quorum, a transaction fails immediately."""


class DeletionRetries:
    """In-memory queue of cleanup work that is retried until the cluster has quorum."""

    def __init__(self) -> None:
        self._pending: list[Callable[[], Awaitable[object]]] = []
        self.task = Task("deletion-retries", self._retry, pause=lambda: _RETRY_INTERVAL)

    async def run_or_enqueue(self, work: Callable[..., Awaitable[object]], *arguments: object) -> None:
        """Run idempotent work now, and queue it for retry if the cluster has no quorum.

        Raises:
            Unavailable: There is no quorum. The work has been queued.
        """
        try:
            await work(*arguments)
        except Unavailable:
            self._pending.append(partial(work, *arguments))
            self.task.wakeup.set()
            raise

    async def _retry(self) -> float | None:
        for work in list(self._pending):
            if await _attempt(work):
                self._pending.remove(work)
        return 0 if self._pending else None


async def _attempt(work: Callable[[], Awaitable[object]]) -> bool:
    try:
        await work()
    except Unavailable:
        return False
    except Exception as error:  # Never crash the daemon. The next daemon process retries the cleanup.
        logger.error("failed to delete the records of a removed object", exc_info=error)
    return True
