"""Root inside a container keeps its init in the middle of `execve`. Who asks /proc for its namespaces, its root or its
`stat` then waits too, where Linux has its commit 6650527444da."""

import os
import signal
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests import harness
from tests.escape.conftest import Guest
from tests.escape.test_inits import start, start_next_daemon
from tests.harness.daemons import within


@pytest.fixture
def init(guest: Guest, monkeypatch: pytest.MonkeyPatch) -> int:
    """The pid of the guest's, which is `halfway.c`. The newest kernels spare a daemon that may trace all processes."""
    monkeypatch.setattr(guest.server, "program", ["setpriv", "--bounding-set=-sys_ptrace", *guest.server.program])
    start_next_daemon(guest)
    source = Path(harness.__file__).with_name("halfway.c")
    subprocess.run(["gcc", "-static", "-o", guest.rootfs / "sbin/init", source], check=True)
    guest.plug(fuse={"type": "unix-char", "source": "/dev/fuse", "path": "/fuse"})  # The host's may be root's alone.
    return start(guest)


@contextmanager
def halfway(guest: Guest, init: int) -> Iterator[None]:
    """Keep the block short: `ps` on this host may wait as long."""
    os.kill(init, signal.SIGUSR1)
    try:
        status = Path(f"/proc/{init}/status")
        within(10, "it waits", lambda: (guest.rootfs / "done").exists() and "State:\tD" in status.read_text())
        yield
    finally:
        (guest.rootfs / "enough").touch()


def test_the_daemon_goes_on_when_somebody_inside_asks_it(guest: Guest, init: int) -> None:
    with halfway(guest, init), socket.socket(socket.AF_UNIX) as asking:
        asking.connect(str(guest.server.directory / "devices/evil/devlxd/sock"))
        guest.server.lxc("query", "/1.0", timeout=3)


def test_the_daemon_goes_on_when_the_container_is_changed(guest: Guest, init: int) -> None:
    changed = guest.server.get(guest.url)
    changed["config"]["user.word"] = "new"
    applied = guest.server.directory / "devices/evil/applied"
    with halfway(guest, init):
        guest.server.request("PUT", guest.url, changed)
        within(3, "its devices are next", lambda: "user.word" in applied.read_text())
        guest.server.lxc("query", "/1.0", timeout=3)


def test_the_next_daemon_starts_and_can_end_it(guest: Guest, init: int) -> None:
    """It looks for containers, and for tools of the one before, among all processes of the host."""
    with halfway(guest, init):
        start_next_daemon(guest)
        assert "State:\tD" in Path(f"/proc/{init}/status").read_text(), "the daemon has waited for it"
        assert guest.server.get(guest.url)["status"] == "Running"
        guest.server.lxc("stop", "--force", guest.name, timeout=25)
