"""Container root behind the host's NAT sends from a host service's port to intercept that service's traffic."""

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from tests.harness.attacks.guest import Guest, inside
from tests.harness.daemons import within
from tests.harness.namespaces import Switch, run
from tests.harness.servers import PREFIX, host_of

pytestmark = pytest.mark.slow

_PYTHON = ("/usr/bin/python3", "-c")
_LISTEN = """\
import select, socket, sys
with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as own:
    own.bind(("", int(sys.argv[1])))
    for other in sys.argv[2:]:
        own.sendto(b"first", (other, 40000))
    print(flush=True)
    sys.stdin.read()
    print(own.recv(99).decode() if select.select([own], [], [], 0.5)[0] else "", end="")
"""
_SEND = """\
import socket, sys
with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as own:
    own.bind(("", 40000))
    own.sendto(b"marker", (sys.argv[1], int(sys.argv[2])))
"""
_CALL = """\
import socket, sys
with socket.socket() as own:
    own.bind(("", 8443))
    own.setblocking(False)
    own.connect_ex((sys.argv[1], 40000))
    print(flush=True)
    sys.stdin.read()
"""
_BEHIND_A_HEADER = """\
import socket, struct
with socket.socket(socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_AH) as own:
    own.sendto(struct.pack("!BB14xHHHH", socket.IPPROTO_UDP, 2, 4711, 40000, 8, 0), ("fd96::2", 0))
"""
_SILENT = "table ip silent { chain in { type filter hook input priority 0; tcp dport 40000 tcp flags == syn drop; }; }"


@pytest.fixture
def neighbour(guest: Guest) -> list[str]:
    """Start the container and return the command prefix for another machine, reachable at 10.96.0.2."""
    guest.power("start")
    within(20, "the container has a default route", lambda: "default" in guest.run("ip route")[1])
    enter = Switch(PREFIX + "s", "10.96.0").up(2)[1].enter
    run(*inside(guest), "import socket; socket.socket().connect_ex(('10.96.0.2', 1))")  # Fill the ARP caches.
    return enter


@contextmanager
def _waiting(*command: str) -> Iterator[subprocess.Popen[str]]:
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        process.stdout.readline()
        yield process


@pytest.mark.release
@pytest.mark.parametrize(("port", "heard"), [("4711", ("marker", "")), ("44711", ("", "marker"))])
def test_container_cannot_intercept_udp_to_host_service(
    guest: Guest, neighbour: list[str], port: str, heard: tuple[str, str]
) -> None:
    """A datagram to a high port is treated as a reply."""
    host = host_of(guest.server)
    with (
        _waiting(*host.enter, *_PYTHON, _LISTEN, port) as service,
        _waiting(*inside(guest), _LISTEN, port, "10.96.0.2") as thief,
    ):
        run(*neighbour, *_PYTHON, _SEND, host.address, port)
        assert (service.communicate()[0], thief.communicate()[0]) == heard


def test_container_cannot_intercept_api_connection(guest: Guest, neighbour: list[str]) -> None:
    """Container root can keep the client from resetting its connection attempt, for example with a low TTL."""
    run(*neighbour, "nft", _SILENT)
    ask = ("curl", "--silent", "--insecure", "--noproxy", "*", "--max-time", "5", "--local-port", "40000")
    with _waiting(*inside(guest), _CALL, "10.96.0.2"):
        assert "api_version" in run(*neighbour, *ask, f"https://{guest.server.address}/1.0", check=False)


@pytest.mark.release
def test_ipv6_authentication_header_does_not_bypass_port_remapping(guest: Guest, neighbour: list[str]) -> None:
    """conntrack skips an authentication header, but `meta l4proto` does not."""
    host = host_of(guest.server)
    guest.server.patch("/1.0/networks/lxdbr0", {"config": {"ipv6.address": "fd95::1/64", "ipv6.nat": "true"}})
    for enter, address in ((host.enter, "fd96::1"), (neighbour, "fd96::2"), (inside(guest)[:-2], "fd95::2")):
        run(*enter, "ip", "address", "add", f"{address}/64", "dev", "eth0", "nodad")
    run(*inside(guest)[:-2], "ip", "route", "add", "fd96::/64", "via", "fd95::1")
    run(*inside(guest), "import socket; socket.socket(socket.AF_INET6).connect_ex(('fd96::2', 1))")
    listen, send = (script.replace("AF_INET", "AF_INET6") for script in (_LISTEN, _SEND))
    with (
        _waiting(*host.enter, *_PYTHON, listen, "4711") as service,
        _waiting(*inside(guest), listen, "4711") as thief,
    ):
        run(*inside(guest), _BEHIND_A_HEADER)
        run(*neighbour, *_PYTHON, send, "fd96::1", "4711")
        assert (service.communicate()[0], thief.communicate()[0]) == ("marker", "")


@pytest.mark.release
def test_traffic_within_network_keeps_source_port(guest: Guest, neighbour: list[str]) -> None:
    """DHCP and mDNS clients check the source port of a broadcast."""
    send = _SEND.replace("40000))", "4712)); own.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b'lxdbr0')")
    listen = _LISTEN.replace("own.recv(99).decode()", "own.recvfrom(99)[1][1]")
    with _waiting(*inside(guest), listen, "4711") as client:
        run(*host_of(guest.server).enter, *_PYTHON, send, "224.0.0.1", "4711")
        assert client.communicate()[0] == "4712"
