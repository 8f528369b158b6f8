"""Attacks by container root on a network's DNS and DHCP server."""

import os
import signal
import subprocess
import sys

import pytest

from tests.harness.attacks.guest import Guest, inside, restart_daemon
from tests.harness.daemons import Daemon, within
from tests.harness.servers import settled_dnsmasq

pytestmark = pytest.mark.release

_HOLD = """\
import socket, sys
with socket.create_connection(("10.95.0.1", 53)) as own:
    question = bytes([0, 1, 1, 0, 0, 1, *bytes(6), 1, 120, 3, *b"lxd", 0, 0, 1, 0, 1])
    own.sendall(len(question).to_bytes(2, "big") + question)
    own.recv(99)
    print(flush=True)
    sys.stdin.read()
"""


@pytest.mark.parametrize("has_died", [False, True])
def test_open_dns_connection_does_not_block_dnsmasq_restart(guest: Guest, has_died: bool) -> None:
    """A child of dnsmasq serves the connection and inherits all of its parent's sockets."""
    note = settled_dnsmasq(guest.server)
    guest.power("start")
    within(20, "the container has a default route", lambda: "default" in guest.run("ip route")[1])
    with subprocess.Popen([*inside(guest), _HOLD], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdout is not None
        assert holder.stdout.readline()
        if has_died:
            os.kill(int(note.read_text()), signal.SIGKILL)
        guest.server.lxc("network", "set", "lxdbr0", "dns.domain", f"other{has_died:d}")
        assert guest.run("udhcpc -n -q -t 15 -T 1 -i eth0 -s /bin/true")[0] == 0


def test_other_processes_of_dnsmasq_user_are_not_inspected(server: Daemon) -> None:
    """Reading a command line can block. This decoy would be killed if the daemon read its command line."""
    note = settled_dnsmasq(server)
    argv = ["sh", "-c", "printf dnsmasq >/proc/self/comm; echo; read line; echo alive", f"--pid-file={note}"]
    with subprocess.Popen(argv, user=note.stat().st_uid, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as other:
        assert other.stdout is not None and other.stdout.readline()
        server.lxc("network", "set", "lxdbr0", "dns.domain", "third")
        assert other.communicate()[0] == b"alive\n"


_CROWDED = """\
import os, resource, sys
resource.setrlimit(resource.RLIMIT_NOFILE, resource.getrlimit(resource.RLIMIT_NOFILE)[1:] * 2)
for number in range(3, 1024):
    os.dup2(2, number)
os.execv(sys.argv[1], sys.argv[1:])
"""


def test_daemon_works_with_descriptors_above_1024(guest: Guest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: checking dnsmasq crashed the daemon. About sixty containers use this many descriptors."""
    monkeypatch.setattr(guest.server, "program", [sys.executable, "-c", _CROWDED, *guest.server.program])
    restart_daemon(guest)
    guest.power("start")
    guest.server.lxc("network", "set", "lxdbr0", "dns.domain", "fourth")
    guest.add_devices(further={"type": "nic", "nictype": "p2p"})
    assert guest.run("udhcpc -n -q -t 15 -T 1 -i eth0 -s /bin/true")[0] == 0
