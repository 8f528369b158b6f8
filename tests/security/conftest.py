"""Fixtures for the security tests, which attack a real server by container, image, backup or connection."""

import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness.daemons import Daemon
from tests.integration.conftest import cluster, cluster_fingerprint, fingerprint, image, server
from tests.integration.migration.test_between_servers import pair

__all__ = ["cluster", "cluster_fingerprint", "fingerprint", "image", "pair", "server"]


class Outside:
    """A host directory that no container, image or migration stream may read or modify."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.secret = "for the host alone"
        (path / "secret").write_text(self.secret)

    def is_untouched(self) -> bool:
        return [file.name for file in self.path.rglob("*")] == ["secret"]


@pytest.fixture
def outside() -> Iterator[Outside]:
    path = Path(tempfile.mkdtemp(prefix="lxdn-outside-", dir="/tmp"))
    path.chmod(0o755)
    yield Outside(path)
    shutil.rmtree(path)


class Guest:
    """A container whose root user is the attacker."""

    def __init__(self, holder: Daemon, name: str) -> None:
        self.server = holder
        self.name = name
        self.url = f"/1.0/containers/{name}"
        self.rootfs = holder.directory / "containers" / name / "rootfs"

    def power(self, action: str) -> None:
        self.server.put(f"{self.url}/state", {"action": action, "force": True})

    def add_devices(self, **devices: dict[str, str]) -> None:
        self.server.patch(self.url, {"devices": devices})

    def run(self, script: str) -> tuple[int, str]:
        """Run a shell script in the container and return its exit status and combined output."""
        done = self.server.lxc("exec", "-T", self.name, "--", "sh", "-c", f"exec 2>&1; {script}", check=False)
        return done.returncode, done.stdout.decode()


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
    mode = device.stat().st_mode
    device.chmod(0o666)
    yield
    device.chmod(mode & 0o777)
