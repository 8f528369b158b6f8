"""Draw an external address to this host: a route into its overlay, and answers to ARP or neighbour solicitations.

The address is never assigned to an interface, so the host's own services cannot be reached through it. Everything here
blocks briefly, and may raise `OSError`.
"""

import fcntl
import socket
import struct
from contextlib import suppress
from ipaddress import IPv4Interface, IPv6Interface, ip_address, ip_interface
from pathlib import Path
from typing import NamedTuple

import msgspec

from lxdnode.drivers.linux import netlink
from lxdnode.drivers.linux.netlink import attribute
from lxdnode.drivers.network import neighbor_probe
from lxdnode.drivers.network.overlay.layout import Uplink

ROUTE_PROTOCOL = 76
"""The protocol number of the host routes, by which a routing daemon can select them."""
_METRIC = 1
"""Lower than that of a route to the former holder, which a routing daemon may still have."""
_NEW_ROUTE = 24
_DELETE_ROUTE = 25
_NEW_NEIGHBOR = 28
_DELETE_NEIGHBOR = 29
_REQUEST = 0x1
_CREATE_EXCLUSIVELY = 0x605
_DESTINATION = 1
_INTERFACE = 4
_GATEWAY = 5
_PRIORITY = 6
_MAIN_TABLE = 254
_UNICAST = 1
_NUD_PERMANENT = 0x80
_NTF_PROXY = 0x08
_SIOCGIFFLAGS = 0x8913
_IFF_RUNNING = 0x40
_FAMILY = {4: socket.AF_INET, 6: socket.AF_INET6}
_SYSCTLS = {
    4: {"ipv4/conf/{}/forwarding": "1", "ipv4/neigh/{}/proxy_delay": "0"},
    6: {"ipv6/conf/all/proxy_ndp": "1", "ipv6/conf/{}/proxy_ndp": "1", "ipv6/neigh/{}/proxy_delay": "0"},
}


class Link(NamedTuple):
    """A host interface that has addresses. `is_running` means that it is up and has a carrier."""

    name: str
    number: int
    hwaddr: str
    is_running: bool
    addresses: list[IPv4Interface | IPv6Interface]

    @property
    def is_ethernet(self) -> bool:
        """Whether the interface has neighbours, unlike a tunnel."""
        return self.hwaddr.count(":") == 5


class Links:
    """The host's interfaces at one moment."""

    def __init__(self) -> None:
        self.by_name: dict[str, Link] = {}
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as control:
            for name, interface in netlink.host_interfaces().items():
                own = [ip_interface(f"{assigned.address}/{assigned.netmask}") for assigned in interface.addresses]
                if own:
                    with suppress(OSError):  # The interface was deleted meanwhile.
                        reply = fcntl.ioctl(control, _SIOCGIFFLAGS, struct.pack("40s", name.encode()))
                        is_running = bool(struct.unpack_from("H", reply, 16)[0] & _IFF_RUNNING)
                        self.by_name[name] = Link(name, socket.if_nametoindex(name), interface.hwaddr, is_running, own)

    def has(self, address: str) -> bool:
        """Return whether an address is one of the host's own."""
        parsed = ip_address(address)
        return any(own.ip == parsed for link in self.by_name.values() for own in link.addresses)

    def segment_of(self, address: str) -> Link | None:
        """Return the Ethernet interface whose subnet contains an address, or None if the address must be routed."""
        parsed = ip_address(address)
        matches = [
            (link.is_running, own.network.prefixlen, link.name)
            for link in self.by_name.values()
            for own in link.addresses
            if parsed in own.network and link.is_ethernet
        ]
        return self.by_name[max(matches)[2]] if matches else None


def is_in_use(address: str) -> bool:
    """Return whether this host has an address, or a neighbour answers for it."""
    links = Links()
    segment = links.segment_of(address)
    return links.has(address) or bool(segment and neighbor_probe.find_used(segment.name, [address]))


