"""Evaluate functions of a database snapshot in the event loop while they are fast, and otherwise in a worker thread.

The cost of a function is unknown in advance: a small change of a profile may concern thousands of instances. Rejected:
always using a thread, which costs more than a typical transaction and keeps concurrent ones from sharing a log entry.
"""

import math
import time
from collections.abc import Callable
from typing import TypeVar

from lxdnode.drivers.cpu_work import compute, origin
from lxdnode.node.store.tables import Tx
from lxdnode.raft.node import RaftNode

T = TypeVar("T")
LOOP_SECONDS = 0.01
"""CPU time after which a function is aborted at its next read and started again in a worker thread."""


class _TooSlow(BaseException):
    """Aborts a function. Like a cancellation, it must pass the function's exception handlers."""


class Evaluator:
    """Runs pure functions of a transaction without blocking the event loop."""

    def __init__(self) -> None:
        self._slow_clients: set[str] = set()
        """The clients whose latest function was slow. The aborted attempts of concurrent requests would add up."""

    async def run(self, log: RaftNode, func: Callable[[Tx], T]) -> T:
        """Call `func` with a new transaction on the latest state, possibly twice, and return its result."""
        client = origin.get().client
        if client not in self._slow_clients and not origin.get().is_large:
            try:
                return self._run_timed(log, func, client, LOOP_SECONDS)
            except _TooSlow:
                pass
        return await compute(self._run_timed, log, func, client, math.inf)

    def _run_timed(self, log: RaftNode, func: Callable[[Tx], T], client: str, limit: float) -> T:
        started = time.thread_time()
        earliest = time.perf_counter() + limit  # Unlike the CPU clock, this one needs no system call.

        def check_time() -> None:
            if time.perf_counter() > earliest and time.thread_time() - started > limit:
                raise _TooSlow

        try:
            return func(Tx(log.state, check_time))
        finally:
            earliest = math.inf  # The caller may go on to read from the transaction.
            if time.thread_time() - started > LOOP_SECONDS:
                self._slow_clients.add(client)
            else:
                self._slow_clients.discard(client)
