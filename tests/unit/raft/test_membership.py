"""Membership: voter planning, unsafe changes, and simulated joins, removals and leadership transfers."""

from collections.abc import Collection

import msgspec
import pytest

from lxdnode.raft.consensus import membership
from lxdnode.raft.consensus.membership import (
    TransferLeadership,
    VoteChange,
    VoterTraits,
    configuration,
    plan_voter_change,
)
from lxdnode.raft.consensus.proposals import Refused
from lxdnode.raft.fsm.state import State, apply
from lxdnode.raft.fsm.transaction import Members, Put
from tests.harness.raft.membership_churn import MembershipChurn, commit_member, put_member
from tests.harness.raft.nemesis import Nemesis
from tests.harness.raft.scripted_peers import ScriptedMember, entry
from tests.harness.raft.simulation import Simulation
from tests.harness.raft.transactions import increment_counter, member_put, transaction


def _state(**phases: str) -> State:
    """Return a state with the given member phases. `m1="member+"` makes member 1 a voter."""
    puts = [
        member_put(int(name[1:]), voter=phase.endswith("+"), phase=phase.removesuffix("+"))
        for name, phase in phases.items()
    ]
    return apply(State(), 1, [transaction(State(), 1, writes=tuple(puts))]).state


def test_configuration_is_derived_from_member_records() -> None:
    state = _state(m1="member+", m2="member", m3="joining+", m4="leaving+", m5="removed+", m6="learner")
    assert configuration(state) == Members((1, 4), (2, 3, 6))


def test_extra_member_record_fields_are_ignored() -> None:
    record = {"number": 1, "name": "a", "phase": "member", "voter": True, "addresses": ["::1"], "mood": {"is": "good"}}
    put = Put("members", "", "1", msgspec.msgpack.encode(record))
    state = apply(State(), 1, [transaction(State(), 1, writes=(put,))]).state
    assert configuration(state) == Members((1,), ())


@pytest.mark.parametrize(
    ("phases", "away", "step"),
    [
        ({"m1": "member+"}, (), None),
        ({"m1": "member+", "m2": "member"}, (), None),  # Two members have one voter.
        ({"m1": "member+", "m2": "member", "m3": "joining"}, (), None),
        ({"m1": "member+", "m2": "member", "m3": "member"}, (), VoteChange(2, True)),
        ({"m1": "member+", "m2": "member+", "m3": "member"}, (), VoteChange(3, True)),
        ({"m1": "member+", "m2": "member", "m3": "member"}, (2, 3), None),
        # Any two of three should suffice.
        ({"m1": "member+", "m2": "member", "m3": "member"}, (3,), VoteChange(2, True)),
        # Do not stay at an even number.
        ({"m1": "member+", "m2": "member+", "m3": "member"}, (3,), VoteChange(3, True)),
        ({"m1": "member+", "m2": "member+", "m3": "member", "m4": "leaving+"}, (3,), VoteChange(4, False)),
        ({"m1": "member+", "m2": "member+", "m3": "member+"}, (3,), None),  # There is no replacement.
        ({"m1": "member+", "m2": "member+", "m3": "member+", "m4": "member"}, (), None),
        ({"m1": "member+", "m2": "member+", "m3": "member+", "m4": "member"}, (3,), VoteChange(4, True)),
        ({"m1": "member+", "m2": "member+", "m3": "member+", "m4": "member+"}, (3,), VoteChange(3, False)),
        ({"m1": "member+", "m2": "member+", "m3": "leaving+"}, (), VoteChange(3, False)),
        # Otherwise one of two is offline.
        ({"m1": "member+", "m2": "member+", "m3": "leaving+"}, (2,), VoteChange(2, False)),
        ({"m1": "member+", "m2": "member+", "m3": "removed"}, (), VoteChange(2, False)),
        ({"m1": "member+", "m2": "member+", "m3": "learner"}, (3,), None),  # Member 3 is resyncing.
        ({"m1": "member+", "m2": "member+", "m3": "learner", "m4": "member"}, (3,), VoteChange(4, True)),
        ({"m1": "leaving+", "m2": "member"}, (), VoteChange(2, True)),
        ({"m1": "leaving+", "m2": "member+"}, (), TransferLeadership()),
        ({"m1": "leaving+"}, (), None),
    ],
)
def test_next_voter_change(
    phases: dict[str, str], away: Collection[int], step: VoteChange | TransferLeadership | None
) -> None:
    state = _state(**phases)
    reachable = {number for number in membership.members_in(state) if number not in away}
    assert plan_voter_change(state, 3, reachable, reachable, leader=1) == step


