"""A member with a lost or corrupt store resyncs from the others without violating safety."""

import errno

import pytest

from lxdnode.raft.fsm.transaction import SCHEMA_VERSION, Members, pack
from lxdnode.raft.storage.framing import CorruptionError
from tests.harness.raft.membership_churn import MembershipChurn
from tests.harness.raft.nemesis import Nemesis
from tests.harness.raft.resync import corrupt_store, lose_store
from tests.harness.raft.scripted_peers import ScriptedMember
from tests.harness.raft.simulation import InvariantViolation, Simulation
from tests.harness.raft.transactions import increment_counter


def _idle_cluster(off: tuple[str, ...] = ()) -> tuple[Simulation, int, int, int]:
    """Return an idle three-member simulation, its leader and its two followers."""
    world = Simulation(seed=3, off=off)
    leader = world.bootstrap_with_leader(3)
    world.commit(leader.number, increment_counter(leader.running.state, leader.number, "first"))
    one, other = (number for number in world.members if number != leader.number)
    return world, leader.number, one, other


def _lose(world: Simulation, number: int) -> None:
    world.kill(number)
    world.members[number].flipped = True
    lose_store(world, number)
    world.start(number)


def test_follower_resyncs_lost_store_and_votes_again() -> None:
    world, leader, one, _ = _idle_cluster()
    MembershipChurn(world)
    _lose(world, one)
    assert world.run(5, lambda: one in world.members[leader].running.journal.members.learners), (
        "the member was not demoted"
    )
    assert world.run(10, lambda: world.members[leader].running.journal.members.voters == (1, 2, 3))
    world.settle()
    assert world.resyncs == 1


def test_leader_resyncs_lost_store_from_next_leader() -> None:
    world, leader, _, _ = _idle_cluster()
    MembershipChurn(world)
    _lose(world, leader)
    assert world.run(20, lambda: world.members[leader].alive and not world.members[leader].healing)
    world.settle()


def _committed_by_one_that_forgets(off: tuple[str, ...] = ()) -> None:
    """Commit on the leader and one follower only, then lose that follower's store and stop the leader."""
    world, leader, forgetful, late = _idle_cluster(off)
    world.partition([late])
    state = world.members[leader].running.state
    world.commit(leader, increment_counter(state, leader, "kept by two"))
    world.kill(leader)
    _lose(world, forgetful)
    world.heal()
    world.run(10)
    assert world.leader() is None, "the one that knows less leads"
    world.start(leader)
    world.settle()


def test_member_with_lost_log_does_not_vote_before_demotion() -> None:
    _committed_by_one_that_forgets()


def test_commit_is_lost_without_demotion() -> None:
    with pytest.raises((InvariantViolation, AssertionError), match="leads|lacks|another entry"):
        _committed_by_one_that_forgets(off=("lost_votes_are_demoted",))


def test_recreated_log_does_not_vote_in_demotion_term() -> None:
    standalone = ScriptedMember(lost_term=4)
    started = pack([], SCHEMA_VERSION, Members((2, 3, 4), (1,))), 2, 1
    standalone.append(2, 1, [started], term=4)
    standalone.wait(2)
    standalone.receive(3, "request_vote", term=4, last_log_index=9, last_log_term=4)
    assert not standalone.sent("response_vote")
    standalone.receive(3, "request_vote", term=5, last_log_index=9, last_log_term=4)
    assert [message["term"] for message in standalone.sent("response_vote", to=3)] == [5]


def test_replayed_old_configuration_does_not_start_election() -> None:
    """The member's earliest entries list it as the only voter."""
    standalone = ScriptedMember(lost_term=4, copy_until=50)
    started = pack([], SCHEMA_VERSION, Members((1,))), 2, 1
    standalone.append(2, 1, [started], term=4, commit_index=2)
    assert standalone.driver.journal.members == Members((1,), ())
    standalone.wait(5)
    assert not standalone.driver.core.is_leader
    assert standalone.driver.core.term == 4


def _a_member_begins_anew(member: int, off: tuple[str, ...] = ()) -> None:
    standalone = ScriptedMember(learners=(4,), off=off)
    standalone.lead()
    for _ in range(5):
        standalone.propose()
        standalone.acknowledge_all()
    last = standalone.driver.journal.last
    assert standalone.driver.core.match_index(member) == last
    standalone.outbox.clear()
    standalone.acknowledge(member, 1, success=False, reset=True)
    assert standalone.driver.core.match_index(member) == 1
    assert standalone.driver.core.commit == last
    sent = [
        entry[1] for message in standalone.sent("append_entries", to=member) for entry in message.get("entries", ())
    ]
    assert sent == list(range(2, last + 1))


@pytest.mark.parametrize("member", [2, 4], ids=["voter", "learner"])
def test_leader_resends_acknowledged_entries_after_reset(member: int) -> None:
    _a_member_begins_anew(member)


