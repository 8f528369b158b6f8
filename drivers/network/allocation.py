"""Choose the address of a NIC that has an IP filter but no static address."""

import ipaddress
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from ipaddress import IPv6Address, IPv6Network

from lxdnode.drivers.config import is_false, is_true
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.network.addresses import ranges
from lxdnode.drivers.network.keys import is_set
from lxdnode.drivers.network.leases import Lease

NONE = "none"
"""Address value that forbids the NIC to use that IP version at all."""


def eui64(subnet: IPv6Network, hwaddr: str) -> IPv6Address:
    """Return the address that SLAAC derives from a MAC address in a /64 subnet (RFC 4291, appendix A)."""
    mac = bytes.fromhex(hwaddr.replace(":", ""))
    return subnet[int.from_bytes(bytes([mac[0] ^ 2]) + mac[1:3] + b"\xff\xfe" + mac[3:])]


@dataclass(frozen=True)
class DhcpServer:
    """The state of a managed network's DHCP server on this host.

    Methods take the `key` of an IP version: `ipv4.address` or `ipv6.address`."""

    network: str
    config: Mapping[str, str]
    leases: Sequence[Lease]

    def derived_address(self, key: str, hwaddr: str) -> str:
        """Return a NIC's SLAAC address, `none` if it can have no address, or "" if its address comes from DHCP."""
        if not is_set(self.config, key):
            return NONE
        if key == "ipv4.address":
            return NONE if is_false(self.config.get("ipv4.dhcp")) else ""
        has_dhcp = not any(is_false(self.config.get(name)) for name in ("ipv6.dhcp", "ipv6.firewall"))
        if has_dhcp and is_true(self.config.get("ipv6.dhcp.stateful")):
            return ""
        subnet = IPv6Network(self.config[key], strict=False)
        return str(eui64(subnet, hwaddr)) if subnet.prefixlen == 64 else NONE

    def is_in_range(self, key: str, address: str) -> bool:
        """Return whether an address is in the DHCP ranges and is not the gateway."""
        if address in ("", NONE):
            return False
        number = int(ipaddress.ip_address(address))
        is_gateway = number == int(ipaddress.ip_interface(self.config[key]).ip)
        return not is_gateway and any(number in numbers for numbers in self._ranges(key))

    def choose(self, key: str, hwaddr: str, previous: str, taken: Collection[str]) -> str:
        """Choose a NIC's address: `previous` if it is still free, else its current lease, else the first free address.

        Args:
            taken: Static and allocated addresses of other NICs.

        Raises:
            DriverError: The DHCP ranges are exhausted.
        """
        is_ipv6 = key == "ipv6.address"
        leases = [lease for lease in self.leases if (":" in lease.address) == is_ipv6]
        own = [lease.address for lease in leases if lease.hwaddr == hwaddr]
        foreign = {lease.address for lease in leases if lease.hwaddr != hwaddr}
        if is_ipv6:  # A DHCPv6 client need not identify itself by its MAC address, so this lease may be its own.
            foreign.discard(previous)
        for address in self._candidates(key, [previous, *own]):
            if address not in taken and address not in foreign and self.is_in_range(key, address):
                return address
        raise DriverError(
            f'Cannot allocate an address on network "{self.network}": its DHCP ranges are full. '
            f"Enlarge them, or set {key} on the NIC"
        )

    def _candidates(self, key: str, preferred: list[str]) -> Iterator[str]:
        yield from preferred
        kind = type(ipaddress.ip_interface(self.config[key]).ip)
        yield from (str(kind(number)) for numbers in self._ranges(key) for number in numbers)

    def _ranges(self, key: str) -> list[range]:
        value = self.config.get(key.replace("address", "dhcp.ranges"), "")
        address_ranges = ranges(value, ipaddress.ip_interface(self.config[key]))
        return [
            range(int(ipaddress.ip_address(first)), int(ipaddress.ip_address(last)) + 1)
            for first, last in address_ranges
        ]
