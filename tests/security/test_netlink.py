"""Container root sends forged kernel messages to the daemon's netlink sockets in its network namespace."""

import select
import struct
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import pytest

from tests.harness.attacks.guest import Guest, inside
from tests.harness.daemons import ApiError
from tests.harness.namespaces import run

pytestmark = pytest.mark.slow

_FORGE = """\
import contextlib, socket, sys
own, ports = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_NONBLOCK), []
message = bytes.fromhex(sys.argv[1])
while not ports:
    with open("/proc/self/net/netlink") as sockets:
        ports = [int(one[2]) for one in map(str.split, sockets) if one[1] == "0" and 0 < int(one[2]) < 1 << 31]
print(flush=True)
while True:
    with contextlib.suppress(OSError):
        own.sendto(message, (ports[0], 0))
"""
"""Script that waits for a netlink socket of the daemon to appear and then floods it with a message."""


@contextmanager
def _forged(guest: Guest, message: bytes) -> Iterator[None]:
    command = [*inside(guest), _FORGE, message.hex()]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as forger:
        try:
            assert forger.stdout is not None
            while not select.select([forger.stdout], [], [], 0)[0]:  # noqa: TID251 - few files are open
                guest.server.get(f"{guest.url}/state")
            assert forger.stdout.readline()
            yield
        finally:
            forger.kill()


def test_container_state_ignores_forged_netlink_messages(guest: Guest) -> None:
    """Regression: a zero-length message sent a thread into an endless loop. Many interfaces widen the race."""
    guest.power("start")
    run(*inside(guest), "import os\nfor _ in range(50): os.system('ip link add type veth')")
    with _forged(guest, struct.pack("=IHHIIxxHiIIHH8s", 44, 16, 2, 1, 0, 1, 4711, 0, 0, 11, 3, b"forged")):
        for _ in range(100):
            assert "forged" not in guest.server.get(f"{guest.url}/state")["network"]


def test_forged_netlink_error_leaves_no_unfiltered_nic(guest: Guest) -> None:
    assert guest.server.host is not None
    guest.power("start")
    nic = {"type": "nic", "name": "eth1", "nictype": "bridged", "parent": "lxdbr0", "security.mac_filtering": "true"}
    with _forged(guest, struct.pack("=IHHIIi", 20, 2, 0, 255, 0, -1)):  # A truncated error message.
        for _ in range(10):
            with suppress(ApiError):
                guest.add_devices(eth1=nic | {"host_name": "vethforged"})
            guest.server.put(guest.url, guest.server.get(guest.url) | {"devices": {}})
            assert "vethforged" not in run(*guest.server.host.enter, "bridge", "link")
