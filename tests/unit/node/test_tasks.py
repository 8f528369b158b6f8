"""The runner of background tasks, in virtual time."""

from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import trio

from lxdnode.node.errors import Unavailable
from lxdnode.node.machinery.tasks import STEP, Task, TaskRunner
from lxdnode.raft.fsm.watch import Change, Watch

NO_RAFT: Any = None


class Step:
    """A step that records when it runs, and raises or returns the given results in turn."""

    def __init__(self, *results: Exception | float) -> None:
        self._results = list(results)
        self.times: list[float] = []

    async def __call__(self) -> float | None:
        self.times.append(trio.current_time())
        result = self._results.pop(0) if self._results else None
        if isinstance(result, Exception):
            raise result
        return result


async def test_error_is_reported_and_retried_without_disturbing_others(
    nursery: trio.Nursery, autojump_clock: trio.abc.Clock
) -> None:
    runner = TaskRunner()
    failing = Step(KeyError(), OSError("broken"), OSError("broken"))
    other = Step()
    nursery.start_soon(runner.run, NO_RAFT, [Task("failing", failing), Task("other", other, interval=4)])
    await trio.sleep(5)
    status = runner.statuses["failing"]
    assert (status.errors, status.succeeded_at) == ({STEP: "broken"}, 0)
    await trio.sleep(5)
    assert (failing.times, other.times) == ([0, 1, 3, 7], [0, 4, 8])
    assert (status.errors, status.failures) == ({}, 3) and status.succeeded_at


async def test_lost_quorum_is_retried_but_is_no_failure(nursery: trio.Nursery, autojump_clock: trio.abc.Clock) -> None:
    runner = TaskRunner()
    step = Step(Unavailable("no quorum"))
    nursery.start_soon(runner.run, NO_RAFT, [Task("task", step)])
    await trio.sleep(5)
    assert (step.times, runner.statuses["task"].failures) == ([0, 1], 0)


async def test_lost_quorum_is_logged_rarely(nursery: trio.Nursery, autojump_clock: trio.abc.Clock) -> None:
    step = Step(*[Unavailable("no quorum")] * 400)
    with patch("lxdnode.node.machinery.tasks.logger") as logger:
        nursery.start_soon(TaskRunner().run, NO_RAFT, [Task("task", step)])
        await trio.sleep(500)
    assert (len(step.times), logger.info.call_count) == (401, 2)


async def test_restarted_loop_becomes_healthy_by_staying_up(
    nursery: trio.Nursery, autojump_clock: trio.abc.Clock
) -> None:
    runner = TaskRunner()
    step = Step(OSError("broken"))

    async def loop() -> None:
        await step()
        await trio.sleep_forever()

    nursery.start_soon(runner.run, NO_RAFT, [Task("loop", loop)])
    await trio.sleep(30)
    assert runner.statuses["loop"].errors
    await trio.sleep(60)
    assert not runner.statuses["loop"].errors


async def test_step_runs_when_ready_when_due_and_once_per_burst_of_changes(
    nursery: trio.Nursery, autojump_clock: trio.abc.Clock
) -> None:
    watch = Watch(set(), frozenset({"table"}))
    raft: Any = SimpleNamespace(watch=lambda *_: watch)
    ready = trio.Event()
    step = Step(3)
    nursery.start_soon(TaskRunner().run, raft, [Task("task", step, after=ready, tables=["table"], pause=lambda: 1)])
    await trio.sleep(10)
    ready.set()
    await trio.sleep(10)
    for index in range(3):
        watch.add(Change(index), {"table"})
        await trio.sleep(0.25)
    await trio.sleep(100)
    assert step.times == [10, 14, 21]
