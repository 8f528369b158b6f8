"""Find and probe the router through which the clients of an external address reach this host."""

import os
import socket
import struct
from ipaddress import ip_address
from typing import NamedTuple

import trio

from lxdnode.drivers.linux import netlink
from lxdnode.drivers.network import neighbor_probe
from lxdnode.drivers.network.external.announcement import Link, Links

_GET_ROUTE = 26
_REQUEST = 0x1
_ROUTE_HEADER = 12
_DESTINATION = 1
_SOURCE = 2
_INTERFACE = 4
_GATEWAY = 5
_PING_INTERVAL = 0.25
_FAR_AWAY = {4: ip_address("192.88.99.1"), 6: ip_address("2001:2::1")}
"""Addresses that no site uses, and that therefore take the default route. Nothing is sent to them.

One lookup honours policy routing, and is cheap even with a full BGP table, unlike a dump of the routes.
"""


class Gateway(NamedTuple):
    """A router, and the name of the host's Ethernet interface on which it is."""

    interface: str
    address: str


def find(links: Links, segment: Link | None, version: int) -> Gateway | None:
    """Return the default gateway on an interface, or on any if `segment` is None. Blocks briefly.

    A gateway of the other IP version is returned if `version` has none, because it proves that the link works.
    """
    for tried in (version, 6 if version == 4 else 4):
        try:
            route = _default_route(segment, tried)
        except OSError:  # There is no such route.
            continue
        if _GATEWAY not in route:
            continue
        index = struct.unpack("=I", route[_INTERFACE])[0]
        candidates = [segment] if segment else links.by_name.values()
        for link in candidates:
            if link.number == index and link.is_ethernet:
                return Gateway(link.name, str(ip_address(route[_GATEWAY])))
    return None


def _default_route(segment: Link | None, version: int) -> dict[int, bytes]:
    destination = _FAR_AWAY[version]
    attributes = netlink.attribute(_DESTINATION, destination.packed)
    source = _own_address(segment, version) if segment else b""
    if segment:
        attributes += netlink.attribute(_INTERFACE, struct.pack("=I", segment.number))
    if source:
        attributes += netlink.attribute(_SOURCE, source)
    family = socket.AF_INET if version == 4 else socket.AF_INET6
    header = struct.pack("=BBB9x", family, destination.max_prefixlen, 8 * len(source))
    with netlink.KernelSocket() as sock:
        reply = netlink.request(sock, _GET_ROUTE, _REQUEST, header + attributes)
    return dict(netlink.attributes_of(reply, _ROUTE_HEADER))


def _own_address(link: Link, version: int) -> bytes:
    return next((own.ip.packed for own in link.addresses if own.version == version and not own.is_link_local), b"")


async def answers_ping(links: Links, gateway: Gateway, seconds: float) -> bool:
    """Return whether a gateway answers any of the echo requests that are sent during `seconds`. Raises OSError."""
    token = os.urandom(4)
    peer: tuple[str | int, ...]
    if ":" in gateway.address:
        sock = trio.socket.socket(socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_ICMPV6)
        request = struct.pack("!B3x4s", 128, token)  # The kernel computes this checksum.
        peer = (gateway.address, 0, 0, links.by_name[gateway.interface].number)
    else:
        sock = trio.socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_ICMP)
        request = struct.pack("!HH4s", 0x0800, -sum(struct.unpack("!2H", token), 0x0800) % 0xFFFF, token)
        peer = (gateway.address, 0)
    with sock:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, gateway.interface.encode())
        await sock.connect(peer)
        for _ in range(round(seconds / _PING_INTERVAL)):  # Counted, so that a stall of this host is not silence.
            with trio.move_on_after(_PING_INTERVAL):
                await sock.send(request)
                while not (await sock.recv(128)).endswith(token):
                    pass
                return True
    return False


def resolves(links: Links, gateway: Gateway, seconds: float) -> bool:
    """Return whether a gateway answers ARP or a neighbour solicitation, as even one that drops pings does. Blocks."""
    link = links.by_name[gateway.interface]
    return neighbor_probe.answers(link.name, link.hwaddr, _own_address(link, 4) or bytes(4), gateway.address, seconds)
