"""A container on a typical host: cgroup v2, AppArmor and LVM. CI runs this on Debian's kernel, under emulation.

The tests share one container and change it only through `lxc`. None of them depends on how fast the host is.
"""

import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from lxdnode.drivers.linux import apparmor, cgroup
from tests.harness.daemons import Daemon, within
from tests.harness.pools import temporary_pool
from tests.harness.requirements import require_thin_pools

pytestmark = [
    pytest.mark.lab,
    pytest.mark.skipif(apparmor.detect() is None, reason="this kernel has no AppArmor"),
    pytest.mark.skipif(cgroup.detect().version("memory") != 2, reason="this host has no cgroup v2 controllers"),
]


@pytest.fixture(scope="module")
def host(server: Daemon, fingerprint: str) -> Iterator[Daemon]:
    """A server on which c1 runs, with limits, in a thin pool."""
    require_thin_pools()
    with temporary_pool(server, "thin", "lvm", {"size": "1GiB", "volume.size": "32MiB"}):
        limits = ("limits.memory=64MiB", "limits.cpu=1", "limits.processes=100")
        server.lxc("launch", fingerprint, "c1", "--storage=thin", *(f"--config={limit}" for limit in limits))
        yield server


def shell(host: Daemon, script: str, *, check: bool = True) -> subprocess.CompletedProcess[bytes]:
    return host.lxc("exec", "c1", "--", "sh", "-c", script, check=check)


def test_exec_passes_streams_and_exit_status(host: Daemon) -> None:
    done = host.lxc("exec", "c1", "--", "sh", "-c", "cat; hostname >&2; exit 7", stdin=b"input", check=False)
    assert (done.stdout, done.stderr, done.returncode) == (b"input", b"c1\n", 7)


def test_cpu_limit_applies_to_commands(host: Daemon) -> None:
    assert shell(host, "grep Cpus_allowed_list /proc/self/status").stdout.split()[1].isdigit()


def test_memory_limit_is_enforced_and_can_be_raised(host: Daemon) -> None:
    allocate = "dd if=/dev/zero of=/dev/null bs=80M count=1"
    assert shell(host, allocate, check=False).returncode == 137
    host.lxc("config", "set", "c1", "limits.memory=256MiB")
    shell(host, allocate)


def test_apparmor_confines_init_and_commands(host: Daemon) -> None:
    init = host.get("/1.0/instances/c1/state")["pid"]
    assert Path(f"/proc/{init}/attr/current").read_text().startswith(apparmor.names("c1", host.directory).profile)
    shell(host, "echo secret > /root/denied; cat /root/denied")
    host.lxc("config", "set", "c1", "raw.apparmor=deny /root/denied r,")
    assert b"Permission denied" in shell(host, "cat /root/denied", check=False).stderr


def test_full_root_disk_is_restored_from_its_snapshot(host: Daemon) -> None:
    shell(host, "echo before > /root/note")
    host.lxc("snapshot", "c1", "s1")
    filled = shell(host, "echo after > /root/note; dd if=/dev/zero of=/root/large bs=1M count=40", check=False)
    assert b"No space left" in filled.stderr
    host.lxc("restore", "c1", "s1")
    assert shell(host, "test ! -e /root/large && cat /root/note").stdout == b"before\n"


def test_process_limit_is_enforced(host: Daemon) -> None:
    host.lxc("config", "set", "c1", "limits.processes=20")
    script = "trap 'kill $all' EXIT; for i in $(seq 30); do sleep 9999 >&- 2>&- & all=\"$all $!\"; done"
    assert b"can't fork" in shell(host, script, check=False).stderr
    within(30, "the processes have exited", lambda: host.get("/1.0/instances/c1/state")["processes"] < 10)
