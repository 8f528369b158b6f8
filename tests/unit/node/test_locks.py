"""Locking instances together with their volumes: the order, the waiting and the fairness."""

import random
from collections import Counter
from collections.abc import Sequence
from contextlib import AbstractAsyncContextManager
from itertools import combinations
from unittest.mock import MagicMock

import pytest
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from lxdnode.node.errors import NodeError
from lxdnode.node.machinery import locks as locks_module
from lxdnode.node.machinery.locks import Action, Effect, Locks


async def begin(nursery: trio.Nursery, locks: Locks, ids: Sequence[str], action: Action) -> trio.CancelScope:
    """Have another task wait for the locks `ids`, and hold them until the returned scope is cancelled."""

    async def hold() -> None:
        with scope:
            async with locks.hold_together(ids[:1], ids[1:], action):
                await trio.sleep_forever()

    scope = trio.CancelScope()
    nursery.start_soon(hold)
    await wait_all_tasks_blocked()
    return scope


async def end(scope: trio.CancelScope) -> None:
    scope.cancel()
    await wait_all_tasks_blocked()


@pytest.mark.parametrize(
    ("instances", "volumes", "order"),
    [
        ([], [], []),
        (["z"], ["b", "a"], ["z", "a", "b"]),
        (["y", "x", "y"], ["shared", "own", "shared"], ["x", "y", "own", "shared"]),
    ],
)
async def test_instances_are_locked_before_volumes_and_each_once(
    instances: list[str], volumes: list[str], order: list[str]
) -> None:
    locks = Locks()
    async with locks.hold_together(instances, volumes, Action.MOVE):
        assert list(locks.held.items()) == [(id, Action.MOVE) for id in order]
    assert locks.held == {}


@pytest.mark.parametrize("busy", ["web", "data", "logs"])
async def test_nothing_is_held_while_one_lock_is_busy(nursery: trio.Nursery, busy: str) -> None:
    locks = Locks()
    ids = ["web", "data", "logs"]
    backup = await begin(nursery, locks, [busy], Action.BACKUP)
    await begin(nursery, locks, ids, Action.MOVE)
    for id in set(ids) - {busy}:
        async with locks.hold(id, Action.UPDATE):
            assert locks.held == {busy: Action.BACKUP, id: Action.UPDATE}
    await end(backup)
    assert locks.held == dict.fromkeys(ids, Action.MOVE)


async def test_waiter_for_several_locks_keeps_its_place_in_each_queue(nursery: trio.Nursery) -> None:
    locks = Locks()
    stop = await begin(nursery, locks, ["web"], Action.STOP)
    backup = await begin(nursery, locks, ["data"], Action.BACKUP)
    move = await begin(nursery, locks, ["web", "data"], Action.MOVE)
    await begin(nursery, locks, ["data"], Action.SNAPSHOT)
    await end(stop)
    await end(backup)
    assert locks.held == {"web": Action.MOVE, "data": Action.MOVE}
    await end(move)
    assert locks.held == {"data": Action.SNAPSHOT}


@pytest.mark.parametrize("is_granted", [False, True])
async def test_cancelled_waiter_leaves_nothing_behind(nursery: trio.Nursery, is_granted: bool) -> None:
    locks = Locks()
    async with locks.hold("data", Action.BACKUP):
        move = await begin(nursery, locks, ["web", "data"], Action.MOVE)
        await begin(nursery, locks, ["data"], Action.SNAPSHOT)
        move.cancel()
        if not is_granted:
            await wait_all_tasks_blocked()
    await wait_all_tasks_blocked()
    assert locks.held == {"data": Action.SNAPSHOT}
    assert not locks.is_awaited("web") and not locks.is_awaited("data")


async def test_long_action_that_was_only_queued_is_not_waited_for(
    autojump_clock: MockClock, nursery: trio.Nursery
) -> None:
    locks = Locks()
    async with locks.hold_briefly("c1"):
        await begin(nursery, locks, ["c1"], Action.STOP)
    assert locks.holder("c1") is None
    with trio.fail_after(60), pytest.raises(NodeError, match='busy running a "stop"'):
        async with locks.hold_unless_busy(["c1"], Action.FREEZE, patience=10):
            pass
    assert not locks.is_awaited("c1")


async def test_step_takes_the_lock_that_its_task_holds(nursery: trio.Nursery) -> None:
    locks = Locks()
    async with locks.hold_together(["web"], ["data"], Action.UPDATE_IMAGE):
        await begin(nursery, locks, ["data"], Action.DELETE)
        async with locks.hold("data", Action.SNAPSHOT):
            assert (locks.holder("data"), locks.other_holder("data")) == (Action.SNAPSHOT, None)
        await wait_all_tasks_blocked()
        assert locks.holder("data") is Action.UPDATE_IMAGE
    await wait_all_tasks_blocked()
    assert locks.other_holder("data") is Action.DELETE


@pytest.mark.parametrize(("action", "sessions"), [(Action.SCHEDULED, 1), (Action.RESTORE, 0)])
async def test_only_conflicting_actions_end_a_session(nursery: trio.Nursery, action: Action, sessions: int) -> None:
    async def read() -> None:
        with locks.session("data", [Effect.REPLACES_FILES]):
            await trio.sleep_forever()

    locks = Locks()
    nursery.start_soon(read)
    await wait_all_tasks_blocked()
    async with locks.hold_together(["web"], ["data"], action):
        assert locks.session_count("data") == sessions


