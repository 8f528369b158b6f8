"""Test an overlay's tunnel to another member, whose kernel answers even if its daemon does not."""

import os
import socket
import struct
from contextlib import suppress

import trio

from lxdnode.drivers.network.overlay import layout
from lxdnode.drivers.network.overlay.namespace import Namespace

_IP_MTU_DISCOVER = 10
_IP_PMTUDISC_PROBE = 3
"""Forbids fragments, and ignores a remembered path MTU, whose cause may have been fixed."""
_HEADERS = 28
_INTERVAL = 0.25


async def answers(namespace: Namespace, member: int, size: int, seconds: float) -> bool:
    """Return whether a member answers any of the echo requests of `size` bytes that are sent during `seconds`."""
    token = os.urandom(4)
    checksum = -sum(struct.unpack("!2H", token), 0x0800) % 0xFFFF
    request = struct.pack("!HH4s", 0x0800, checksum, token) + bytes(size - _HEADERS)
    with namespace.entered():
        sock = trio.socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_ICMP)
    with sock:
        sock.setsockopt(socket.IPPROTO_IP, _IP_MTU_DISCOVER, _IP_PMTUDISC_PROBE)
        for _ in range(round(seconds / _INTERVAL)):  # Counted, so that a stall of this host is not taken for silence.
            with trio.move_on_after(_INTERVAL):
                with suppress(OSError):
                    await sock.sendto(request, (layout.member_address(member, 4), 0))
                while not (await sock.recv(_HEADERS)).endswith(token):
                    pass
                return True
    return False
