"""Acknowledged operations survive a power loss. `scripts/checks/every-line containers --power` tries them all."""

from functools import partial

import pytest

from tests.harness.crash import containers
from tests.harness.crash.fixture import POOLS
from tests.harness.crash.points import sweep_crash_points
from tests.harness.crash.power_loss import PowerLossFixture

pytestmark = pytest.mark.release
WORKS = ("create", "create empty", "copy", "rename", "restore", "delete", "resize")


@pytest.mark.timeout(900)
@pytest.mark.parametrize("driver", POOLS)
def test_completed_operations_survive_immediate_power_loss(driver: str) -> None:
    report = sweep_crash_points(partial(containers.open_fixture, WORKS, driver, PowerLossFixture), tries=1)
    assert list(report.failed.values()) == []
    assert len(report.reached) == len(WORKS)
