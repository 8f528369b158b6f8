"""Names, ports and internal addresses of an overlay's interfaces."""

from dataclasses import dataclass
from ipaddress import ip_network

MAX_NUMBER = 4095
"""Highest number of an overlay. The lowest is 1."""
BRIDGE = "br0"
TUNNEL = "vx"
TRANSIT = "transit"
UPLINK = "uplink"
"""The interfaces in an overlay's namespace. A standalone server has neither `TUNNEL` nor `TRANSIT`."""
HOST_PREFIX = "lxdovl"
"""Prefix of the interfaces that overlays have on the host."""
NIC_PREFIX = "nic"
GATEWAY_HWADDR = "02:16:3e:00:00:01"
VXLAN_PORT = 4789
WIREGUARD_PORT = 8474
RESOLVER_PORT = 8475
"""Port of the DNS forwarder on an uplink's host end. The host's own DNS server may have port 53 on all addresses."""
INTERNAL = {4: ip_network("169.254.0.0/16"), 6: ip_network("fd6c:7864:6f76::/112")}
"""The subnets of the uplinks and of `TRANSIT`, by IP version."""
MEMBERS = {4: ip_network("169.254.192.0/18"), 6: ip_network("fd6c:7864:6f76::c000/114")}
"""The part of `INTERNAL` that `TRANSIT` has."""
_UPLINKS = 0x4000
"""Offset of the uplinks in `INTERNAL`. Both parts avoid the gateway of routed NICs and clouds' metadata services."""
_PUBLISHED = 0x6000
"""Offset of the uplinks' second pairs of addresses."""


@dataclass(frozen=True)
class Uplink:
    """The veth pair between the host and the namespace of the overlay with the given number."""

    number: int

    @property
    def host_name(self) -> str:
        """The name of the host's end. The other one is `UPLINK`."""
        return f"{HOST_PREFIX}{self.number}"

    def host_address(self, version: int) -> str:
        """Return the address of the host's end, which is the namespace's default gateway."""
        return str(INTERNAL[version][_UPLINKS + 2 * self.number])

    def next_hop(self, version: int) -> str:
        """Return the address of the namespace's end, through which the host routes into the overlay."""
        return str(INTERNAL[version][_UPLINKS + 2 * self.number + 1])

    def published_address(self, version: int) -> str:
        """Return the second address of the namespace's end, to which the host translates published ports.

        The instances' own connections leave from `next_hop`. If published ports had that address too, an instance could
        send from such a port, and receive the traffic of a client as its replies.
        """
        return str(INTERNAL[version][_PUBLISHED + 2 * self.number + 1])

    def published_peer(self, version: int) -> str:
        """Return the second address of the host's end, which gives the host its route to `published_address`."""
        return str(INTERNAL[version][_PUBLISHED + 2 * self.number])


def member_address(member: int, version: int) -> str:
    """Return a member's address on `TRANSIT`, which it also has inside WireGuard."""
    return str(MEMBERS[version][member])


def member_interface(member: int, version: int) -> str:
    """Return `member_address` in CIDR notation."""
    return f"{member_address(member, version)}/{MEMBERS[version].prefixlen}"


def port_name(hwaddr: str) -> str:
    """Return the name of the bridge port for the NIC with the given MAC address."""
    return NIC_PREFIX + hwaddr.replace(":", "").lower()
