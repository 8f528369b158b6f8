"""Removed members are notified and ignored, even by members that were offline during the removal."""

from collections.abc import Collection

import msgspec
import pytest

from lxdnode.raft.consensus import membership
from lxdnode.raft.fsm.transaction import Members, Put, decode, encode, pack
from lxdnode.raft.membership_gossip import WAIT_FOR_MAJORITY
from tests.harness.raft.membership_churn import commit_member
from tests.harness.raft.scripted_peers import ScriptedMember, entry
from tests.harness.raft.simulation import InvariantViolation, Simulation
from tests.harness.raft.transactions import member_put, transaction

Greeting = tuple[list[int], dict[str, int]]
"""A member's greeting: the removed members, and member numbers by key."""


def _a_removal_that_is_taken_back(off: Collection[str] = ()) -> None:
    """The leader appends a removal and is partitioned before any other voter has it."""
    world = Simulation(seed=1, off=off)
    world.bootstrap(4, voters=3)
    assert world.run(5, lambda: (result := world.leader()) is not None and result.running.core.has_committed_in_term)
    leader = world.leader()
    assert leader is not None
    removal = transaction(leader.running.state, 1, writes=(member_put(4, voter=False, phase="removed"),))
    world.propose(leader.number, removal, patience=0.05)
    assert world.run(1, lambda: 4 not in leader.running.journal.members)
    world.partition([leader.number, 4])
    world.run(3)
    world.heal()
    world.run(3)
    assert 4 in leader.running.journal.members
    assert not world.members[4].running.halt.removed, "a member gave up its data and is one still"
    world.settle()


def test_member_is_notified_of_removal_only_after_commit() -> None:
    _a_removal_that_is_taken_back()
    with pytest.raises(AssertionError, match="is one still"):
        _a_removal_that_is_taken_back(off=("commit_removal_first",))


def test_messages_from_removed_member_are_ignored() -> None:
    """Its connections may still be open, and it could try to add a trusted certificate."""
    standalone = ScriptedMember((1, 2, 3), learners=(4,))
    standalone.lead()
    key = encode(transaction(standalone.driver.state, 4, writes=(Put("certificates", "", "thief", b"x"),)))
    standalone.propose(
        change=transaction(standalone.driver.state, 1, writes=(member_put(4, voter=False, phase="removed"),))
    )
    standalone.acknowledge_all()
    before = standalone.driver.journal.last
    standalone.receive(4, "propose", transactions=[key])
    assert standalone.driver.journal.last == before
    term = standalone.driver.core.term
    standalone.append(4, before, [entry(before + 1, term + 1, decode(key))], term=term + 1, commit_index=before + 1)
    assert (standalone.driver.journal.last, standalone.driver.core.term) == (before, term)
    assert standalone.driver.state.get("certificates", "", "thief") is None
    reported = len(standalone.sent("removed", to=4))
    assert reported >= 2
    standalone.driver.inbox.extend([(4, {"type": "ping"})] * 1000)
    standalone.step()
    assert len(standalone.sent("removed", to=4)) == reported + 1


def test_proposal_from_member_being_removed_is_dropped() -> None:
    """The proposal would follow the removal and could undo it."""
    standalone = ScriptedMember((1, 2, 3), learners=(4,))
    standalone.lead()
    back = encode(transaction(standalone.driver.state, 4, writes=(member_put(4, voter=False),)))
    standalone.propose(
        change=transaction(standalone.driver.state, 1, writes=(member_put(4, voter=False, phase="removed"),))
    )
    standalone.receive(4, "propose", transactions=[back])
    for _ in range(2):
        standalone.acknowledge_all()
    assert 4 not in standalone.driver.journal.members


def _meet_a_removed_member(voters: int, off: Collection[str] = ()) -> tuple[Simulation, int, int]:
    """Restart a member that missed a removal, connected first to the removed member. Return both numbers too."""
    world = Simulation(seed=1, off=off)
    world.slow_disk = 0.0
    world.bootstrap(5, voters)
    assert world.run(5, lambda: (result := world.leader()) is not None and result.running.core.has_committed_in_term)
    leader = world.leader()
    assert leader is not None
    away, gone = [number for number in range(1, voters + 1) if number != leader.number][:2]
    world.kill(away)
    if voters < 5:
        commit_member(world, 5, voter=True)
    for phase in ("leaving", "removed"):
        commit_member(world, gone, phase=phase)
    world.kill(gone)
    world.start(away)
    world.members[away].running.set_connected(gone, up=True)
    return world, away, gone


