"""Container root tries to keep receiving traffic through a NAT proxy device that has been removed."""

import sys
import time
from collections.abc import Iterator

import pytest

from tests.harness.attacks.guest import Guest
from tests.harness.daemons import scaled_timeout, within
from tests.harness.namespaces import run

pytestmark = pytest.mark.release

_SEND = """
import socket, sys
host, first, last = sys.argv[1], int(sys.argv[2]), int(sys.argv[-1])
with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_DGRAM) as sender:
    sender.bind(("", 40000))
    for port in range(first, last + 1):
        sender.sendto(b"marker", (host, port))
"""


@pytest.fixture
def networked(guest: Guest) -> Iterator[Guest]:
    """A running container in its own network, with IPv4 and IPv6 addresses that end in 9."""
    guest.server.lxc("network", "create", "flows", "ipv4.address=10.244.44.1/24", "ipv6.address=fd42:44::1/64")
    guest.server.lxc("network", "set", "flows", "ipv6.dhcp.stateful=true")
    addresses = {"ipv4.address": "10.244.44.9", "ipv6.address": "fd42:44::9"}
    guest.add_devices(eth0={"type": "nic", "nictype": "bridged", "parent": "flows", "name": "eth0", **addresses})
    guest.ignore_dhcp()
    guest.power("start")
    guest.run("echo 0 >/proc/sys/net/ipv6/conf/eth0/accept_dad; ip link set eth0 up")
    guest.run("ip address add 10.244.44.9/24 dev eth0; ip address add fd42:44::9/64 dev eth0")
    yield guest
    guest.server.lxc("delete", "--force", guest.name)
    guest.server.lxc("network", "delete", "flows")


def on_host(guest: Guest, *command: str) -> str:
    assert guest.server.process is not None
    return run("nsenter", f"--target={guest.server.process.pid}", "--net", *command)


def arrives(guest: Guest, host: str, port: int) -> bool:
    """Return whether a datagram from a fixed source port reaches the container, where nothing listens."""
    count = "grep Udp6NoPorts /proc/net/snmp6; grep ^Udp: /proc/net/snmp | cut -d ' ' -f 3"
    before = guest.run(count)
    on_host(guest, sys.executable, "-c", _SEND, host, str(port))
    return guest.run(count) != before


@pytest.mark.parametrize(
    ("listen", "host", "target"),
    [("10.244.44.1", "10.244.44.1", "10.244.44.9"), ("[::]", "fd42:44::1", "[fd42:44::9]")],
)
def test_proxy_removal_deletes_only_its_conntrack_entries(
    networked: Guest, listen: str, host: str, target: str
) -> None:
    nat = {"type": "proxy", "bind": "host", "nat": "true", "connect": f"udp:{target}:53"}
    networked.add_devices(
        goes={**nat, "listen": f"udp:{listen}:5000-5999"}, stays={**nat, "listen": f"udp:{listen}:6000"}
    )
    within(10, "the proxy forwards traffic", lambda: arrives(networked, host, 6000))
    assert arrives(networked, host, 5044)
    networked.server.lxc("config", "device", "remove", networked.name, "goes")
    assert "dport=6000" in on_host(networked, "conntrack", "--dump", "--dst-nat")
    assert not arrives(networked, host, 5044)


def test_many_conntrack_entries_do_not_delay_stop(networked: Guest) -> None:
    """Container root can create the entries through the host's address. Daemon startup does the same cleanup."""
    ports = {"listen": "udp:10.244.44.1:7000-8999", "connect": "udp:10.244.44.9:7000-8999"}
    networked.add_devices(wide={"type": "proxy", "bind": "host", "nat": "true", **ports})
    within(10, "the proxy forwards traffic", lambda: arrives(networked, "10.244.44.1", 7000))
    on_host(networked, sys.executable, "-c", _SEND, "10.244.44.1", "7000", "8999")
    assert on_host(networked, "conntrack", "--dump", "--dst-nat").count("sport=40000") >= 2000
    started = time.monotonic()
    networked.power("stop")
    assert time.monotonic() - started < scaled_timeout(5)
    assert "sport=40000" not in on_host(networked, "conntrack", "--dump", "--dst-nat")


def test_truncated_state_file_does_not_block_proxy_removal(networked: Guest) -> None:
    """If container root fills the disk, only the first blocks of a large state file are written."""
    ports = {"listen": "udp:10.244.44.1:7000-8999", "connect": "udp:10.244.44.9:7000-8999"}
    networked.add_devices(wide={"type": "proxy", "bind": "host", "nat": "true", **ports})
    note = networked.server.directory / "devices" / networked.name / "flows.wide.nat"
    note.write_bytes(note.read_bytes()[:4096])
    networked.server.lxc("config", "device", "remove", networked.name, "wide")
    assert not note.exists()
