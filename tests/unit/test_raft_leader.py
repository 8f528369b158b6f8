"""Who leads, as the others see it: nobody, when the leader is silent."""

import pytest

from lxdnode.raft.transaction import LEVEL, Members, Put, encode, pack
from tests.harness.changes import member_put, raise_counter, transaction
from tests.harness.lone import Lone
from tests.harness.simulation import World
from tests.harness.turnover import put_member


@pytest.mark.parametrize(("voters", "learners"), [((1, 2, 3), ()), ((2, 3, 4), (1,))])
def test_a_leader_that_falls_silent_is_none_any_more(voters: tuple[int, ...], learners: tuple[int, ...]) -> None:
    lone = Lone(voters=voters, learners=learners)
    lone.append(2, 2, term=3)
    assert lone.driver.core.leader == 2
    lone.wait(2)
    assert lone.driver.core.leader is None
    lone.append(2, 2, term=3)
    assert lone.driver.core.leader == 2


def test_who_has_no_vote_knows_that_its_leader_lost_the_majority() -> None:
    """That one lives and is linked still: it would be asked in vain."""
    lone = Lone(voters=(2, 3, 4), learners=(1,))
    lone.append(2, 2, term=3)
    for member in (3, 4):
        lone.driver.link(member, up=False)
    assert lone.driver.missing == ()
    lone.wait(2)
    assert lone.driver.missing == (3, 4)


@pytest.mark.parametrize("place", range(4))
def test_a_leader_with_a_full_disk_finds_one_that_can_lead(place: int) -> None:
    """Another disk is full as well, and its member says nothing when it is asked to lead. Three of five have room."""
    world = World(seed=1)
    leader = world.lead(5)
    world.commit(leader.number, raise_counter(leader.running.state, leader.number, "first"))
    world.run(0.1)
    others = [member for member in world.members.values() if member is not leader]
    for member in (leader, others[place]):
        member.disk.full = True
    world.run(3)  # both notice it as they write up to where the log is committed
    assert leader.running.disk_full and others[place].running.disk_full
    able = others[place - 1]
    world.commit(able.number, raise_counter(able.running.state, able.number, "second"), 10)
    assert world.leader() not in (leader, others[place])


def test_a_leader_whose_disk_hangs_lets_another_one_lead() -> None:
    """It gives no error, for hours: nothing in the memory of its member may grow for so long."""
    world = World(seed=3)
    leader = world.lead(3)
    other = next(member for member in world.members.values() if member is not leader)
    leader.disk.slowness = 1e9
    for _ in range(150):
        world.commit(other.number, raise_counter(other.running.state, other.number, "written"))
        world.run(0.1)
    assert world.leader() not in (None, leader)
    world.run(120)
    assert len(leader.running._outbox) <= 1000


@pytest.mark.parametrize(("before", "after"), [(5, 0), (0, 6)])
def test_who_leads_again_awaits_no_answers_to_entries_that_were_cut(before: int, after: int) -> None:
    """They would count as in flight for ever, and leave no room for others. No link breaks: that forgets them too."""
    world = World(seed=1)
    leader = world.lead(3)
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
    second.running.election.hand_over(world.now, {leader.number})
    assert world.run(1, lambda: world.leader() is leader)
    write(after, 450_000)
    world.commit(others[0], raise_counter(leader.running.state, others[0], "after"))


