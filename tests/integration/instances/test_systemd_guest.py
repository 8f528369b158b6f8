"""A guest with systemd, limits and nesting under AppArmor and cgroup v2 (scripts/checks/test-debian-13 --vm)."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from lxdnode.drivers.linux import apparmor, cgroup
from tests.harness.cgroups import cgroups_of
from tests.harness.daemons import Daemon, within
from tests.harness.debian import debian
from tests.harness.workloads.pgbench import PgbenchDatabase

pytestmark = [
    pytest.mark.lab,
    pytest.mark.slow,
    pytest.mark.skipif(apparmor.detect() is None, reason="this kernel has no AppArmor"),
    pytest.mark.skipif(cgroup.detect().version("memory") != 2, reason="this host has no cgroup v2 controllers"),
]
CONFIG = {
    "limits.cpu": "1",
    "limits.cpu.allowance": "90ms/100ms",
    "limits.memory": "256MiB",
    "limits.memory.swap": "false",
    "limits.processes": "100",
    "security.nesting": "true",
}


@pytest.fixture(scope="module")
def guest(server: Daemon) -> Iterator[PgbenchDatabase]:
    """A Debian container in which all units have started."""
    server.lxc("image", "import", str(debian()), "--alias", "debian")
    server.lxc("init", "debian", "systemd", *(f"--config={key}={value}" for key, value in CONFIG.items()))
    booted = PgbenchDatabase(server, "systemd")
    booted.boot()
    yield booted
    server.lxc("delete", "--force", "systemd")


def counter(server: Daemon, controller: str, file: str, key: str) -> int:
    """Return a counter of the guest's cgroup."""
    lines = (cgroups_of(server, "systemd").read(controller, file) or "").splitlines()
    return int(dict(line.split() for line in lines)[key])


def test_systemd_runs_confined(server: Daemon, guest: PgbenchDatabase) -> None:
    init = server.get("/1.0/containers/systemd/state")["pid"]
    assert Path(f"/proc/{init}/comm").read_text() == "systemd\n"
    assert Path(f"/proc/{init}/attr/current").read_text().startswith("lxd-systemd_")


def test_guest_can_create_user_namespaces(guest: PgbenchDatabase) -> None:
    """AppArmor 4 denies them unless the profile names an older ABI."""
    nested = ("unshare", "--user", "--map-root-user", "--pid", "--fork", "--mount-proc")
    assert guest.run(*nested, "sh", "-c", "echo $$; cat /proc/self/uid_map").split() == ["1", "0", "0", "1"]
    service = ("systemd-run", "--quiet", "--wait", "--pipe", "--property=PrivateUsers=yes")
    assert guest.run(*service, "cat", "/proc/self/uid_map").split() == ["0", "0", "1"]


def test_cpu_limits_apply(server: Daemon, guest: PgbenchDatabase) -> None:
    assert guest.run("nproc") == "1\n"
    before = counter(server, "cpu", "cpu.stat", "nr_throttled")
    with_load = ("systemd-run", "--quiet", "--unit=load", "sh", "-c", "while :; do :; done")
    guest.run(*with_load)
    within(30, "the guest is throttled", lambda: counter(server, "cpu", "cpu.stat", "nr_throttled") > before)
    guest.run("systemctl", "stop", "load")


def test_process_limit_applies(server: Daemon, guest: PgbenchDatabase) -> None:
    forks = "for i in $(seq 100); do sleep 600 & done"
    guest.run("systemd-run", "--quiet", "--unit=forks", "--property=TasksMax=infinity", "sh", "-c", forks)
    # The shell exits at its first failed fork, and systemd then kills the rest of the unit.
    within(30, "a fork has failed", lambda: "Cannot fork" in guest.run("journalctl", "--unit=forks"))
    assert cgroups_of(server, "systemd").read("pids", "pids.max") == "100"


def test_memory_limit_applies(server: Daemon, guest: PgbenchDatabase) -> None:
    hog = ("dd", "if=/dev/zero", "of=/dev/null", "bs=300M", "count=1")
    assert server.lxc("exec", "-T", "systemd", "--", *hog, check=False).returncode == 137
    assert counter(server, "memory", "memory.events", "oom_kill") > 0
