"""The decisions that depend on the free space of pools: reserves, placement, standbys, transfers and handovers."""

import contextvars
import time
from collections.abc import AsyncGenerator, Collection, Mapping
from contextlib import aclosing
from unittest.mock import AsyncMock, MagicMock

import pytest

from lxdnode.drivers.cpu_work import Origin, origin
from lxdnode.drivers.storage.base import Kind
from lxdnode.drivers.storage.usage import Space
from lxdnode.node.errors import NodeError, NoSpace, TooLarge, Unavailable
from lxdnode.node.failover.freshness import Problem
from lxdnode.node.failover.full_pools import Situation
from lxdnode.node.failover.intake import Arrival, Delivery, Intake
from lxdnode.node.failover.standby_choice import choose_standby, roomiest
from lxdnode.node.failover.transfer_failures import Refused, TransferFailures, check_not_refused
from lxdnode.node.instances.config.volatile import merge_update
from lxdnode.node.instances.placement.placement import space_shortage
from lxdnode.node.members.db import members
from lxdnode.node.records.failover import FAILOVERS, REPLICAS, Copy, PastFailover, VolumeRef, set_replica
from lxdnode.node.records.instance_keys import LEFT_FULL_POOL
from lxdnode.node.storage.free_space import is_news
from lxdnode.node.store.tables import Tx
from tests.harness.failover_database import PROTECTED, Database

MIB, GIB = 1 << 20, 1 << 30
ROOMY, TIGHT, FULL = Space(100 * GIB, 80 * GIB), Space(100 * GIB, 9 * GIB), Space(100 * GIB, 0)


@pytest.mark.parametrize(
    ("space", "room", "is_full"),
    [
        (ROOMY, 70 * GIB, False),
        (TIGHT, -GIB, False),
        (Space(100 * GIB, GIB), -9 * GIB, True),
        (Space(4000 * GIB, 11 * GIB), GIB, False),
        (Space(1000 * MIB, 40 * MIB), -60 * MIB, False),
        (Space(1000 * MIB, 20 * MIB), -80 * MIB, True),
        (Space(100 * MIB, 20 * MIB), 10 * MIB, False),
    ],
)
def test_reserve(space: Space, room: int, is_full: bool) -> None:
    assert (space.room, space.is_full) == (room, is_full)


@pytest.mark.parametrize(
    ("before", "after", "expected"),
    [
        (80 * GIB, 80 * GIB - MIB, False),
        (80 * GIB, 79 * GIB, True),
        (10 * GIB + 1, 10 * GIB, True),
        (GIB + 1, GIB, True),
    ],
)
def test_small_changes_are_reported_only_at_a_threshold(before: int, after: int, expected: bool) -> None:
    assert is_news(Space(100 * GIB, before), Space(100 * GIB, after)) == expected


@pytest.mark.parametrize(
    ("size", "space", "expected"),
    [("", None, 0), ("", ROOMY, 0), ("60GiB", ROOMY, 0), ("75GiB", ROOMY, 1), ("", TIGHT, 2), ("bad", FULL, 3)],
)
def test_shortage_of_space_for_a_new_instance(size: str, space: Space | None, expected: int) -> None:
    devices = {"root": {"type": "disk", "path": "/", "pool": "pool", "size": size}}
    assert space_shortage(devices, {"pool": space} if space else {"other": FULL}) == expected


@pytest.mark.parametrize(
    ("free", "needed", "expected"),
    [((80, 30), 5, {0, 1}), ((80, 30), 50, {0}), ((80, 78), 90, {0, 1}), ((5, 1), 1, {0})],
)
def test_roomiest(free: tuple[int, int], needed: int, expected: set[int]) -> None:
    spaces = {member: Space(100 * GIB, gibibytes * GIB) for member, gibibytes in enumerate(free)}
    assert roomiest(spaces, needed * GIB) == expected


