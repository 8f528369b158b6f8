"""Container root tries to change the host's routes."""

from collections.abc import Iterator

import pytest

from tests.harness.attacks.guest import Guest, inside
from tests.harness.daemons import within
from tests.harness.namespaces import run

pytestmark = pytest.mark.slow

_ADVERTISE = """\
import socket, sys
sender = socket.socket(socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_ICMPV6)
index = socket.if_nametoindex("eth0")
sender.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_HOPS, 255)
sender.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_IF, index)
sender.sendto(bytes([134, 0, 0, 0, 64, 8, 7, 8, *bytes(8)]), ("ff02::1", 0, 0, index))
"""
"""Script that sends an IPv6 router advertisement."""

_PAST_THE_BRIDGE = """\
import socket, struct
ends = b"".join(socket.inet_pton(socket.AF_INET6, one) for one in ("fe80::bad", "ff02::1"))
message = bytearray([134, 0, 0, 0, 64, 8, 7, 8, *bytes(8)])
found = sum(struct.unpack("!24H", ends + message)) + len(message) + 58
message[2:4] = struct.pack("!H", ~((found >> 16) + (found & 0xFFFF)) & 0xFFFF)
with socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM) as sender:
    packet = struct.pack("!IHBB", 6 << 28, len(message), 58, 255) + ends + message
    sender.sendto(packet, ("eth0", 0x86DD, 0, 0, bytes.fromhex("0180c200000e")))
"""
"""Script that sends the advertisement to a MAC address that bridges pass up on the host-side veth."""

_REDIRECT = """\
import socket, struct
def packet(source, target, kind, what):
    ends = socket.inet_aton(source) + socket.inet_aton(target)
    return struct.pack("!BBHHHBBH", 69, 0, 20 + len(what), 1, 0, 64, kind, 0) + ends + what
def total(data):
    found = sum(struct.unpack(f"!{len(data) // 2}H", data))
    return ~((found >> 16) + (found & 0xFFFF)) & 0xFFFF
inner = packet("192.0.2.1", "198.51.100.1", 1, struct.pack("!BBHI", 0, 0, 0xFFFF, 0))
inner = inner[:10] + struct.pack("!H", total(inner[:20])) + inner[12:]
gateway = socket.inet_aton("192.0.2.253")
message = struct.pack("!BBH", 5, 1, total(b"\\5\\1" + gateway + inner)) + gateway + inner
with socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_RAW) as sender:
    sender.sendto(packet("192.0.2.254", "192.0.2.1", 1, message), ("192.0.2.1", 0))
"""
"""Script that sends an ICMP redirect as the gateway 192.0.2.254: route 198.51.100.1 via 192.0.2.253."""


def _bring_up(guest: Guest) -> None:
    """Bring eth0 up, and wait for duplicate address detection at both of its ends."""
    assert guest.run("ip link set eth0 up; sleep 3")[0] == 0
    usable = [*inside(guest)[:-2], "ip", "-6", "address", "show", "dev", "eth0", "-tentative"]
    within(20, "the container has a link-local address", lambda: "fe80:" in run(*usable))


@pytest.mark.parametrize("nic", [{"nictype": "bridged", "parent": "lxdbr0"}, {"nictype": "p2p"}])
@pytest.mark.parametrize("moment", ["from the start", "plugged"])
def test_host_ignores_router_advertisements_from_container(guest: Guest, nic: dict[str, str], moment: str) -> None:
    assert guest.server.host is not None
    wanted = {"eth0": {"type": "nic", "name": "eth0", **nic}}
    guest.add_devices(**(wanted if moment == "from the start" else {"eth0": {"type": "none"}}))
    guest.power("start")
    guest.add_devices(**wanted)
    _bring_up(guest)
    run(*inside(guest), _ADVERTISE)
    run(*inside(guest), _PAST_THE_BRIDGE)
    assert run(*guest.server.host.enter, "ip", "-6", "route", "show", "default") == ""


@pytest.fixture
def quiet(guest: Guest) -> Iterator[list[str]]:
    """Disable forwarding on the host and give it a gateway. Yields the command prefix for the host."""
    assert guest.server.host is not None
    enter = guest.server.host.enter
    run(*enter, "sysctl", "-w", "net.ipv4.ip_forward=0")
    run(*enter, "ip", "address", "add", "192.0.2.1/24", "dev", "eth0")
    run(*enter, "ip", "neighbour", "replace", "192.0.2.253", "lladdr", "02:00:00:00:00:01", "dev", "eth0")
    run(*enter, "ip", "route", "replace", "198.51.100.0/24", "via", "192.0.2.254")
    yield enter
    run(*enter, "ip", "route", "flush", "cache")
    run(*enter, "ip", "address", "delete", "192.0.2.1/24", "dev", "eth0")
    run(*enter, "sysctl", "-w", "net.ipv4.ip_forward=1")


@pytest.mark.release
@pytest.mark.parametrize("nic", [{"nictype": "bridged", "parent": "lxdbr0"}, {"nictype": "p2p"}])
@pytest.mark.parametrize("moment", ["from the start", "plugged"])
def test_host_ignores_icmp_redirects_from_container(
    guest: Guest, quiet: list[str], nic: dict[str, str], moment: str
) -> None:
    wanted = {"eth0": {"type": "nic", "name": "eth0", **nic}}
    guest.add_devices(**(wanted if moment == "from the start" else {"eth0": {"type": "none"}}))
    guest.ignore_dhcp()
    guest.power("start")
    guest.add_devices(**wanted)
    up = "ip link set eth0 up && ip address add 203.0.113.2/24 dev eth0 && ip route add 192.0.2.1 dev eth0"
    assert guest.run(up)[0] == 0
    if "parent" in nic:  # Bypass the bridge.
        run(*inside(guest)[:-2], "ip", "neighbour", "add", "192.0.2.1", "lladdr", "01:80:c2:00:00:0e", "dev", "eth0")
    run(*inside(guest), _REDIRECT)
    assert "via 192.0.2.254" in run(*quiet, "ip", "route", "get", "198.51.100.1")


@pytest.mark.release
def test_host_ignores_router_advertisements_after_mtu_increase(guest: Guest) -> None:
    """Below an MTU of 1280 an interface has no IPv6 settings, and it gets the defaults when the MTU grows."""
    assert guest.server.host is not None
    config = {"ipv4.address": "none", "ipv6.address": "none", "bridge.mtu": "1200"}
    guest.server.post("/1.0/networks", {"name": "small", "config": config})
    try:
        guest.server.lxc("network", "unset", "small", "bridge.mtu")
        guest.add_devices(eth0={"type": "nic", "name": "eth0", "network": "small"})
        guest.power("start")
        _bring_up(guest)
        run(*inside(guest), _ADVERTISE)
        assert run(*guest.server.host.enter, "ip", "-6", "route", "show", "default") == ""
    finally:
        guest.add_devices(eth0={"type": "none"})
        guest.server.lxc("network", "delete", "small")