@pytest.mark.parametrize(
    ("domains", "before", "away", "after"),
    [
        ("abcabc", {1, 2, 3}, (), {1, 2, 3}),
        ("abcdbc", {1, 2, 3}, (2,), {1, 3, 5}),  # Its own domain comes first.
        ("abcabd", {1, 2, 3}, (2, 5), {1, 3, 6}),  # Then an unused one.
        ("abca", {1, 2, 3}, (2,), {1, 3, 4}),  # Then any.
        ("aaabc", {1, 2, 3}, (), {1, 4, 5}),
        ("aaabb", {1, 2, 3}, (), {1, 2, 4}),
        ("aaabc", {1, 2, 3}, (5,), {1, 2, 4}),
        ("aabbc", {1}, (), {1, 3, 5}),
        ("aaaA", {1, 2, 3}, (), {1, 2, 4}),
        ("abcA", {1, 2, 3}, (), {2, 3, 4}),  # The leader gives way.
        ("abcAA", {2, 3, 4}, (), {2, 3, 4}),  # Domains matter more than witnesses.
        ("aA", {1}, (), {1}),  # A witness is never the only voter.
        ("Aa", {1, 2}, (), {2}),
    ],
)
def test_voters_spread_over_failure_domains(
    domains: str, before: set[int], away: Collection[int], after: set[int]
) -> None:
    """Each letter is the domain of one member, in upper case for a witness."""
    traits = {number: VoterTraits(letter.lower(), letter.isupper()) for number, letter in enumerate(domains, 1)}
    reachable, voters, leader = traits.keys() - away, set(before), min(before)
    for _ in range(10):
        state = _state(**{f"m{number}": "member+" if number in voters else "member" for number in traits})
        step = plan_voter_change(state, 3, reachable, reachable, leader, traits)
        if isinstance(step, VoteChange):
            voters ^= {step.member}
        elif step is not None:
            leader = min(voters - {leader})
    assert (voters, step) == (after, None)


def test_lagging_spare_is_not_promoted() -> None:
    state = _state(m1="member+", m2="member", m3="member")
    assert plan_voter_change(state, 3, {1, 2, 3}, {1}, leader=1) is None
    assert plan_voter_change(state, 3, {1, 2, 3}, {1, 3}, leader=1) == VoteChange(3, True)


def test_slowly_catching_up_member_causes_no_demotion() -> None:
    """It is treated like an offline member. Shrinking to one voter would create a single point of failure."""
    state = _state(m1="member+", m2="member+", m3="member")
    assert plan_voter_change(state, 3, {1, 2, 3}, {1, 2}, leader=1) == VoteChange(3, True)


def _vote(lone: ScriptedMember, *puts: Put) -> list[object]:
    lone.propose(change=transaction(lone.driver.state, 1, writes=puts))
    return lone.results


def test_unsafe_changes_are_rejected() -> None:
    standalone = ScriptedMember(voters=(1, 2, 3), learners=(4, 5))
    standalone.lead()
    two = _vote(standalone, member_put(4, voter=True), member_put(5, voter=True))
    own = _vote(standalone, member_put(1, voter=False))
    removed = _vote(standalone, member_put(2, voter=False, phase="removed"))
    assert all(isinstance(result, Refused) for [result] in (two, own, removed))
    assert standalone.driver.journal.members == Members((1, 2, 3), (4, 5))


def test_late_rejection_from_former_leader_is_ignored() -> None:
    standalone = ScriptedMember()
    standalone.append(2, standalone.driver.journal.last, term=2)
    identity = standalone.propose().transaction.id
    standalone.append(3, standalone.driver.journal.last, term=3)
    assert standalone.sent("propose", 2) == standalone.sent("propose", 3) != []
    standalone.receive(2, "refused", id=identity, reason="late")
    standalone.receive(3, "refused", id=identity, reason="in time")
    assert standalone.results == [Refused("in time")]


def test_configuration_applies_on_append_and_reverts_on_truncation() -> None:
    standalone = ScriptedMember(voters=(1, 2, 3), learners=(4,))
    standalone.lead()
    _vote(standalone, member_put(4, voter=True))
    assert len(standalone.driver.core.otherNodes) == 3
    last = standalone.driver.journal.last
    standalone.append(2, last - 1, [entry(last, 9)], term=9)
    assert standalone.driver.journal.members.voters == (1, 2, 3)
    assert len(standalone.driver.core.otherNodes) == 2