def standby_for(
    cluster: Database, spaces: Mapping[int, Space], offline: Collection[int] = (), refusing: Collection[int] = ()
) -> int:
    node = cluster.node(1)
    node.shutdown.is_set.return_value = False
    node.members = MagicMock(own_pool_space={"pool": Space(100 * GIB, 50 * GIB)})
    node.members.pool_space = lambda member: {"pool": spaces.get(member, ROOMY)}
    node.members.reachable.return_value = {1, 2, 3}.difference(offline)
    node.members.stopping.return_value = set(offline)
    node.members.online.return_value = list(members(cluster.view))
    node.members.memory.return_value = {}
    node.members.failed_pools.return_value = ()
    node.log.state = cluster.view.state
    node.log.liveness.return_value = dict.fromkeys((1, 2, 3), 30.0)
    return choose_standby(node, [cluster["b"]], "b", refusing)


@pytest.mark.parametrize(
    ("named", "spaces", "refusing", "expected"),
    [
        ("", {}, (), 2),
        ("", {2: TIGHT}, (), 3),
        ("", {}, (2,), 3),
        ("m2", {2: FULL}, (), 3),
        ("", {2: FULL, 3: TIGHT}, (), 2),
        ("m3", {}, (2, 3), 2),
    ],
)
def test_standby_without_room_is_replaced_if_another_member_has_room(
    named: str, spaces: dict[int, Space], refusing: tuple[int, ...], expected: int
) -> None:
    cluster = Database({"b": ""}, "b")
    cluster.change("b", config=PROTECTED | {"cluster.failover.standby": named})
    cluster.replicate("b", 2)
    assert standby_for(cluster, spaces, refusing=refusing) == expected


def test_first_standby_is_one_that_certainly_has_room() -> None:
    assert standby_for(Database({"b": ""}, "b"), {2: Space(100 * GIB, 30 * GIB)}) == 3


@pytest.mark.parametrize(
    ("age", "lost_since", "space", "waits"),
    [(30, 0, ROOMY, True), (700, 0, ROOMY, False), (30, 1, ROOMY, False), (30, 0, FULL, False)],
)
def test_member_is_awaited_only_after_it_has_handed_over(age: int, lost_since: int, space: Space, waits: bool) -> None:
    cluster = Database({"b": ""}, "b")
    cluster.replicate("b", 2)

    def hand_over(tx: Tx) -> None:
        replica = tx.get(REPLICAS, "2", "b")
        assert replica is not None
        set_replica(tx, "b", 2, replica, state="superseded", is_outdated=True)
        tx.put(FAILOVERS, "b", PastFailover(1, time.time() - age, 2, "", lost_since, -1, ()))

    cluster.commit(hand_over)
    if waits:
        with pytest.raises(Unavailable, match="paused until m2 is back online"):
            standby_for(cluster, {2: space}, offline=[2])
    else:
        assert standby_for(cluster, {2: space}, offline=[2]) == 3


@pytest.mark.parametrize(
    ("situation", "expected"),
    [
        (Situation(), False),
        (Situation(keeps_crashing=True), True),
        (Situation(was_forced_here=True), True),
        (Situation(was_forced_here=True, should_run=False), False),
        (Situation(keeps_crashing=True, has_left_before=True), False),
    ],
)
def test_handover_from_a_full_pool(situation: Situation, expected: bool) -> None:
    assert situation.calls_for_handover == expected


def test_refusal_lasts_until_the_member_gains_space_and_is_retried_ever_later() -> None:
    spaces = {"pool": TIGHT}
    states = MagicMock(pool_space=lambda _member: spaces)
    failures = TransferFailures()
    refusal = Refused(Problem("no room", 2, "pool"), "", ROOMY.free)
    for at, exclusion in ((2, 300), (1000, 600), (2000, 1200)):
        failures.note_refusal(refusal, spaces, at - 2, at)
        assert [failures.excluded(states, at + exclusion + offset) for offset in (-1, 1)] == [{2}, set()]
    assert [bool(failures.recent_refusal(now)) for now in (2019, 2021)] == [True, False]
    assert (failures.refusing(states), failures.problem(states)) == ({2}, refusal.problem)
    spaces["pool"] = ROOMY
    assert (failures.refusing(states), failures.problem(states)) == (set(), None)


