"""Tasks that wait for a predicate on the Raft state."""

import pytest
import trio
import trio.testing

from lxdnode.raft.waiters import Waiters


async def test_only_task_with_true_predicate_wakes(nursery: trio.Nursery) -> None:
    conditions, true, done = Waiters(), set[str](), list[str]()

    async def wait(name: str) -> None:
        await conditions.wait_until(lambda: name in true)
        done.append(name)

    nursery.start_soon(wait, "a")
    nursery.start_soon(wait, "b")
    await trio.testing.wait_all_tasks_blocked()
    true.add("b")
    conditions.wake_ready()
    await trio.testing.wait_all_tasks_blocked()
    assert done == ["b"]


async def test_predicate_error_is_raised_in_waiting_task() -> None:
    conditions, known = Waiters(), {"a": False}

    async def wait() -> None:
        with pytest.raises(KeyError):
            await conditions.wait_until(lambda: known["a"])

    async with trio.open_nursery() as nursery:
        nursery.start_soon(wait)
        await trio.testing.wait_all_tasks_blocked()
        known.clear()
        conditions.wake_ready()
