"""An acknowledged write is visible to every later request through any member."""

from itertools import cycle

import pytest

from tests.harness.daemons import Cluster

pytestmark = pytest.mark.slow


@pytest.mark.release
def test_write_is_immediately_visible_to_writes_on_other_members(cluster: Cluster) -> None:
    leader = cluster.leader()
    followers = cycle(member for member in cluster.members if member is not leader)
    for number in range(60):
        path = f"/1.0/profiles/p{number}"
        leader.post("/1.0/profiles", {"name": f"p{number}"})
        next(followers).post(path, {"name": f"q{number}"})
        next(followers).delete(f"/1.0/profiles/q{number}")
        leader.post("/1.0/profiles", {"name": f"p{number}"})
        next(followers).delete(path)
        assert path not in leader.get("/1.0/profiles")
