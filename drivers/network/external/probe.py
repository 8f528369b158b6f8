"""Probe a port of a load balancer's backend from the overlay's namespace."""

import socket
import struct
from typing import NamedTuple

import trio

from lxdnode.drivers.network.overlay.namespace import Namespace

_ECHO = {
    socket.AF_INET: (socket.IPPROTO_ICMP, struct.pack("!BxH4x", 8, 0xF7FF)),
    socket.AF_INET6: (socket.IPPROTO_ICMPV6, struct.pack("!B7x", 128)),
}
"""The protocol and an echo request of each family. The kernel computes the checksum only for IPv6."""
_REFUSAL_DELAY = 0.1
"""Seconds by which the refusal of a datagram may arrive later than the reply to the echo request that followed it."""


class Endpoint(NamedTuple):
    """A TCP or UDP port of a backend."""

    protocol: str
    address: str
    port: int


async def answers(namespace: Namespace, endpoint: Endpoint, seconds: float) -> bool:
    """Return whether a TCP port accepts a connection, or a UDP port is open, within a time.

    An open UDP port is as silent as a dead instance. It must therefore not refuse a datagram, and answer a ping.
    """
    family = socket.AF_INET6 if ":" in endpoint.address else socket.AF_INET
    is_tcp = endpoint.protocol == "tcp"
    try:
        kind = socket.SOCK_STREAM if is_tcp else socket.SOCK_DGRAM
        with _open(namespace, family, kind) as sock, trio.fail_after(seconds):
            await sock.connect((endpoint.address, endpoint.port))
            if is_tcp:
                return True
            await sock.send(b"")
            await _ping(namespace, family, endpoint.address)
            await trio.sleep(_REFUSAL_DELAY)
            return not sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
    except (OSError, trio.TooSlowError):
        return False


async def _ping(namespace: Namespace, family: socket.AddressFamily, address: str) -> None:
    """Wait for any ICMP message from an address."""
    protocol, request = _ECHO[family]
    with _open(namespace, family, socket.SOCK_RAW, protocol) as sock:
        await sock.connect((address, 0))
        await sock.send(request)
        await sock.recv(1)


def _open(namespace: Namespace, family: int, kind: int, protocol: int = 0) -> trio.socket.SocketType:
    with namespace.entered():
        return trio.socket.socket(family, kind, protocol)
