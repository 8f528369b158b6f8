"""A patch with which a daemon's memory reaches its steady level in minutes, so that a leak stands out."""

import gc
import threading
import time
from collections.abc import Iterable
from dataclasses import replace
from functools import partial

from lxdnode.node.machinery import budgets, garbage_collector, tasks
from lxdnode.raft import node
from lxdnode.raft.fsm import dedup, state, watch
from lxdnode.raft.storage.compaction import Limits

_SPEED_UP = 30
_SHORTEST_INTERVAL = 5.0


def _shorten_intervals() -> None:
    """Run the periodic tasks more often, so that a leak in one of them stands out."""
    run = tasks.TaskRunner.run

    def hurried(task: tasks.Task) -> tasks.Task:
        interval = max(task.interval / _SPEED_UP, min(task.interval, _SHORTEST_INTERVAL))
        return replace(task, delay=task.delay / _SPEED_UP, interval=interval)

    async def run_hurried(self: tasks.TaskRunner, raft: node.RaftNode, original: Iterable[tasks.Task]) -> None:
        await run(self, raft, map(hurried, original))

    tasks.TaskRunner.run = run_hurried  # type: ignore[assignment]  # This is the patch.


def keep_few_results() -> None:
    """Shorten the time for which transaction results and emptied groups are kept. All members must agree on it."""
    state.RESULTS_KEPT = 2048


def _collect_garbage() -> None:
    """Free reference cycles every few seconds. The daemon's own full collections are hours apart under this load."""
    while True:
        time.sleep(5)
        gc.collect()


def shrink_buffers() -> None:
    """Lower the bounds of the Raft log, the recent changes and the operations' results, and release memory at once."""
    vars(node).update(Limits=partial(Limits, snapshot_entries=200, trail_entries=200))
    watch.RECENT_LIMIT = 256
    state.TRAIL_LIMIT = 256
    dedup._BUCKETS = 64  # Each keeps its last result until it is written again.
    keep_few_results()
    _shorten_intervals()
    budgets.RESULTS = budgets.Budget("results of finished operations", 256 << 10, budgets.RESULTS.overhead)
    garbage_collector._RELEASE_INTERVAL = 0.5
    garbage_collector.tune_malloc()  # Otherwise the following thread would get a heap of its own.
    threading.Thread(target=_collect_garbage, daemon=True).start()
