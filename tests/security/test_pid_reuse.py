"""Container root stops or reboots the container during a device update.

Its init's PID then passes to a host process, and its state files pass to its next run.
"""

import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

import pytest

from lxdnode.drivers.linux import procfs
from lxdnode.drivers.linux.process import Process
from tests.harness.attacks.guest import Guest, Outside
from tests.harness.attacks.hung_mounts import assert_responsive, hung_fuse_mount, mount_namespace
from tests.harness.daemons import within

pytestmark = pytest.mark.slow

_SUCCESSOR = """
import ctypes, os, signal, sys
pid = ctypes.c_int(int(sys.argv[1]))
arguments = (ctypes.c_uint64 * 10)(0, 0, 0, 0, signal.SIGCHLD, 0, 0, 0, ctypes.addressof(pid), 1)
if ctypes.PyDLL(None).syscall(435, arguments, ctypes.c_size_t(80)):  # clone3
    os.wait()
else:
    print(flush=True)
    sys.stdin.read()
"""


@contextmanager
def process_with_pid(pid: int) -> Iterator[None]:
    """Run a process with the given PID, whose mounts stand in for the host's. An attacker would cycle PIDs."""
    command = ["unshare", "--mount", sys.executable, "-c", _SUCCESSOR, str(pid)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None and process.stdout.readline()
        yield


@pytest.fixture
def volume(guest: Guest) -> Iterator[Path]:
    """A volume with enough files that shifting its ownership takes a while."""
    guest.server.lxc("storage", "volume", "create", "default", "large")
    (path,) = guest.server.directory.glob("storage-pools/default/custom/*large")
    for number in range(30_000):
        (path / str(number)).touch()
    (path / "first").mkdir()
    (path / "first/file").touch()
    yield path
    guest.server.lxc("delete", "--force", guest.name)
    guest.server.lxc("storage", "volume", "delete", "default", "large")


def test_volume_is_not_mounted_on_host_after_pid_reuse(guest: Guest, volume: Path, outside: Outside) -> None:
    guest.power("start")
    init, changed = guest.server.get(f"{guest.url}/state")["pid"], guest.server.get(guest.url)
    changed["devices"]["large"] = {"type": "disk", "pool": "default", "source": "large", "path": str(outside.path)}
    guest.server.request("PUT", guest.url, changed)
    within(10, "the ID shift begins", lambda: (volume / "first/file").stat().st_uid)
    with ExitStack() as stack:
        guest.server.signal(signal.SIGSTOP)  # Simulates a shift of millions of files.
        try:
            os.kill(init, signal.SIGKILL)
            within(10, "init has exited", lambda: not Path(f"/proc/{init}").exists())
            stack.enter_context(process_with_pid(init))
        finally:
            guest.server.signal(signal.SIGCONT)
        within(30, "the update has finished", lambda: not guest.server.get("/1.0/operations").get("running"))
        assert not Path(f"/proc/{init}/root{outside.path}/first").exists()


def test_update_from_before_reboot_does_not_affect_next_run(guest: Guest, outside: Outside, fuse: None) -> None:
    """The stale update could remove a new NIC filter or the state file that lists the attached devices."""
    server, kept = guest.server, guest.server.directory / "devices/evil"
    disk = {"type": "disk", "source": str(outside.path), "path": "/mnt/files"}
    nic = {"type": "nic", "nictype": "bridged", "parent": "plain"}
    server.lxc("network", "create", "plain", "ipv4.address=none", "ipv6.address=none")
    server.post("/1.0/profiles", {"name": "changed", "devices": {"files": disk, "eth0": nic}})
    server.lxc("profile", "add", guest.name, "changed")
    guest.power("start")
    with hung_fuse_mount(guest, mount_namespace(guest), "/mnt"):
        replaced = nic | {"security.mac_filtering": "true", "mtu": "1400"}  # The MTU cannot change in place.
        server.put("/1.0/profiles/changed", {"devices": {"eth0": replaced}})
        guest.run("reboot -n -f")
        within(15, "the container has rebooted", lambda: "instance has rebooted" in server.output())
        before = set(kept.iterdir()), (kept / "plugged").read_text()
    assert_responsive(guest)
    assert (set(kept.iterdir()), (kept / "plugged").read_text()) == before


@pytest.mark.parametrize("way", [procfs.idmap_of, procfs.root_of, partial(procfs.open_namespace, kind="net")])
def test_proc_accessors_detect_pid_reuse(way: Callable[[Process], object]) -> None:
    with subprocess.Popen(["true"]) as ended:
        init = Process(ended.pid, os.pidfd_open(ended.pid))
    with process_with_pid(init.pid), pytest.raises(ProcessLookupError):
        way(init)
