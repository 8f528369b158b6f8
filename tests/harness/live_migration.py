"""Fixtures for live migration between two standalone servers."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness.daemons import Daemon
from tests.harness.servers import server_pair
from tests.harness.workloads.criu_counter import Counter


@pytest.fixture(scope="module")
def pair(directory: Path, image: bytes) -> Iterator[tuple[Daemon, Daemon]]:
    """Two servers with CRIU."""
    with server_pair(directory, image, {}) as created:
        yield created


@pytest.fixture
def counter(pair: tuple[Daemon, Daemon]) -> Iterator[Counter]:
    """A running counter container on the first server."""
    pair[0].lxc("init", "bb", "c")
    created = Counter(pair[0], "c")
    created.start()
    yield created
    for server in pair:
        server.lxc("delete", "--force", "c", check=False)
