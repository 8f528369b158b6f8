"""A patch with which a daemon's memory reaches its steady level in minutes, so that a leak stands out."""

import gc
import threading
import time
from functools import partial

from lxdnode.node import budgets, garbage_collector
from lxdnode.raft import node
from lxdnode.raft.fsm import watch
from lxdnode.raft.storage.compaction import Limits


def _collect_garbage() -> None:
    """Free reference cycles every few seconds. The daemon's own full collections are hours apart under this load."""
    while True:
        time.sleep(5)
        gc.collect()


def shrink_buffers() -> None:
    """Lower the bounds of the Raft log, the recent changes and the operations' results, and release memory at once."""
    vars(node).update(Limits=partial(Limits, snapshot_entries=200, trail_entries=200))
    watch.RECENT_LIMIT = 256
    budgets.RESULTS = budgets.Budget("results of finished operations", 256 << 10, budgets.RESULTS.overhead)
    garbage_collector._RELEASE_INTERVAL = 0.5
    threading.Thread(target=_collect_garbage, daemon=True).start()
