"""A container that the kernel cannot kill, which any of its users can cause with FUSE, must not affect others."""

import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from lxdnode.drivers.linux.process import Process, parent
from tests.harness.attacks.guest import Guest
from tests.harness.daemons import Daemon, scaled_timeout, within

pytestmark = pytest.mark.release


@contextmanager
def unkillable(server: Daemon, name: str) -> Iterator[None]:
    """Make init wait for a process that is never reaped. Unlike FUSE, this holds no lock on the host."""
    init = server.get(f"/1.0/containers/{name}/state")["pid"]
    command = ["nsenter", f"--target={init}", "--pid", "sh", "-c", "echo; exec sleep 9999"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as reaper:
        assert reaper.stdout is not None and reaper.stdout.readline()
        reaper.send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            reaper.kill()


def test_unkillable_starts_do_not_block_daemon_startup(server: Daemon, guest: Guest, fingerprint: str) -> None:
    """Container root chooses when to reboot and can prolong the start."""
    guest.power("start")
    server.lxc("launch", fingerprint, "second")
    (guest.rootfs / "own").write_text("its own")
    with unkillable(server, "evil"), unkillable(server, "second"):
        server.kill()
        for name in ("evil", "second"):
            (server.directory / "devices" / name / "starting").touch()
        server.start().wait_ready(50)
        assert server.lxc("file", "pull", "evil/own", "-").stdout == b"its own"
        assert server.lxc("delete", "evil", check=False).returncode
    within(20, "second is deleted", lambda: not server.lxc("delete", "--force", "second", check=False).returncode)
    within(20, "evil starts again", lambda: not server.lxc("start", "evil", check=False).returncode)


def test_host_shutdown_stops_others_despite_unkillable_container(
    server: Daemon, guest: Guest, fingerprint: str
) -> None:
    server.lxc("launch", fingerprint, "honest", "-c", "boot.stop.priority=-1", "-c", "boot.host_shutdown_timeout=1")
    honest = Process.open(server.get("/1.0/containers/honest/state")["pid"])
    server.patch(guest.url, {"config": {"boot.host_shutdown_timeout": "1"}})
    guest.power("start")
    with unkillable(server, "evil"):
        server.signal(signal.SIGPWR)
        assert server.process is not None and honest is not None
        result = server.process.wait(scaled_timeout(50)), honest.alive
    server.start().wait_ready(20)
    within(20, "honest is running", lambda: server.get("/1.0/containers/honest")["status"] == "Running")
    within(20, "honest is deleted", lambda: not server.lxc("delete", "--force", "honest", check=False).returncode)
    assert result == (0, False)


def test_exit_long_after_monitor_death_is_detected(server: Daemon, guest: Guest) -> None:
    """Container root can make a forced stop kill the monitor, by having the monitor trace a thread of init."""
    guest.power("start")
    monitor = Process.open(parent(server.get(f"{guest.url}/state")["pid"]) or 0)
    assert monitor is not None
    with unkillable(server, "evil"):
        monitor.signal(signal.SIGKILL)
        # The daemon waits for 30 seconds, and longer on a busy host.
        within(240, "the kill has failed", lambda: "container did not stop cleanly" in server.output())
    within(20, "evil starts again", lambda: not server.lxc("start", "evil", check=False).returncode)
