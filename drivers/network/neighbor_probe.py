"""Find out with ARP and NDP whether other hosts on a link use given IP addresses, and advertise addresses."""

import select
import socket
import struct
import time
from collections.abc import Collection, Mapping
from contextlib import ExitStack, suppress
from functools import partial
from ipaddress import ip_address

from lxdnode.drivers.linux import netlink

_TIMEOUT = 0.1
"""Seconds to wait for a reply, as in LXD."""
_ETH_P_ARP = 0x0806
_ARP_REQUEST = struct.pack("!HHBBH", 1, 0x0800, 6, 4, 1)
_SOLICITATION, _ADVERTISEMENT = 135, 136
_SOLICITED_NODES = ip_address("ff02::1:ff00:0").packed[:13]
_SOURCE_HWADDR_OPTION = b"\x01\x01"
_TARGET_HWADDR_OPTION = b"\x02\x01"
_OVERRIDE = 0x20


def advertise(interface: str, hwaddrs: Mapping[str, str]) -> None:
    """Make the neighbours on an interface update their entries, given MAC addresses by IP address. Raises OSError."""
    owners = {ip_address(address).packed: bytes.fromhex(hwaddr.replace(":", "")) for address, hwaddr in hwaddrs.items()}
    if targets := [target for target in owners if len(target) == 4]:
        with socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as sock:
            for target in targets:
                request = _ARP_REQUEST + owners[target] + target + bytes(6) + target
                sock.sendto(request, (interface, _ETH_P_ARP, 0, 0, b"\xff" * 6))
    for target in (target for target in owners if len(target) == 16):
        with socket.socket(socket.AF_INET6, socket.SOCK_RAW | socket.SOCK_NONBLOCK, socket.IPPROTO_ICMPV6) as sock:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_HOPS, 255)
            header = struct.pack("!B3xB3x", _ADVERTISEMENT, _OVERRIDE)
            message = header + target + _TARGET_HWADDR_OPTION + owners[target]
            sock.sendto(message, ("ff02::1", 0, 0, socket.if_nametoindex(interface)))


def find_used(interface: str, addresses: Collection[str]) -> str | None:
    """Return one of the addresses for which a neighbour on a host interface answers, or None. Blocks.

    An address that cannot be probed, for example because the interface is down, counts as unused.
    """
    if not addresses:
        return None
    link = netlink.host_interfaces()[interface]
    own = [ip_address(address.address).packed for address in link.addresses if address.family == "inet"]
    # Hosts answer a probe from 0.0.0.0 whatever their routes are, but ARP proxies answer only a real sender.
    return _ask(interface, link.hwaddr, [bytes(4), *own[:1]], addresses, _TIMEOUT)


def answers(interface: str, hwaddr: str, sender: bytes, address: str, seconds: float) -> bool:
    """Return whether a neighbour answers one of two requests for its address within a time. Blocks.

    Args:
        hwaddr: The MAC address of the interface.
        sender: Its packed IPv4 address. A neighbour that is booting would take 0.0.0.0 for a conflict (RFC 5227).
    """
    return any(_ask(interface, hwaddr, [sender], [address], seconds / 2) for _ in range(2))


def _ask(interface: str, hwaddr: str, senders: list[bytes], addresses: Collection[str], seconds: float) -> str | None:
    wanted = {ip_address(address).packed: address for address in addresses}
    own = bytes.fromhex(hwaddr.replace(":", ""))
    with ExitStack() as stack:
        poller, sockets = select.poll(), {}
        for size, send in ((4, partial(_send_arp_requests, senders)), (16, _send_solicitations)):
            if targets := [packed for packed in wanted if len(packed) == size]:
                with suppress(OSError):
                    sock = send(stack, interface, own, targets)
                    poller.register(sock, select.POLLIN)
                    sockets[sock.fileno()] = sock
        deadline = time.monotonic() + seconds
        while sockets and (remaining := deadline - time.monotonic()) > 0:
            for descriptor, _events in poller.poll(remaining * 1000):
                with suppress(OSError):
                    if address := wanted.get(_receive_address(sockets[descriptor])):
                        return address
    return None


def _send_arp_requests(
    senders: list[bytes], stack: ExitStack, interface: str, hwaddr: bytes, targets: list[bytes]
) -> socket.socket:
    sock = stack.enter_context(socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK))
    sock.bind((interface, _ETH_P_ARP))
    for sender in senders:
        for target in targets:
            request = _ARP_REQUEST + hwaddr + sender + bytes(6) + target
            sock.sendto(request, (interface, _ETH_P_ARP, 0, 0, b"\xff" * 6))
    return sock


def _send_solicitations(stack: ExitStack, interface: str, hwaddr: bytes, targets: list[bytes]) -> socket.socket:
    kind = socket.SOCK_RAW | socket.SOCK_NONBLOCK
    sock = stack.enter_context(socket.socket(socket.AF_INET6, kind, socket.IPPROTO_ICMPV6))
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, interface.encode())
    sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_HOPS, 255)
    for target in targets:
        solicitation = struct.pack("!B7x", _SOLICITATION) + target + _SOURCE_HWADDR_OPTION + hwaddr
        group = str(ip_address(_SOLICITED_NODES + target[13:]))
        sock.sendto(solicitation, (group, 0, 0, socket.if_nametoindex(interface)))
    return sock


def _receive_address(sock: socket.socket) -> bytes:
    """Read a packet, and return the address that its sender claims to have, or b""."""
    packet = sock.recv(128)
    if sock.family == socket.AF_PACKET:
        return packet[14:18]
    return packet[8:24] if packet[:1] == bytes([_ADVERTISEMENT]) else b""
