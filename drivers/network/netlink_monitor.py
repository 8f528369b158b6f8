"""Subscribe to netlink notifications about interfaces and nftables rules.

Subscribers learn only that something changed, and must query the current state themselves. They watch the host,
or the network namespace at a path.
"""

import errno
import socket
import struct
from collections.abc import AsyncIterator
from contextlib import nullcontext
from pathlib import Path

import trio

from lxdnode.drivers.linux.netlink import network_namespace

_LINKS, _ADDRESSES = 0x1, 0x10 | 0x100
_RTM_NEWLINK = 16
_NETFILTER, _TABLES = 12, 0x40
_SUBSYSTEM = 10
"""nftables subsystem ID, in the high byte of the message type."""
_RULES = frozenset({2, 3, 5, 6, 8})
"""Message types for table deletion and for chain and rule changes. Set elements change too often to watch."""
_BYTES = 65_536


async def watch_links(namespace: Path | None = None) -> AsyncIterator[None]:
    """Yield whenever an interface or IP address is added, removed or changed."""
    async for data in _subscribe(socket.NETLINK_ROUTE, _LINKS | _ADDRESSES, namespace):
        if not _is_port_status(data):
            yield


def _is_port_status(data: bytes) -> bool:
    """Return whether a notification is only a bridge's report on one of its ports.

    Each port causes one when its forward delay ends, 15 seconds after its container has started. Joining or leaving a
    bridge also causes an ordinary notification.
    """
    return len(data) > 16 and struct.unpack_from("=IH10xB", data) == (len(data), _RTM_NEWLINK, socket.AF_BRIDGE)


async def watch_rules(namespace: Path | None = None) -> AsyncIterator[None]:
    """Yield whenever nftables chains or rules change, including those of iptables-nft."""
    async for data in _subscribe(_NETFILTER, _TABLES, namespace):
        if not data or not _RULES.isdisjoint(_message_types(data)):
            yield


async def _subscribe(protocol: int, groups: int, namespace: Path | None) -> AsyncIterator[bytes]:
    """Yield each netlink notification packet, or b"" if some were lost, which also indicates a change."""
    with network_namespace(str(namespace)) if namespace else nullcontext():
        sock = trio.socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, protocol)
    with sock:
        await sock.bind((0, groups))
        while True:
            try:
                data = await sock.recv(_BYTES)
            except OSError as error:
                ignore_overflow(error)
                data = b""
            yield data


def _message_types(data: bytes) -> set[int]:
    types: set[int] = set()
    while len(data) >= 16:
        length, kind = struct.unpack_from("=IH", data)
        if kind >> 8 == _SUBSYSTEM:
            types.add(kind & 0xFF)
        data = data[max(length + 3 & ~3, 16) :]
    return types


def ignore_overflow(error: OSError) -> None:
    """Re-raise a netlink receive error unless it is ENOBUFS, which only means that notifications were lost."""
    if error.errno != errno.ENOBUFS:
        raise error
