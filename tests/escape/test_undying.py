"""A container that the kernel does not end, as any account in it can have by FUSE, against the others."""

import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from tests.escape.conftest import Guest
from tests.harness.daemons import Daemon, within

pytestmark = pytest.mark.slow


@contextmanager
def undying(guest: Guest) -> Iterator[None]:
    """Its init waits for a process that nobody reaps. Unlike FUSE, that holds no lock of the host."""
    init = guest.server.get(f"{guest.url}/state")["pid"]
    command = ["nsenter", f"--target={init}", "--pid", "sh", "-c", "echo; exec sleep 200"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as parent:
        assert parent.stdout is not None and parent.stdout.readline()
        parent.send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            parent.kill()


def test_a_start_that_cannot_be_ended_lets_the_next_daemon_start(server: Daemon, guest: Guest) -> None:
    """Root inside chooses when it reboots, and can draw that out."""
    guest.power("start")
    starting = server.directory / "devices/evil/starting"
    (guest.rootfs / "own").write_text("its own")
    with undying(guest):
        server.kill()
        starting.touch()
        server.start().wait_ready(50)
        assert server.lxc("file", "pull", "evil/own", "-").stdout == b"its own"
        assert server.lxc("delete", "evil", check=False).returncode
    within(20, "it starts again", lambda: not server.lxc("start", "evil", check=False).returncode)
