"""Attackers as stories: each works on a real container, image, backup, stream or connection of a server, and looks for
a way to files of the host."""

import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.cluster.conftest import cluster, cluster_fingerprint, fingerprint, image, server
from tests.cluster.test_migration import pair
from tests.harness.daemons import Daemon

__all__ = ["cluster", "cluster_fingerprint", "fingerprint", "image", "pair", "server"]


class Outside:
    """A directory of the host that nobody may read or change from a container, an image or a stream."""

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
    """A container whose root is the attacker."""

    def __init__(self, holder: Daemon, name: str) -> None:
        self.server = holder
        self.name = name
        self.url = f"/1.0/containers/{name}"
        self.rootfs = holder.directory / "containers" / name / "rootfs"

    def power(self, action: str) -> None:
        self.server.put(f"{self.url}/state", {"action": action, "force": True})

    def plug(self, **devices: dict[str, str]) -> None:
        self.server.patch(self.url, {"devices": devices})

    def run(self, script: str) -> tuple[int, str]:
        """The status of a script and all that it writes."""
        done = self.server.lxc("exec", "-T", self.name, "--", "sh", "-c", f"exec 2>&1; {script}", check=False)
        return done.returncode, done.stdout.decode()


@pytest.fixture
def guest(server: Daemon, fingerprint: str) -> Iterator[Guest]:
    """Unprivileged, and stopped at first."""
    server.post("/1.0/containers", {"name": "evil", "source": {"type": "image", "fingerprint": fingerprint}})
    yield Guest(server, "evil")
    server.lxc("delete", "--force", "evil", check=False)


@pytest.fixture
def fuse() -> Iterator[None]:
    """Everybody may use /dev/fuse, as on any Debian."""
    device = Path("/dev/fuse")
    mode = device.stat().st_mode
    device.chmod(0o666)
    yield
    device.chmod(mode & 0o777)
