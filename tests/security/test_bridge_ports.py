"""Attacks by container root on bridge ports, where frames for 01:80:c2:00:00:0e reach the host directly."""

import ipaddress
import socket
import struct
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import pytest

from tests.harness.daemons import ApiError, within
from tests.harness.namespaces import run
from tests.harness.workloads.criu_counter import requires_criu
from tests.security.conftest import Guest
from tests.security.test_host_routing import inside

_PAST, _ALL = bytes.fromhex("0180c200000e"), b"\xff" * 6
_OWN, _FOREIGN = "00:16:3e:00:00:01", "02:00:00:00:0b:ad"
_NIC = {"type": "nic", "name": "eth0", "nictype": "bridged", "parent": "lxdbr0", "hwaddr": _OWN}
_STARTS = ("from the start", "after a reboot", pytest.param("after a stateful stop", marks=requires_criu))
_LISTEN = """\
import select, socket, sys
listener = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
listener.bind(("::", 4711))
print(flush=True)
sys.stdin.read()
while select.select([listener], [], [], 0.3)[0]:
    print(listener.recv(99).decode())
"""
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


def _checksum(data: bytes) -> bytes:
    return struct.pack("!H", 0xFFFF - int.from_bytes(data + bytes(len(data) % 2)) % 0xFFFF)


def _packet(source: str, target: str, kind: int, what: bytes) -> bytes:
    """Return an IP packet preceded by its EtherType. `what` is UDP or ICMPv6; its checksum is filled in."""
    ends = ipaddress.ip_address(source).packed + ipaddress.ip_address(target).packed
    at = 6 if kind == socket.IPPROTO_UDP else 2
    what = what[:at] + _checksum(ends + struct.pack("!HH", kind, len(what)) + what) + what[at + 2 :]
    if ":" in source:
        return struct.pack("!HIHBB", 0x86DD, 6 << 28, len(what), kind, 255) + ends + what
    head = struct.pack("!BBHHHBB", 69, 0, 20 + len(what), 1, 0, 64, kind)
    return b"\x08\x00" + head + _checksum(head + ends) + ends + what


def _datagram(source: str, target: str, what: bytes, port: int = 4711) -> bytes:
    return _packet(source, target, socket.IPPROTO_UDP, struct.pack("!4H", 4711, port, 8 + len(what), 0) + what)


def _frame(target: bytes, packet: bytes, source: str = _OWN) -> bytes:
    return target + bytes.fromhex(source.replace(":", "")) + packet


def _send(guest: Guest, *frames: bytes) -> None:
    script = f"import socket\nfor one in {frames}: socket.socket(17, socket.SOCK_RAW).sendto(one, ('eth0', 0))"
    run(*inside(guest), script)


def _enter(guest: Guest) -> list[str]:
    assert guest.server.host is not None
    return guest.server.host.enter


def _addresses(guest: Guest) -> tuple[str, str]:
    """Return an address in the container's network and the host's address in that network."""
    bridge = ipaddress.ip_interface(guest.server.get("/1.0/networks/lxdbr0")["config"]["ipv4.address"])
    return str(bridge.ip + 7), str(bridge.ip)


def _received_by_host(guest: Guest, *frames: bytes) -> list[str]:
    """Send frames from the container and return the payloads that a host service receives."""
    command = [*_enter(guest), "/usr/bin/python3", "-c", _LISTEN]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as service:
        assert service.stdout is not None
        service.stdout.readline()
        _send(guest, *frames)
        return service.communicate()[0].split()


@contextmanager
def _firewalled(guest: Guest) -> Iterator[None]:
    """Add a firewall rule that keeps containers from reaching the service."""
    chain = 'chain input { type filter hook input priority 0; iifname "lxdbr0" udp dport 4711 drop; }'
    run(*_enter(guest), "nft", f"table inet own {{ {chain}; }}")
    try:
        yield
    finally:
        run(*_enter(guest), "nft", "delete table inet own")


def _start_again(guest: Guest, moment: str) -> None:
    state = f"{guest.url}/state"
    if moment == "after a reboot":
        before = guest.server.get(state)["pid"]
        guest.run("reboot -n -f")
        within(20, "it runs again", lambda: guest.server.get(state)["pid"] not in (before, 0, -1))
    elif moment == "after a stateful stop":
        for action in ("stop", "start"):
            guest.server.put(state, {"action": action, "stateful": True})


