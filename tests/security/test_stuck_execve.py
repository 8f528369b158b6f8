"""Container root keeps its init blocked inside `execve`.

On kernels with commit 6650527444da, reading that process's namespaces, root or `stat` from /proc blocks too.
"""

import os
import signal
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests import harness
from tests.harness.attacks.guest import Guest, restart_daemon, start
from tests.harness.daemons import within

pytestmark = pytest.mark.release


@pytest.fixture
def init(guest: Guest, monkeypatch: pytest.MonkeyPatch) -> int:
    """Start the container with an init that can block in `execve`, and return its PID.

    The daemon runs without CAP_SYS_PTRACE, because the newest kernels do not block a reader that has it.
    """
    monkeypatch.setattr(guest.server, "program", ["setpriv", "--bounding-set=-sys_ptrace", *guest.server.program])
    restart_daemon(guest)
    source = Path(harness.__file__).parent / "attacks/stuck_execve.c"
    subprocess.run(["gcc", "-static", "-o", guest.rootfs / "sbin/init", source], check=True)
    # The host's node may be accessible to root only.
    guest.add_devices(fuse={"type": "unix-char", "source": "/dev/fuse", "path": "/fuse"})
    return start(guest)


@contextmanager
def stuck_in_execve(guest: Guest, init: int) -> Iterator[None]:
    """Keep init blocked in `execve`. Keep the context short: `ps` on this host may block as well."""
    os.kill(init, signal.SIGUSR1)
    try:
        status = Path(f"/proc/{init}/status")
        within(
            10,
            "init is blocked in execve",
            lambda: (guest.rootfs / "done").exists() and "State:\tD" in status.read_text(),
        )
        yield
    finally:
        (guest.rootfs / "enough").touch()


def test_devlxd_connection_does_not_block_daemon(guest: Guest, init: int) -> None:
    with stuck_in_execve(guest, init), socket.socket(socket.AF_UNIX) as asking:
        asking.connect(str(guest.server.directory / "devices/evil/devlxd/sock"))
        guest.server.lxc("query", "/1.0", timeout=3)


def test_container_update_does_not_block_daemon(guest: Guest, init: int) -> None:
    changed = guest.server.get(guest.url)
    changed["config"]["user.word"] = "new"
    applied = guest.server.directory / "devices/evil/applied"
    with stuck_in_execve(guest, init):
        guest.server.request("PUT", guest.url, changed)
        within(3, "the update reaches the devices", lambda: "user.word" in applied.read_text())
        guest.server.lxc("query", "/1.0", timeout=3)


def test_restarted_daemon_can_stop_container(guest: Guest, init: int) -> None:
    """At startup the daemon scans all processes for running containers and leftover external commands."""
    with stuck_in_execve(guest, init):
        restart_daemon(guest)
        assert "State:\tD" in Path(f"/proc/{init}/status").read_text(), "the daemon waited for the blocked init"
        assert guest.server.get(guest.url)["status"] == "Running"
        guest.server.lxc("stop", "--force", guest.name, timeout=25)
