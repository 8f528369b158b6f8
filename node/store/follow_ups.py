"""Run irreversible transactions only after the client's request that made them necessary has succeeded.

A request can commit several transactions and then roll back, so none of them knows the outcome. The operation that a
request starts inherits its follow-ups. The daemon's own work has none, and a crash loses them.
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
    """Add work to the current request, if there is one. It replaces work of the same description."""
    _pending.get({})[description] = work


async def run() -> None:
    """Do the work of the current request, which has succeeded. An error is only logged."""
    pending = _pending.get({})
    while pending:
        description, work = pending.popitem()
        try:
            await work()
        except NodeError as error:
            logger.warning("failed to follow up on a request", request=description, error=str(error))
