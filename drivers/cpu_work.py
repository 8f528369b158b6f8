"""Run CPU-bound work in worker threads, one at a time for each client.

Such a thread competes with the event loop for the interpreter lock, which the loop releases at every system call. With
trio's default of 40 threads, one client could starve it. Rejected: one queue for all clients, in which each would wait
for the others, and worker processes, which cannot share a database snapshot.
"""

import sys
from collections.abc import Callable, Hashable
from contextvars import ContextVar
from typing import NamedTuple, TypeVar, TypeVarTuple
from weakref import WeakValueDictionary

import trio

T = TypeVar("T")
Arguments = TypeVarTuple("Arguments")
_SWITCH_INTERVAL = 0.0005
"""Seconds for which a thread keeps the interpreter lock while another one waits. Python's default is ten times that."""


class Origin(NamedTuple):
    """The requestor and the request (method and path) that a task works for. Both are "" for background work."""

    client: str = ""
    request: str = ""
    is_large: bool = False
    """Whether the request's body is too large to be processed in the event loop."""
    account: Hashable = None
    """What the restricted clients that share a queue have in common. A client can renew its certificate at will."""
    is_update: bool = False
    """Whether the request asks only for new values of an object's fields, as PUT and PATCH do."""


BACKGROUND = Origin()
origin: ContextVar[Origin] = ContextVar("origin", default=BACKGROUND)
"""The origin of the current task. An operation inherits it from the request that started it."""
_queues: WeakValueDictionary[Hashable, trio.CapacityLimiter] = WeakValueDictionary()


def shorten_switch_interval() -> None:
    """Make worker threads return the interpreter lock sooner. The event loop waits for it dozens of times a request."""
    sys.setswitchinterval(_SWITCH_INTERVAL)


async def compute(
    function: Callable[[*Arguments], T], *arguments: *Arguments, queue: str = "", abandon_on_cancel: bool = False
) -> T:
    """Call `function` in a worker thread, after the earlier calls for the same client, and return its result.

    A single C call, such as a JSON parser, keeps the interpreter lock until it returns. Bound its input first.

    Args:
        queue: Name of a queue to use instead of the current client's, for work that also runs without a request.
        abandon_on_cancel: As for `trio.to_thread.run_sync`.
    """
    limiter = _queues.setdefault(queue or origin.get().account or origin.get().client, trio.CapacityLimiter(1))
    return await trio.to_thread.run_sync(function, *arguments, limiter=limiter, abandon_on_cancel=abandon_on_cancel)
