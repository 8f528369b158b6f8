"""Leader election and failover with silent leaders, slow or full disks and demoted voters."""

import pytest

from lxdnode.raft.fsm.transaction import SCHEMA_VERSION, Members, Put, encode, pack
from tests.harness.raft.membership_churn import put_member
from tests.harness.raft.scripted_peers import ScriptedMember
from tests.harness.raft.simulation import Simulation
from tests.harness.raft.transactions import increment_counter, member_put, transaction


@pytest.mark.parametrize(("voters", "learners"), [((1, 2, 3), ()), ((2, 3, 4), (1,))])
def test_silent_leader_is_forgotten(voters: tuple[int, ...], learners: tuple[int, ...]) -> None:
    standalone = ScriptedMember(voters=voters, learners=learners)
    standalone.append(2, 2, term=3)
    assert standalone.driver.core.leader == 2
    standalone.wait(2)
    assert standalone.driver.core.leader is None
    standalone.append(2, 2, term=3)
    assert standalone.driver.core.leader == 2


def test_learner_detects_that_leader_lost_quorum() -> None:
    """The former leader is still connected, but forwarding requests to it would be pointless."""
    standalone = ScriptedMember(voters=(2, 3, 4), learners=(1,))
    standalone.append(2, 2, term=3)
    for member in (3, 4):
        standalone.driver.set_connected(member, up=False)
    assert standalone.driver.unreachable_voters == ()
    standalone.wait(2)
    assert standalone.driver.unreachable_voters == (3, 4)


@pytest.mark.parametrize("place", range(4))
def test_leader_with_full_disk_transfers_to_capable_member(place: int) -> None:
    """A second member is also full and ignores the transfer request. Three of the five have free space."""
    world = Simulation(seed=1)
    leader = world.bootstrap_with_leader(5)
    world.commit(leader.number, increment_counter(leader.running.state, leader.number, "first"))
    world.run(0.1)
    others = [member for member in world.members.values() if member is not leader]
    for member in (leader, others[place]):
        member.disk.full = True
    world.run(3)  # Both notice when they persist the commit index.
    assert leader.running.disk_full and others[place].running.disk_full
    able = others[place - 1]
    world.commit(able.number, increment_counter(able.running.state, able.number, "second"), 10)
    assert world.leader() not in (leader, others[place])


def test_member_that_cannot_store_the_new_term_still_reads_and_reports() -> None:
    world = Simulation(seed=1)
    full = world.bootstrap_with_leader(3)
    other = next(member for member in world.members.values() if member is not full)
    full.disk.full = True
    world.commit(other.number, increment_counter(other.running.state, other.number, "change"), 10)
    assert world.run(10, lambda: world.leader() not in (None, full))
    assert not full.running.journal.vote_is_durable
    confirmed: list[bool] = []
    full.running.reads.begin(lambda: confirmed.append(True))
    full.running.liveness.report = b"full"
    assert world.run(2, lambda: bool(confirmed) and other.running.liveness.reports.get(full.number) == b"full")


def test_leader_with_hung_disk_is_replaced() -> None:
    """A hung disk may report no error for hours, and the member's memory use must stay bounded meanwhile."""
    world = Simulation(seed=3)
    leader = world.bootstrap_with_leader(3)
    other = next(member for member in world.members.values() if member is not leader)
    leader.disk.slowness = 1e9
    for _ in range(150):
        world.commit(other.number, increment_counter(other.running.state, other.number, "written"))
        world.run(0.1)
    assert world.leader() not in (None, leader)
    world.run(120)
    assert len(leader.running._outbox) <= 1000


@pytest.mark.parametrize(("before", "after"), [(5, 0), (0, 6)])
def test_reelected_leader_forgets_truncated_in_flight_entries(before: int, after: int) -> None:
    """They would fill the send window forever. No link is dropped here, because that also clears them."""
    world = Simulation(seed=1)
    leader = world.bootstrap_with_leader(3)
    others = [number for number in world.members if number != leader.number]

    def write(count: int, size: int) -> None:
        for _ in range(count):
            put = Put("texts", "", "one", bytes(size))
            world.propose(leader.number, transaction(leader.running.state, leader.number, writes=(put,)), 1)
            world.run(0.01)

    world.run(0.2)
    for other in others:
        world.cut_one_way(leader.number, other)
        world.cut_one_way(other, leader.number)
    write(20, 10)
    write(before, 450_000)
    world.run(1.8)
    world.heal()
    world.run(2)
    second = world.leader()
    assert second is not None and second is not leader
    second.running.election.transfer_leadership(world.now, {leader.number})
    assert world.run(1, lambda: world.leader() is leader)
    write(after, 450_000)
    world.commit(others[0], increment_counter(leader.running.state, others[0], "after"))


