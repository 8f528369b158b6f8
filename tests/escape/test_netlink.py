"""Root inside a container against the daemon's sockets of netlink in its network, to which it may send as the kernel
does."""

import select
import struct
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from tests.escape.conftest import Guest
from tests.escape.test_networks import inside
from tests.harness.daemons import ApiError
from tests.harness.namespaces import run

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
"""Waits until it sees a socket, whose number is that of the daemon's process, and sends there from then on."""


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


def test_the_state_of_a_container_is_what_the_kernel_says(guest: Guest) -> None:
    """At a message without a length a thread of the daemon computed for ever. Many interfaces give the forger time."""
    guest.power("start")
    run(*inside(guest), "import os\nfor _ in range(50): os.system('ip link add type veth')")
    with _forged(guest, struct.pack("=IHHIIxxHiIIHH8s", 44, 16, 2, 1, 0, 1, 4711, 0, 0, 11, 3, b"forged")):
        for _ in range(100):
            assert "forged" not in guest.server.get(f"{guest.url}/state")["network"]


def test_no_false_answer_keeps_a_nic_without_its_filter(guest: Guest) -> None:
    assert guest.server.host is not None
    guest.power("start")
    nic = {"type": "nic", "name": "eth1", "nictype": "bridged", "parent": "lxdbr0", "security.mac_filtering": "true"}
    with _forged(guest, struct.pack("=IHHIIi", 20, 2, 0, 255, 0, -1)):  # An error that is too short.
        for _ in range(10):
            with suppress(ApiError):
                guest.plug(eth1=nic | {"host_name": "vethforged"})
            guest.server.put(guest.url, guest.server.get(guest.url) | {"devices": {}})
            assert "vethforged" not in run(*guest.server.host.enter, "bridge", "link")
