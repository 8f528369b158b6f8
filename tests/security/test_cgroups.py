"""Container root creates child cgroups below the ones that the host created for the container."""

from pathlib import Path

import pytest

from lxdnode.drivers.linux.cgroup import detect
from tests.harness.attacks.guest import Guest
from tests.harness.cgroups import limits_of

pytestmark = pytest.mark.slow

_MOVE = """\
mount -t {kind} none /mnt && mkdir /mnt/lxd-node.payload.other.12345678 &&
echo 1 >/mnt/lxd-node.payload.other.12345678/cgroup.procs
"""


@pytest.mark.cgroup("pids")
def test_limits_apply_when_init_is_in_child_cgroup(guest: Guest) -> None:
    """The child is named like a container's cgroup, to mislead the restarted daemon."""
    guest.power("start")
    kind = "cgroup2" if detect().version("pids") == 2 else "cgroup -o pids"
    assert guest.run(_MOVE.format(kind=kind)) == (0, "")
    guest.server.kill()
    guest.server.start().wait_ready()
    guest.server.patch(guest.url, {"config": {"limits.processes": "20"}})
    assert guest.run("cat /mnt/pids.max") == (0, "20\n")


def test_container_root_cannot_freeze_exec_cgroup(guest: Guest) -> None:
    """A host process is in that cgroup before it executes the command."""
    guest.power("start")
    assert guest.run("mount -t cgroup2 none /mnt")[0] == 0
    assert guest.run("echo 0 >/mnt/.lxc/cgroup.freeze")[1].endswith("Permission denied\n")


@pytest.mark.cgroup("pids")
def test_default_process_limit_leaves_pids_for_host(guest: Guest) -> None:
    """If the host runs out of PIDs, the daemon cannot even stop the container."""
    most = int(Path("/proc/sys/kernel/pid_max").read_text())
    guest.power("start")
    assert int(limits_of(guest.server, guest.name)["pids.max"]) <= most / 4
    guest.server.patch(guest.url, {"config": {"limits.processes": str(most)}})
    guest.server.patch(guest.url, {"config": {"limits.processes": ""}})
    assert int(limits_of(guest.server, guest.name)["pids.max"]) <= most / 4


_FREEZE = """\
mount -t {kind} none /mnt && mkdir /mnt/x && echo 1 >/mnt/x/cgroup.procs && echo {word} >/mnt/x/{file} || exit 1
while :; do echo {word} >/mnt/x/{file}; done >/dev/null 2>&1 &
"""


def test_container_that_freezes_its_init_can_be_stopped(guest: Guest) -> None:
    """With cgroup v1 a frozen process cannot be killed, and another process keeps freezing init again."""
    guest.power("start")
    first = {"kind": "cgroup -o freezer", "word": "FROZEN", "file": "freezer.state"}
    second = {"kind": "cgroup2", "word": "1", "file": "cgroup.freeze"}
    assert guest.run(_FREEZE.format(**(first if detect().version("freezer") == 1 else second))) == (0, "")
    guest.power("stop")
    assert guest.server.get(guest.url)["status"] == "Stopped"