async def test_refusal_ends_with_new_space_if_the_pool_had_filled_up_since_its_last_report() -> None:
    with pytest.raises(NoSpace) as no_space:
        await Pool(90).receive(Intake(), 200, "first")
    response = MagicMock(status=507, decode=lambda _type: {"error": str(no_space.value)})
    with pytest.raises(Refused) as refused:
        check_not_refused(response, 2, "m2")
    spaces = {"pool": Space(1000 * MIB, 900 * MIB)}
    states = MagicMock(pool_space=lambda _member: spaces)
    failures = TransferFailures()

    failures.note_refusal(refused.value, spaces, 0, 1)

    assert not failures.refusing(states)
    spaces["pool"] = Space(1000 * MIB, 90 * MIB)
    assert failures.refusing(states) == {2}


def test_second_failure_in_a_row_is_reported() -> None:
    failures = TransferFailures()
    problems = []
    for note in (failures.note_failure, failures.note_failure, failures.note_success):
        note()
        problems.append(failures.problem(MagicMock()))
    assert problems == [None, Problem("error"), None]


class Pool:
    """A pool of 1,000 MiB that stores `share` of each received byte, and accounts for that only when it is flushed."""

    pool = "pool"

    def __init__(self, free: int, share: float = 1) -> None:
        self.free = free * MIB
        self._share = share
        self._accounted = self.free
        self.size = AsyncMock(side_effect=lambda *_copy: free * MIB - self.free)

    async def space(self) -> Space:
        return Space(1000 * MIB, self._accounted)

    async def flush(self) -> None:
        self._accounted = self.free

    async def receive(self, intake: Intake, mebibytes: int, name: str, parent: str = "", **limits: int) -> None:
        async def stream() -> AsyncGenerator[bytes, None]:
            for _ in range(mebibytes):
                yield bytes(MIB)

        copy = Copy(VolumeRef("id", "pool", Kind.CUSTOM, "data"), name)
        pool: MagicMock = MagicMock(wraps=self, pool=self.pool)
        delivery = Delivery(limits.get("allowance", 0) * MIB, limits.get("earlier", 0) * MIB)
        arrival = Arrival(pool, pool, "set", copy, parent, limits.get("max_size", 0) * MIB, delivery)
        async with aclosing(stream()) as chunks:
            async for chunk in intake.watch(arrival, chunks):
                self.free -= int(len(chunk) * self._share)
        await intake.check_size(arrival)


@pytest.mark.parametrize(
    ("pool", "limits", "error", "least_free"),
    [
        (Pool(500), {}, None, 300),
        (Pool(250), {}, NoSpace, 112),
        (Pool(90), {}, NoSpace, 90),
        (Pool(250), {"allowance": 1000}, None, 50),
        (Pool(200), {"allowance": 1000}, NoSpace, 32),
        (Pool(95), {"allowance": 5}, NoSpace, 90),
        (Pool(110), {"earlier": 50}, NoSpace, 110),
        (Pool(500), {"max_size": 80}, TooLarge, 405),
        (Pool(500, share=0.25), {"max_size": 80}, None, 450),
    ],
)
async def test_transfer_stops_at_a_limit(
    pool: Pool, limits: dict[str, int], error: type[NodeError] | None, least_free: int
) -> None:
    try:
        await pool.receive(Intake(), 200, "first", "", **limits)
    except NodeError as raised:
        assert type(raised) is error
    else:
        assert error is None
    assert pool.free >= least_free * MIB


async def test_small_transfer_fits_after_a_large_one_was_stopped() -> None:
    pool = Pool(250)
    intake = Intake()
    with pytest.raises(NoSpace):
        await pool.receive(intake, 200, "large")
    await pool.receive(intake, 2, "small")
    assert (await pool.space()).room > 0


@pytest.mark.parametrize(("account", "is_kept"), [(None, False), ("tenant", True)])
def test_only_an_administrator_allows_another_handover(account: str | None, is_kept: bool) -> None:
    def update() -> dict[str, str]:
        origin.set(Origin(account=account))
        return merge_update({LEFT_FULL_POOL: "pool"}, {})

    assert (LEFT_FULL_POOL in contextvars.copy_context().run(update)) == is_kept


async def test_small_transfers_cannot_add_up_beyond_the_maximum_size() -> None:
    pool = Pool(500)
    intake = Intake()
    await pool.receive(intake, 30, "first", max_size=80)
    await pool.receive(intake, 30, "second", "first", max_size=80)
    pool.size.assert_not_called()
    with pytest.raises(TooLarge):
        await pool.receive(intake, 30, "third", "second", max_size=80)