class Announcement(msgspec.Struct, frozen=True):
    """The kernel state with which this host receives the traffic of an external address.

    Attributes:
        overlay: The overlay's number.
        uplink: Index of the host's interface to the overlay.
        interface: Name of the interface on which the host answers for the address, with its `index` and `hwaddr`. It
            is "" for a routed address.
    """

    address: str
    overlay: int
    uplink: int
    interface: str = ""
    index: int = 0
    hwaddr: str = ""

    @property
    def _version(self) -> int:
        return ip_address(self.address).version

    def enable_proxying(self) -> None:
        """Let the interface answer for other addresses than its own. That covers only those that are installed."""
        if self.interface:
            for template, value in _SYSCTLS[self._version].items():
                file = Path("/proc/sys/net", template.format(self.interface))
                if file.read_text().strip() != value:
                    file.write_text(value)

    def install(self) -> bool:
        """Add whatever is missing, and return whether the route was."""
        with netlink.KernelSocket() as sock:
            if self.interface:
                netlink.request(sock, _NEW_NEIGHBOR, _CREATE_EXCLUSIVELY, self._proxy())
            try:
                netlink.request(sock, _NEW_ROUTE, _CREATE_EXCLUSIVELY, self._route())
            except FileExistsError:
                return False
        return True

    def advertise(self) -> None:
        """Tell the neighbours that the address is now here."""
        if self.interface:
            with suppress(OSError):  # The link is down, or its own IPv6 address is still tentative.
                neighbor_probe.advertise(self.interface, {self.address: self.hwaddr})

    @property
    def withdrawal(self) -> bytes:
        """The rtnetlink requests that undo `install`. They can be sent any number of times."""
        requests = [(_DELETE_NEIGHBOR, self._proxy())] if self.interface else []
        requests.append((_DELETE_ROUTE, self._route()))
        return b"".join(struct.pack("=IHH8x", 16 + len(body), kind, _REQUEST) + body for kind, body in requests)

    def withdraw(self) -> None:
        """Stop answering for the address, and delete its route."""
        with netlink.KernelSocket() as sock:
            sock.send(self.withdrawal)

    def _proxy(self) -> bytes:
        header = struct.pack("=B3xiHBx", _FAMILY[self._version], self.index, _NUD_PERMANENT, _NTF_PROXY)
        return header + attribute(_DESTINATION, ip_address(self.address).packed)

    def _route(self) -> bytes:
        address = ip_address(self.address)
        family = _FAMILY[address.version]
        return (
            struct.pack("=BB2xBBxB4x", family, address.max_prefixlen, _MAIN_TABLE, ROUTE_PROTOCOL, _UNICAST)
            + attribute(_DESTINATION, address.packed)
            + attribute(_GATEWAY, ip_address(Uplink(self.overlay).next_hop(address.version)).packed)
            + attribute(_INTERFACE, struct.pack("=I", self.uplink))
            + attribute(_PRIORITY, struct.pack("=I", _METRIC))
        )


class SavedAnnouncements:
    """The announcements that may be installed, kept in files so that the next daemon process can withdraw them."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        saved = (msgspec.json.decode(file.read_bytes(), type=Announcement) for file in directory.glob("*.json"))
        self.by_address = {announcement.address: announcement for announcement in saved}

    def add(self, announcement: Announcement) -> None:
        """Record an announcement before it is installed."""
        for directory in (self._directory.parent, self._directory):
            directory.mkdir(mode=0o700, exist_ok=True)
        new = self._directory / "new"
        new.write_bytes(msgspec.json.encode(announcement))
        new.rename(self._directory / f"{announcement.address}.json")
        self.by_address[announcement.address] = announcement

    def remove(self, address: str) -> None:
        """Forget an announcement that has been withdrawn."""
        (self._directory / f"{address}.json").unlink(missing_ok=True)
        del self.by_address[address]
        with suppress(OSError):
            self._directory.rmdir()
