"""Address arithmetic for fan networks, where each host's overlay subnet is derived from its underlay address."""

import ipaddress
from collections.abc import Mapping
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv4Interface, IPv4Network

from lxdnode.drivers.config import parse_integer

_VXLAN_OVERHEAD = 50
"""VXLAN encapsulation overhead in bytes."""


@dataclass(frozen=True)
class Fan:
    """A fan network: an overlay subnet that is divided among the hosts of an underlay subnet.

    Raises:
        ValueError: The subnet sizes are unsupported.
    """

    overlay: IPv4Network
    underlay: IPv4Network

    def __post_init__(self) -> None:
        if self.underlay.prefixlen not in (16, 24):
            raise ValueError("Only /16 or /24 underlays are supported at this time: change fan.underlay_subnet")
        if self.overlay.prefixlen not in (8, 16):
            raise ValueError("Only /8 or /16 overlays are supported at this time: change fan.overlay_subnet")
        if self.shift < 8:
            raise ValueError("Underlay or overlay networks too large to accommodate the FAN")

    @property
    def shift(self) -> int:
        """Number of bits by which a host number is shifted left to form its overlay subnet."""
        return self.underlay.prefixlen - self.overlay.prefixlen

    def bridge(self, host: IPv4Address) -> IPv4Interface:
        """Return the overlay bridge address of the host with the given underlay address."""
        number = int(host) & int(self.underlay.hostmask)
        return IPv4Interface((int(self.overlay.network_address) | number << self.shift | 1, self.overlay.prefixlen))

    def host_number(self, address: IPv4Address) -> int:
        """Return the underlay host number of the host that serves an overlay address."""
        return (int(address) & int(self.overlay.hostmask)) >> self.shift


def is_fan(config: Mapping[str, str]) -> bool:
    """Return whether a network has `bridge.mode=fan`."""
    return config.get("bridge.mode") == "fan"


def overlay_of(config: Mapping[str, str]) -> IPv4Network:
    """Return the subnet of a fan's containers on all hosts, or raise `ValueError`."""
    return IPv4Network(config.get("fan.overlay_subnet") or "240.0.0.0/8")


def from_config(config: Mapping[str, str]) -> Fan:
    """Build a `Fan` from a network configuration with a resolved underlay, or raise `ValueError`."""
    return Fan(overlay_of(config), IPv4Network(config.get("fan.underlay_subnet", "")))


def to_standard_config(config: Mapping[str, str], host: IPv4Address, mtu: int) -> dict[str, str]:
    """Translate a fan's configuration into the equivalent standard bridge configuration for one host.

    Args:
        host: The host's underlay address.
        mtu: MTU of the host's underlay interface.
    """
    bridge = from_config(config).bridge(host)
    own = ipaddress.ip_network((bridge.ip, 24), strict=False)
    wanted = parse_integer(config.get("bridge.mtu", ""))
    return {
        **config,
        "ipv4.address": str(bridge),
        "ipv4.dhcp.ranges": f"{own[2]}-{own[-2]}",
        "ipv4.nat": config.get("ipv4.nat") or "true",
        "bridge.mtu": str(min(wanted or mtu, mtu - _VXLAN_OVERHEAD)),
    }
