"""Attacks by container root on bridge ports, where frames for 01:80:c2:00:00:0e reach the host directly."""

import socket
import struct
import subprocess
from collections.abc import Iterator
from contextlib import suppress

import pytest

from tests.harness.attacks.forged_frames import (
    BRIDGED_NIC,
    BROADCAST,
    FOREIGN_MAC,
    OWN_MAC,
    PAST_BRIDGE,
    enter_command,
    ethernet_frame,
    firewalled,
    ip_packet,
    received_by_host,
    send_frames,
    service_addresses,
    udp_datagram,
)
from tests.harness.attacks.guest import Guest, inside
from tests.harness.daemons import ApiError, within
from tests.harness.namespaces import run
from tests.harness.workloads.criu_counter import requires_criu

pytestmark = pytest.mark.slow

_STARTS = ("from the start", "after a reboot", pytest.param("after a stateful stop", marks=requires_criu))
_RENAME = """\
import socket, struct
kernel = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW)
kernel.bind((0, 1))
print(flush=True)
while b"eth1" not in kernel.recv(1 << 16):
    pass
kernel.send(struct.pack("=IHH12xi8xHH8s", 44, 19, 1, socket.if_nametoindex("eth1"), 9, 3, b"kept"))
"""
"""Script that renames `eth1` as soon as it appears."""


def _start_again(guest: Guest, moment: str) -> None:
    state = f"{guest.url}/state"
    if moment == "after a reboot":
        before = guest.server.get(state)["pid"]
        guest.run("reboot -n -f")
        within(20, "the container has rebooted", lambda: guest.server.get(state)["pid"] not in (before, 0, -1))
    elif moment == "after a stateful stop":
        for action in ("stop", "start"):
            guest.server.put(state, {"action": action, "stateful": True})


@pytest.mark.parametrize("moment", [*_STARTS, "plugged", "after a limit"])
def test_container_cannot_bypass_bridge_firewall_rules(guest: Guest, moment: str) -> None:
    guest.add_devices(eth0={"type": "none"} if moment in ("plugged", "after a limit") else BRIDGED_NIC)
    guest.power("start")
    guest.add_devices(eth0=BRIDGED_NIC)
    _start_again(guest, moment)
    if moment == "after a limit":
        for limit in ({"limits.ingress": "10Mbit"}, {}):
            guest.add_devices(eth0=BRIDGED_NIC | limit)
    four = udp_datagram(*service_addresses(guest), b"four")
    packets = [four, b"\x81\0\0\0" * 2 + four, udp_datagram("fe80::bad", "ff02::1", b"six")]
    packets.append(udp_datagram("0.0.0.0", "255.255.255.255", b"nobody"))
    assert received_by_host(guest, ethernet_frame(BROADCAST, four)) == ["four"]
    with firewalled(guest):
        assert (
            received_by_host(
                guest, *(ethernet_frame(target, one) for one in packets for target in (BROADCAST, PAST_BRIDGE))
            )
            == []
        )


def test_mac_filter_drops_spoofed_frames(guest: Guest) -> None:
    guest.add_devices(eth0=BRIDGED_NIC | {"security.mac_filtering": "true"})
    guest.power("start")
    own, foreign = (udp_datagram("0.0.0.0", "255.255.255.255", word) for word in (b"own", b"foreign"))
    received = received_by_host(
        guest,
        ethernet_frame(BROADCAST, own),
        ethernet_frame(BROADCAST, foreign, FOREIGN_MAC),
        ethernet_frame(PAST_BRIDGE, foreign, FOREIGN_MAC),
    )
    assert (received, FOREIGN_MAC in run(*enter_command(guest), "bridge", "fdb")) == (["own"], False)


@pytest.mark.parametrize("moment", [*_STARTS, "plugged"])
def test_mac_filter_cannot_be_bypassed_with_ifb(guest: Guest, moment: str) -> None:
    """The kernel's flag that a frame has already passed tc survives the move to the host's namespace."""
    filtered = BRIDGED_NIC | {"security.mac_filtering": "true"}
    guest.add_devices(eth0={"type": "none"} if moment == "plugged" else filtered)
    guest.power("start")
    guest.add_devices(eth0=filtered)
    _start_again(guest, moment)
    python = inside(guest)
    enter = python[: python.index("/usr/bin/python3")]
    created = subprocess.run([*enter, "ip", "link", "add", "i0", "up", "type", "ifb"], capture_output=True, text=True)
    if "Unknown device type" in created.stderr:
        pytest.skip("this kernel has no ifb")
    created.check_returncode()
    chain = 'chain out { type filter hook egress device "eth0" priority 0; meta mark 0 meta mark set 1 fwd to "i0"; }'
    run(*enter, "nft", f"table netdev own {{ {chain}; }}")
    own, past = (udp_datagram("0.0.0.0", "255.255.255.255", word) for word in (b"own", b"past"))
    targets = [PAST_BRIDGE[:5] + bytes([last]) for last in range(16)]
    received = received_by_host(
        guest,
        ethernet_frame(BROADCAST, own),
        *(ethernet_frame(one, past, mac) for one in targets for mac in (OWN_MAC, FOREIGN_MAC)),
    )
    assert (received, FOREIGN_MAC in run(*enter_command(guest), "bridge", "fdb")) == (["own"], False)


@pytest.fixture
def tunnel(guest: Guest) -> Iterator[None]:
    """A second network with a VXLAN tunnel. The container is not attached to it."""
    keys = {"protocol": "vxlan", "local": "192.0.2.1", "remote": "192.0.2.2", "id": "7", "port": "8472"}
    config = {"ipv4.address": "none", "ipv6.address": "none"} | {f"tunnel.t.{key}": one for key, one in keys.items()}
    guest.server.post("/1.0/networks", {"name": "far", "config": config})
    yield
    guest.server.lxc("network", "delete", "far")


@pytest.mark.release
@pytest.mark.usefixtures("tunnel")
def test_host_ignores_router_advertisement_sent_through_tunnel(guest: Guest) -> None:
    guest.add_devices(eth0=BRIDGED_NIC)
    guest.power("start")
    advertisement = ip_packet(
        "fe80::bad", "ff02::1", socket.IPPROTO_ICMPV6, bytes([134, 0, 0, 0, 64, 8, 7, 8, *bytes(8)])
    )
    wrapped = struct.pack("!II", 8 << 24, 7 << 8) + ethernet_frame(PAST_BRIDGE, advertisement, FOREIGN_MAC)
    send_frames(guest, ethernet_frame(BROADCAST, udp_datagram(*service_addresses(guest), wrapped, 8472)))
    assert run(*enter_command(guest), "ip", "-6", "route", "show", "default") == ""


@pytest.mark.release
def test_failed_hotplug_leaves_no_unfiltered_nic(guest: Guest) -> None:
    guest.power("start")
    before = run(*enter_command(guest), "bridge", "link").count("\n")
    with subprocess.Popen([*inside(guest), _RENAME], stdout=subprocess.PIPE) as thief:
        assert thief.stdout is not None
        thief.stdout.readline()
        with suppress(ApiError):  # The attacker almost always wins the race.
            guest.add_devices(eth1=BRIDGED_NIC | {"name": "eth1", "security.mac_filtering": "true"})
        thief.kill()
    assert run(*enter_command(guest), "bridge", "link").count("\n") <= before + len(
        guest.server.get(guest.url)["devices"]
    )
