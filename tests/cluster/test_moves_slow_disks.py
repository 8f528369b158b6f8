"""A move that begins while the disks of the other members take longer than a change is waited for."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.cluster.conftest import three_running
from tests.harness.daemons import ApiError, Cluster, within

_SLOW = """
import os, time
from lxdnode.node import cli
sync = os.fdatasync
def slow(descriptor):
    while os.path.exists(os.environ["LXD_DIR"] + ".slow"):
        time.sleep(0.05)
    sync(descriptor)
os.fdatasync = slow
cli.main()
"""


@pytest.fixture
def slowed(directory: Path) -> Iterator[Cluster]:
    """Three members. The syncs of each wait while there is a file DIRECTORY.slow."""
    yield from three_running(_SLOW, directory, "d")


def test_a_move_whose_beginning_is_committed_late_is_taken_back(slowed: Cluster) -> None:
    within(20, "all vote", lambda: len(slowed[1].get("/internal/cluster/status")["raft"]["voters"]) == 3)
    leader = slowed.leader()
    others = [member for member in slowed.members if member is not leader]
    leader.post(f"/1.0/containers?target={leader.name}", {"name": "late", "source": {"type": "none"}})
    flags = [Path(f"{member.directory}.slow") for member in others]
    for flag in flags:
        flag.touch()
    try:
        with pytest.raises(ApiError, match="outcome unknown"):
            leader.post(f"/1.0/containers/late?target={others[0].name}", {"name": "late", "migration": True})
    finally:
        for flag in flags:
            flag.unlink()
    leader.post("/1.0/profiles", {"name": "after"})  # All before it is committed then.
    within(15, "it is not busy", lambda: leader.post("/1.0/containers/late", {"name": "free"}))
