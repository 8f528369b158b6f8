"""A container replaces a file with a FIFO, so that the host process that opens it blocks forever."""

import json
import os
import signal
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from lxdnode.drivers.linux.cgroup import detect
from lxdnode.drivers.linux.process import Process, parent
from lxdnode.drivers.lxc.containers import Runtime
from lxdnode.drivers.lxc.forkserver.client import ForkServer
from tests.harness.attacks.guest import Guest, Outside
from tests.harness.daemons import Daemon, within
from tests.harness.servers import host_of

pytestmark = pytest.mark.slow


@pytest.fixture
def slow(server: Daemon) -> Iterator[None]:
    """Limit the pool's rsync bandwidth so that a test can observe the progress of a copy."""
    server.patch("/1.0/storage-pools/default", {"config": {"rsync.bwlimit": "4MB"}})
    yield
    server.patch("/1.0/storage-pools/default", {"config": {"rsync.bwlimit": ""}})


@pytest.mark.usefixtures("slow")
def test_container_that_blocks_snapshot_can_be_stopped(server: Daemon, guest: Guest) -> None:
    guest.power("start")
    (guest.rootfs / "1").write_bytes(os.urandom(4 << 20))
    (guest.rootfs / "2").write_text("soon a pipe")
    _, _, response = server.request("POST", f"{guest.url}/snapshots", {"name": "held"})
    arriving = server.directory / "storage-pools/default/snapshots/evil/held/rootfs"
    within(10, "the first file arrives", lambda: list(arriving.glob(".1.*")))
    (guest.rootfs / "2").unlink()
    os.mkfifo(guest.rootfs / "2")
    operation = json.loads(response)["operation"]
    held = server.get(f"{operation}/wait?timeout=2")
    assert held["status"] == "Running"
    guest.power("stop")
    assert server.get(f"{operation}/wait?timeout=10")["status"] == "Success"
    assert (arriving / "1").stat().st_size == 4 << 20 and (arriving / "2").is_fifo()


@pytest.mark.release
def test_container_that_blocks_remote_copy_can_be_stopped(pair: tuple[Daemon, Daemon]) -> None:
    one, other = pair
    one.lxc("launch", "bb", "evil")
    rootfs = one.directory / "containers/evil/rootfs"
    (rootfs / "1").write_bytes(os.urandom(128 << 20))
    (rootfs / "2").write_text("soon a pipe")
    with ThreadPoolExecutor() as threads:
        copied = threads.submit(one.lxc, "copy", "this:evil", "other:evil", "--stateless", check=False)
        arriving = other.directory / "storage-pools/default/containers/evil/rootfs"
        within(10, "the first file arrives", lambda: list(arriving.glob(".1.*")))
        (rootfs / "2").unlink()
        os.mkfifo(rootfs / "2")
        one.lxc("stop", "--force", "evil", timeout=10)
        assert b"force-stopped while its files were being transferred" in copied.result(20).stderr
    within(10, "the partial copy is deleted", lambda: not arriving.parent.exists())
    one.lxc("delete", "evil")


def waits_at_pipe(guest: Guest) -> bool:
    runtime = Runtime(ForkServer(), detect(), guest.server.directory / "containers")
    return any(
        Path(f"/proc/{init}/wchan").read_text() in ("wait_for_partner", "fifo_open") for _, init in runtime.scan()
    )


@pytest.mark.release
@pytest.mark.parametrize("action", ["start", "restart", "reboot"])
def test_container_that_blocks_its_start_can_be_stopped(server: Daemon, guest: Guest, action: str) -> None:
    """liblxc opens each mount point. Regression: the container could not be stopped, changed or deleted."""
    subprocess.run([*host_of(server).enter, "ip", "link", "add", action, "type", "veth"], check=True)
    guest.add_devices(lent={"type": "nic", "nictype": "physical", "parent": action, "name": "lent"})
    guest.power("start")
    assert guest.run("umount -l /sys && rmdir /sys && mkfifo /sys") == (0, "")
    if action == "start":
        guest.power("stop")
    if action == "reboot":
        guest.run("reboot -n -f")
    else:
        server.request("PUT", f"{guest.url}/state", {"action": action, "force": True})
    try:
        within(20, "the start blocks on the FIFO", lambda: waits_at_pipe(guest))
        server.lxc("stop", "--force", guest.name, timeout=15)
        assert server.get(guest.url)["status"] == "Stopped"
    finally:
        with open(guest.rootfs / "sys", "r+b", buffering=0):
            (guest.rootfs / "sys").unlink()
    guest.power("start")  # The physical NIC has returned to the host.


@pytest.mark.release
def test_blocked_start_is_aborted_after_daemon_restart(server: Daemon, guest: Guest, outside: Outside) -> None:
    """Regression: the container was considered running while its init still had the host's root directory."""
    subprocess.run([*host_of(server).enter, "ip", "link", "add", "outlasts", "type", "veth"], check=True)
    guest.add_devices(lent={"type": "nic", "nictype": "physical", "parent": "outlasts", "name": "lent"})
    server.patch(guest.url, {"config": {"boot.autostart": "false"}})
    guest.power("start")
    guest.run("umount -l /sys && rmdir /sys && mkfifo /sys && reboot -n -f")
    try:
        within(20, "the start blocks on the FIFO", lambda: waits_at_pipe(guest))
        server.signal(signal.SIGTERM)
        assert server.process is not None and server.process.wait(20) == 0
        server.start().wait_ready(20)
        assert server.lxc("file", "pull", f"evil{outside.path}/secret", "-", check=False).stdout == b""
        assert not waits_at_pipe(guest)
    finally:
        with open(guest.rootfs / "sys", "r+b", buffering=0):
            (guest.rootfs / "sys").unlink()
    guest.power("start")  # The physical NIC has returned to the host.


@pytest.mark.release
def test_start_with_dead_init_is_aborted_after_daemon_restart(server: Daemon, guest: Guest) -> None:
    """Regression: the monitor waited forever, and no container of that name could start.

    A backup can make init die this early with a small `limits.kernel.stack`.
    """
    (guest.rootfs / "sys").rmdir()
    os.mkfifo(guest.rootfs / "sys")
    server.request("PUT", f"{guest.url}/state", {"action": "start"})
    within(20, "the start blocks on the FIFO", lambda: waits_at_pipe(guest))
    [(_, init)] = Runtime(ForkServer(), detect(), server.directory / "containers").scan()
    monitor = Process.open(parent(init) or 0)
    assert monitor is not None
    try:
        os.kill(init, signal.SIGKILL)
        (guest.rootfs / "sys").unlink()
        server.kill()
        server.start().wait_ready(20)
        server.lxc("start", guest.name, timeout=15)
        assert not monitor.alive
    finally:
        monitor.signal(signal.SIGKILL)
