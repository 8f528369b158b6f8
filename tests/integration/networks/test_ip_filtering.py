"""`security.ipv4_filtering` and `security.ipv6_filtering`, tested with raw frames from a guest."""

import socket
import struct
from collections.abc import Iterator
from contextlib import contextmanager
from ipaddress import ip_address

import pytest

from lxdnode.drivers.linux.netlink import network_namespace
from tests.harness.daemons import ApiError, Daemon, within
from tests.harness.namespaces import run
from tests.harness.servers import host_of

pytestmark = pytest.mark.slow

URL = "/1.0/instances/guest"
MAC, OTHER_MAC = bytes.fromhex("00163e000001"), bytes.fromhex("00163e000002")
IPV4, OTHER_IPV4 = "10.97.0.2", "10.97.0.99"
IPV6, LINK_LOCAL, OTHER_IPV6 = "fd97::216:3eff:fe00:1", "fe80::216:3eff:fe00:1", "fd97::99"
NIC = {"type": "nic", "network": "filtered", "name": "eth0", "hwaddr": MAC.hex(":")}
FILTERS = {"security.ipv4_filtering": "true", "security.ipv6_filtering": "true"}
_ALL_PROTOCOLS = 3


def frame(ethertype: int, payload: bytes, source: bytes = MAC) -> bytes:
    return b"\xff" * 6 + source + struct.pack("!H", ethertype) + payload


def packed(*addresses: str) -> bytes:
    return b"".join(ip_address(address).packed for address in addresses)


def udp(port: int) -> bytes:
    return struct.pack("!4H", 4711, port, 12, 0) + b"test"


def ipv4(source: str, target: str = "255.255.255.255", port: int = 9) -> bytes:
    header = struct.pack("!BBHHHBBH", 0x45, 0, 32, 1, 0, 64, socket.IPPROTO_UDP, 0) + packed(source, target)
    checksum = struct.pack("!H", 0xFFFF - int.from_bytes(header) % 0xFFFF)
    return frame(0x0800, header[:10] + checksum + header[12:] + udp(port))


def arp(address: str, hwaddr: bytes = MAC) -> bytes:
    return frame(0x0806, struct.pack("!HHBBH", 1, 0x0800, 6, 4, 2) + hwaddr + packed(address) + bytes(10))


def ipv6(source: str, payload: bytes, protocol: int = socket.IPPROTO_ICMPV6, target: str = "ff02::1") -> bytes:
    return frame(0x86DD, struct.pack("!IHBB", 6 << 28, len(payload), protocol, 255) + packed(source, target) + payload)


def neighbour(kind: int, target: str, hwaddr: bytes = b"") -> bytes:
    """A neighbour solicitation (135) or advertisement (136), with a link-layer address option if given."""
    return bytes([kind, *bytes(7)]) + packed(target) + (bytes([kind - 134, 1]) + hwaddr if hwaddr else b"")


def tagged(untagged: bytes) -> bytes:
    return untagged[:12] + b"\x81\x00\x00\x00" + untagged[12:]


