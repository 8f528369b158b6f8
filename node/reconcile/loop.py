"""Run reconcilers when records change. Each has a work queue, which merges the changes and retries failures."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

import trio

from lxdnode.node.machinery.tasks import TaskRunner
from lxdnode.node.machinery.trio_util import Sliced
from lxdnode.node.machinery.work_queue import JobKind, Work, WorkQueue
from lxdnode.raft.fsm.watch import Reset
from lxdnode.raft.node import RaftNode

_LAST_RETRY = 60.0


@dataclass(frozen=True)
class Reconciler:
    """Callbacks that bring this host in line with the database for one type of object.

    Attributes:
        action: See `JobKind`.
        table: Database table whose changes trigger reconciliation.
        ids: Lists all existing objects, for a full pass at startup or after missed changes.
        reconcile: Reconciles one object by ID, and raises if the host still does not match.
        concerns: Returns whether a change of the record with an ID needs a run.
    """

    action: str
    table: str
    ids: Callable[[], Iterable[str]]
    reconcile: Work
    concerns: Callable[[str], bool] = lambda id: True


async def run_reconcilers(tasks: TaskRunner, name: str, reconcilers: Sequence[Reconciler], raft: RaftNode) -> None:
    """Watch the database and run the reconcilers, until cancelled. Each handles one object at a time.

    Args:
        name: Name of the background task.
    """
    async with trio.open_nursery() as nursery:
        for reconciler in reconcilers:
            queue = WorkQueue(tasks, name, concurrency=1)
            nursery.start_soon(queue.run)
            nursery.start_soon(_follow, reconciler, queue, raft)


async def _follow(reconciler: Reconciler, queue: WorkQueue, raft: RaftNode) -> None:
    kind = JobKind(reconciler.action, reconciler.table, last_retry=_LAST_RETRY)

    async def request(ids: Iterable[str]) -> None:
        async for id in Sliced(ids):
            queue.request(kind, id, reconciler.reconcile)

    async with raft.watch(reconciler.table) as changes:
        await request(list(reconciler.ids()))
        async for change in changes:
            if isinstance(change, Reset):
                await request(list(reconciler.ids()))
            else:
                changed = (name for table, _group, name in change.keys if table == reconciler.table)
                await request(filter(reconciler.concerns, changed))