@pytest.mark.parametrize("moment", [*_STARTS, "plugged", "after a limit"])
def test_container_cannot_bypass_bridge_firewall_rules(guest: Guest, moment: str) -> None:
    guest.add_devices(eth0={"type": "none"} if moment in ("plugged", "after a limit") else _NIC)
    guest.power("start")
    guest.add_devices(eth0=_NIC)
    _start_again(guest, moment)
    if moment == "after a limit":
        for limit in ({"limits.ingress": "10Mbit"}, {}):
            guest.add_devices(eth0=_NIC | limit)
    four = _datagram(*_addresses(guest), b"four")
    packets = [four, b"\x81\0\0\0" * 2 + four, _datagram("fe80::bad", "ff02::1", b"six")]
    packets.append(_datagram("0.0.0.0", "255.255.255.255", b"nobody"))
    assert _received_by_host(guest, _frame(_ALL, four)) == ["four"]
    with _firewalled(guest):
        assert _received_by_host(guest, *(_frame(target, one) for one in packets for target in (_ALL, _PAST))) == []


def test_mac_filter_drops_spoofed_frames(guest: Guest) -> None:
    guest.add_devices(eth0=_NIC | {"security.mac_filtering": "true"})
    guest.power("start")
    own, foreign = (_datagram("0.0.0.0", "255.255.255.255", word) for word in (b"own", b"foreign"))
    heard = _received_by_host(
        guest, _frame(_ALL, own), _frame(_ALL, foreign, _FOREIGN), _frame(_PAST, foreign, _FOREIGN)
    )
    assert (heard, _FOREIGN in run(*_enter(guest), "bridge", "fdb")) == (["own"], False)


@pytest.mark.parametrize("moment", [*_STARTS, "plugged"])
def test_mac_filter_cannot_be_bypassed_with_ifb(guest: Guest, moment: str) -> None:
    """The kernel's flag that a frame has already passed tc survives the move to the host's namespace."""
    filtered = _NIC | {"security.mac_filtering": "true"}
    guest.add_devices(eth0={"type": "none"} if moment == "plugged" else filtered)
    guest.power("start")
    guest.add_devices(eth0=filtered)
    _start_again(guest, moment)
    python = inside(guest)
    enter = python[: python.index("/usr/bin/python3")]
    made = subprocess.run([*enter, "ip", "link", "add", "i0", "up", "type", "ifb"], capture_output=True, text=True)
    if "Unknown device type" in made.stderr:
        pytest.skip("this kernel has no ifb")
    made.check_returncode()
    chain = 'chain out { type filter hook egress device "eth0" priority 0; meta mark 0 meta mark set 1 fwd to "i0"; }'
    run(*enter, "nft", f"table netdev own {{ {chain}; }}")
    own, past = (_datagram("0.0.0.0", "255.255.255.255", word) for word in (b"own", b"past"))
    targets = [_PAST[:5] + bytes([last]) for last in range(16)]
    heard = _received_by_host(
        guest, _frame(_ALL, own), *(_frame(one, past, mac) for one in targets for mac in (_OWN, _FOREIGN))
    )
    assert (heard, _FOREIGN in run(*_enter(guest), "bridge", "fdb")) == (["own"], False)


@pytest.fixture
def tunnel(guest: Guest) -> Iterator[None]:
    """A second network with a VXLAN tunnel. The container is not attached to it."""
    keys = {"protocol": "vxlan", "local": "192.0.2.1", "remote": "192.0.2.2", "id": "7", "port": "8472"}
    config = {"ipv4.address": "none", "ipv6.address": "none"} | {f"tunnel.t.{key}": one for key, one in keys.items()}
    guest.server.post("/1.0/networks", {"name": "far", "config": config})
    yield
    guest.server.lxc("network", "delete", "far")


@pytest.mark.usefixtures("tunnel")
def test_host_ignores_router_advertisement_sent_through_tunnel(guest: Guest) -> None:
    guest.add_devices(eth0=_NIC)
    guest.power("start")
    advertisement = _packet(
        "fe80::bad", "ff02::1", socket.IPPROTO_ICMPV6, bytes([134, 0, 0, 0, 64, 8, 7, 8, *bytes(8)])
    )
    wrapped = struct.pack("!II", 8 << 24, 7 << 8) + _frame(_PAST, advertisement, _FOREIGN)
    _send(guest, _frame(_ALL, _datagram(*_addresses(guest), wrapped, 8472)))
    assert run(*_enter(guest), "ip", "-6", "route", "show", "default") == ""


def test_failed_hotplug_leaves_no_unfiltered_nic(guest: Guest) -> None:
    guest.power("start")
    before = run(*_enter(guest), "bridge", "link").count("\n")
    with subprocess.Popen([*inside(guest), _RENAME], stdout=subprocess.PIPE) as thief:
        assert thief.stdout is not None
        thief.stdout.readline()
        with suppress(ApiError):  # The attacker almost always wins the race.
            guest.add_devices(eth1=_NIC | {"name": "eth1", "security.mac_filtering": "true"})
        thief.kill()
    assert run(*_enter(guest), "bridge", "link").count("\n") <= before + len(guest.server.get(guest.url)["devices"])
