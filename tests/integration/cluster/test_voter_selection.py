"""Voter selection with offline members: any two of three members must form a quorum."""

import pytest

from tests.harness.daemons import Cluster, Daemon, within
from tests.harness.membership import voters

pytestmark = pytest.mark.slow


def silence(member: Daemon, other: Daemon) -> float:
    """Return the seconds since `member` last received a heartbeat from `other`."""
    info = member.get("/internal/cluster/status")["members"]
    return next(float(one["heartbeat_age"]) for one in info if one["name"] == other.name)


def last_line(member: Daemon) -> str:
    return member.command("cluster", "list").stdout.decode().splitlines()[-1]


@pytest.mark.release
def test_offline_member_is_promoted_to_avoid_single_voter(cluster: Cluster) -> None:
    """Regression: with a single voter, the cluster cannot survive that voter's failure."""
    first, second, third = cluster.members
    within(15, "there are three voters", lambda: len(voters(first)) == 3)
    assert last_line(first) == "1 more member may fail"
    first.patch("/1.0", {"config": {"cluster.max_voters": "1"}})
    within(15, "there is one voter", lambda: len(voters(first)) == 1)
    only = cluster.leader()
    other, away = (member for member in (first, second, third) if member is not only)
    away.kill()
    within(10, "the killed member misses heartbeats", lambda: silence(only, away) > 2)
    assert last_line(only).startswith("no other member may fail")
    only.patch("/1.0", {"config": {"cluster.max_voters": "3"}})
    within(15, "there are three voters again", lambda: len(voters(only)) == 3)

    only.kill()
    away.start()
    within(20, "two of three members accept writes", lambda: other.post("/1.0/profiles", {"name": "after"}) or True)
