"""Guests on overlay networks, and sockets in their network namespaces and in those of the hosts."""

import os
import socket
import struct
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from ipaddress import ip_address
from typing import Any

from lxdnode.drivers.linux.netlink import network_namespace
from tests.harness.daemons import Daemon, within
from tests.harness.namespaces import Host, run

PATIENCE = 30
PORT = 7000
_WAIT = 0.3
"""Seconds that one attempt waits for a packet. Expect an arrival only through `within`."""


@dataclass(frozen=True)
class Station:
    """A guest or a host: the path of its network namespace, and its addresses."""

    namespace: str
    ipv4: str
    ipv6: str = ""
    hwaddr: str = ""

    def run(self, command: str) -> str:
        """Run a shell command of the test's host in the namespace."""
        return run("nsenter", f"--net={self.namespace}", "sh", "-ec", command)

    @contextmanager
    def changed(self, change: str, undo: str) -> Iterator[None]:
        """Run one shell command before a `with` block, and another after it."""
        self.run(change)
        try:
            yield
        finally:
            self.run(undo)

    def open(self, family: int = socket.AF_INET6, kind: int = socket.SOCK_DGRAM, protocol: int = 0) -> socket.socket:
        """Return a socket in the namespace, by default for UDP over both IP versions."""
        with network_namespace(self.namespace):
            sock = socket.socket(family, kind, protocol)
        sock.settimeout(_WAIT)
        return sock

    def send_frame(self, frame: bytes) -> None:
        """Send an Ethernet frame on eth0."""
        with self.open(socket.AF_PACKET, socket.SOCK_RAW) as sock:
            sock.sendto(frame, ("eth0", 0))

    @contextmanager
    def capture(self) -> Iterator[Callable[[], list[bytes]]]:
        """Yield a function that returns the frames that have passed eth0 so far."""
        frames: list[bytes] = []

        def read() -> list[bytes]:
            with suppress(BlockingIOError):
                while True:
                    frames.append(sock.recv(65536))
            return frames

        with self.open(socket.AF_PACKET, socket.SOCK_RAW) as sock:
            sock.setsockopt(socket.SOL_SOCKET, 33, 32 << 20)  # SO_RCVBUFFORCE
            sock.bind(("eth0", 3))
            sock.setblocking(False)
            yield read


def station_of(host: Host | None) -> Station:
    """Return a host. Its IPv6 address exists only if the test adds it."""
    assert host is not None
    return Station(f"/run/netns/{host.namespace}", host.address, f"fd94::{host.address.rpartition('.')[2]}")


def launch(member: Daemon, image: str, name: str, network: str, keys: dict[str, str] | None = None) -> None:
    """Create and start a guest on a member."""
    devices = {"eth0": {"type": "nic", "network": network, "name": "eth0", **(keys or {})}}
    target = f"?target={member.name}" if member.get("/1.0/cluster")["enabled"] else ""
    source = {"type": "image", "fingerprint": image}
    member.post(f"/1.0/instances{target}", {"name": name, "source": source, "devices": devices})
    member.put(f"/1.0/instances/{name}/state", {"action": "start"})


def booted(member: Daemon, name: str, *, has_ipv6: bool = True) -> Station:
    """Wait until a guest has configured its addresses and its default route."""

    def configured() -> Station:
        state = member.get(f"/1.0/instances/{name}/state")
        assert "eth0" in (state["network"] or {})
        nic = state["network"]["eth0"]
        own = {address["family"]: address["address"] for address in nic["addresses"] if address["scope"] == "global"}
        assert len(own) == 1 + has_ipv6, nic
        guest = Station(f"/proc/{state['pid']}/ns/net", own["inet"], own.get("inet6", ""), nic["hwaddr"])
        assert guest.run("ip route show default")
        assert not has_ipv6 or not guest.run("ip address show tentative")
        return guest

    result: Station = within(PATIENCE, f"{name} has its addresses", configured)
    return result


def deliver(
    client: Station, server: Station, address: str, *, port: int = PORT, size: int = 16, reply: bool = False
) -> str:
    """Send a datagram, and return the source that the server sees, or "" if it or the requested `reply` is lost."""
    token = os.urandom(size)
    with client.open() as sender, server.open() as receiver:
        receiver.bind(("::", port))
        try:
            sender.sendto(token, (address if ":" in address else f"::ffff:{address}", port))
            source = _receive(receiver, token)
            if reply:
                receiver.sendto(token, source)
                _receive(sender, token)
        except OSError:
            return ""
    return str(source[0]).removeprefix("::ffff:")


def _receive(sock: socket.socket, token: bytes) -> Any:
    while True:
        data, source = sock.recvfrom(65536)
        if data == token:
            return source


def expect_exchange(client: Station, server: Station, *, port: int = PORT, size: int = 16) -> list[str]:
    """Wait until a request and its reply pass over each IP version of the server. Return the sources that it sees."""

    def exchange(address: str) -> str:
        what = f"{client.ipv4} reaches {address}"
        return str(within(PATIENCE, what, lambda: deliver(client, server, address, port=port, size=size, reply=True)))

    return [exchange(address) for address in (server.ipv4, server.ipv6) if address]


def mac(text: str) -> bytes:
    """Return the bytes of a MAC address."""
    return bytes.fromhex(text.replace(":", ""))


def udp_packet(source: str, target: str, data: bytes, port: int = PORT) -> bytes:
    """Return the Ethernet type and the packet of a UDP datagram without a checksum."""
    return ip_packet(source, target, socket.IPPROTO_UDP, struct.pack("!4H", PORT, port, 8 + len(data), 0) + data)


def ip_packet(source: str, target: str, protocol: int, data: bytes) -> bytes:
    """Return an IP packet, preceded by its Ethernet type."""
    addresses = ip_address(source).packed + ip_address(target).packed
    if ":" in source:
        return struct.pack("!HIHBB", 0x86DD, 6 << 28, len(data), protocol, 255) + addresses + data
    start = struct.pack("!HH4xBB", 0x4500, 20 + len(data), 64, protocol)
    checksum = -sum(struct.unpack("!9H", start + addresses)) % 0xFFFF
    return b"\x08\x00" + start + struct.pack("!H", checksum) + addresses + data
