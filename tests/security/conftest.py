"""Fixtures for the security tests, which attack a real server by container, image, backup or connection."""

import fcntl
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness.attacks.guest import Guest, Outside
from tests.harness.daemons import Daemon
from tests.harness.servers import cluster, cluster_fingerprint, fingerprint, image, pair, server

__all__ = ["cluster", "cluster_fingerprint", "fingerprint", "image", "pair", "server"]


@pytest.fixture
def outside() -> Iterator[Outside]:
    path = Path(tempfile.mkdtemp(prefix="lxdn-outside-", dir="/tmp"))
    path.chmod(0o755)
    yield Outside(path)
    shutil.rmtree(path)


@pytest.fixture
def guest(server: Daemon, fingerprint: str) -> Iterator[Guest]:
    """A stopped, unprivileged container."""
    server.post("/1.0/containers", {"name": "evil", "source": {"type": "image", "fingerprint": fingerprint}})
    yield Guest(server, "evil")
    server.lxc("delete", "--force", "evil", check=False)


@pytest.fixture
def fuse() -> Iterator[None]:
    """Make /dev/fuse accessible to all users, as it is on Debian."""
    device = Path("/dev/fuse")
    with open("/run/lxd-node-tests-fuse.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # Otherwise another worker could restore the mode during this test.
        mode = device.stat().st_mode
        device.chmod(0o666)
        yield
        device.chmod(mode & 0o777)