_ADVERTISEMENT = bytes([134, *bytes(15)])
_OPTIONS_HEADER = bytes([socket.IPPROTO_ICMPV6, 0, 1, 4, 0, 0, 0, 0])
_FRAGMENT_HEADER = bytes([socket.IPPROTO_UDP, 0, 0, 0, 0, 0, 0, 1])
ALLOWED_IPV4 = {"ip": ipv4(IPV4), "arp": arp(IPV4), "dhcp": ipv4("0.0.0.0", port=67)}
SPOOFED_IPV4 = {
    "foreign ip": ipv4(OTHER_IPV4),
    "foreign ip to the dhcp port": ipv4(OTHER_IPV4, port=67),
    "no ip": ipv4("0.0.0.0"),
    "arp for a foreign ip": arp(OTHER_IPV4),
    "arp with a foreign mac": arp(IPV4, OTHER_MAC),
}
ALLOWED_IPV6 = {
    "ip6": ipv6(IPV6, udp(9), socket.IPPROTO_UDP),
    "link-local": ipv6(LINK_LOCAL, udp(9), socket.IPPROTO_UDP),
    "solicitation": ipv6(IPV6, neighbour(135, OTHER_IPV6, MAC)),
    "advertisement": ipv6(IPV6, neighbour(136, IPV6, MAC)),
    "advertisement without option": ipv6(LINK_LOCAL, neighbour(136, LINK_LOCAL)),
    "duplicate detection": ipv6("::", neighbour(135, IPV6)),
    "router solicitation": ipv6("fe80::77", bytes([133, *bytes(7)]), target="ff02::2"),
    "dhcp6": ipv6("fe80::77", udp(547), socket.IPPROTO_UDP, "ff02::1:2"),
}
SPOOFED_IPV6 = {
    "foreign ip6": ipv6(OTHER_IPV6, udp(9), socket.IPPROTO_UDP),
    "foreign link-local": ipv6("fe80::77", udp(9), socket.IPPROTO_UDP),
    "advertisement of a foreign ip6": ipv6(IPV6, neighbour(136, OTHER_IPV6, MAC)),
    "advertisement of a foreign mac": ipv6(IPV6, neighbour(136, IPV6, OTHER_MAC)),
    "solicitation with a foreign mac": ipv6(IPV6, neighbour(135, OTHER_IPV6, OTHER_MAC)),
    "duplicate detection of a foreign ip6": ipv6("::", neighbour(135, OTHER_IPV6)),
    "router advertisement": ipv6(LINK_LOCAL, _ADVERTISEMENT),
    "router advertisement behind options": ipv6(LINK_LOCAL, _OPTIONS_HEADER + _ADVERTISEMENT, socket.IPPROTO_DSTOPTS),
    "fragment": ipv6(LINK_LOCAL, _FRAGMENT_HEADER + udp(13), socket.IPPROTO_FRAGMENT),
    "redirect": ipv6(LINK_LOCAL, bytes([137, *bytes(39)])),
}
SPOOFED_FRAMES = {
    "foreign mac": frame(0x0800, ipv4(IPV4, port=10)[14:], OTHER_MAC),
    "foreign ip in vlan 0": tagged(ipv4(OTHER_IPV4, port=11)),
    "foreign ip6 in two vlans": tagged(tagged(ipv6(OTHER_IPV6, udp(12), socket.IPPROTO_UDP))),
    "other protocol": frame(0x88B5, b"other protocol, other protocol"),
}
FRAMES = ALLOWED_IPV4 | SPOOFED_IPV4 | ALLOWED_IPV6 | SPOOFED_IPV6 | SPOOFED_FRAMES


@pytest.fixture(scope="module")
def network(server: Daemon) -> Daemon:
    """The server with the network `filtered`. Its interface `probe` sees what other containers would."""
    config = {"ipv4.address": "10.97.0.1/24", "ipv6.address": "fd97::1/64"}
    server.post("/1.0/networks", {"name": "filtered", "config": config})
    script = "ip link add probe up type veth peer probe-port && ip link set probe-port up master filtered"
    run(*host_of(server).enter, "sh", "-c", script)
    return server


@pytest.fixture
def guest(network: Daemon, fingerprint: str) -> Iterator[Daemon]:
    """The server, with the stopped container `guest`."""
    network.lxc("init", fingerprint, "guest")
    yield network
    network.lxc("delete", "--force", "guest")
    assert "lxd-node-nic" not in run(*host_of(network).enter, "nft", "list", "tables")


def set_nic(server: Daemon, keys: dict[str, str]) -> None:
    server.patch(URL, {"devices": {"eth0": NIC | keys}})


def raw_socket(namespace: str, interface: str) -> socket.socket:
    with network_namespace(namespace):
        opened = socket.socket(socket.AF_PACKET, socket.SOCK_RAW)
        opened.bind((interface, _ALL_PROTOCOLS))
    return opened


@contextmanager
def capture(server: Daemon) -> Iterator[list[bytes]]:
    """Yield a list that, after the block, contains the frames the bridge forwarded during it."""
    namespace, end = f"/run/netns/{host_of(server).namespace}", frame(0x88B5, b"end of the capture", OTHER_MAC)
    frames: list[bytes] = []
    with raw_socket(namespace, "probe") as probe, raw_socket(namespace, "filtered") as bridge:
        yield frames
        bridge.send(end)
        probe.settimeout(30)
        frames.extend(iter(lambda: probe.recv(2000), end))


def forwarded(server: Daemon, frames: dict[str, bytes] = FRAMES) -> set[str]:
    """Send frames from inside the guest, and return the names of those that reach another port."""
    namespace = f"/proc/{server.get(f'{URL}/state')['pid']}/ns/net"
    with capture(server) as seen, raw_socket(namespace, "eth0") as sender:
        for content in frames.values():
            sender.send(content)
    # The receiving kernel strips an outer VLAN tag, and br_netfilter, where it is loaded, a fragment header.
    if ipv6(LINK_LOCAL, udp(13), socket.IPPROTO_UDP) in seen:
        seen.append(FRAMES["fragment"])
    return {name for name, sent in frames.items() if sent in seen or sent[:12] + sent[16:] in seen}


