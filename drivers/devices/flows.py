"""The connections that the kernel has led through a proxy with `nat`. It remembers each, and goes on leading it after
the rule has gone, for as long as either end sends something.

Owns the note of them, and their end. Rejected: pyroute2, which would take a minute for what root in a container can put
into the kernel's table; `conntrack --delete`, which takes one port at a time and reads all of that table for each; and
a mark on each connection, as routing and firewalls of the host use those."""

import re
import socket
import struct
import subprocess
from collections.abc import Iterable
from contextlib import suppress
from itertools import islice
from pathlib import Path

import msgspec
import structlog

from lxdnode.drivers.runtime.netlink import attribute

logger = structlog.get_logger(__name__)
KIND = "flows"
"""Of the file that notes them."""
_LISTED = re.compile(r"^.*? src=(\S+) dst=(\S+) sport=(\d+) dport=(\d+) (?:.*?zone(?:-orig)?=(\d+))?", re.MULTILINE)
"""What the client of a connection has sent, and the zone that a firewall may have given it."""
_NETFILTER, _DELETE, _REQUEST = 12, 0x102, 0x1
_ORIGINAL, _ZONE = 0x8001, 18
_ADDRESSES, _PORTS = 0x8001, 0x8002
_PROTOCOLS = {"tcp": socket.IPPROTO_TCP, "udp": socket.IPPROTO_UDP}
_AT_ONCE = 256
"""Requests in one datagram."""


class _Flows(msgspec.Struct):
    """`host` and `ports` are what a client has asked for, `target` is where it was led. No `host`: any."""

    protocol: str
    host: str
    ports: frozenset[int]
    target: str


def keep(note: Path, protocol: str, host: str, ports: Iterable[int], target: str) -> None:
    """Notes which connections are a proxy's: those to some ports of `host`, "" for any, that are led to `target`."""
    note.write_bytes(msgspec.json.encode(_Flows(protocol, host, frozenset(ports), target)))


def end(note: Path) -> None:
    """Ends the connections that a file notes, and removes it. A failure is logged: it must keep no device. Blocks."""
    try:
        with suppress(msgspec.DecodeError):  # A full disk or a power cut has cut it short: there are none then.
            _forget(msgspec.json.decode(note.read_bytes(), type=_Flows))
    except (OSError, subprocess.CalledProcessError) as error:
        words = "the connections through a removed proxy go on: install conntrack, and end them with that"
        logger.warning(words, note=str(note), error=str(error))
    note.unlink(missing_ok=True)


def _forget(flows: _Flows) -> None:
    """The kernel's answers are not read: it has done the work when `send` returns, and tells only of those that had
    ended before."""
    these = ["--dst-nat", "--proto", flows.protocol, "--reply-src", flows.target]
    these += ["--orig-dst", flows.host] if flows.host else []
    listed = subprocess.run(["conntrack", "--dump", *these], capture_output=True, text=True, check=True).stdout
    requests = (_deletion(flows.protocol, one) for one in _LISTED.finditer(listed) if int(one[4]) in flows.ports)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, _NETFILTER) as kernel:
        while some := b"".join(islice(requests, _AT_ONCE)):
            kernel.send(some)


def _deletion(protocol: str, listed: re.Match[str]) -> bytes:
    """The request that ends one connection (linux/netfilter/nfnetlink_conntrack.h)."""
    family, first = (socket.AF_INET6, 3) if ":" in listed[1] else (socket.AF_INET, 1)
    source, target = (socket.inet_pton(family, text) for text in listed.group(1, 2))
    sent_from, sent_to, zone = (struct.pack("!H", int(text or 0)) for text in listed.group(3, 4, 5))
    addresses = attribute(first, source) + attribute(first + 1, target)
    ports = attribute(1, bytes([_PROTOCOLS[protocol]])) + attribute(2, sent_from) + attribute(3, sent_to)
    body = attribute(_ORIGINAL, attribute(_ADDRESSES, addresses) + attribute(_PORTS, ports))
    body += attribute(_ZONE, zone) if listed[5] else b""
    return struct.pack("=IHHIIB3x", 20 + len(body), _DELETE, _REQUEST, 0, 0, family) + body
