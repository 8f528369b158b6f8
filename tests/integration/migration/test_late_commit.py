"""A move whose first transaction times out because the other members' disks are slow."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness.daemons import ApiError, Cluster, within
from tests.harness.programs import faults, patched_daemon
from tests.harness.servers import cluster_with_program

pytestmark = pytest.mark.slow


@pytest.fixture
def slowed(directory: Path) -> Iterator[Cluster]:
    """Three members, each of which blocks in fdatasync while the file DIRECTORY.slow exists."""
    yield from cluster_with_program(patched_daemon(faults.hold_syncs), directory, "d")


@pytest.mark.release
def test_move_with_late_first_commit_is_rolled_back(slowed: Cluster) -> None:
    within(20, "there are three voters", lambda: len(slowed[1].get("/internal/cluster/status")["raft"]["voters"]) == 3)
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
    leader.post("/1.0/profiles", {"name": "after"})  # This commits all earlier log entries.
    within(15, "the container can be renamed", lambda: leader.post("/1.0/containers/late", {"name": "free"}))