def _plan_votes(world: Simulation, max_voters: int = 3) -> None:
    """Adjust the voters as the daemon's leader task does."""
    for _ in range(20):
        leader = world.leader()
        if leader is None:
            world.run(0.5)
            continue
        driver = leader.running
        reachable = driver.connected | {leader.number}
        step = plan_voter_change(driver.state, max_voters, reachable, reachable, leader.number)
        if step is None:
            return
        if isinstance(step, TransferLeadership):
            driver.election.transfer_leadership(world.now, driver.connected)
            leader.wake()
            world.run(1.0, lambda leader=leader: not leader.running.core.is_leader)
        else:
            phase = membership.members_in(driver.state)[step.member].phase
            commit_member(world, step.member, phase=phase, voter=step.voter)


def _join(world: Simulation, number: int) -> None:
    commit_member(world, number, phase="joining")
    joiner = world.add(number, Members())
    read = world.read(number)
    assert world.run(20, lambda: read.done), world.describe()
    assert joiner.running.state.index >= 2
    commit_member(world, number)


def _grown(count: int, seed: int = 1) -> Simulation:
    world = Simulation(seed=seed)
    world.bootstrap(1)
    world.run(0.1)
    for number in range(2, count + 1):
        _join(world, number)
        _plan_votes(world)
    return world


def test_cluster_grows_from_one_to_four_members() -> None:
    world = Simulation(seed=1)
    world.bootstrap(1)
    world.run(0.1)
    voters = []
    for number in range(2, 5):
        _join(world, number)
        _plan_votes(world)
        voters.append(world.members[1].running.journal.members.voters)
    assert voters == [(1,), (1, 2, 3), (1, 2, 3)]
    world.settle()


def test_lagging_joiner_receives_snapshot() -> None:
    world = Simulation(seed=2)
    world.bootstrap(1)
    world.run(0.1)
    Nemesis(world).run(5, faults=False)
    _join(world, 2)
    assert world.snapshots == 1
    world.settle()


def test_leaving_member_is_notified_of_removal() -> None:
    world = _grown(4)
    commit_member(world, 3, phase="leaving", voter=True)
    _plan_votes(world)
    commit_member(world, 3, phase="removed")
    assert world.run(2, lambda: world.members[3].running.halt.removed)
    term = world.members[1].running.core.term
    world.run(10)
    assert world.members[1].running.core.term == term
    assert world.members[1].running.journal.members.voters == (1, 2, 4)
    world.settle()


def test_member_removed_while_offline_is_notified_on_return() -> None:
    world = _grown(4)
    world.kill(3)
    commit_member(world, 3, phase="leaving", voter=True)
    _plan_votes(world)
    commit_member(world, 3, phase="removed")
    world.start(3)
    term = world.members[1].running.core.term
    assert world.run(5, lambda: world.members[3].running.halt.removed)
    world.run(5)
    assert world.members[1].running.core.term == term


def test_leader_can_leave() -> None:
    world = _grown(3)
    leader = world.leader()
    assert leader is not None
    _join(world, 4)
    commit_member(world, leader.number, phase="leaving", voter=True)
    _plan_votes(world)
    heir = world.leader()
    assert heir is not None
    assert heir is not leader
    assert leader.number not in heir.running.journal.members.voters
    assert len(heir.running.journal.members.voters) == 3


def test_leadership_transfer_needs_no_election_timeout() -> None:
    world = _grown(3)
    leader = world.leader()
    assert leader is not None
    leader.running.election.transfer_leadership(world.now, leader.running.connected)
    leader.wake()
    assert world.run(0.2, lambda: world.leader() not in (None, leader))


def test_offline_voter_is_replaced() -> None:
    world = _grown(4)
    world.kill(2)
    world.run(1.0)
    _plan_votes(world)
    assert world.members[1].running.journal.members.voters == (1, 3, 4)


@pytest.mark.parametrize("seed", range(8))
@pytest.mark.slow
@pytest.mark.ci_cases("0", "1")
def test_joins_and_removals_under_faults(seed: int) -> None:
    world = Simulation(seed=seed)
    world.bootstrap(3)
    storm = Nemesis(world)
    steps: list[tuple[int, str, bool]] = [(4, "joining", False), (4, "member", False), (4, "member", True)]
    steps += [(2, "leaving", True), (2, "leaving", False), (2, "removed", False)]

    def change() -> None:
        leader = world.leader()
        if steps and leader is not None and leader.running.core.has_committed_in_term:
            number, phase, voter = steps[0]
            current = membership.members_in(leader.running.state).get(number)
            if current is not None and (current.phase, current.voter) == (phase, voter):
                steps.pop(0)
                if phase == "joining":
                    world.add(number, Members())
            elif number == leader.number and not voter:
                leader.running.election.transfer_leadership(world.now, leader.running.connected)
            else:
                # Conditional on the revision: a late write would undo the removal.
                put_member(leader, number, phase, voter)
        world.after(0.3, change)

    world.after(1.0, change)
    storm.run(15)
    assert world.run(30, lambda: not steps), (steps, world.describe())
    steps.clear()
    world.settle()


