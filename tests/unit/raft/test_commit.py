"""The commit rule: an entry of the leader's term must be durable on a majority (Raft paper 5.3, 5.4.2)."""

from collections import Counter
from collections.abc import Callable, Collection

import pytest

from lxdnode.raft.consensus.pysyncobj_adapter import Message
from lxdnode.raft.consensus.raw_node import COMMIT_DELAY, DISK_RETRY, IDLE_COMMIT, MAX_UNCOMMITTED
from tests.harness.raft.actors import Member
from tests.harness.raft.scripted_peers import ScriptedMember
from tests.harness.raft.simulation import InvariantViolation, Simulation
from tests.harness.raft.transactions import increment_counter, member_put, transaction

NEVER = 1000.0


def _stop_disk(member: Member) -> None:
    """Stop a member's log writes from reaching its disk, even during a power loss."""
    member.workers[0]._delay = lambda: NEVER
    member.workers[0].die = lambda disk, chance: None  # type: ignore[method-assign]


def _stand(world: Simulation, candidate: Member, *others: Member) -> None:
    """Let `candidate` win the next term by postponing the elections of `others`."""

    def leads() -> bool:
        for other in others:
            other.running.core.postpone_election(world.now + NEVER)
        return candidate.running.core.is_leader

    assert world.run(5, leads), world.describe()


def _an_entry_of_an_older_term(off: Collection[str] = ()) -> None:
    """An entry of an older term can be lost even on a majority, until an entry of the leader's term follows it."""
    world = Simulation(seed=1, off=off)
    world.slow_disk = 0.0
    world.bootstrap(3)
    a, b, c = (world.members[number] for number in (1, 2, 3))
    _stand(world, a, b, c)
    world.commit(1, increment_counter(a.running.state, 1, "first"))

    x = a.running.journal.last + 1  # Only A appends X.
    call = world.propose(1, increment_counter(a.running.state, 1, "x"), patience=NEVER)
    assert world.run(1, lambda: a.running.journal.last == x)
    world.partition([1])
    world.run(0.1)
    assert a.running.journal.durable == x

    _stand(world, c, b)  # C wins the next term, and only C has that term's first entry.
    world.partition([3])
    world.run(0.1)
    assert (b.running.journal.last, c.running.journal.durable) == (x - 1, x)

    world.blocked.discard((1, 2))  # A wins again with B's vote.
    world.link_up(1, 2)
    term = c.running.core.term + 1
    assert world.run(5, lambda: a.running.journal.term == term and a.running.journal.vote_is_durable)
    _stop_disk(a)
    world.run(0.1)
    assert a.running.core.is_leader
    assert (
        a.running.journal.durable == x < a.running.core.match_index(2)
    )  # B has A's first entry, but A's disk does not.
    answered = list(call.results)

    for number in world.members:  # All lose power. A and C restart first, and C wins.
        world.kill(number)
    for number in (1, 3):
        world.start(number)
    world.heal()
    assert world.run(5, lambda: c.running.core.has_committed_in_term)
    assert not answered, "the entry was reported as committed"
    world.settle()


def _an_entry_that_the_leader_has_not_on_its_disk(off: Collection[str] = ()) -> None:
    standalone = ScriptedMember(off=off)
    standalone.lead()
    standalone.worker.held = True
    standalone.propose()
    standalone.acknowledge(2, standalone.driver.journal.last)
    assert not standalone.results, "committed with the entry on only one of three disks"
    standalone.acknowledge(3, standalone.driver.journal.last)
    assert standalone.results, "not committed with the entry on two of three disks"


@pytest.mark.parametrize(
    ("rule", "schedule"),
    [
        ("commit_current_term_only", _an_entry_of_an_older_term),
        ("fsync_before_commit", _an_entry_that_the_leader_has_not_on_its_disk),
    ],
)
def test_commit_rule_prevents_unsafe_commit(rule: str, schedule: Callable[[Collection[str]], None]) -> None:
    schedule(())
    with pytest.raises((InvariantViolation, AssertionError)):
        schedule((rule,))


@pytest.mark.parametrize(("size", "most"), [(10, MAX_UNCOMMITTED[0]), (500_000, 9)])
def test_uncommitted_entries_are_bounded(size: int, most: int) -> None:
    """If the followers' disks are full but their links are up, the leader's log could grow without limit."""
    standalone = ScriptedMember()
    standalone.lead()
    for _ in range(most + 20):
        standalone.propose(bytes(size))
    assert standalone.driver.journal.last - standalone.driver.core.commit == most
    for _ in range(most):
        standalone.acknowledge(2, standalone.driver.journal.last)
    assert standalone.results, "queued proposals must be appended once the log has space"


def test_new_sole_voter_restarts_on_full_disk_with_acknowledged_writes() -> None:
    standalone = ScriptedMember((1, 2))
    standalone.lead()
    standalone.worker.held = True
    standalone.wait(IDLE_COMMIT + 0.02)  # A sync is in progress, so both proposals share the next record.
    standalone.propose(change=transaction(standalone.driver.state, 1, writes=(member_put(2, voter=False),)))
    standalone.propose(b"last")
    standalone.worker.held = False
    standalone.settle()
    acknowledged = standalone.driver.state.get("t", "", "n")
    assert acknowledged is not None
    standalone.disk.full = True
    standalone.start()
    assert standalone.driver.disk_full
    assert standalone.driver.state.get("t", "", "n") == acknowledged


def test_sole_voter_on_full_disk_does_not_accumulate_read_requests() -> None:
    standalone = ScriptedMember((1,))
    standalone.disk.full = True
    standalone.start()
    standalone.driver.reads.begin(lambda: None)
    standalone.wait(5)
    assert len(standalone.driver.reads._requests) == 1


def test_startup_on_full_disk_rewrites_log_despite_cache_eviction() -> None:
    standalone = ScriptedMember((1,))
    standalone.wait(IDLE_COMMIT + 0.1)
    standalone.worker.held = True
    standalone.propose(b"in the page cache")
    standalone.worker.die(standalone.disk, 1)
    standalone.disk.full = True
    standalone.start()
    standalone.disk.evict()
    standalone.disk.full = False
    standalone.wait(DISK_RETRY + 0.1)
    standalone.propose(b"acknowledged")
    acknowledged = standalone.driver.state.get("t", "", "n")
    standalone.lose_power()
    assert standalone.driver.state.get("t", "", "n") == acknowledged


def test_commit_index_goes_at_once_only_to_the_member_that_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    world = Simulation(seed=1)
    leader = world.bootstrap_with_leader(3)
    origin, other = (member for member in world.members.values() if member is not leader)
    world.delay = (0.0001, 0.0001)
    world.run(1)
    updates: Counter[int] = Counter()
    transmit = world.transmit

    def count(sender: int, to: int, message: Message) -> None:
        updates[to] += message["type"] == "append_entries" and not message["entries"] and not message["asks"]
        transmit(sender, to, message)

    monkeypatch.setattr(world, "transmit", count)
    for _ in range(10):
        world.commit(origin.number, increment_counter(origin.running.state, origin.number, "x"))
    assert (updates[origin.number], updates[other.number]) == (10, 0)
    assert world.run(3 * COMMIT_DELAY, lambda: other.running.state.index == origin.running.state.index)