@pytest.mark.parametrize("seed", range(10))
async def test_overlapping_callers_exclude_each_other_and_all_finish(autojump_clock: MockClock, seed: int) -> None:
    async def work() -> None:
        for _ in range(20):
            instances = dice.sample("abc", dice.randint(0, 2))
            volumes = dice.sample("xyz", dice.randint(0, 3))
            async with locks.hold_together(instances, volumes, Action.MOVE):
                users.update(instances + volumes)
                assert max(users.values(), default=1) <= 1
                await trio.sleep(dice.choice((0, 1)))
                users.subtract(instances + volumes)

    dice = random.Random(seed)
    locks = Locks()
    users = Counter[str]()
    with trio.fail_after(8 * 20 + 1):
        async with trio.open_nursery() as nursery:
            for _ in range(8):
                nursery.start_soon(work)
    assert locks.held == {}


@pytest.mark.parametrize("seconds", [1, 600])
async def test_waiter_for_several_locks_does_not_starve(
    autojump_clock: MockClock, nursery: trio.Nursery, seconds: int
) -> None:
    """The two locks are never free at the same moment by themselves."""

    async def keep_busy(instances: list[str], volumes: list[str]) -> None:
        while True:
            async with locks.hold_together(instances, volumes, Action.SNAPSHOT):
                await trio.sleep(seconds)

    locks = Locks()
    for _ in range(2):
        nursery.start_soon(keep_busy, ["web"], [])
        await trio.sleep(seconds / 4)
        nursery.start_soon(keep_busy, [], ["data"])
    await trio.sleep(seconds / 8)
    with trio.fail_after(20 * seconds):
        async with locks.hold_together(["web"], ["data"], Action.MOVE):
            pass


async def test_instance_stays_usable_however_long_its_volume_is_awaited(
    autojump_clock: MockClock, nursery: trio.Nursery
) -> None:
    locks = Locks()
    await begin(nursery, locks, ["data"], Action.BACKUP)
    await begin(nursery, locks, ["web", "data"], Action.MOVE)
    for _ in range(5):
        await trio.sleep(1000)
        before = trio.current_time()
        async with locks.hold("web", Action.STOP):
            assert trio.current_time() == before


async def test_reservation_ends_if_a_holder_depends_on_a_later_request(
    autojump_clock: MockClock, nursery: trio.Nursery
) -> None:
    locks = Locks()
    backup = await begin(nursery, locks, ["data"], Action.BACKUP)
    await begin(nursery, locks, ["web", "data"], Action.MOVE)
    await begin(nursery, locks, ["web"], Action.UPDATE)
    await end(backup)
    await begin(nursery, locks, ["data"], Action.SHIFT_OWNERS)
    assert locks.holder("data") is None
    await trio.sleep(3)
    assert locks.holder("data") is Action.SHIFT_OWNERS


async def test_next_holder_waits_for_a_stop_beside_the_holder(nursery: trio.Nursery) -> None:
    async def restore() -> None:
        async with locks.hold("web", Action.RESTORE):
            has_begun.set()

    locks = Locks()
    has_begun = trio.Event()
    replication = await begin(nursery, locks, ["web"], Action.REPLICATE)
    nursery.start_soon(restore)
    with locks.beside_holder("web"):
        await end(replication)
        assert not has_begun.is_set()
    await has_begun.wait()


@pytest.fixture
def errors(monkeypatch: pytest.MonkeyPatch) -> MagicMock:
    """The function with which `Locks` logs a lock that is taken out of order."""
    error = MagicMock()
    monkeypatch.setattr(locks_module, "logger", MagicMock(error=error))
    return error


def lock(locks: Locks, name: str, action: Action = Action.MOVE) -> AbstractAsyncContextManager[None]:
    if name.startswith("instance"):
        return locks.hold(name, action)
    if name.startswith("volume"):
        return locks.hold_together((), [name], action)
    return locks.hold_named(name, action)


_ORDER = ["cluster", "evacuation", "start:a", "replication-a", "instance", "volume", "received-a", "mounted:a"]


@pytest.mark.parametrize(
    ("first", "second"), [*combinations(_ORDER, 2), ("sent-a", "received-a"), ("evacuation", "evacuation:a")]
)
async def test_only_the_reverse_order_is_an_error(errors: MagicMock, first: str, second: str) -> None:
    locks = Locks()
    async with lock(locks, first), lock(locks, second), lock(locks, first):
        errors.assert_not_called()
    async with lock(locks, second), lock(locks, first):
        errors.assert_called_once()


@pytest.mark.parametrize(
    ("outer", "inner", "is_error"),
    [(Action.MOVE, Action.MOVE, True), (Action.COPY, Action.CREATE, False), (Action.CREATE, Action.COPY, False)],
)
async def test_two_locks_of_one_rank_are_taken_at_once_unless_one_object_is_new(
    errors: MagicMock, outer: Action, inner: Action, is_error: bool
) -> None:
    locks = Locks()
    async with lock(locks, "volume 1", outer), lock(locks, "volume 2", inner):
        assert errors.called == is_error


async def test_order_includes_the_tasks_that_a_holder_waits_for(errors: MagicMock) -> None:
    async def lock_instance() -> None:
        async with lock(locks, "instance"):
            pass

    locks = Locks()
    async with trio.open_nursery() as outside, lock(locks, "volume"):
        outside.start_soon(lock_instance)
        await wait_all_tasks_blocked()
        errors.assert_not_called()
        async with trio.open_nursery() as inside:
            inside.start_soon(lock_instance)
    errors.assert_called_once()


async def test_lock_without_a_rank_is_an_error(errors: MagicMock) -> None:
    async with Locks().hold_named("new:a", "work"):
        errors.assert_called_once()
