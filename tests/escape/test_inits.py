"""Root inside a container has its init in states in which /proc says little of it, or what is not so."""

import os
import signal
import subprocess
from pathlib import Path

import pytest

from tests import harness
from tests.cluster.conftest import host_of
from tests.escape.conftest import Guest, Outside
from tests.harness.daemons import within


@pytest.fixture
def init(guest: Guest) -> int:
    """The pid of the guest's, which is `odd.c`."""
    source = Path(harness.__file__).with_name("odd.c")
    subprocess.run(["gcc", "-static", "-pthread", "-o", guest.rootfs / "sbin/init", source], check=True)
    guest.power("start")
    within(10, "it hears signals", (guest.rootfs / "ready").exists)
    return int(guest.server.get(f"{guest.url}/state")["pid"])


def lose_namespaces(init: int, number: signal.Signals) -> None:
    os.kill(init, number)
    within(10, "its first thread ends", lambda: not Path(f"/proc/{init}/ns/mnt").exists())


def start_next_daemon(guest: Guest) -> None:
    guest.server.kill()
    guest.server.start().wait_ready(20)


def test_no_command_runs_among_the_files_of_the_host(guest: Guest, init: int, outside: Outside) -> None:
    """It was among the processes of the container, whose root got to the host by /proc/PID/root."""
    lose_namespaces(init, signal.SIGUSR1)
    done = guest.server.lxc("exec", guest.name, "--", "cat", str(outside.path / "secret"), check=False)
    assert done.stdout == b"" and b"init" in done.stderr


def test_a_container_does_not_hide_from_the_next_daemon(guest: Guest, init: int) -> None:
    """It ran on as one that is stopped. With an interface of the host the daemon looks for its network as well."""
    subprocess.run([*host_of(guest.server).enter, "ip", "link", "add", "lent", "type", "veth"], check=True)
    guest.plug(lent={"type": "nic", "nictype": "physical", "parent": "lent", "name": "lent"})
    lose_namespaces(init, signal.SIGUSR1)
    try:
        start_next_daemon(guest)
        assert guest.server.get(guest.url)["status"] == "Running"
        guest.server.lxc("stop", "--force", guest.name)
        assert not Path(f"/proc/{init}").exists()
    except BaseException:
        os.kill(init, signal.SIGKILL)
        raise


def test_a_command_leaves_no_child_to_who_serves_other_containers(guest: Guest, init: int, fingerprint: str) -> None:
    """Nobody took its status, and its container could not end as long as a command of another one ran."""
    guest.server.lxc("launch", fingerprint, "other")
    try:
        assert guest.run("exec /sbin/init") == (0, "")
        for _ in range(4):  # One for each that waits for work.
            guest.server.request("POST", "/1.0/containers/other/exec", {"command": ["sleep", "100"]})
        guest.server.lxc("stop", "--force", guest.name, timeout=15)
    finally:
        guest.server.lxc("delete", "--force", "other")
