"""A sample of the crash points that `scripts/checks/every-line` covers exhaustively."""

from functools import partial

import pytest

from tests.harness.crash import containers, membership, moves
from tests.harness.crash.points import sweep_crash_points

pytestmark = pytest.mark.release


@pytest.mark.timeout(900)
def test_join_and_removal_can_be_retried_after_crash() -> None:
    report = sweep_crash_points(membership.open_fixture, first=17, step=151, tries=1)
    assert list(report.failed.values()) == []
    assert len(report.reached) >= 3, f"crash points not reached: {report.missed}"


@pytest.mark.timeout(900)
def test_device_hotplug_is_atomic_under_crash() -> None:
    report = sweep_crash_points(partial(containers.open_fixture, ["plug"]), first=70, step=200, tries=1)
    assert list(report.failed.values()) == []
    assert len(report.reached) >= 1, f"crash points not reached: {report.missed}"


@pytest.mark.timeout(900)
def test_volume_change_is_consistent_after_crash() -> None:
    """Exactly one volume remains, and its quota matches the record."""
    works = ["volume change", "volume change of the pool", "resize"]
    files = [
        "node/storage/volumes.py",
        "node/instances/lifecycle/lifecycle.py",
        "node/instances/volumes/root_volume.py",
    ]
    report = sweep_crash_points(
        partial(containers.open_fixture, works, "btrfs"), first=3, step=9, tries=1, folders=files
    )
    assert list(report.failed.values()) == []
    assert len(report.reached) >= 10, f"crash points not reached: {report.missed}"


@pytest.mark.timeout(900)
def test_running_container_and_its_volume_survive_a_crash_in_a_move() -> None:
    fixture = partial(moves.open_fixture, "btrfs", moves.RunningMoveFixture)
    files = ["node/moves", "node/failover"]
    report = sweep_crash_points(fixture, first=30, step=97, tries=1, folders=files)
    assert list(report.failed.values()) == []
    assert len(report.reached) >= 5, f"crash points not reached: {report.missed}"


@pytest.mark.timeout(900)
def test_trash_loses_nothing_in_a_crash() -> None:
    works = [name for name in containers.SCENARIOS if name.endswith(("the trash", "purge"))]
    files = ["node/storage/trash_volumes.py", "node/instances/lifecycle/undelete.py"]
    report = sweep_crash_points(partial(containers.open_fixture, works), first=5, step=47, tries=1, folders=files)
    assert list(report.failed.values()) == []
    assert len(report.reached) >= 4, f"crash points not reached: {report.missed}"
