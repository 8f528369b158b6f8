"""Run the daemon's background tasks. A task's error is logged, shown by `doctor` and in the metrics, and retried.

Raft and the failover lease do not run as such tasks, because a member must not stay up if either of them fails.
"""

import math
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field
from typing import NamedTuple

import structlog
import trio

from lxdnode.node.errors import Unavailable, error_message, first_exception, is_internal_error
from lxdnode.raft.fsm.watch import Watch
from lxdnode.raft.node import RaftNode

logger = structlog.get_logger(__name__)

_FIRST_RETRY = 1.0
_LAST_RETRY = 30.0
_RECOVERED_AFTER = 60.0
"""Seconds without an error after which a task that has a loop of its own counts as healthy again."""
_WAIT_LOG_INTERVAL = 300.0
"""Seconds between the log messages of a task that waits for the cluster."""


class Wakeup:
    """A signal that makes a background task run again. A signal during a step of the task causes one more step."""

    def __init__(self) -> None:
        self.event = trio.Event()

    def set(self) -> None:
        """Have the task run after this call."""
        self.event.set()


@dataclass(frozen=True)
class Task:
    """Background work, and when to do it. All times are in seconds.

    Attributes:
        name: Shown in the log, by `doctor` and in the metrics.
        step: Does the work that is due, and may return the time until more is. A task that follows a stream of events
            has a step that never returns.
        after: The first step waits for this event, and then for `delay`.
        tables: A change in one of these causes a step.
        interval: Longest time between two steps.
        pause: Returns the shortest time between two steps, so that a burst of changes causes only a few.
    """

    name: str
    step: Callable[[], Awaitable[float | None]]
    after: trio.Event | None = None
    delay: float = 0.0
    tables: Sequence[str] = ()
    interval: float = math.inf
    pause: Callable[[], float] = lambda: 0.0
    wakeup: Wakeup = field(default_factory=Wakeup)


class Subject(NamedTuple):
    """Identifies the work that an error concerns: an action, as in `JobKind`, and the table and ID of its object."""

    action: str
    table: str
    id: str


STEP = Subject("", "", "")
"""The `Subject` for an error of a background task as a whole, as opposed to an error of its work on one object."""


@dataclass
class TaskStatus:
    """The results of a task since the daemon started.

    Attributes:
        succeeded_at: Unix time at which a step last returned, or 0.
        errors: The errors that are being retried.
        quiet_until: Time on trio's clock before which a wait for the cluster is not logged again.
    """

    succeeded_at: float = 0.0
    failures: int = 0
    errors: dict[Subject, str] = field(default_factory=dict)
    quiet_until: float = -math.inf


class TaskRunner:
    """Runs tasks and keeps their `statuses`, by task name.

    Args:
        changed: Set whenever an error begins or ends.
    """

    def __init__(self, changed: Wakeup | None = None) -> None:
        self._changed = changed or Wakeup()
        self.statuses: defaultdict[str, TaskStatus] = defaultdict(TaskStatus)

    async def run(self, raft: RaftNode, tasks: Iterable[Task]) -> None:
        """Run the tasks until cancelled."""
        async with trio.open_nursery() as nursery:
            for task in tasks:
                nursery.start_soon(self._repeat, raft, task, name=task.name)

    async def run_once(
        self, name: str, subject: Subject, work: Callable[..., Awaitable[object]], *arguments: object
    ) -> None:
        """Run work that must not be repeated. Its error is reported for a minute, and not raised."""
        try:
            await work(*arguments)
        except Exception as error:
            self.report(name, error, subject)
            await self._resolve_later(name, subject)

    async def keep_running(self, name: str, work: Callable[[], Awaitable[None]]) -> None:
        """Run a loop that must outlive a change of the Raft node, and start it again after an error."""
        await self._step_until_success(Task(name, work))

    def report(self, name: str, error: Exception, subject: Subject = STEP) -> None:
        """Record an error of a background task, and log the error unless it repeats.

        A lost quorum is not counted as an error of the task.
        """
        cause = first_exception(error)
        message = error_message(cause)
        status = self.statuses[name]
        if isinstance(cause, Unavailable):
            if trio.current_time() >= status.quiet_until:
                status.quiet_until = trio.current_time() + _WAIT_LOG_INTERVAL
                logger.info("background task is waiting for the cluster", task=name, error=message)
            return
        if status.errors.get(subject) != message:
            trace = error if is_internal_error(cause) else None
            about = {"action": subject.action, "id": subject.id} if subject != STEP else {}
            logger.error("background task failed", task=name, **about, error=message, exc_info=trace)
        self.record(name, subject, message)

    def record(self, name: str, subject: Subject, message: str) -> None:
        """Count an error of a task, and keep it as a finding until `resolve` is called."""
        status = self.statuses[name]
        if subject not in status.errors:
            self._changed.set()
        status.errors[subject] = message
        status.failures += 1

    def resolve(self, name: str, subject: Subject) -> None:
        """Forget an error of a task, if there is one."""
        if self.statuses[name].errors.pop(subject, None) is not None:
            self._changed.set()

    async def _resolve_later(self, name: str, subject: Subject) -> None:
        await trio.sleep(_RECOVERED_AFTER)
        self.resolve(name, subject)

    async def _repeat(self, raft: RaftNode, task: Task) -> None:
        if task.after is not None:
            await task.after.wait()
        async with raft.watch(*task.tables) if task.tables else nullcontext() as changes:
            if task.delay:
                await trio.sleep(task.delay)
            while True:
                task.wakeup.event = trio.Event()
                if changes:
                    changes.discard_pending()
                due_in = await self._step_until_success(task)
                with trio.move_on_after(task.interval if due_in is None else min(max(due_in, 0), task.interval)):
                    await (_wait_for_either(changes, task.wakeup) if changes else task.wakeup.event.wait())
                await trio.sleep(task.pause())

    async def _step_until_success(self, task: Task) -> float | None:
        status = self.statuses[task.name]
        retry = _FIRST_RETRY
        while True:
            try:
                async with trio.open_nursery() as nursery:
                    if STEP in status.errors and not task.tables and task.interval == math.inf:
                        nursery.start_soon(self._resolve_later, task.name, STEP)
                    due_in = await task.step()
                    nursery.cancel_scope.cancel()
            except Exception as error:
                retry = min(2 * retry, _LAST_RETRY) if STEP in status.errors else _FIRST_RETRY
                self.report(task.name, error)
                await trio.sleep(min(retry, task.interval))
            else:
                self.resolve(task.name, STEP)
                status.succeeded_at = time.time()
                return due_in


async def _wait_for_either(changes: Watch, wakeup: Wakeup) -> None:
    """Wait for a change or a wakeup. Changes are read only here, so those during a step or a pause wake nobody."""

    async def watch() -> None:
        await anext(changes)
        wakeup.set()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(watch)
        await wakeup.event.wait()
        nursery.cancel_scope.cancel()
