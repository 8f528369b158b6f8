"""A member returns to a cluster whose leader joined while the member was offline."""

from collections.abc import Iterator
from itertools import count
from pathlib import Path

import pytest

from tests.harness.daemons import Cluster, Daemon, within
from tests.harness.membership import voters
from tests.harness.servers import PREFIX

pytestmark = pytest.mark.slow
_NUMBERS = count()


@pytest.fixture
def four(directory: Path) -> Iterator[Cluster]:
    """Three members and a server to join them."""
    created = Cluster(directory / f"u{next(_NUMBERS)}", 4, PREFIX + "u")
    try:
        created.start()[1].bootstrap()
        created.join(created[2])
        created.join(created[3])
        yield created
    finally:
        created.stop()


def let_lead(four: Cluster, new: Daemon) -> None:
    """While the third member is offline, join `new`, make it the leader and create a profile."""
    first = four[1]
    four.join(new)
    within(30, "m4 replaces m3 as a voter", lambda: sorted(voters(first)) == ["m1", "m2", "m4"])
    while (leader := four.leader()) is not new:
        leader.terminate()
        leader.start().wait_ready()
    first.post("/1.0/profiles", {"name": "meanwhile"})


@pytest.mark.parametrize("again", [False, True], ids=["new", "again"])
@pytest.mark.release
def test_member_follows_leader_that_joined_while_it_was_offline(four: Cluster, again: bool) -> None:
    """With `again`, the member knows the leader's key as that of a removed member."""
    first, away, new = four[1], four[3], four[4]
    if again:
        four.join(new)
        first.delete("/1.0/cluster/members/m4")
        within(15, "the member sees the removal", lambda: len(away.get("/1.0/cluster/members")) == 3)
        within(15, "m4 has left the cluster", lambda: not new.get("/1.0/cluster")["enabled"])
    within(15, "there are three voters", lambda: len(voters(first)) == 3)
    away.terminate()
    let_lead(four, new)
    away.start().wait_ready_without_quorum()
    within(20, "the member catches up", lambda: "/1.0/profiles/meanwhile" in away.get("/1.0/profiles"))


@pytest.mark.release
def test_member_follows_unknown_leader_after_peers_changed_address(four: Cluster) -> None:
    first, away, new = four[1], four[3], four[4]
    within(15, "there are three voters", lambda: len(voters(first)) == 3)
    away.terminate()
    let_lead(four, new)
    for member in (first, four[2]):
        member.patch("/1.0", {"config": {"core.https_address": member.address.replace(":8443", ":8444")}})
    away.start().wait_ready_without_quorum()
    within(20, "the member catches up", lambda: "/1.0/profiles/meanwhile" in away.get("/1.0/profiles"))


@pytest.mark.release
def test_member_survives_snapshot_from_unknown_leader(four: Cluster) -> None:
    """For several seconds its leader is not in its member list."""
    first, away, new = four[1], four[3], four[4]
    within(15, "there are three voters", lambda: len(voters(first)) == 3)
    away.terminate()
    for number in range(200):
        first.post("/1.0/profiles", {"name": f"p{number}", "config": {"user.ballast": "x" * 100_000}})
    let_lead(four, new)
    four.switch.throttle(3, 20_000)
    process = away.start().wait_ready_without_quorum().process
    assert process is not None
    within(60, "the member catches up", lambda: process.poll() is not None or away.get("/1.0/profiles/meanwhile"))
    assert process.poll() is None
