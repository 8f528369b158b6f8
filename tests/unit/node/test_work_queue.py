"""The work queue, in virtual time."""

from contextvars import ContextVar

import pytest
import trio

from lxdnode.node.errors import Unavailable
from lxdnode.node.machinery.tasks import TaskRunner, Wakeup
from lxdnode.node.machinery.work_queue import JobKind, WorkQueue

REPAIR = JobKind("repair", "things")


class Work:
    """Work that takes `duration` seconds, records when it begins, and raises or returns the given results in turn."""

    def __init__(self, *results: Exception | float, duration: float = 0) -> None:
        self._results = list(results)
        self._duration = duration
        self.runs: list[tuple[str, float]] = []

    @property
    def times(self) -> list[float]:
        return [time for _id, time in self.runs]

    async def __call__(self, id: str) -> float | None:
        self.runs.append((id, trio.current_time()))
        await trio.sleep(self._duration)
        result = self._results.pop(0) if self._results else None
        if isinstance(result, Exception):
            raise result
        return result


def running(nursery: trio.Nursery, tasks: TaskRunner | None = None, concurrency: int = 100) -> WorkQueue:
    queue = WorkQueue(tasks or TaskRunner(), "queue", concurrency)
    nursery.start_soon(queue.run)
    return queue


async def test_requests_during_a_run_cause_one_more(nursery: trio.Nursery, autojump_clock: trio.abc.Clock) -> None:
    queue = running(nursery)
    work = Work(duration=10)
    for _ in range(3):
        queue.request(REPAIR, "a", work)
        await trio.sleep(1)
    await trio.sleep(100)
    assert (work.times, queue.has(REPAIR, "a")) == ([0, 10], False)


async def test_limited_queue_keeps_the_order_of_first_requests(
    nursery: trio.Nursery, autojump_clock: trio.abc.Clock
) -> None:
    queue = running(nursery, concurrency=1)
    work = Work(duration=1)
    for id in "abcba":
        queue.request(REPAIR, id, work)
    await trio.sleep(100)
    assert work.runs == [("a", 0), ("b", 1), ("c", 2)]


async def test_request_brings_a_repetition_forward(nursery: trio.Nursery, autojump_clock: trio.abc.Clock) -> None:
    queue = running(nursery)
    work = Work(10, 10)
    queue.request(REPAIR, "a", work)
    await trio.sleep(4)
    queue.request(REPAIR, "a", work)
    await trio.sleep(100)
    assert work.times == [0, 4, 14]


async def test_lasting_error_is_a_finding_until_the_work_succeeds(
    nursery: trio.Nursery, autojump_clock: trio.abc.Clock
) -> None:
    changed = Wakeup()
    tasks = TaskRunner(changed)
    work = Work(*[OSError("broken")] * 4)
    running(nursery, tasks).request(REPAIR, "a", work)
    await trio.sleep(4)
    assert not tasks.statuses["queue"].errors and not changed.event.is_set()
    await trio.sleep(4)
    assert tasks.statuses["queue"].errors == {REPAIR.on("a"): "broken"} and changed.event.is_set()
    await trio.sleep(100)
    assert (work.times, tasks.statuses["queue"].errors) == ([0, 1, 3, 7, 15], {})


async def test_work_that_requests_itself_and_fails_does_not_spin(
    nursery: trio.Nursery, autojump_clock: trio.abc.Clock
) -> None:
    queue = running(nursery)
    times = []

    async def work(id: str) -> None:
        times.append(trio.current_time())
        queue.request(REPAIR, id, work)
        raise OSError("broken")

    queue.request(REPAIR, "a", work)
    await trio.sleep(2.5)
    assert times == [0, 1, 2]


async def test_wait_for_the_cluster_is_no_finding_and_has_no_backoff(
    nursery: trio.Nursery, autojump_clock: trio.abc.Clock
) -> None:
    tasks = TaskRunner()
    queue = running(nursery, tasks)
    work = Work(*[Unavailable("no quorum")] * 10)
    queue.request(REPAIR, "a", work)
    await trio.sleep(8)
    assert (queue.errors, tasks.statuses["queue"].errors) == ({REPAIR.on("a"): "no quorum"}, {})
    await trio.sleep(100)
    assert work.times == list(range(11))


async def test_started_work_is_neither_merged_nor_repeated(
    nursery: trio.Nursery, autojump_clock: trio.abc.Clock
) -> None:
    tasks = TaskRunner()
    queue = running(nursery, tasks)
    work = Work(OSError("broken"))
    queue.start(REPAIR, "a", work, "first")
    queue.start(REPAIR, "a", work, "second")
    await trio.sleep(1)
    assert tasks.statuses["queue"].errors == {REPAIR.on("a"): "broken"}
    await trio.sleep(100)
    assert (sorted(work.runs), tasks.statuses["queue"].errors) == ([("first", 0), ("second", 0)], {})


async def test_work_has_the_context_of_its_request(nursery: trio.Nursery, autojump_clock: trio.abc.Clock) -> None:
    queue = running(nursery)
    requestor = ContextVar("requestor", default="")
    seen = []

    async def work(_id: str) -> None:
        seen.append(requestor.get())

    requestor.set("alice")
    queue.request(REPAIR, "a", work)
    await trio.sleep(1)
    assert seen == ["alice"]


async def test_failed_block_is_retried_with_backoff(
    nursery: trio.Nursery, autojump_clock: trio.testing.MockClock
) -> None:
    queue = running(nursery)
    attempts: list[float] = []

    async def repair(id: str) -> None:
        with queue.retry_on_error(REPAIR, id, repair):
            attempts.append(trio.current_time())
            if len(attempts) < 5:
                raise OSError("busy")

    with pytest.raises(OSError, match="busy"):
        await repair("a")
    await trio.sleep(100)
    assert attempts == [0, 1, 2, 4, 8]