def test_member_leaves_while_another_is_offline() -> None:
    """Demoting the leaving member first would leave two voters, one of them offline."""
    world = Simulation(seed=3)
    leader = world.bootstrap_with_leader(3)
    MembershipChurn(world)
    away, leaving = (number for number in world.members if number != leader.number)
    world.kill(away)
    world.run(15)
    put_member(leader, leaving, "leaving", True)
    assert world.run(10, lambda: leader.running.journal.members.voters == (leader.number,))
    world.commit(leader.number, increment_counter(leader.running.state, leader.number, "after"))


def test_proposal_queue_is_bounded_while_all_disks_are_full() -> None:
    world = Simulation(seed=3)
    leader = world.bootstrap_with_leader(3)
    asking = next(member for member in world.members.values() if member is not leader)
    world.commit(leader.number, increment_counter(leader.running.state, leader.number, "before"))
    for member in world.members.values():
        member.disk.full = True

    def ask() -> None:
        world.propose(asking.number, increment_counter(asking.running.state, asking.number, "asked"), 1.0)
        world.after(0.02, ask)

    ask()
    world.run(40)
    assert max(len(member.running.proposals._queue) for member in world.members.values()) < 200


def test_spare_with_full_disk_is_not_promoted() -> None:
    """With one of three voters offline there is still a quorum, which a full fourth voter would break."""
    world = Simulation(seed=2)
    world.slow_disk = 0.0
    world.bootstrap(4, voters=3)
    assert world.run(5, lambda: world.leader() is not None)
    leader = world.leader()
    assert leader is not None
    world.members[4].disk.full = True
    for _ in range(3):
        world.commit(leader.number, increment_counter(leader.running.state, leader.number, "before"))
    MembershipChurn(world)
    world.kill(next(number for number in (1, 2, 3) if number != leader.number))
    world.run(5)
    world.commit(leader.number, increment_counter(leader.running.state, leader.number, "after"))
    world.members[4].disk.full = False
    assert world.run(5, lambda: 4 in leader.running.journal.members.voters)
    world.settle()


def test_voter_with_full_disk_is_replaced() -> None:
    """Otherwise the next failure would lose quorum although a spare exists."""
    world = Simulation(seed=2)
    world.slow_disk = 0.0
    world.bootstrap(4, voters=3)
    MembershipChurn(world)
    assert world.run(5, lambda: world.leader() is not None)
    leader = world.leader()
    assert leader is not None
    full, lost = (number for number in (1, 2, 3) if number != leader.number)
    world.members[full].disk.full = True
    for _ in range(3):
        world.commit(leader.number, increment_counter(leader.running.state, leader.number, "before"))
    world.run(15)
    world.kill(lost)
    world.commit(leader.number, increment_counter(leader.running.state, leader.number, "after"))
    world.settle()


def test_new_leader_learns_quickly_which_spares_keep_up() -> None:
    """A leader that saw no usable spares would demote voters."""
    standalone = ScriptedMember(learners=(4,))
    standalone.elect()
    assert not standalone.driver.core.is_caught_up(4)
    standalone.acknowledge_all()
    assert standalone.driver.core.is_caught_up(4)


def test_returning_voter_elects_member_that_joined_meanwhile() -> None:
    """The leader of four voters fails, and only the new member has its last entry, so no other can be elected."""
    world = Simulation(seed=1)
    leader = world.bootstrap_with_leader(3)
    other, away = sorted(world.members.keys() - {leader.number})
    world.kill(away)
    commit_member(world, 4)
    new = world.add(4, Members())
    assert world.run(5, lambda: new.running.journal.durable == leader.running.journal.last)
    commit_member(world, 4, voter=True)
    world.cut_one_way(leader.number, other)
    last = leader.running.journal.last
    world.propose(leader.number, transaction(leader.running.state, leader.number))
    assert world.run(1, lambda: new.running.journal.durable > last)
    world.kill(leader.number)
    world.heal()
    world.start(away)
    assert world.run(10, lambda: new.running.core.has_committed_in_term), world.describe()
    world.settle()