@pytest.mark.parametrize("seed", range(3))
def test_election_succeeds_when_all_disks_are_slow(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Persisting a vote takes longer than the normal election timeout."""
    world = Simulation(seed)
    leader = world.bootstrap_with_leader(5)
    world.run(1)
    monkeypatch.setattr(world, "disk_delay", lambda _disk: world.rng.uniform(1.2, 1.8))
    world.kill(leader.number, power=False)
    world.start(leader.number)
    assert world.run(30, lambda: any(member.running.core.has_committed_in_term for member in world.members.values()))


@pytest.mark.parametrize("seed", range(3))
def test_slow_voter_does_not_cause_endless_split_votes(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """If it answered both candidates when its write completes, they would always start elections simultaneously."""
    world = Simulation(seed)
    leader = world.bootstrap_with_leader(5)
    world.run(1)
    gone, slow, *fast = (member for member in world.members.values() if member is not leader)
    world.delay = (0.0002, 0.0005)
    monkeypatch.setattr(world, "disk_delay", lambda disk: 1.5 if disk is slow.disk else 0.003)
    for member in (leader, gone, slow):
        world.kill(member.number, power=False)
    world.start(slow.number)
    assert world.run(20, lambda: any(member.running.core.has_committed_in_term for member in (slow, *fast)))


def test_demoted_member_leads_until_last_voter_has_demotion() -> None:
    """The remaining voter lost the entry in a power cut, so a member that has the entry cannot vote for it."""
    standalone = _demoted((2,))
    assert standalone.sent("prevote", to=2)
    standalone.receive(2, "prevote_ok", asked=standalone.driver.core.term)
    standalone.receive(2, "response_vote")
    assert standalone.driver.core.is_leader
    standalone.acknowledge(2, standalone.driver.journal.last)
    standalone.wait(0.1)
    assert standalone.sent("timeout_now", to=2)


def test_barrier_request_from_old_connection_is_not_answered() -> None:
    """Regression (seed 9830): the request was still unread when the link dropped, because the leader was paused."""
    standalone = ScriptedMember()
    standalone.lead()
    standalone.driver.inbox.append((2, {"type": "barrier", "term": standalone.driver.core.term, "token": 7}))
    standalone.driver.set_connected(2, up=False)
    standalone.driver.set_connected(2, up=True)
    standalone.settle()
    for member in (2, 3):
        standalone.acknowledge(member, standalone.driver.journal.last, round=standalone.driver.core.round)
    assert standalone.sent("barrier_ok", to=2) == []


def test_election_succeeds_when_only_demoted_voter_has_demotion() -> None:
    """The other two voters need its vote, which it denies because its log is longer."""
    world = Simulation(seed=1)
    leader = world.bootstrap_with_leader(4)
    world.run(1)
    demoted, other, third = (member for member in world.members.values() if member is not leader)
    for deaf in (other, third):
        world.cut_one_way(leader.number, deaf.number)
    put_member(leader, demoted.number, "member", voter=False)
    assert world.run(1, lambda: demoted.number not in demoted.running.journal.members.voters)
    world.kill(leader.number)
    world.heal()
    world.commit(other.number, increment_counter(other.running.state, other.number, "after"))
    assert world.leader() not in (None, demoted)
    world.settle()


def _demoted(voters: tuple[int, ...]) -> ScriptedMember:
    """Return member 1 after it received the entry that leaves only `voters` voting, and nothing since."""
    standalone = ScriptedMember(voters=(1, *voters))
    change = transaction(standalone.driver.state, 2, writes=(member_put(1, voter=False),))
    standalone.append(2, 2, [(pack([encode(change)], SCHEMA_VERSION, Members(voters, (1,))), 3, 3)], term=3)
    standalone.wait(2)
    return standalone


def test_demoted_candidate_needs_majority_of_remaining_voters() -> None:
    assert not _demoted((2, 3)).sent("prevote")  # pysyncobj would accept one of the two votes.
    standalone = _demoted((2, 3, 4))
    for member in (2, 3):
        assert not standalone.sent("request_vote")
        standalone.receive(member, "prevote_ok", asked=standalone.driver.core.term)
    for member in (2, 3):
        assert not standalone.driver.core.is_leader
        standalone.receive(member, "response_vote")
    for member in (2, 3):
        assert not standalone.driver.core.has_committed_in_term
        standalone.acknowledge(member, standalone.driver.journal.last)
    assert standalone.driver.core.has_committed_in_term


def test_prevote_arriving_after_leader_contact_is_ignored() -> None:
    standalone = ScriptedMember()
    standalone.append(2, standalone.driver.journal.last, term=5)
    while not standalone.sent("prevote"):
        standalone.step(0.05)
    standalone.append(2, standalone.driver.journal.last)
    standalone.receive(3, "prevote_ok", asked=5)
    assert standalone.driver.core.term == 5


def test_prevotes_are_discarded_on_leader_contact() -> None:
    """Regression: at its next timeout the member skipped the pre-vote and deposed a healthy leader."""
    standalone = ScriptedMember()
    standalone.append(2, standalone.driver.journal.last, term=5)
    while not standalone.sent("prevote"):
        standalone.step(0.05)
    standalone.driver.inbox.append((3, {"type": "prevote_ok", "term": 5, "asked": 5}))
    standalone.append(2, standalone.driver.journal.last)
    assert standalone.driver.core.term == 5
    standalone.wait(5)
    assert not standalone.sent("request_vote")
