"""Keep tests from failing because the machine was busy."""

from collections.abc import Iterator

import pytest
from hypothesis import HealthCheck, settings

from tests.harness.loop_lag import frozen_gc

settings.register_profile("untimed", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("untimed")


@pytest.fixture
def short_gc_pauses() -> Iterator[None]:
    """Keep a collection of pytest's large heap from counting against a test's time limits."""
    with frozen_gc():
        yield
