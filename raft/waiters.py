"""Let tasks wait for a predicate on the Raft state.

The predicates are evaluated centrally after each Raft step. Waking every task to check for itself would cost one event
loop iteration per task and step.
"""

from collections.abc import Callable

import trio

Condition = Callable[[], bool]


class Waiters:
    """Set of tasks that are each waiting for a predicate to become true."""

    def __init__(self) -> None:
        self._awaited: dict[trio.Event, Condition] = {}

    async def wait_until(self, condition: Condition) -> None:
        """Wait until a predicate is true, propagating any exception that it raises.

        There is no trio checkpoint if the predicate is already true.
        """
        while not condition():
            self._awaited[woken := trio.Event()] = condition
            try:
                await woken.wait()
            finally:
                del self._awaited[woken]

    def wake_ready(self) -> None:
        """Wake the tasks whose predicate has become true."""
        for woken, condition in self._awaited.items():
            try:
                if condition():
                    woken.set()
            except Exception:  # Do not crash the Raft loop. The waiter re-evaluates and gets the error.
                woken.set()