def wait_for_addresses(server: Daemon, *addresses: str) -> None:
    def has_all() -> bool:
        result = server.get(f"{URL}/state")["network"]["eth0"]["addresses"]
        return set(addresses) <= {one["address"] for one in result}

    within(30, f"the guest has {addresses}", has_all)


@pytest.mark.extension("container_nic_ipfilter")
def test_guest_can_use_only_its_allocated_addresses(guest: Daemon) -> None:
    allowed = set(ALLOWED_IPV4 | ALLOWED_IPV6)
    set_nic(guest, FILTERS)
    guest.lxc("start", "guest")
    wait_for_addresses(guest, IPV4, IPV6)
    guest.lxc("exec", "guest", "--", "ping", "-c1", "10.97.0.1")
    ping6 = ("exec", "guest", "--", "ping", "-c1", "-W1", "fd97::1")
    within(30, "IPv6 works", lambda: guest.lxc(*ping6, check=False).returncode == 0)
    assert forwarded(guest) == allowed

    guest.kill()
    guest.start().wait_ready()
    assert forwarded(guest) == allowed
    run(*host_of(guest).enter, "nft", "flush", "ruleset")
    within(30, "the rules are restored", lambda: forwarded(guest) == allowed)
    guest.lxc("restart", "--force", "guest")
    assert forwarded(guest) == allowed


@pytest.mark.release
def test_filters_change_without_replacing_the_interface(guest: Daemon) -> None:
    set_nic(guest, {})
    guest.lxc("start", "guest")
    assert forwarded(guest) == set(FRAMES)
    leases = "/1.0/networks/filtered/leases"
    (address,) = within(
        30,
        "a DHCP lease",
        lambda: [one["address"] for one in guest.get(leases) if "." in one["address"] and one["hwaddr"]],
    )
    host_name = guest.get(f"{URL}/state")["network"]["eth0"]["host_name"]
    senders = {"leased": ipv4(address), "gateway": ipv4("10.97.0.1")}

    set_nic(guest, {"security.ipv4_filtering": "true"})
    assert forwarded(guest, senders | SPOOFED_IPV6) == {"leased", *SPOOFED_IPV6}
    set_nic(guest, {"security.ipv4_filtering": "true", "ipv4.address": IPV4})
    assert forwarded(guest) == set(ALLOWED_IPV4 | ALLOWED_IPV6 | SPOOFED_IPV6)
    set_nic(guest, FILTERS | {"ipv4.address": "none"})
    assert forwarded(guest) == set(ALLOWED_IPV6)
    set_nic(guest, {"security.ipv6_filtering": "true"})
    assert forwarded(guest) == set(ALLOWED_IPV4 | SPOOFED_IPV4 | ALLOWED_IPV6)
    set_nic(guest, {})
    assert forwarded(guest) == set(FRAMES)
    assert guest.get(f"{URL}/state")["network"]["eth0"]["host_name"] == host_name


def test_filters_apply_before_first_frame_at_start_and_hotplug(guest: Daemon) -> None:
    silent = FILTERS | {"ipv4.address": "none", "ipv6.address": "none"}
    with capture(guest) as seen:
        set_nic(guest, silent)
        guest.lxc("start", "guest")
        assert not forwarded(guest)
        guest.patch(URL, {"devices": {"eth0": {"type": "none"}}})
        set_nic(guest, silent)
        assert not forwarded(guest)
    assert not [content for content in seen if content[6:12] == MAC]


@pytest.mark.release
def test_unmanaged_bridge_needs_static_address(guest: Daemon) -> None:
    run(*host_of(guest).enter, "ip", "link", "add", "unmanaged", "up", "type", "bridge")
    nic = {"type": "nic", "nictype": "bridged", "parent": "unmanaged", "security.ipv4_filtering": "true"}
    with pytest.raises(ApiError, match="^Invalid devices: .*IPv4 filtering requires a manually specified ipv4.address"):
        guest.patch(URL, {"devices": {"eth1": nic}})
    guest.lxc("start", "guest")
    guest.patch(URL, {"devices": {"eth1": nic | {"ipv4.address": "192.0.2.7"}}})
    assert "ip saddr 192.0.2.7 accept" in run(*host_of(guest).enter, "nft", "list", "ruleset", "bridge")
    run(*host_of(guest).enter, "ip", "link", "del", "unmanaged")
