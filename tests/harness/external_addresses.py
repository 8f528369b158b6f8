"""A machine beside a cluster that sees, independently of the daemons, which members answer for an external address."""

import json
import socket
import struct
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from ipaddress import ip_address
from typing import Any, Self

from lxdnode.drivers.linux.netlink import network_namespace
from tests.harness.daemons import Cluster, Daemon, within
from tests.harness.namespaces import Host, run
from tests.harness.servers import host_of

ADDRESSES = "/1.0/cluster/addresses"
SEGMENT6 = "2001:db8:94::"
_ARP = 0x0806
_REPLY_TIME = 0.03
_CONFIRMATIONS = 3


def status(member: Daemon, address: str) -> dict[str, Any]:
    """Return an address's entry in GET /1.0/cluster/addresses."""
    return next(entry for entry in member.get(ADDRESSES) if entry["address"] == address)


def wait_status(member: Daemon, address: str, wanted: str, *, not_on: str = "") -> dict[str, Any]:
    """Wait until an address has a status on a member other than `not_on`, and return its entry."""

    def reached() -> dict[str, Any]:
        current = status(member, address)
        assert current["status"] == wanted and current["location"] != not_on, current
        return current

    return dict(within(60, f"{address} is {wanted}", reached))


def move(api: Daemon, address: str, target: str) -> None:
    """Move an address as soon as the member `target` can take it."""
    within(40, f"{address} is on {target}", lambda: [api.post(f"{ADDRESSES}/{address}", {"target": target})])


def _hwaddr(host: Host) -> bytes:
    return bytes.fromhex(
        json.loads(run(*host.enter, "ip", "-j", "link", "show", "eth0"))[0]["address"].replace(":", "")
    )


class Neighbor:
    """A further host on a running cluster's switch. It gives all hosts an address in `SEGMENT6`.

    It is also the members' default gateway, unless they have one.
    """

    def __init__(self, cluster: Cluster) -> None:
        hosts = cluster.switch.up(len(cluster.members) + 1)
        for number, host in enumerate(hosts, 1):
            run(*host.enter, "ip", "address", "replace", f"{SEGMENT6}{number}/64", "dev", "eth0", "nodad")
        self.host = hosts[-1]
        self.address6 = f"{SEGMENT6}{len(hosts)}"
        self._cluster = cluster
        for host in hosts[:-1]:
            for gateway in (self.host.address, self.address6):
                run(*host.enter, "ip", "route", "add", "default", "via", gateway, check=False)
        self.namespace = f"/run/netns/{self.host.namespace}"
        self._hwaddr = _hwaddr(self.host)
        self._names = {_hwaddr(host_of(member)): member.name for member in cluster.members}

    def cut_off(self, member: Daemon) -> Callable[[], None]:
        """Take a member off this LAN. It keeps its carrier and reaches the other members. Return what ends this."""
        members = self._cluster.members
        return self._cluster.switch.separate(members.index(member) + 1, len(members) + 1)

    def answering(self, address: str) -> set[str]:
        """Return the names of the members that reply to one ARP request or neighbour solicitation."""
        target = ip_address(address).packed
        with network_namespace(self.namespace):
            sock = self._solicit(target) if ":" in address else self._request(target)
        replies = []
        with sock, suppress(BlockingIOError):
            time.sleep(_REPLY_TIME)
            while True:
                replies.append(sock.recv(128, socket.MSG_DONTWAIT))
        if ":" in address:
            return {
                self._names[reply[26:32]]
                for reply in replies
                if reply[0] == 136 and reply[8:24] == target and reply[26:]
            }
        return {self._names[reply[8:14]] for reply in replies if reply[7] == 2 and reply[14:18] == target}

    def _request(self, target: bytes) -> socket.socket:
        sock = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM)
        sock.bind(("eth0", _ARP))
        sender = self._hwaddr + socket.inet_aton(self.host.address)
        request = struct.pack("!HHBBH", 1, 0x0800, 6, 4, 1) + sender + bytes(6) + target
        sock.sendto(request, ("eth0", _ARP, 0, 0, b"\xff" * 6))
        return sock

    def _solicit(self, target: bytes) -> socket.socket:
        sock = socket.socket(socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_ICMPV6)
        sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_HOPS, 255)
        sock.bind((self.address6, 0))
        group = str(ip_address(ip_address("ff02::1:ff00:0").packed[:13] + target[13:]))
        solicitation = struct.pack("!B7x", 135) + target + b"\x01\x01" + self._hwaddr
        sock.sendto(solicitation, (group, 0, 0, socket.if_nametoindex("eth0")))
        return sock


class AnswerObserver:
    """Asks for addresses throughout a block.

    Attributes:
        overlaps: (address, member, member...) for the members that answered at the same time.
        seen: (address, member) for every answer.
    """

    def __init__(self, neighbor: Neighbor, *addresses: str) -> None:
        self._neighbor = neighbor
        self._addresses = addresses
        self._done = threading.Event()
        self._thread = threading.Thread(target=self._watch)
        self.overlaps: set[tuple[str, ...]] = set()
        self.seen: set[tuple[str, str]] = set()

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._done.set()
        self._thread.join()

    def _watch(self) -> None:
        while not self._done.is_set():
            for address in self._addresses:
                members = self._neighbor.answering(address)
                self.seen |= {(address, member) for member in members}
                # One reading can have the old holder's last reply and the new holder's advertisement.
                for _ in range(_CONFIRMATIONS if len(members) > 1 else 0):
                    members &= self._neighbor.answering(address)
                if len(members) > 1:
                    self.overlaps.add((address, *sorted(members)))
