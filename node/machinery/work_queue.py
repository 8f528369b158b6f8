"""The queue for background work on single objects: one run at a time per object, merged requests, and retries.

It is level-triggered: the work reads the present state of its object, so several requests need only one run. An error
that lasts is passed to the `TaskRunner`, and so becomes a finding that names the object.
"""

import contextvars
import heapq
import itertools
import math
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial

import structlog
import trio

from lxdnode.node.errors import Unavailable, error_message, first_exception, is_internal_error
from lxdnode.node.machinery.tasks import Subject, TaskRunner

logger = structlog.get_logger(__name__)

Work = Callable[[str], Awaitable[float | None]]
"""A job's function. It takes the ID of its object, and returns the seconds until it must run again, or None if done."""
_GRACE = 5.0
"""Seconds for which a job must have failed before that is a finding. Many errors end with the next attempt."""


@dataclass(frozen=True)
class JobKind:
    """One kind of work on objects. Times are in seconds.

    Attributes:
        action: Completes "Failed to ..." and is followed by the object, such as "delete the replica of".
        table: The table of the objects' records, from which a finding gets their names.
        first_retry: The delay after the first error. No request shortens it. It doubles up to `last_retry`, except
            after `Unavailable`: work that waits for the cluster must resume soon after its return.
    """

    action: str
    table: str
    first_retry: float = 1.0
    last_retry: float = 30.0

    def on(self, id: str) -> Subject:
        """Return the key that identifies this kind of work on the object `id`, in the queue and in error reports."""
        return Subject(self.action, self.table, id)


@dataclass
class _Job:
    """Queued or running work. Times are on trio's clock.

    Attributes:
        context: That of the first request, so that the work is attributed to its requestor.
        due: When it runs next. While it runs, that is infinity unless it has been requested again.
        retry: The delay after the last error, or 0 after a success.
    """

    kind: JobKind
    id: str
    work: Work
    context: contextvars.Context = field(default_factory=contextvars.copy_context)
    due: float = math.inf
    is_running: bool = False
    not_before: float = -math.inf
    retry: float = 0.0
    failing_since: float = math.inf


class WorkQueue:
    """Runs jobs in the order in which they are due. Jobs that are requested before `run` is called wait until then.

    Args:
        name: The background task under which the queue's errors are counted in the metrics.
        concurrency: How many jobs may run at once.

    Attributes:
        errors: The last error of each job that is being retried, even if the job only waits for the cluster.
    """

    def __init__(self, tasks: TaskRunner, name: str, concurrency: float = math.inf) -> None:
        self._tasks = tasks
        self._name = name
        self._limiter = trio.CapacityLimiter(concurrency)
        self._jobs: dict[Subject, _Job] = {}
        self._timeline: list[tuple[float, int, _Job]] = []
        """A heap of (due, serial number, job). An entry is obsolete if its job has another `due` by now."""
        self._serials = itertools.count()
        self._changed = trio.Event()
        self.errors: dict[Subject, str] = {}

    def request(self, kind: JobKind, id: str, work: Work, delay: float = 0.0) -> None:
        """Schedule idempotent work on an object, to start within `delay` seconds. It is retried until it succeeds."""
        job = self._jobs.setdefault(kind.on(id), _Job(kind, id, work))
        job.work = work
        self._schedule(job, max(trio.current_time() + delay, job.not_before))

    def start(self, kind: JobKind, id: str, work: Callable[..., Awaitable[object]], *arguments: object) -> None:
        """Run `work(*arguments)` once, without retries or merging. An error is shown as a finding for a minute."""
        once = partial(self._tasks.run_once, self._name, kind.on(id), work, *arguments)
        self._schedule(_Job(kind, id, lambda _id: once()), trio.current_time())

    @contextmanager
    def retry_on_error(self, kind: JobKind, id: str, finish: Work) -> Iterator[None]:
        """If the block fails, raise its error, and run `finish(id)` in the background until it succeeds.

        The caller holds the object's lock. `finish` takes that lock, and does what the records then still call for.
        """
        try:
            yield
        except Exception:
            if not self.has(kind, id):  # A request from within the job itself would defeat its backoff.
                self.request(kind, id, finish, kind.first_retry)
            raise

    def has(self, kind: JobKind, id: str) -> bool:
        """Return whether requested work is queued, is running or will be repeated."""
        return kind.on(id) in self._jobs

    async def run(self) -> None:
        """Run the jobs until cancelled."""
        try:
            async with trio.open_nursery() as nursery:
                while True:
                    slot = object()
                    await self._limiter.acquire_on_behalf_of(slot)
                    job = await self._take_next()
                    job.context.run(nursery.start_soon, self._run, job, slot)
        finally:
            for subject in self.errors:
                self._tasks.resolve(self._name, subject)

    def _schedule(self, job: _Job, due: float) -> None:
        if due >= job.due:
            return
        job.due = due
        if not job.is_running:
            heapq.heappush(self._timeline, (due, next(self._serials), job))
            self._changed.set()

    async def _take_next(self) -> _Job:
        """Wait until a job is due, and mark it as running."""
        while True:
            due = self._timeline[0][0] if self._timeline else math.inf
            if due > trio.current_time():
                self._changed = trio.Event()
                with trio.move_on_at(due):
                    await self._changed.wait()
                continue
            job = heapq.heappop(self._timeline)[2]
            if job.due == due and not job.is_running:
                job.is_running = True
                job.due = math.inf
                return job

    async def _run(self, job: _Job, slot: object) -> None:
        subject = job.kind.on(job.id)
        is_requested = self._jobs.get(subject) is job
        try:
            delay = await job.work(job.id)
        except Exception as error:  # One object must not keep the work on the others from being done.
            delay = self._note_failure(job, error)
        else:
            job.retry = 0.0
            job.failing_since = math.inf
            if is_requested and self.errors.pop(subject, None) is not None:
                self._tasks.resolve(self._name, subject)
        finally:
            self._limiter.release_on_behalf_of(slot)
        due = job.due if delay is None else min(job.due, trio.current_time() + delay)
        job.is_running = False
        job.due = math.inf
        if due < math.inf:
            self._schedule(job, max(due, job.not_before))
        elif is_requested:
            del self._jobs[subject]

    def _note_failure(self, job: _Job, error: Exception) -> float:
        """Record a job's error, and return the seconds until its next attempt."""
        now = trio.current_time()
        subject = job.kind.on(job.id)
        cause = first_exception(error)
        message = error_message(cause)
        if message != self.errors.get(subject):
            log = logger.bind(action=subject.action, id=job.id)
            if isinstance(cause, Unavailable):
                log.info("background job is waiting", reason=message)
            else:
                trace = error if is_internal_error(cause) else None
                log.warning("background job failed; will retry", error=message, exc_info=trace)
        self.errors[subject] = message
        job.not_before = now + job.kind.first_retry
        if isinstance(cause, Unavailable):  # A lost quorum or an offline member has a finding of its own.
            job.failing_since = math.inf
            self._tasks.resolve(self._name, subject)
            return job.kind.first_retry
        job.failing_since = min(job.failing_since, now)
        if now - job.failing_since >= _GRACE:
            self._tasks.record(self._name, subject, message)
        job.retry = min(max(2 * job.retry, job.kind.first_retry), job.kind.last_retry)
        return job.retry
