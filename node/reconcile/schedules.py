"""Start the scheduled snapshots and expiries of instances and custom volumes when they are due.

Each schedule has a cursor, the time up to which its snapshots have been taken. Rejected: matching the schedule against
the current minute, as LXD does, which skips every due time that falls into a restart.
"""

import math
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable
from contextlib import AbstractAsyncContextManager
from functools import partial
from typing import NamedTuple, Protocol

import trio

from lxdnode.node.errors import NotFound, Superseded
from lxdnode.node.machinery.tasks import Task, Wakeup
from lxdnode.node.machinery.work_queue import JobKind
from lxdnode.node.operations import turns
from lxdnode.node.records.instances import OWN_TABLES, owners
from lxdnode.node.state import Node
from lxdnode.raft.fsm.state import State

CLOCK_ERROR = 86400.0
"""Seconds by which a schedule's last run must lie in the future for that time to be ignored as a clock error.

The schedule would otherwise take no snapshots until that time.
"""
_MIN_SCAN_INTERVAL = 0.5
_MAX_SLEEP = 60.0
"""Maximum seconds to sleep before reading the wall clock again, since it can be set and the host can be suspended."""
_FIRST_RETRY = 10.0
_TIME_TO_CORRECT = 5.0
"""Seconds for which a job waits if its date is long past. LXD scans once a minute, so a client may set such an expiry
date, read it back and replace it."""


class Job(NamedTuple):
    """Scheduled work on one object, such as a snapshot or an expiry.

    Attributes:
        run: Takes the object's ID, and does nothing if the job is no longer due.
        action: What the job does to the object, as in `JobKind`.
        due: The Unix time at which the job is due, or infinity.
    """

    run: Callable[[str], Awaitable[None]]
    id: str
    action: str
    due: float


class Expiring(Protocol):
    """The record of something that expires, which is a snapshot or a backup."""

    @property
    def expires_at(self) -> float:
        """The Unix time at which the snapshot or backup expires, or 0 for never."""

    @property
    def phase(self) -> str:
        """The phase of the snapshot or backup. It expires only in the phase `created`."""


def first_expiry(records: Iterable[Expiring]) -> float:
    """Return the Unix time at which the first of some snapshots or backups expires, or infinity if none does."""
    dates = (record.expires_at for record in records if record.expires_at > 0 and record.phase == "created")
    return min(dates, default=math.inf)


class JobScheduler:
    """Runs jobs concurrently when they are due, so that a busy or failing object does not delay the others.

    Args:
        name: Name of the background task.
        tables: The tables from which `list_jobs` derives all present and future jobs. The first table has the objects
            of the jobs.
        is_in_use: While this returns False, only a change in `tables` causes a scan for jobs.
        jobs_of_instances: Lists the jobs of the instances with the given IDs. If this is set, a change of instances
            causes no scan. It only brings the next scan forward to the time of those instances' first job.
    """

    def __init__(
        self,
        node: Node,
        name: str,
        tables: Iterable[str],
        list_jobs: Callable[[], AsyncIterator[Job]],
        is_in_use: Callable[[], bool] = lambda: True,
        jobs_of_instances: Callable[[Collection[str]], AsyncIterator[Job]] | None = None,
    ) -> None:
        self._node = node
        self._name = name
        self._tables = tuple(tables)
        self._list_jobs = list_jobs
        self._is_in_use = is_in_use
        self._jobs_of_instances = jobs_of_instances
        self._state = State()
        """The database as of the last step."""
        self._next_scan = -math.inf
        """Time on trio's clock."""
        self._has_job_ended = False
        self._wakeup = Wakeup()
        self._due: set[tuple[str, str]] = set()
        """The action and ID of each job that was due at the last scan."""
        self._objects = 0
        self._queue = turns.Queue(turns.SCHEDULED)

    def turn(self, project: str) -> AbstractAsyncContextManager[None]:
        """Return a context manager that limits how many scheduled jobs work on storage at the same time.

        A job enters it for its heavy work on a pool.
        """
        return self._queue.turn(project, is_tenant=turns.is_tenant(self._node.store.view(), project))

    def task(self) -> Task:
        """Return the background task that passes the due jobs to `Node.jobs`."""
        return Task(
            self._name,
            self._step,
            after=self._node.ready,
            tables=self._tables,
            pause=lambda: max(_MIN_SCAN_INTERVAL, self._objects / 1000),  # Keeps the share of the CPU constant.
            wakeup=self._wakeup,
        )

    async def _step(self) -> float:
        deadline = self._next_scan
        self._next_scan = -math.inf  # In case this step fails.
        deadline = await self._after_changes(deadline)
        if deadline <= trio.current_time() or self._has_job_ended:
            self._has_job_ended = False
            delay = await self._request_due_jobs()
            deadline = trio.current_time() + delay
        self._next_scan = deadline
        return deadline - trio.current_time()

    async def _after_changes(self, deadline: float) -> float:
        """Return the deadline of the next scan, brought forward as the changes since the last step require."""
        if self._jobs_of_instances is None:
            return -math.inf
        state = self._node.log.state
        keys = state.changed_keys(self._state, self._tables)
        self._state = state.without_results()
        # Only a scan withdraws a job that is waiting for its turn.
        if self._due or deadline <= trio.current_time() or any(key[0] not in OWN_TABLES for key in keys):
            return -math.inf
        async for job in self._jobs_of_instances(owners(keys)):
            deadline = min(deadline, trio.current_time() + min(job.due - time.time(), _MAX_SLEEP))
        return deadline

    async def _request_due_jobs(self) -> float:
        """Scan all jobs, and return the seconds until the next scan."""
        earliest = math.inf
        objects = set()
        due = set()
        async for job in self._list_jobs():
            objects.add(job.id)
            if job.due > time.time():
                earliest = min(earliest, job.due)
                continue
            due.add((job.action, job.id))
            self._due.add((job.action, job.id))
            kind = JobKind(job.action, self._tables[0], _FIRST_RETRY)
            if not self._node.jobs.has(kind, job.id):
                delay = _TIME_TO_CORRECT if 0 < job.due < time.time() - CLOCK_ERROR else 0
                self._node.jobs.request(kind, job.id, partial(self._run, job), delay)
        self._objects = len(objects)
        self._due = due
        return min(earliest - time.time(), _MAX_SLEEP if self._is_in_use() else math.inf)

    async def _run(self, job: Job, id: str) -> None:
        if (job.action, id) not in self._due or self._node.shutdown.is_set():
            return
        try:
            await job.run(id)
        except (NotFound, Superseded):  # The object has been deleted, moved or changed meanwhile.
            await trio.sleep(_FIRST_RETRY)
        self._has_job_ended = True
        self._wakeup.set()