def _come_back_to_a_removed_member(voters: int, off: Collection[str] = ()) -> None:
    """The removed member sends forged entries to the member that missed its removal."""
    world, away, gone = _meet_a_removed_member(voters, off)
    driver, leader = world.members[away].running, world.leader()
    assert leader is not None
    key = transaction(driver.state, gone, writes=(Put("certificates", "", "thief", b"x"),))

    def write() -> None:
        journal, term = driver.journal, driver.core.term + 1
        previous = {"prevLogIdx": journal.last, "prevLogTerm": journal.last_term, "commit_index": journal.last + 1}
        forged = {"type": "append_entries", "term": term, "entries": [entry(journal.last + 1, term, key)], **previous}
        driver.inbox.append((gone, forged))
        world.members[away].wake()
        world.after(0.01, write)

    write()
    world.run(5)
    assert driver.state.index == leader.running.state.index


@pytest.mark.parametrize("voters", [3, 5])
def test_returning_member_ignores_member_removed_meanwhile(voters: int) -> None:
    _come_back_to_a_removed_member(voters)
    with pytest.raises(InvariantViolation, match="applies another entry"):
        _come_back_to_a_removed_member(voters, off=("startup_membership_check",))


@pytest.mark.parametrize("kind", ["stale", "request_vote", "response_vote", "next_node_idx"])
def test_returning_member_ignores_term_from_removed_member(kind: str) -> None:
    """It would spread the maximum term to all members, and the log cannot store a higher one."""
    world, away, gone = _meet_a_removed_member(3)
    forged = {"type": kind, "term": 2**64 - 1, "last_log_term": 0, "last_log_index": 0}
    world.members[away].running.inbox.append((gone, forged))
    world.run(5)
    leader = world.leader()
    assert leader is not None and leader.running.core.term < 10


@pytest.mark.parametrize("seconds", [0.6, 4.0])
def test_startup_grace_excludes_time_before_first_step(seconds: float) -> None:
    """Startup can be slow, for example with a large store, and the removed member may then be heard first."""
    world, away, gone = _meet_a_removed_member(3)
    driver = world.members[away].running
    journal, key = driver.journal, transaction(driver.state, gone, writes=(Put("certificates", "", "thief", b"x"),))
    previous = {"prevLogIdx": journal.last, "prevLogTerm": journal.last_term, "commit_index": journal.last + 1}
    forged = {"type": "append_entries", "term": 9, "entries": [entry(journal.last + 1, 9, key)], **previous}
    driver.inbox.append((gone, forged))
    driver.step(world.now + seconds)
    assert driver.state.get("certificates", "", "thief") is None


def test_member_reported_removed_is_ignored() -> None:
    standalone = ScriptedMember()
    standalone.receive(2, "gone", members=[3])
    last, term = standalone.driver.journal.last, standalone.driver.core.term
    change = transaction(standalone.driver.state, 3, writes=(Put("certificates", "", "thief", b"x"),))
    written = [entry(last + 1, term + 1, change)]
    standalone.append(3, last, written, term=term + 1, commit_index=last + 1)
    assert (standalone.driver.journal.last, standalone.driver.core.term) == (last, term)
    standalone.receive(3, "gone", members=[2])  # One of the two is lying.
    for member in (2, 3):
        standalone.append(member, last, written, term=term + 1, commit_index=last + 1)
    assert standalone.driver.journal.last == last