def test_entries_are_not_resent_without_reset_rule() -> None:
    with pytest.raises(AssertionError):
        _a_member_begins_anew(4, off=("resend_lost_entries",))


def _replaced_and_forgotten(off: tuple[str, ...] = ()) -> None:
    """Partition a voter that was replaced while offline together with a member that has just lost its store."""
    world = Simulation(seed=1, off=off)
    world.slow_disk = 0.0
    world.bootstrap(4, voters=3)
    assert world.run(5, lambda: world.leader() is not None)
    leader = world.leader()
    assert leader is not None
    away, forgetful = (number for number in (1, 2, 3) if number != leader.number)
    MembershipChurn(world)
    world.kill(away)
    assert world.run(20, lambda: 4 in leader.running.journal.members.voters), "the learner was not promoted"
    for _ in range(80):
        world.commit(leader.number, increment_counter(leader.running.state, leader.number, "while it is away"))
    _lose(world, forgetful)
    assert world.run(20, lambda: world.members[forgetful].alive)
    world.members[forgetful].disk.slowness = 3000.0  # Its new log stays empty for a while.
    world.run(0.3)
    world.partition([away, forgetful])
    world.members[forgetful].disk.slowness = 1.0
    world.start(away)
    world.run(10)
    world.settle(120)


def test_resyncing_member_does_not_elect_replaced_voter() -> None:
    _replaced_and_forgotten()


def test_split_brain_occurs_if_resyncing_member_votes() -> None:
    with pytest.raises(InvariantViolation, match="lacks committed entry"):
        _replaced_and_forgotten(off=("withhold_vote_during_resync",))


def test_corrupt_leader_snapshot_is_rewritten() -> None:
    world, leader, one, _ = _idle_cluster()
    Nemesis(world).run(6, faults=False)
    leading = world.leader()
    assert leading is not None
    disk = leading.disk
    name = max(name for name in disk.names() if name.startswith("snapshot-"))
    disk.flip(name)
    _lose(world, one if one != leading.number else leader)
    world.settle()


def test_unreadable_leader_snapshot_is_rewritten() -> None:
    world, number, late, _ = _idle_cluster()
    leader = world.members[number]
    world.kill(late)
    for _ in range(80):
        world.commit(number, increment_counter(leader.running.state, number, "while it is off"))
    rotten = max(name for name in leader.disk.names() if name.startswith("snapshot-"))
    read = leader.disk.read

    def fail(name: str, offset: int = 0, size: int = -1) -> bytes:
        if name == rotten:
            raise OSError(errno.EIO, "input/output error")
        return read(name, offset, size)

    leader.disk.read = fail  # type: ignore[method-assign]
    life = leader.life
    world.start(late)
    assert world.run(20, lambda: world.members[late].running.state.index == leader.running.state.index)
    assert leader.life == life, "the leader was restarted"
    world.settle()


@pytest.mark.parametrize("kind", ["journal-", "snapshot-"])
@pytest.mark.slow
def test_flipped_bits_are_detected(kind: str) -> None:
    world, _, one, _ = _idle_cluster()
    Nemesis(world).run(6, faults=False)
    world.kill(one)
    member = world.members[one]
    name = max(name for name in member.disk.names() if name.startswith(kind))
    whole = member.disk.read(name)
    for position in range(0, len(whole), 41):
        data = bytearray(whole)
        data[position] ^= 1 << position % 8
        member.disk.set_content(name, bytes(data))
        with pytest.raises(CorruptionError, match="join again"):
            member.run()
    member.disk.set_content(name, whole)
    world.settle()


@pytest.mark.parametrize("seed", range(12))
@pytest.mark.slow
@pytest.mark.ci_cases("0", "1", "2")
def test_store_corruption_under_random_faults(seed: int) -> None:
    world = Simulation(seed)
    world.bootstrap(world.rng.choice([3, 5]))
    MembershipChurn(world, len(world.members))
    Nemesis(world, damage=True).run(9)
    world.settle()


def test_corruption_helper_preserves_file_sizes() -> None:
    world, _, one, _ = _idle_cluster()
    world.kill(one)
    before = {name: world.members[one].disk.size(name) for name in world.members[one].disk.names()}
    corrupt_store(world, one)
    assert before == {name: world.members[one].disk.size(name) for name in world.members[one].disk.names()}


@pytest.mark.parametrize("seed", range(3))
def test_restarted_member_receives_leader_report(seed: int) -> None:
    """It drops the leader's messages until it has heard from the others, one of which is offline."""
    world = Simulation(seed)
    leader = world.bootstrap_with_leader(5)
    leader.running.liveness.report = b"of the leader"
    world.run(3)
    again, away, *_ = (number for number in world.members if number != leader.number)
    world.kill(away)
    world.kill(again, power=False)
    world.run(1)
    world.start(again)
    world.heal()
    world.run(20)
    assert world.members[again].running.liveness.reports[leader.number] == b"of the leader"
