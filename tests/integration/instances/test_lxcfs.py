"""The memory, CPU and uptime views that lxcfs gives a container, also when lxcfs crashes."""

import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.harness import lxcfs
from tests.harness.daemons import Daemon, within

pytestmark = pytest.mark.slow

LIMIT = 512_000_000 // 1024
"""The memory limit in kB, as in /proc/meminfo."""


class Lxcfs:
    """A private lxcfs in a member's mount namespace."""

    def __init__(self, member: Daemon, folder: Path) -> None:
        assert member.process is not None
        self._enter = ["nsenter", "--target", str(member.process.pid), "--mount", "--"]
        self._folder = folder

    def start(self) -> None:
        """Unmount any stale mount and start lxcfs, as its service does."""
        self.unmount()
        self._process = lxcfs.start(self._folder, self._enter)

    def signal(self, number: int) -> None:
        self._process.send_signal(number)

    def kill(self) -> None:
        """Kill lxcfs, leaving a mount that returns errors."""
        self._process.kill()
        self._process.wait()

    def unmount(self) -> None:
        """Unmount every lxcfs in this member's mount namespace, including the host's."""
        while subprocess.run([*self._enter, "umount", "--lazy", lxcfs.ROOT], capture_output=True).returncode == 0:
            pass


@pytest.fixture
def own(server: Daemon, tmp_path: Path) -> Iterator[Lxcfs]:
    created = Lxcfs(server, tmp_path)
    created.start()
    yield created
    created.kill()
    created.unmount()


class Box:
    """A running container with a memory limit."""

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
    """A factory of running containers, which are deleted afterwards."""
    created: list[str] = []

    def make(**config: str) -> Box:
        created.append(f"fs-{len(created)}")
        return Box(server, fingerprint, created[-1], **config)

    yield make
    for name in created:
        server.lxc("delete", "--force", name, check=False)


@pytest.mark.parametrize("privileged", ["false", "true"])
@pytest.mark.cgroup("cpuset", "memory")
def test_container_sees_its_own_memory_cpus_and_uptime(own: Lxcfs, containers: Any, privileged: str) -> None:
    box = containers(**{"security.privileged": privileged, "limits.cpu": "1"})
    within(10, "the container sees its limit", lambda: box.memory() == LIMIT)
    box.api.put(f"/1.0/containers/{box.name}/state", {"action": "restart", "force": True})
    assert box.memory() == LIMIT, "the limit must be visible right after the start"
    assert float(box.run("cat /proc/uptime").split()[0]) < 10
    assert box.run("grep -c ^processor /proc/cpuinfo").strip() == "1"
    assert box.run("cat /sys/devices/system/cpu/online").strip() in ("0", "1")


@pytest.mark.release
@pytest.mark.cgroup("memory")
def test_containers_recover_from_lxcfs_crash(server: Daemon, own: Lxcfs, containers: Any) -> None:
    """The lxcfs files are bind mounts in the container, which would fail forever after a crash."""
    old = containers()
    within(10, "the container sees its limit", lambda: old.memory() == LIMIT)
    output = server.output().count("lxcfs is not responding")
    own.kill()
    new = containers()
    for box in (old, new):
        within(10, "the container sees the host's memory", lambda box=box: box.memory() > LIMIT)
        box.run("cat /proc/uptime /proc/stat && ls /sys/devices/system/cpu")
    own.start()
    for box in (old, new):
        within(10, "the container sees its limit again", lambda box=box: box.memory() == LIMIT)
    assert server.output().count("lxcfs is not responding") == output + 1


@pytest.mark.release
@pytest.mark.cgroup("memory")
def test_free_combines_lxcfs_with_intercepted_sysinfo(own: Lxcfs, containers: Any) -> None:
    box = containers(**{"security.syscalls.intercept.sysinfo": "true"})
    within(30, "free shows the limit", lambda: box.run("free -k | grep Mem").split()[1] == str(LIMIT))