@pytest.mark.parametrize("seed", range(3))
def test_voters_whose_disks_are_all_slow_elect_a_leader(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """A vote takes longer to be written than a candidate waits for it otherwise."""
    world = World(seed)
    leader = world.lead(5)
    world.run(1)
    monkeypatch.setattr(world, "disk_delay", lambda _disk: world.chance.uniform(1.2, 1.8))
    world.kill(leader.number, power=False)
    world.start(leader.number)
    assert world.run(30, lambda: any(member.running.core.established for member in world.members.values()))


@pytest.mark.parametrize("seed", range(3))
def test_two_voters_that_need_one_with_a_slow_disk_do_not_split_the_votes_for_ever(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Both ask it while it writes. If it answered when it is done, they would stand at the same moment, each time."""
    world = World(seed)
    leader = world.lead(5)
    world.run(1)
    gone, slow, *fast = (member for member in world.members.values() if member is not leader)
    world.delay = (0.0002, 0.0005)
    monkeypatch.setattr(world, "disk_delay", lambda disk: 1.5 if disk is slow.disk else 0.003)
    for member in (leader, gone, slow):
        world.kill(member.number, power=False)
    world.start(slow.number)
    assert world.run(20, lambda: any(member.running.core.established for member in (slow, *fast)))


def test_who_has_lost_its_vote_leads_until_the_last_voter_knows_of_it() -> None:
    """That one led, and a power cut took the entry from its disk: it cannot be elected by who has the entry."""
    lone = _demoted((2,))
    assert lone.sent("prevote", to=2)
    lone.hear(2, "prevote_ok", asked=lone.driver.core.term)
    lone.hear(2, "response_vote")
    assert lone.driver.core.is_leader
    lone.acknowledge(2, lone.driver.journal.last)
    lone.wait(0.1)
    assert lone.sent("timeout_now", to=2)


def test_a_question_of_a_former_process_is_not_answered_to_the_next() -> None:
    """It lay unread when the link broke (seed 9830): the leader had been held."""
    lone = Lone()
    lone.lead()
    lone.driver.inbox.append((2, {"type": "barrier", "term": lone.driver.core.term, "token": 7}))
    lone.driver.link(2, up=False)
    lone.driver.link(2, up=True)
    lone.settle()
    for member in (2, 3):
        lone.acknowledge(member, lone.driver.journal.last, round=lone.driver.core.round)
    assert lone.sent("barrier_ok", to=2) == []


def test_three_of_four_voters_elect_when_only_who_loses_its_vote_has_heard_of_that() -> None:
    """The other two need its vote, and do not get it, since its log is longer."""
    world = World(seed=1)
    leader = world.lead(4)
    world.run(1)
    demoted, other, third = (member for member in world.members.values() if member is not leader)
    for deaf in (other, third):
        world.cut_one_way(leader.number, deaf.number)
    put_member(leader, demoted.number, "member", voter=False)
    assert world.run(1, lambda: demoted.number not in demoted.running.journal.members.voters)
    world.kill(leader.number)
    world.heal()
    world.commit(other.number, raise_counter(other.running.state, other.number, "after"))
    assert world.leader() not in (None, demoted)
    world.settle()


def _demoted(voters: tuple[int, ...]) -> Lone:
    """Member 1 has the entry that leaves `voters` alone with a vote, and has heard nothing since."""
    lone = Lone(voters=(1, *voters))
    change = transaction(lone.driver.state, 2, writes=(member_put(1, voter=False),))
    lone.append(2, 2, [(pack([encode(change)], LEVEL, Members(voters, (1,))), 3, 3)], term=3)
    lone.wait(2)
    return lone


def test_who_has_lost_its_vote_needs_a_majority_of_the_others() -> None:
    assert not _demoted((2, 3)).sent("prevote")  # the library would be content with one of them
    lone = _demoted((2, 3, 4))
    for member in (2, 3):
        assert not lone.sent("request_vote")
        lone.hear(member, "prevote_ok", asked=lone.driver.core.term)
    for member in (2, 3):
        assert not lone.driver.core.is_leader
        lone.hear(member, "response_vote")
    for member in (2, 3):
        assert not lone.driver.core.established
        lone.acknowledge(member, lone.driver.journal.last)
    assert lone.driver.core.established


def test_a_promise_that_comes_behind_the_leader_does_not_count() -> None:
    lone = Lone()
    lone.append(2, lone.driver.journal.last, term=5)
    while not lone.sent("prevote"):
        lone.step(0.05)
    lone.append(2, lone.driver.journal.last)
    lone.hear(3, "prevote_ok", asked=5)
    assert lone.driver.core.term == 5


def test_promises_do_not_count_once_the_leader_is_heard_again() -> None:
    """At its next timeout the member raised the term unasked, and so ended a lead that the others had."""
    lone = Lone()
    lone.append(2, lone.driver.journal.last, term=5)
    while not lone.sent("prevote"):
        lone.step(0.05)
    lone.driver.inbox.append((3, {"type": "prevote_ok", "term": 5, "asked": 5}))
    lone.append(2, lone.driver.journal.last)
    assert lone.driver.core.term == 5
    lone.wait(5)
    assert not lone.sent("request_vote")
