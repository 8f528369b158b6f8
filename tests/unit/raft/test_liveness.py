"""Heartbeat ages of members, as reported by the leader."""

import msgspec

from lxdnode.raft.consensus.liveness import CLOCK_CHECK_INTERVAL, Liveness
from lxdnode.raft.consensus.pysyncobj_adapter import Message
from tests.harness.raft.cluster import change
from tests.harness.raft.scripted_peers import ScriptedMember
from tests.harness.raft.transactions import member_put


def test_new_member_starts_with_zero_heartbeat_age() -> None:
    """The leader aborts a join after a minute of silence, which must not be counted from its own startup."""
    standalone = ScriptedMember(voters=(1,))
    standalone.wait(100)
    standalone.propose(change=change(None, member_put(2, voter=False, phase="joining")))
    driver = standalone.driver
    assert driver.liveness.ages(driver.journal.members.all, standalone.now, 1)[2] < 1


def test_last_reported_ages_are_used_without_leader() -> None:
    liveness = Liveness(3, 0.0, clock=lambda: 0.0)
    liveness.record_contact(1, 100.0)
    liveness.on_heartbeat({"silent": {2: 0.5}}, 100.0)
    for leader in (1, None):
        assert liveness.ages({1, 2, 3}, 101.0, leader) == {1: 1.0, 2: 1.5, 3: 0.0}


def test_leader_may_be_unknown_member() -> None:
    """The leader joined while this member was offline."""
    liveness = Liveness(3, 0.0, clock=lambda: 0.0)
    liveness.on_heartbeat({"silent": {}}, 100.0)
    assert liveness.ages({1, 3}, 101.0, 4) == {1: 1.0, 3: 0.0}


class Link:
    """Leader 1 and follower 2 of a cluster in which the leader hears from all members but those in `silent`."""

    def __init__(self, size: int) -> None:
        self.members, self.now = range(1, size + 1), 0.0
        self.leader, self.follower = (Liveness(number, 0.0, clock=lambda: self.now) for number in (1, 2))
        self.leader.reports = dict.fromkeys(self.members, b"report")
        self.leader.skews = dict.fromkeys(self.members, 0.0)
        self.follower.report = b"report"
        self.silent: set[int] = set()

    def beat(self) -> Message:
        """Exchange a heartbeat that includes a clock check, and return it."""
        self.now += CLOCK_CHECK_INTERVAL
        for member in set(self.members) - self.silent:
            self.leader.record_contact(member, self.now)
        heartbeat: Message = {"term": 1}
        response: Message = {"term": 1}
        self.leader.fill_heartbeat(2, heartbeat, self.members, self.now)
        self.follower.record_contact(1, self.now)
        self.follower.on_heartbeat(heartbeat, self.now)
        self.follower.fill_response(1, response)
        self.leader.on_response(2, response, self.now)
        return heartbeat


def test_idle_heartbeat_does_not_grow_with_cluster() -> None:
    small, large = ([link.beat() for _ in range(3)][-1] for link in (Link(3), Link(100)))
    assert len(msgspec.msgpack.encode(large)) == len(msgspec.msgpack.encode(small))


def test_heartbeats_carry_every_change() -> None:
    link = Link(4)
    for _ in range(3):
        link.beat()
    link.silent, link.leader.reports[3], link.leader.skews[3] = {4}, b"new", 5.0
    link.beat()
    assert link.follower.ages(link.members, link.now, 1) == {1: 0.0, 2: 0.0, 3: 0.0, 4: CLOCK_CHECK_INTERVAL}
    assert (link.follower.reports, link.follower.skews) == (link.leader.reports, link.leader.skews)


def test_member_that_ignored_its_first_heartbeats_gets_all_reports() -> None:
    link = Link(4)
    link.leader.fill_heartbeat(2, {}, link.members, CLOCK_CHECK_INTERVAL - 0.1)
    link.beat()
    link.beat()
    assert link.follower.reports == link.leader.reports


def test_learners_get_a_third_of_the_heartbeats() -> None:
    leader = ScriptedMember(learners=(4,))
    leader.lead()
    while len(leader.sent("append_entries", 2)) < 9:
        leader.step(0.02)
    assert len(leader.sent("append_entries", 4)) == 3
