"""Fixtures of the tests of off-site backups."""

import os

import pytest

from tests.harness.offsite_servers import newer_restic


@pytest.fixture(scope="module", params=["installed", pytest.param("trixie", marks=pytest.mark.release)])
def restic_path(request: pytest.FixtureRequest) -> str:
    """A PATH with the host's restic and, in the release check, one with Debian 13's."""
    return os.environ["PATH"] if request.param == "installed" else f"{newer_restic()}:{os.environ['PATH']}"
