"""Record and delete the conntrack entries of a proxy device with `nat=true` or `keep_source`.

The kernel keeps translating an active connection after its NAT rule is removed. Entries are deleted over raw netlink:
pyroute2 would take a minute for a table that a container has filled, and `conntrack --delete` rereads the table for
each port. Connection marks are avoided because the host's routing and firewalls use them.
"""

import re
import socket
import struct
import subprocess
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path

import msgspec
import structlog

from lxdnode.drivers.linux.netlink import attribute, host_interfaces

logger = structlog.get_logger(__name__)
KIND = "flows"
"""File name prefix of the state file that describes a proxy's connections."""
_ENTRY = re.compile(r"^.*? src=(\S+) dst=(\S+) sport=(\d+) dport=(\d+) (?:.*?zone(?:-orig)?=(\d+))?", re.MULTILINE)
"""Matches the original addresses and ports of a conntrack entry, and its zone if it has one."""
_NETFILTER, _DELETE, _REQUEST = 12, 0x102, 0x1
_ORIGINAL, _ZONE = 0x8001, 18
_ADDRESSES, _PORTS = 0x8001, 0x8002
_PROTOCOLS = {"tcp": socket.IPPROTO_TCP, "udp": socket.IPPROTO_UDP}
_BATCH_SIZE = 256
"""Netlink requests per datagram."""


class _Flows(msgspec.Struct):
    """Filter for connections to `host` (empty for any) and `ports` that were translated to `target`."""

    protocol: str
    host: str
    ports: frozenset[int]
    target: str


def record(state_file: Path, protocol: str, host: str, ports: Iterable[int], target: str) -> None:
    """Write a state file that identifies a NAT proxy's conntrack entries, for deleting them later.

    Args:
        host: Listen address, or "" for any.
        ports: Listen ports.
        target: Address to which the connections are translated.
    """
    state_file.write_bytes(msgspec.json.encode(_Flows(protocol, host, frozenset(ports), target)))


def flush(state_file: Path) -> None:
    """Delete the conntrack entries that a state file describes, and then the file. Blocks.

    Failures are only logged, so that they do not prevent removing the device.
    """
    try:
        # Truncated by a full disk or power loss, in which case no connections exist.
        with suppress(msgspec.DecodeError):
            _delete_entries(msgspec.json.decode(state_file.read_bytes(), type=_Flows))
    except (OSError, subprocess.CalledProcessError) as error:
        message = (
            "failed to close the connections of a removed proxy device: install conntrack and use it to delete them"
        )
        logger.warning(message, note=str(state_file), error=str(error))
    state_file.unlink(missing_ok=True)


def delete(protocol: str, host: str, ports: Iterable[int], target: str) -> None:
    """Delete the conntrack entries of a removed translation, described as for `record`. Blocks; errors are logged."""
    try:
        _delete_entries(_Flows(protocol, host, frozenset(ports), target))
    except (OSError, subprocess.CalledProcessError) as error:
        logger.warning("failed to close the connections of a removed forward", address=host, error=str(error))


def delete_local(protocol: str, host: str, ports: Iterable[int]) -> None:
    """Delete the entries of the connections to ports of this host, so that a new translation applies to them.

    `host` is one of the host's addresses, or "" for all. Blocks; errors are logged.
    """
    hosts = {host} if host else {own.address for link in host_interfaces().values() for own in link.addresses}
    wanted = frozenset(ports)
    try:
        entries = _list("--proto", protocol)
        _delete(protocol, (entry for entry in entries if entry[2] in hosts and int(entry[4]) in wanted))
    except (OSError, subprocess.CalledProcessError) as error:
        logger.warning("failed to reset the connections of a published port", error=str(error))


def _delete_entries(flows: _Flows) -> None:
    filters = ["--dst-nat", "--proto", flows.protocol, "--reply-src", flows.target]
    filters += ["--orig-dst", flows.host] if flows.host else []
    _delete(flows.protocol, (entry for entry in _list(*filters) if int(entry[4]) in flows.ports))


def _list(*filters: str) -> Iterator[re.Match[str]]:
    listed = subprocess.run(["conntrack", "--dump", *filters], capture_output=True, text=True, check=True).stdout
    return _ENTRY.finditer(listed)


def _delete(protocol: str, entries: Iterable[re.Match[str]]) -> None:
    """Delete listed conntrack entries over netlink.

    Replies are not read: the deletion is complete when `send` returns, and they only report entries that were already
    gone.
    """
    requests = (_delete_request(protocol, entry) for entry in entries)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, _NETFILTER) as kernel:
        while batch := b"".join(islice(requests, _BATCH_SIZE)):
            kernel.send(batch)


def _delete_request(protocol: str, listed: re.Match[str]) -> bytes:
    """Build the netlink request that deletes one conntrack entry (linux/netfilter/nfnetlink_conntrack.h)."""
    family, first = (socket.AF_INET6, 3) if ":" in listed[1] else (socket.AF_INET, 1)
    source, target = (socket.inet_pton(family, text) for text in listed.group(1, 2))
    sent_from, sent_to, zone = (struct.pack("!H", int(text or 0)) for text in listed.group(3, 4, 5))
    addresses = attribute(first, source) + attribute(first + 1, target)
    ports = attribute(1, bytes([_PROTOCOLS[protocol]])) + attribute(2, sent_from) + attribute(3, sent_to)
    body = attribute(_ORIGINAL, attribute(_ADDRESSES, addresses) + attribute(_PORTS, ports))
    body += attribute(_ZONE, zone) if listed[5] else b""
    return struct.pack("=IHHIIB3x", 20 + len(body), _DELETE, _REQUEST, 0, 0, family) + body
