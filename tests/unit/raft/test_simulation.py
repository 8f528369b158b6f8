"""Random faults on a simulated cluster: every seed must preserve the invariants and recover unaided."""

from collections import Counter
from typing import Any

import pytest

from lxdnode.raft.consensus.pysyncobj_adapter import HEARTBEAT
from lxdnode.raft.storage.compaction import Limits
from lxdnode.raft.storage.log import Diverged
from tests.harness.raft import leases
from tests.harness.raft.scenarios import run_scenario
from tests.harness.raft.simulation import InvariantViolation, Simulation
from tests.harness.raft.transactions import increment_counter

QUICK, ALL = 6, 60
NEEDED = ("keep_matching_entries", "read_index_quorum", "fsync_before_ack", *leases.RULES)


def _seeds(rule: str) -> range:
    """Return the seeds to try for a rule.

    Some rules matter in only one seed in a hundred, so their search starts at the last known hit. Any change to the
    messages changes which seeds hit.
    """
    first = {"fsync_before_ack": 87, "commit_current_term_only": 200}.get(rule, 0)
    return range(first, first + 300)


@pytest.mark.parametrize("seed", [pytest.param(n, marks=[pytest.mark.release] * (n >= QUICK)) for n in range(ALL)])
def test_no_acknowledged_write_is_lost(seed: int) -> None:
    world = run_scenario(seed)
    assert world.acknowledged  # Some seeds have no leader until the faults end, and acknowledge few.


@pytest.mark.parametrize("rule", [*NEEDED[:2], *(pytest.param(rule, marks=pytest.mark.release) for rule in NEEDED[2:])])
def test_simulation_detects_disabled_rule(rule: str) -> None:
    with pytest.raises((InvariantViolation, Diverged)):
        for seed in _seeds(rule):
            run_scenario(seed, off=(rule,))


@pytest.mark.release
@pytest.mark.parametrize(
    ("rule", "faults", "members"),
    [
        ("starts_renew", ("fail_syncs", "kill", "kill_all", "slow_disk"), None),
        ("halt_on_fsync_failure", ("fail_syncs", "kill_all"), None),
        ("holes_are_torn", ("kill", "kill_all"), None),
        ("torn_ends_are_cut", ("fill", "kill"), None),
        ("fsync_before_commit", ("slow_disk", "kill_all", "partition"), None),
        ("commit_current_term_only", ("unseat",), 3),
        ("reject_missing_prefix", ("kill",), None),
        ("read_index_quorum", ("cut_one_way",), None),
    ],
)
def test_each_fault_class_exposes_its_disabled_rule(rule: str, faults: tuple[str, ...], members: int | None) -> None:
    with pytest.raises((InvariantViolation, Diverged)):
        for seed in _seeds(rule):
            run_scenario(seed, members, off=(rule,), only=faults, simple=True)


def _three(off: tuple[str, ...] = ()) -> tuple[Simulation, int, int, int]:
    """Return an idle three-member simulation, its leader and its two followers."""
    world = Simulation(seed=1, off=off)
    world.slow_disk = 0.0
    world.bootstrap(3)
    world.run(2.0)
    leader = world.leader()
    assert leader is not None
    one, other = (number for number in world.members if number != leader.number)
    return world, leader.number, one, other


def _commit_on_a_slow_disk(off: tuple[str, ...] = ()) -> None:
    """A follower persists an entry long before the leader does, and then both lose power."""
    world, leader, fast, away = _three(off)
    world.partition([away])
    world.members[leader].disk.slowness = 1000.0
    change = increment_counter(world.members[leader].running.state, leader, "c")
    world.propose(leader, change)
    world.run(0.15)
    world.kill(leader)
    world.kill(fast)
    world.heal()
    world.start(leader)
    world.run(5.0)
    world.settle()


def test_leader_counts_itself_only_after_its_own_sync() -> None:
    _commit_on_a_slow_disk()
    with pytest.raises(InvariantViolation):
        _commit_on_a_slow_disk(off=("fsync_before_commit",))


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


def test_prevote_protects_leader_from_one_way_partition() -> None:
    assert not _unseated_by_one_that_hears_nobody()
    assert _unseated_by_one_that_hears_nobody(off=("pre_vote",))


@pytest.mark.release
def test_twenty_members_lose_no_acknowledged_write() -> None:
    world = run_scenario(3, members=20)
    assert len(world.members) == 20


def test_seed_is_deterministic() -> None:
    one, other = run_scenario(11), run_scenario(11)
    assert one.describe() == other.describe()
    assert one.acknowledged == other.acknowledged


def _quiet() -> tuple[Simulation, Counter[str]]:
    world = Simulation(seed=1)
    world.slow_disk = 0.0
    world.bootstrap(3)
    world.run(2.0)
    sent: Counter[str] = Counter()
    transmit = world.transmit

    def counted(sender: int, to: int, message: dict[str, Any]) -> None:
        sent[message["type"]] += 1
        transmit(sender, to, message)

    world.transmit = counted  # type: ignore[method-assign]
    return world, sent


def test_sequential_commits_cost_one_round_trip_per_follower() -> None:
    world, sent = _quiet()
    leader = world.leader()
    assert leader is not None
    started = world.now
    for _ in range(50):
        world.commit(leader.number, increment_counter(leader.running.state, leader.number, "c"))
    beats = 2 * (world.now - started) / HEARTBEAT + 2
    assert sent["append_entries"] <= (50 + 1) * 2 + beats  # The last commit index needs its own message.
    assert sent["next_node_idx"] <= 50 * 2 + beats


def test_idle_cluster_sends_only_heartbeats() -> None:
    world, sent = _quiet()
    world.run(10.0)
    beats = 2 * 10 / HEARTBEAT
    assert sent["append_entries"] == pytest.approx(beats, rel=0.05)
    assert sent["next_node_idx"] == pytest.approx(beats, rel=0.05)
    assert set(sent) == {"append_entries", "next_node_idx", "ping"}


def test_read_barrier_contacts_only_voters() -> None:
    world = Simulation(seed=1, limits=Limits())
    world.slow_disk = 0.0
    world.bootstrap(20, 3)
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


def test_reads_complete_on_high_latency_network() -> None:
    """A response must count even if it takes longer than the interval between retries."""
    world = Simulation(seed=1)
    leader = world.bootstrap_with_leader(3)
    world.delay = (0.10, 0.11)
    for number in world.members:
        read = world.read(number)
        assert world.run(0.5, lambda read=read: read.done), f"member {number} reads, {leader.number} leads"
