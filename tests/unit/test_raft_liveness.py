"""Who is away, and since when, as the leader tells it."""

from lxdnode.raft.liveness import Liveness
from tests.harness.changes import member_put
from tests.harness.logs import change
from tests.harness.lone import Lone


def test_a_member_that_is_new_was_not_away_before() -> None:
    """The leader drops a join whose server is not heard for a minute: not one that begins an hour after its start."""
    lone = Lone(voters=(1,))
    lone.wait(100)
    lone.propose(change=change(None, member_put(2, voter=False, phase="joining")))
    driver = lone.driver
    assert driver.liveness.ages(driver.journal.members.all, lone.now, 1)[2] < 1


def test_while_nobody_leads_what_the_last_leader_told_counts() -> None:
    liveness = Liveness(3, 0.0, clock=lambda: 0.0)
    liveness.hear(1, 100.0)
    liveness.take({"ages": {1: 0.0, 2: 0.5, 3: 0.0}}, 100.0)
    for leader in (1, None):
        assert liveness.ages({1, 2, 3}, 101.0, leader) == {1: 1.0, 2: 1.5, 3: 0.0}


def test_the_leader_may_be_none_of_the_members_that_are_known() -> None:
    """It has joined while this one was away."""
    liveness = Liveness(3, 0.0, clock=lambda: 0.0)
    liveness.take({"ages": {1: 0.0, 3: 0.0, 4: 0.0}}, 100.0)
    assert liveness.ages({1, 3}, 101.0, 4) == {1: 1.0, 3: 0.0}
