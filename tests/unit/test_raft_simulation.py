"""Random faults on a simulated cluster: every seed keeps every invariant, and comes to rest by itself."""

from collections import Counter
from typing import Any

import pytest

from lxdnode.raft.core import HEARTBEAT
from lxdnode.raft.journal import Diverged
from lxdnode.raft.snapshots import Limits
from tests.harness.changes import raise_counter
from tests.harness.simulation import Broken, World
from tests.harness.weather import weather

QUICK, ALL = 6, 60
NEEDED = ("matching_entries_stay", "reads_are_confirmed", "acks_are_durable")


def _seeds(rule: str) -> range:
    """Some rules are missed in one seed of a hundred: their search begins where it ended last. Each change of the
    messages deals the seeds anew."""
    first = {"acks_are_durable": 87, "own_terms_commit": 200}.get(rule, 0)
    return range(first, first + 300)


@pytest.mark.parametrize("seed", [pytest.param(n, marks=[pytest.mark.slow] * (n >= QUICK)) for n in range(ALL)])
def test_nothing_acknowledged_is_lost(seed: int) -> None:
    world = weather(seed)
    assert world.acknowledged  # Some storms let nobody lead before they are over: then it is few.


@pytest.mark.parametrize("rule", [*NEEDED[:2], *(pytest.param(rule, marks=pytest.mark.slow) for rule in NEEDED[2:])])
def test_some_seed_finds_a_rule_that_is_off(rule: str) -> None:
    with pytest.raises((Broken, Diverged)):
        for seed in _seeds(rule):
            weather(seed, off=(rule,))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("rule", "faults", "members"),
    [
        ("starts_renew", ("fail_syncs", "kill", "kill_all", "slow_disk"), None),
        ("failed_syncs_end", ("fail_syncs", "kill_all"), None),
        ("holes_are_torn", ("kill", "kill_all"), None),
        ("torn_ends_are_cut", ("fill", "kill"), None),
        ("own_entries_are_durable", ("slow_disk", "kill_all", "partition"), None),
        ("own_terms_commit", ("unseat",), 3),
        ("who_lacks_the_log_answers", ("kill",), None),
        ("reads_are_confirmed", ("cut_one_way",), None),
    ],
)
def test_each_class_of_faults_bites_when_its_rule_is_off(
    rule: str, faults: tuple[str, ...], members: int | None
) -> None:
    with pytest.raises((Broken, Diverged)):
        for seed in _seeds(rule):
            weather(seed, members, off=(rule,), only=faults, simple=True)


def _three(off: tuple[str, ...] = ()) -> tuple[World, int, int, int]:
    """Three members at rest: world, leader and the two others."""
    world = World(seed=1, off=off)
    world.slow_disk = 0.0
    world.found(3)
    world.run(2.0)
    leader = world.leader()
    assert leader is not None
    one, other = (number for number in world.members if number != leader.number)
    return world, leader.number, one, other


def _commit_on_a_slow_disk(off: tuple[str, ...] = ()) -> None:
    """A follower has an entry long before the leader's own disk; then the power of both fails."""
    world, leader, fast, away = _three(off)
    world.partition([away])
    world.members[leader].disk.slowness = 1000.0
    change = raise_counter(world.members[leader].running.state, leader, "c")
    world.propose(leader, change)
    world.run(0.15)
    world.kill(leader)
    world.kill(fast)
    world.heal()
    world.start(leader)
    world.run(5.0)
    world.settle()


def test_a_leader_waits_for_a_disk_that_is_slower_than_its_followers() -> None:
    _commit_on_a_slow_disk()
    with pytest.raises(Broken):
        _commit_on_a_slow_disk(off=("own_entries_are_durable",))


def _unseated_by_one_that_hears_nobody(off: tuple[str, ...] = ()) -> bool:
    world, leader, one, other = _three(off)
    term = world.members[leader].running.core.term
    world.cut_one_way(leader, one)
    world.cut_one_way(other, one)
    world.run(2.0)
    world.heal()
    world.run(3.0)
    world.settle()
    return world.members[leader].running.core.term > term


def test_one_that_hears_nobody_and_is_heard_unseats_no_leader() -> None:
    assert not _unseated_by_one_that_hears_nobody()
    assert _unseated_by_one_that_hears_nobody(off=("pre_vote",))


@pytest.mark.slow
def test_twenty_members_keep_what_they_acknowledge() -> None:
    world = weather(3, members=20)
    assert len(world.members) == 20


def test_a_seed_repeats_exactly() -> None:
    one, other = weather(11), weather(11)
    assert one.describe() == other.describe()
    assert one.acknowledged == other.acknowledged


def _quiet() -> tuple[World, Counter[str]]:
    world = World(seed=1)
    world.slow_disk = 0.0
    world.found(3)
    world.run(2.0)
    sent: Counter[str] = Counter()
    transmit = world.transmit

    def counted(sender: int, to: int, message: dict[str, Any]) -> None:
        sent[message["type"]] += 1
        transmit(sender, to, message)

    world.transmit = counted  # type: ignore[method-assign]
    return world, sent


def test_a_commit_costs_an_append_and_an_answer_a_follower_while_another_follows() -> None:
    world, sent = _quiet()
    leader = world.leader()
    assert leader is not None
    started = world.now
    for _ in range(50):
        world.commit(leader.number, raise_counter(leader.running.state, leader.number, "c"))
    beats = 2 * (world.now - started) / HEARTBEAT + 2
    assert sent["append_entries"] <= (50 + 1) * 2 + beats  # the last one's commit index goes by itself
    assert sent["next_node_idx"] <= 50 * 2 + beats


def test_an_idle_cluster_sends_heartbeats_and_nothing_else() -> None:
    world, sent = _quiet()
    world.run(10.0)
    beats = 2 * 10 / HEARTBEAT
    assert sent["append_entries"] == pytest.approx(beats, rel=0.05)
    assert sent["next_node_idx"] == pytest.approx(beats, rel=0.05)
    assert set(sent) == {"append_entries", "next_node_idx", "ping"}


def test_a_read_asks_voters_alone() -> None:
    world = World(seed=1, limits=Limits())
    world.slow_disk = 0.0
    world.found(20, 3)
    assert world.run(5, lambda: world.leader() is not None)
    world.run(2.0)
    leader = world.leader()
    assert leader is not None
    sent: Counter[int] = Counter()
    transmit = world.transmit

    def counted(sender: int, to: int, message: dict[str, Any]) -> None:
        sent[to] += message["type"] == "append_entries"
        transmit(sender, to, message)

    world.transmit = counted  # type: ignore[method-assign]
    started = world.now
    for _ in range(50):
        read = world.read(leader.number)
        assert world.run(1, lambda read=read: read.done)
    beats = (world.now - started) / HEARTBEAT + 1
    voters = leader.running.journal.members.voters
    assert all(sent[number] >= 50 for number in voters if number != leader.number)
    assert all(sent[number] <= beats for number in world.members if number not in voters)


def test_reads_end_over_a_slow_network() -> None:
    """Answers that take longer than the pause between two questions are no worse for that."""
    world = World(seed=1)
    leader = world.lead(3)
    world.delay = (0.10, 0.11)
    for number in world.members:
        read = world.read(number)
        assert world.run(0.5, lambda read=read: read.done), f"member {number} reads, {leader.number} leads"
