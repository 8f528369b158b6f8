"""Descriptions of what an overlay should be on this host."""

import hmac
from collections.abc import Mapping
from dataclasses import dataclass
from ipaddress import ip_interface

import msgspec

from lxdnode.drivers.network import acl, firewall
from lxdnode.drivers.network.addresses import Interface
from lxdnode.drivers.network.overlay import layout
from lxdnode.drivers.network.published_ports import Publication

ETHERNET_MTU = 1500
_MIN_MTU = 1280
_VXLAN_BYTES = {4: 50, 6: 70}
_WIREGUARD_BYTES = {4: 60, 6: 80}
"""Header sizes by the IP version of the outer packet."""


@dataclass(frozen=True)
class Endpoint:
    """A member's end of the tunnels.

    Attributes:
        mtu: MTU of the interface that has the IP address `address`.
        secret: The key from which its tags are derived.
        public_key: Its WireGuard key, in base64.
    """

    address: str
    mtu: int
    secret: str
    public_key: str

    @property
    def version(self) -> int:
        """The IP version of the address."""
        return 6 if ":" in self.address else 4


@dataclass(frozen=True)
class Mesh:
    """The endpoints by member ID, including that of this `member`. Without any, overlays have no tunnels."""

    member: int
    endpoints: Mapping[int, Endpoint]
    is_encrypted: bool = False

    @property
    def peers(self) -> list[int]:
        """The IDs of the other members."""
        return sorted(self.endpoints.keys() - {self.member})

    @property
    def port(self) -> int:
        """The UDP port on which members receive each other's traffic."""
        return layout.WIREGUARD_PORT if self.is_encrypted else layout.VXLAN_PORT

    @property
    def overhead(self) -> int:
        """The bytes that the tunnels add to a packet."""
        version = self.endpoints[self.member].version if self.endpoints else 4
        return _WIREGUARD_BYTES[version] + _VXLAN_BYTES[4] if self.is_encrypted else _VXLAN_BYTES[version]

    @property
    def max_mtu(self) -> int:
        """The largest MTU of an overlay that fits all members. A standalone server leaves room for later tunnels."""
        return min((endpoint.mtu for endpoint in self.endpoints.values()), default=ETHERNET_MTU) - self.overhead

    @property
    def vxlan_mtu(self) -> int:
        """The size of the largest VXLAN packet inside WireGuard."""
        return max(self.max_mtu, _MIN_MTU) + _VXLAN_BYTES[4]

    def vxlan_address(self, member: int) -> str:
        """Return the IP address at which a member receives VXLAN packets."""
        return layout.member_address(member, 4) if self.is_encrypted else self.endpoints[member].address


@dataclass(frozen=True)
class Spec:
    """An overlay without its ports. It uses the VXLAN identifiers `vni` and `vni + 1`."""

    number: int
    vni: int
    config: Mapping[str, str]
    mesh: Mesh

    @property
    def uplink(self) -> layout.Uplink:
        """The link between the host and the namespace."""
        return layout.Uplink(self.number)

    @property
    def mtu(self) -> int:
        """The MTU of the NICs."""
        return int(self.config.get("bridge.mtu") or max(min(self.mesh.max_mtu, ETHERNET_MTU), _MIN_MTU))

    @property
    def gateways(self) -> dict[int, Interface]:
        """The gateway's addresses by IP version."""
        versions = firewall.ip_versions(self.config)
        return {version: ip_interface(self.config[f"ipv{version}.address"]) for version in versions}

    @property
    def versions(self) -> list[int]:
        """The IP versions of the internal links. DNS forwarding and probes always use IPv4."""
        return sorted({4, *firewall.ip_versions(self.config)})

    def tag(self, member: int, sender: str) -> str:
        """Return the secret source MAC address that a sender's frames have in the tunnel while it is on a member.

        Tags that were sent unencrypted are of no use with encryption.

        Args:
            sender: The MAC address of a port, or `layout.TRANSIT`.
        """
        message = f"{self.vni} {sender} {self.mesh.is_encrypted}"
        digest = hmac.digest(self.mesh.endpoints[member].secret.encode(), message.encode(), "sha256")
        return bytes([digest[0] & 0xFC | 0x02, *digest[1:6]]).hex(":")


class Port(msgspec.Struct, frozen=True, gc=False):
    """A NIC on the member with the ID `member`. `name` is its DNS label. An address that it lacks is "".

    `project` is the project of its instance.
    """

    hwaddr: str
    member: int
    name: str
    ipv4: str
    ipv6: str
    aliases: tuple[str, ...] = ()
    project: str = ""

    @property
    def addresses(self) -> dict[int, str]:
        """The NIC's addresses by IP version."""
        return {version: address for version, address in ((4, self.ipv4), (6, self.ipv6)) if address}


@dataclass(frozen=True)
class Policy:
    """The rules of each of a port's ACLs, and its `security.acls.default.*` keys as (key, value)."""

    ingress: tuple[tuple[acl.Rule, ...], ...]
    egress: tuple[tuple[acl.Rule, ...], ...]
    defaults: tuple[tuple[str, str], ...]


@dataclass(frozen=True)
class OffLimits:
    """What instances must not connect to.

    Attributes:
        addresses: The IP addresses of all members.
        bridges: The names of the managed bridges.
        exits: All other bridges and veth interfaces of the host are off limits too, except those with these indexes.
        published: This host's published ports. On `own_addresses`, which this host has, they are exempt.
        restricted_projects: The projects whose instances may connect only to the published ports of their own project.
    """

    addresses: frozenset[str] = frozenset()
    bridges: frozenset[str] = frozenset()
    exits: frozenset[int] = frozenset()
    published: tuple[Publication, ...] = ()
    own_addresses: frozenset[str] = frozenset()
    restricted_projects: frozenset[str] = frozenset()
