"""Acknowledged operations survive a power loss. `scripts/every-line containers --power` tries them all."""

from functools import partial

import pytest

from tests.harness import every_container
from tests.harness.dark import Dark
from tests.harness.deaths import every_line
from tests.harness.ground import POOLS

pytestmark = pytest.mark.slow
WORKS = ("create", "create empty", "copy", "rename", "restore", "delete", "resize")


@pytest.mark.timeout(900)
@pytest.mark.parametrize("driver", POOLS)
def test_completed_operations_survive_immediate_power_loss(driver: str) -> None:
    report = every_line(partial(every_container.founded, WORKS, driver, Dark), tries=1)
    assert list(report.failed.values()) == []
    assert len(report.reached) == len(WORKS)
