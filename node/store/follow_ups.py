"""Follow-ups: irreversible transactions that run only after the client's request that needs them has succeeded.

A request can commit several transactions and then roll back, so none of those transactions knows the request's outcome.
An operation inherits the follow-ups of the request that starts it. The daemon's own work has no follow-ups, and a crash
loses the pending ones.
"""

from collections.abc import Awaitable, Callable
from contextvars import ContextVar

import structlog

from lxdnode.node.errors import NodeError

logger = structlog.get_logger(__name__)
_pending: ContextVar[dict[str, Callable[[], Awaitable[object]]]] = ContextVar("follow_ups")


def begin() -> None:
    """Begin to collect the follow-ups of the request that the current task serves."""
    _pending.set({})


def add(description: str, work: Callable[[], Awaitable[object]]) -> None:
    """Have `work` run once the current request, if any, has succeeded. It replaces work of the same description."""
    _pending.get({})[description] = work


async def run() -> None:
    """Run the follow-up work of the current request, which has succeeded. An error is only logged."""
    pending = _pending.get({})
    while pending:
        description, work = pending.popitem()
        try:
            await work()
        except NodeError as error:
            logger.warning("failed to follow up on a request", request=description, error=str(error))
