"""Root inside a container makes control groups of its own below those that the host has made for it."""

from pathlib import Path

import pytest

from lxdnode.drivers.host.cgroup import detect
from tests.escape.conftest import Guest
from tests.harness.groups import limits_of

_MOVE = """\
mount -t {kind} none /mnt && mkdir /mnt/lxd-node.payload.other.12345678 &&
echo 1 >/mnt/lxd-node.payload.other.12345678/cgroup.procs
"""


@pytest.mark.cgroup("pids")
def test_limits_hold_for_all_of_a_container_whose_init_is_in_a_group_below(guest: Guest) -> None:
    """The group has a name as the host gives them, and the next daemon looks for the container's."""
    guest.power("start")
    kind = "cgroup2" if detect().version("pids") == 2 else "cgroup -o pids"
    assert guest.run(_MOVE.format(kind=kind)) == (0, "")
    guest.server.kill()
    guest.server.start().wait_ready()
    guest.server.patch(guest.url, {"config": {"limits.processes": "20"}})
    assert guest.run("cat /mnt/pids.max") == (0, "20\n")


def test_no_process_of_the_host_is_in_a_group_that_root_inside_can_stop(guest: Guest) -> None:
    """It stands there before it is the command."""
    guest.power("start")
    assert guest.run("mount -t cgroup2 none /mnt")[0] == 0
    assert guest.run("echo 0 >/mnt/.lxc/cgroup.freeze")[1].endswith("Permission denied\n")


@pytest.mark.cgroup("pids")
def test_a_container_leaves_the_host_processes(guest: Guest) -> None:
    """When there are no more, the daemon cannot even end the container."""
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


def test_a_container_that_freezes_its_init_can_be_stopped(guest: Guest) -> None:
    """A frozen process does not die in version 1 of control groups, and who is left in the container freezes it
    again."""
    guest.power("start")
    first = {"kind": "cgroup -o freezer", "word": "FROZEN", "file": "freezer.state"}
    second = {"kind": "cgroup2", "word": "1", "file": "cgroup.freeze"}
    assert guest.run(_FREEZE.format(**(first if detect().version("freezer") == 1 else second))) == (0, "")
    guest.power("stop")
    assert guest.server.get(guest.url)["status"] == "Stopped"
