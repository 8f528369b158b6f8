"""Scheduling of live updates to running containers."""

import pytest
import trio
import trio.testing

from lxdnode.drivers.errors import DriverError
from lxdnode.node.instances.running.runner import LiveUpdateQueue
from lxdnode.node.machinery.tasks import TaskRunner
from lxdnode.node.machinery.work_queue import WorkQueue
from tests.harness.daemons import scaled_timeout


def running_queue(nursery: trio.Nursery) -> WorkQueue:
    jobs = WorkQueue(TaskRunner(), "instances")
    nursery.start_soon(jobs.run)
    return jobs


async def test_stalled_updates_do_not_block_others_or_lose_requests(
    nursery: trio.Nursery, autojump_clock: trio.testing.MockClock
) -> None:
    goes_on, started = trio.Event(), list[str]()

    async def apply(id: str) -> None:
        started.append(id)
        if id != "other":
            await goes_on.wait()

    updates = LiveUpdateQueue(apply, running_queue(nursery))
    for number in range(10):
        updates.schedule(str(number))
    await trio.testing.wait_all_tasks_blocked()
    assert len(started) == 4
    with trio.fail_after(scaled_timeout(2)):
        await updates.schedule("other").wait()
    again = updates.schedule("0")
    assert updates.schedule("0") is again
    goes_on.set()
    await again.wait()
    assert started.count("0") == 2


async def test_failure_reaches_waiter_and_next_update_runs(nursery: trio.Nursery) -> None:
    failures = [DriverError("it is in the way")]

    async def apply(id: str) -> None:
        if failures:
            raise failures.pop()

    updates = LiveUpdateQueue(apply, running_queue(nursery))
    with pytest.raises(DriverError, match="in the way"):
        await updates.schedule("c1").wait()
    await updates.schedule("c1").wait()
