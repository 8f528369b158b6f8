"""Send forged Ethernet frames from a container to the host."""

import ipaddress
import socket
import struct
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

from tests.harness.attacks.guest import Guest, inside
from tests.harness.namespaces import run

PAST_BRIDGE, BROADCAST = bytes.fromhex("0180c200000e"), b"\xff" * 6
OWN_MAC, FOREIGN_MAC = "00:16:3e:00:00:01", "02:00:00:00:0b:ad"
BRIDGED_NIC = {"type": "nic", "name": "eth0", "nictype": "bridged", "parent": "lxdbr0", "hwaddr": OWN_MAC}
LISTENER_SCRIPT = """\
import select, socket, sys
listener = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
listener.bind(("::", 4711))
print(flush=True)
sys.stdin.read()
while select.select([listener], [], [], 0.3)[0]:
    print(listener.recv(99).decode())
"""


def internet_checksum(data: bytes) -> bytes:
    return struct.pack("!H", 0xFFFF - int.from_bytes(data + bytes(len(data) % 2)) % 0xFFFF)


def ip_packet(source: str, target: str, kind: int, what: bytes) -> bytes:
    """Return an IP packet preceded by its EtherType. `what` is UDP or ICMPv6; its checksum is filled in."""
    ends = ipaddress.ip_address(source).packed + ipaddress.ip_address(target).packed
    at = 6 if kind == socket.IPPROTO_UDP else 2
    what = what[:at] + internet_checksum(ends + struct.pack("!HH", kind, len(what)) + what) + what[at + 2 :]
    if ":" in source:
        return struct.pack("!HIHBB", 0x86DD, 6 << 28, len(what), kind, 255) + ends + what
    head = struct.pack("!BBHHHBB", 69, 0, 20 + len(what), 1, 0, 64, kind)
    return b"\x08\x00" + head + internet_checksum(head + ends) + ends + what


def udp_datagram(source: str, target: str, what: bytes, port: int = 4711) -> bytes:
    return ip_packet(source, target, socket.IPPROTO_UDP, struct.pack("!4H", 4711, port, 8 + len(what), 0) + what)


def ethernet_frame(target: bytes, packet: bytes, source: str = OWN_MAC) -> bytes:
    return target + bytes.fromhex(source.replace(":", "")) + packet


def send_frames(guest: Guest, *frames: bytes) -> None:
    script = f"import socket\nfor one in {frames}: socket.socket(17, socket.SOCK_RAW).sendto(one, ('eth0', 0))"
    run(*inside(guest), script)


def enter_command(guest: Guest) -> list[str]:
    assert guest.server.host is not None
    return guest.server.host.enter


def service_addresses(guest: Guest) -> tuple[str, str]:
    """Return an address in the container's network and the host's address in that network."""
    bridge = ipaddress.ip_interface(guest.server.get("/1.0/networks/lxdbr0")["config"]["ipv4.address"])
    return str(bridge.ip + 7), str(bridge.ip)


def received_by_host(guest: Guest, *frames: bytes) -> list[str]:
    """Send frames from the container and return the payloads that a host service receives."""
    command = [*enter_command(guest), "/usr/bin/python3", "-c", LISTENER_SCRIPT]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as service:
        assert service.stdout is not None
        service.stdout.readline()
        send_frames(guest, *frames)
        return service.communicate()[0].split()


@contextmanager
def firewalled(guest: Guest) -> Iterator[None]:
    """Add a firewall rule that keeps containers from reaching the service."""
    chain = 'chain input { type filter hook input priority 0; iifname "lxdbr0" udp dport 4711 drop; }'
    run(*enter_command(guest), "nft", f"table inet own {{ {chain}; }}")
    try:
        yield
    finally:
        run(*enter_command(guest), "nft", "delete table inet own")
