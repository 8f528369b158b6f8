"""Short forms of `scripts/chaos workload`."""

from dataclasses import replace
from pathlib import Path

import pytest

from tests.harness.chaos.random_workload.real_cluster import run_workload
from tests.harness.chaos.random_workload.runner import Options, Report

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

TIMED = (
    *("outage", "evacuate", "fail_over", "force_failover", "replace_member", "replicate"),
    *("schedule_snapshots", "schedule_backups", "launch_in_stack"),
)
"""The kinds of operations whose outcome depends on the timing, or on a member that the daemons choose."""
SEQUENTIAL = Options(operations=90, pairs=0, kills=0, skip=TIMED)
"""Every run with these options has the same steps."""


def run(directory: Path, image: bytes, options: Options) -> Report:
    own = directory / (options.sabotage or "plain")
    own.mkdir(mode=0o711)
    report = run_workload(own, image, options)
    for name in ("trace.log", "fault-1.txt"):
        if (own / name).exists():
            print((own / name).read_text())
    return report


def test_random_operations_lose_no_data_and_leave_nothing_behind(directory: Path, image: bytes) -> None:
    report = run(directory, image, SEQUENTIAL)
    assert report.faults == []
    assert {"write", "move", "back_up", "restore_in_place", "undelete", "read_back"} <= set(report.succeeded)


@pytest.mark.release
@pytest.mark.parametrize(("sabotage", "fault"), [("marker", "wrong content"), ("leak", "leaked data")])
def test_workload_notices_sabotage(directory: Path, image: bytes, sabotage: str, fault: str) -> None:
    report = run(directory, image, replace(SEQUENTIAL, sabotage=sabotage, patience=5))
    assert [found.partition(" in step")[0] for found in report.faults] == [fault]
