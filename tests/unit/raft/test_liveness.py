"""Heartbeat ages of members, as reported by the leader."""

from lxdnode.raft.consensus.liveness import Liveness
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
    liveness.on_heartbeat({"ages": {1: 0.0, 2: 0.5, 3: 0.0}}, 100.0)
    for leader in (1, None):
        assert liveness.ages({1, 2, 3}, 101.0, leader) == {1: 1.0, 2: 1.5, 3: 0.0}


def test_leader_may_be_unknown_member() -> None:
    """The leader joined while this member was offline."""
    liveness = Liveness(3, 0.0, clock=lambda: 0.0)
    liveness.on_heartbeat({"ages": {1: 0.0, 3: 0.0, 4: 0.0}}, 100.0)
    assert liveness.ages({1, 3}, 101.0, 4) == {1: 1.0, 3: 0.0}
