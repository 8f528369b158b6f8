"""What a container sees of its memory, processors and uptime, whatever becomes of lxcfs meanwhile."""

import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.harness import lxcfs
from tests.harness.daemons import Daemon, within

pytestmark = pytest.mark.slow

LIMIT = 512_000_000 // 1024
"""In kB, as /proc/meminfo has it."""


class Lxcfs:
    """The one of a member, which has mounts of its own: nobody else on this machine sees it."""

    def __init__(self, member: Daemon, folder: Path) -> None:
        assert member.process is not None
        self._enter = ["nsenter", "--target", str(member.process.pid), "--mount", "--"]
        self._folder = folder

    def start(self) -> None:
        """As its service does it: what a dead one has left is unmounted first."""
        self.unmount()
        self._process = lxcfs.start(self._folder, self._enter)

    def signal(self, number: int) -> None:
        self._process.send_signal(number)

    def kill(self) -> None:
        """It leaves a mount that gives errors."""
        self._process.kill()
        self._process.wait()

    def unmount(self) -> None:
        """The host's own as well, where it has one: only this member loses it."""
        while subprocess.run([*self._enter, "umount", "--lazy", lxcfs.ROOT], capture_output=True).returncode == 0:
            pass


@pytest.fixture
def own(server: Daemon, tmp_path: Path) -> Iterator[Lxcfs]:
    made = Lxcfs(server, tmp_path)
    made.start()
    yield made
    made.kill()
    made.unmount()


class Box:
    """A container with a limit of memory."""

    def __init__(self, api: Daemon, fingerprint: str, name: str, **config: str) -> None:
        self.api, self.name = api, name
        body: dict[str, Any] = {"name": name, "config": {"limits.memory": "512MB", **config}}
        api.post("/1.0/containers", body | {"source": {"type": "image", "fingerprint": fingerprint}})
        api.put(f"/1.0/containers/{name}/state", {"action": "start"})

    def run(self, line: str) -> str:
        return self.api.lxc("exec", "-T", self.name, "--", "sh", "-c", line).stdout.decode()

    def memory(self) -> int:
        return int(self.run("cat /proc/meminfo").split()[1])


@pytest.fixture
def containers(server: Daemon, fingerprint: str) -> Iterator[Any]:
    """Makes running ones, which are gone afterwards."""
    made: list[str] = []

    def make(**config: str) -> Box:
        made.append(f"fs-{len(made)}")
        return Box(server, fingerprint, made[-1], **config)

    yield make
    for name in made:
        server.lxc("delete", "--force", name, check=False)


@pytest.mark.parametrize("privileged", ["false", "true"])
@pytest.mark.cgroup("cpuset", "memory")
def test_a_container_sees_what_is_its_own(own: Lxcfs, containers: Any, privileged: str) -> None:
    box = containers(**{"security.privileged": privileged, "limits.cpu": "1"})
    within(10, "it sees its limit", lambda: box.memory() == LIMIT)
    box.api.put(f"/1.0/containers/{box.name}/state", {"action": "restart", "force": True})
    assert box.memory() == LIMIT, "from its start on"
    assert float(box.run("cat /proc/uptime").split()[0]) < 10
    assert box.run("grep -c ^processor /proc/cpuinfo").strip() == "1"
    assert box.run("cat /sys/devices/system/cpu/online").strip() in ("0", "1")


@pytest.mark.cgroup("memory")
def test_lxcfs_may_die_and_come_back(server: Daemon, own: Lxcfs, containers: Any) -> None:
    """Its files are mounts inside, which give errors for ever when it has died."""
    old = containers()
    within(10, "it sees its limit", lambda: old.memory() == LIMIT)
    said = server.output().count("lxcfs does not answer")
    own.kill()
    new = containers()
    for box in (old, new):
        within(10, "it sees the host's memory", lambda box=box: box.memory() > LIMIT)
        box.run("cat /proc/uptime /proc/stat && ls /sys/devices/system/cpu")
    own.start()
    for box in (old, new):
        within(10, "it sees its limit again", lambda box=box: box.memory() == LIMIT)
    assert server.output().count("lxcfs does not answer") == said + 1
