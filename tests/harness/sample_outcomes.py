"""Input for the test of scripts/release-check: a test with each kind of end."""

import signal

import pytest


def test_passes() -> None:
    pass


def test_lacks_zfs() -> None:
    pytest.skip("this host has no ZFS")


def test_is_not_applicable() -> None:
    pytest.skip("not applicable: the pool is not loop-backed")


def test_fails_in_teardown(request: pytest.FixtureRequest) -> None:
    request.addfinalizer(pytest.fail)


def test_is_killed() -> None:
    signal.raise_signal(signal.SIGKILL)