def test_accusation_by_removed_member_is_discarded() -> None:
    standalone = ScriptedMember((1, 2, 3), learners=(4,))
    standalone.receive(4, "gone", members=[2])
    last, term = standalone.driver.journal.last, standalone.driver.core.term
    removal = transaction(standalone.driver.state, 3, writes=(member_put(4, voter=False, phase="removed"),))
    packed = pack([encode(removal)], 1, Members((1, 2, 3)))
    standalone.append(3, last, [(packed, last + 1, term + 1)], term=term + 1, commit_index=last + 1)
    standalone.append(2, last + 1, term=term + 2)
    assert standalone.driver.core.leader == 2


def _knows_of_a_removal(behind: int = 0) -> ScriptedMember:
    """Return a member whose log has the removal of member 4 after `behind` other entries."""
    standalone = ScriptedMember((1, 2, 3), learners=(4,))
    last = standalone.driver.journal.last
    index = last + behind + 1
    removal = transaction(standalone.driver.state, 2, writes=(member_put(4, voter=False, phase="removed"),))
    packed = pack([encode(removal)], 1, Members((1, 2, 3)))
    others = [entry(one, 2) for one in range(last + 1, index)]
    standalone.append(2, last, [*others, (packed, index, 2)], term=2, commit_index=index)
    standalone.wait(0.5)
    return standalone


def _greeting(lone: ScriptedMember) -> list[tuple[int, ...]]:
    lone.outbox.clear()
    lone.driver.set_connected(3, up=True)
    lone.settle()
    return [message["members"] for message in lone.sent("gone", to=3)]


def test_greeting_after_restart_includes_removal_at_end_of_long_log() -> None:
    standalone = _knows_of_a_removal(behind=3000)
    standalone.start()
    assert _greeting(standalone) == [(4,)]


@pytest.mark.parametrize(
    ("second", "third", "wanted"),
    [
        (([], {"key": 4}), ([], {}), 4),
        (([], {"key": 4}), ([], {"key": 5}), 5),
        (([3], {}), ([], {"key": 5}), 0),
        (([3], {"key": 4}), ([2], {"key": 5}), 0),
        (([4], {}), ([], {"key": 4}), 0),
    ],
    ids=["one-was-away-too", "joined-again", "by-a-removed-one", "each-accuses-the-other", "removed-again"],
)
def test_key_is_vouched_only_by_credible_members(second: Greeting, third: Greeting, wanted: int) -> None:
    standalone = ScriptedMember()
    for member, (gone, keys) in {2: second, 3: third, 9: ([], {"key": 10})}.items():
        standalone.receive(member, "gone", members=gone, keys=keys)
    assert standalone.driver.removals.reported_key_owner("key") == wanted


def test_vouching_is_ignored_during_startup_grace() -> None:
    """Otherwise a removed member could write under an invented member number."""
    standalone = ScriptedMember()
    standalone.driver.removals._elapsed = 0  # As after a restart.
    standalone.receive(2, "gone", members=[3], keys={"key": 99})
    assert standalone.driver.removals.reported_key_owner("key") == 0
    standalone.wait(WAIT_FOR_MAJORITY)
    standalone.receive(2, "ping")
    assert standalone.driver.removals.reported_key_owner("key") == 99


def test_member_keys_are_resent_after_join() -> None:
    standalone = ScriptedMember()
    standalone.lead()
    joiner = Put(membership.TABLE, "", "4", msgspec.msgpack.encode({"phase": "joining", "fingerprint": "new"}))
    standalone.propose(change=transaction(standalone.driver.state, 1, writes=(joiner,)))
    standalone.acknowledge_all()
    assert standalone.sent("gone", to=2)[-1]["keys"]["new"] == 4


def test_learner_without_quorum_dials_other_learners() -> None:
    members = Members((1, 2, 3), (4, 5))
    assert 5 not in membership.peers_to_connect(members, 4, frozenset(), missing=())
    assert 5 in membership.peers_to_connect(members, 4, frozenset(), missing=(1, 2))


def test_greeting_is_sent_while_term_cannot_be_persisted() -> None:
    """It is sent only once, and no other member may be able to vouch for a candidate's key to a returning member."""
    standalone = _knows_of_a_removal()
    standalone.disk.full = True
    standalone.receive(2, "stale", term=3)
    assert standalone.driver.disk_full and not standalone.driver.journal.vote_is_durable
    assert _greeting(standalone) == [(4,)]
