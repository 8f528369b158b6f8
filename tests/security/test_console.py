"""Attacks by container root on the liblxc monitor, which relays data between the console and a client."""

import hashlib
import random
import subprocess
from contextlib import closing, suppress
from pathlib import Path

import pytest

from lxdnode.drivers.linux.process import parent
from tests.harness.attacks.guest import Guest
from tests.harness.console_client import Client
from tests.harness.daemons import within
from tests.harness.servers import host_of

pytestmark = pytest.mark.slow


@pytest.fixture
def monitor(guest: Guest) -> int:
    """Start the container with a device and return the PID of its monitor."""
    guest.add_devices(node={"type": "unix-char", "path": "/dev/node", "major": "10", "minor": "237"})
    guest.power("start")
    result = parent(guest.server.get(f"{guest.url}/state")["pid"])
    assert result is not None
    return result


def lxc(guest: Guest, *arguments: str) -> subprocess.CompletedProcess[bytes]:
    """Run the `lxc` client with a timeout."""
    argv, environment = [*host_of(guest.server).enter, "lxc", *arguments], guest.server.environment
    return subprocess.run(argv, env=environment, input=b"", capture_output=True, timeout=30, check=False)


def flood(guest: Guest, monitor: int) -> Client:
    """Attach a client and flood it with console output until the monitor blocks."""
    guest.run("yes >/dev/console 2>&1 &")
    client = Client(guest.server, guest.name)
    client.read_until(b"y\r")

    def waits() -> bool:
        written = Path(f"/proc/{monitor}/io").read_text()
        guest.server.get("/1.0/containers?recursion=2")
        return Path(f"/proc/{monitor}/io").read_text() == written and is_writing(monitor)

    within(30, "the monitor is blocked", lambda: all(waits() for _ in range(20)))
    return client


def is_writing(pid: int) -> bool:
    """Return whether a monitor waits to write: liblxc 5 blocks in write(2), liblxc 6 in poll(2)."""
    return Path(f"/proc/{pid}/wchan").read_text().startswith(("wait_woken", "do_sys_poll", "poll_schedule_timeout"))


@pytest.mark.release
def test_full_console_does_not_block_after_client_disconnects(guest: Guest, monitor: int) -> None:
    """Regression: the monitor blocked forever writing to the client, so exec and stop both hung."""
    flood(guest, monitor).close()
    assert lxc(guest, "exec", guest.name, "echo", "alive").stdout == b"alive\n"


@pytest.mark.release
def test_full_console_does_not_block_stop(guest: Guest, monitor: int) -> None:
    """Regression: a device update waited for the monitor, and `lxc stop --force` was rejected meanwhile."""
    with closing(flood(guest, monitor)):
        lxc(guest, "config", "device", "remove", guest.name, "node")
        guest.power("stop")


def attach_raw_console(guest: Guest) -> Client:
    """Attach a client to a console in raw mode that no process reads."""
    guest.run("stty -F /dev/console raw -echo")
    client = Client(guest.server, guest.name)
    within(10, "the session is open", lambda: guest.run("stty size </dev/console")[1] == "33 99\n")
    return client


@pytest.mark.release
@pytest.mark.usefixtures("monitor")
def test_unread_console_input_does_not_block_monitor(guest: Guest) -> None:
    """Regression: the monitor blocked forever writing the input, even after the client disconnected."""
    with closing(attach_raw_console(guest)) as client:
        assert client.paste(b"x" * (64 << 20)), "the daemon accepts unlimited input"
        assert lxc(guest, "exec", guest.name, "--", "sh", "-c", "echo alive >/dev/console").returncode == 0
        client.read_until(b"alive")
    within(10, "the session is closed", lambda: not guest.server.get("/1.0/operations").get("running"))
    assert lxc(guest, "stop", "--timeout", "20", guest.name).returncode == 0


@pytest.mark.release
@pytest.mark.parametrize("raw", ["", "lxc.tty.max = 2", "lxc.pty.max = 0"])
def test_large_paste_is_delivered_completely(guest: Guest, raw: str) -> None:
    """The container was started by a previous daemon process, and its monitor may have other terminals."""
    guest.server.patch(guest.url, {"config": {"raw.lxc": raw}})
    guest.power("start")
    guest.server.kill()
    guest.server.start().wait_ready(15)
    text = random.Random(0).randbytes(2 << 20).hex().encode()
    with closing(attach_raw_console(guest)) as client:
        rest = client.paste(text)
        guest.run(f"(head -c {len(text)} | md5sum) </dev/console >/dev/console 2>&1 &")
        assert not client.paste(rest, patience=10)
        client.read_until(hashlib.md5(text).hexdigest().encode())


@pytest.mark.release
@pytest.mark.usefixtures("monitor")
def test_unread_console_input_leaks_no_connection(guest: Guest) -> None:
    """Regression: the daemon never released the websocket and its buffered messages."""

    assert guest.server.process is not None
    descriptors = Path(f"/proc/{guest.server.process.pid}/fd")

    def sockets() -> set[str]:
        with suppress(FileNotFoundError):
            links = (str(file.readlink()) for file in descriptors.iterdir())
            return {link for link in links if link.startswith("socket:")}
        return sockets()

    guest.run("true")
    before = sockets()
    with closing(attach_raw_console(guest)) as client:
        assert client.paste(b"x" * (64 << 20))
    within(10, "the session's sockets are closed", lambda: sockets() <= before)
