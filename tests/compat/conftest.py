"""Fixtures that run LXD 5.0.2 and lxd-node side by side for interoperability tests."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from scripts.lib.busybox import assemble, find_busybox, unified
from tests.harness.daemons import Daemon
from tests.harness.lxd import InteropPair, find_lxd


@pytest.fixture(scope="module")
def neighbours(directory: Path) -> Iterator[InteropPair]:
    """Both servers on one switch, each with a pool and a root disk in the default profile."""
    if find_lxd() is None:
        pytest.skip("LXD is not installed")
    created = InteropPair(directory, f"lx{os.getpid():x}", "10.97.0")
    try:
        yield created.start()
    finally:
        created.stop()


@pytest.fixture(scope="module")
def peers(neighbours: InteropPair, tmp_path_factory: pytest.TempPathFactory) -> dict[str, Daemon]:
    """Both servers by name, each with the busybox image as `bb`."""
    file = tmp_path_factory.mktemp("image") / "bb.tar.gz"
    file.write_bytes(unified(assemble(find_busybox())))
    for one in neighbours.servers.values():
        one.lxc("image", "import", str(file), "--alias", "bb")
    return neighbours.servers
