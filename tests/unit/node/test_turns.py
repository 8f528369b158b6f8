"""The admission of heavy work: limits for each project, fair turns, and slots that tenants cannot keep."""

from unittest.mock import Mock

import pytest
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from lxdnode.drivers.cpu_work import Origin, origin
from lxdnode.node.errors import OverBudget
from lxdnode.node.machinery.locks import Action, Locks
from lxdnode.node.operations.cancellation import interruptible
from lxdnode.node.operations.operations import CANCELLED, WAITING, Operation, Operations
from lxdnode.node.operations.turns import (
    OPERATIONS,
    RESTORE_TESTS,
    TRANSFERS,
    Limits,
    Queue,
    Turn,
    backup_limits,
    may_start,
    restartable,
    waiting_for_guest,
)


def turn_of(letter: str) -> Turn:
    """`-` is no tenant's turn. A letter is a tenant's project, in upper case if the turn is paused."""
    return Turn(letter.lower(), is_tenant=letter != "-", pauses=int(letter.isupper()))


@pytest.mark.parametrize(
    ("limits", "running", "new", "fits"),
    [
        (OPERATIONS, "aaa", "a", True),
        (OPERATIONS, "aaaa", "a", False),
        (OPERATIONS, "AAAA", "a", False),
        (OPERATIONS, "aaaabbbbccc", "c", False),
        (OPERATIONS, "aaaabbbbccc", "d", True),
        (OPERATIONS, "aaaabbbbcccd", "d", False),
        (OPERATIONS, "aaaAbbbbcccd", "d", True),
        (RESTORE_TESTS, "a", "a", False),
        (RESTORE_TESTS, "abc", "d", True),
        (backup_limits(1), "", "a", True),
        (backup_limits(1), "a", "-", False),
        (backup_limits(1), "A", "-", True),
        (backup_limits(2), "a", "b", False),
        (backup_limits(2), "A", "b", True),
        (backup_limits(2), "a", "-", True),
        (backup_limits(2), "--", "a", False),
        (backup_limits(3), "a", "a", False),
        (backup_limits(3), "a", "b", True),
    ],
)
def test_turn_fits_within_the_limits(limits: Limits, running: str, new: str, fits: bool) -> None:
    assert may_start(limits, [*map(turn_of, running)], turn_of(new)) == fits


def test_projects_get_a_shared_slot_in_rotation() -> None:
    queue = Queue(backup_limits(1))
    waiting = [queue.join(project) for project in "aaaabbc"]
    order = ""
    while waiting:
        (turn,) = (one for one in waiting if one.granted.is_set())
        order += turn.project
        waiting.remove(turn)
        queue.leave(turn)
    assert order == "aabcaba"


@pytest.mark.parametrize("waits_for", ["lock", "guest"])
async def test_waiting_tenant_holds_no_shared_slot(waits_for: str) -> None:
    queue = Queue(backup_limits(1))
    locks = Locks()

    async def back_up() -> None:
        async with queue.turn("blue"):
            if waits_for == "guest":
                with waiting_for_guest():
                    await trio.sleep_forever()
            async with locks.hold_together(["c1"], [], Action.SCHEDULED):
                pass

    async with locks.hold("c1", Action.UPDATE_IMAGE), trio.open_nursery() as nursery:
        nursery.start_soon(back_up)
        await wait_all_tasks_blocked()
        assert [queue.join(project).granted.is_set() for project in ("blue", "green")] == [False, True]
        nursery.cancel_scope.cancel()


async def test_short_work_does_not_wait_for_long_work(autojump_clock: MockClock) -> None:
    queue = Queue(Limits(per_project=1, shared=1, lanes=(5,)))
    starts = list[tuple[str, float]]()
    ends = dict[str, float]()

    async def run(name: str, delay: float, seconds: float) -> None:
        async def work() -> None:
            starts.append((name, trio.current_time()))
            with interruptible():
                await trio.sleep(seconds)

        await trio.sleep(delay)
        async with queue.turn("blue"):
            await restartable(work)
        ends[name] = trio.current_time()

    async with trio.open_nursery() as nursery:
        for arguments in (("first", 0, 1000), ("second", 10, 1000), ("short", 20, 1)):
            nursery.start_soon(run, *arguments)
    assert starts == [("first", 0), ("second", 10), ("short", 20), ("second", 1000)]
    assert ends == {"short": 21, "first": 1000, "second": 2000}


async def test_wait_for_a_lock_does_not_make_work_long(autojump_clock: MockClock) -> None:
    queue = Queue(Limits(per_project=1, shared=1, lanes=(5,)))
    queue.change_lane(queue.join("green"))  # It never ends.
    locks = Locks()

    async def work() -> None:
        with interruptible():
            async with locks.hold_together(["c1"], [], Action.SCHEDULED):
                await trio.sleep(2)

    async def replicate() -> None:
        async with queue.turn("blue"):
            await restartable(work)

    with trio.fail_after(80):
        async with trio.open_nursery() as nursery, locks.hold("c1", Action.UPDATE_IMAGE):
            nursery.start_soon(replicate)
            await trio.sleep(70)


@pytest.fixture
def operations(nursery: trio.Nursery) -> Operations:
    return Operations(nursery, 1, 1, lambda _operation: None, Mock())


async def test_heavy_operations_of_restricted_clients_wait(operations: Operations) -> None:
    started: dict[Operation, trio.Event] = {}
    discard = Mock()

    async def run(operation: Operation) -> None:
        await started.setdefault(operation, trio.Event()).wait()

    async def start(project: str, *, heavy: bool = True) -> Operation:
        operation = operations.create(
            kind="task", description="", run=run, project=project, heavy=heavy, discard=discard, deferred_cancel=True
        )
        await wait_all_tasks_blocked()
        return operation

    assert {await start("blue") for _ in range(6)} == started.keys()
    origin.set(Origin(account="tenant"))
    first, *_others, cancelled, last = [await start("blue") for _ in range(6)]
    assert (len(started), last.metadata) == (10, WAITING)
    assert await start("green") in started
    assert await start("blue", heavy=False) in started

    cancelled.cancel()
    started[first].set()
    await wait_all_tasks_blocked()
    assert (cancelled.status, cancelled in started, discard.call_count) == (CANCELLED, False, 1)
    assert (last in started, last.metadata) == (True, None)


async def test_transfer_is_refused_instead_of_waiting(operations: Operations) -> None:
    async def run(_operation: Operation) -> None:
        await trio.sleep_forever()

    def start(project: str) -> Operation:
        return operations.create(
            kind="task",
            description="",
            run=run,
            project=project,
            is_transfer=True,
            cancel=True,
        )

    origin.set(Origin(account="tenant"))
    first, *_others = [start("blue") for _ in range(TRANSFERS.per_project)]
    with pytest.raises(OverBudget, match='Project "blue" has 8 transfers'):
        start("blue")
    start("green")
    first.cancel()
    await first.wait()
    start("blue")
