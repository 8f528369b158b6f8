"""A member that comes back to a cluster whose leader has joined while it was away."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.cluster.conftest import PREFIX
from tests.cluster.test_votes import voters
from tests.harness.daemons import Cluster, within

pytestmark = pytest.mark.slow


@pytest.fixture
def four(directory: Path, again: bool) -> Iterator[Cluster]:
    """Three members, and a server that will join them."""
    made = Cluster(directory / ("again" if again else "new"), 4, PREFIX + "u")
    try:
        made.start()[1].found()
        made.join(made[2])
        made.join(made[3])
        yield made
    finally:
        made.stop()


@pytest.mark.parametrize("again", [False, True], ids=["new", "again"])
def test_a_member_follows_a_leader_that_has_joined_while_it_was_away(four: Cluster, again: bool) -> None:
    """`again`: it knows the leader's key as that of a member that was removed."""
    first, away, new = four[1], four[3], four[4]
    if again:
        four.join(new)
        first.delete("/1.0/cluster/members/m4")
        within(15, "it knows", lambda: len(away.get("/1.0/cluster/members")) == 3)
        within(15, "the other has left", lambda: not new.get("/1.0/cluster")["enabled"])
    within(15, "all three vote", lambda: len(voters(first)) == 3)
    away.end()
    four.join(new)
    within(30, "the new one votes in its place", lambda: sorted(voters(first)) == ["m1", "m2", "m4"])
    while (leader := four.leader()) is not new:
        leader.end()
        leader.start().wait_ready()
    first.post("/1.0/profiles", {"name": "meanwhile"})
    away.start().wait_ready_without_quorum()
    within(20, "it catches up", lambda: "/1.0/profiles/meanwhile" in away.get("/1.0/profiles"))
