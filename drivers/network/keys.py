"""Configuration keys of managed networks and their validation, with LXD's error messages."""

import re
from collections.abc import Mapping
from ipaddress import ip_interface, ip_network

from lxdnode.drivers.config import (
    Check,
    InvalidKey,
    Key,
    Table,
    address,
    address_of,
    address_range,
    between,
    boolean,
    host_address,
    integer,
    interface_name,
    is_false,
    is_true,
    list_of,
    mac_address,
    network_address,
    one_of,
    only_for,
    only_off,
    or_keywords,
    parse_integer,
    port,
    stack_name,
)
from lxdnode.drivers.errors import with_remedy
from lxdnode.drivers.network import fan as fans
from lxdnode.drivers.network.overlay import layout

_UNSET = ("", "none")
_FAN_MTU = {"ipip": (1480, "an IPIP"), "vxlan": (1450, "a VXLAN")}
_RESERVED = {4: ("0.0.0.0/8", "127.0.0.0/8", "224.0.0.0/4", "255.0.0.0/8"), 6: ("::/8", "fe00::/7")}
_MAX_NAME = 15
"""Maximum length of an interface name. Tunnels are named NETWORK-TUNNEL."""


def _interfaces(value: str) -> None:
    """Validate a comma-separated list of interface names."""
    if value:
        for name in value.split(","):
            try:
                interface_name(name.strip())
            except ValueError:
                raise ValueError(f"Invalid interface name '{name.strip()}'") from None


def domain_name(value: str) -> None:
    """Raise ValueError unless a value is a DNS domain."""
    if not re.fullmatch(r"[\w-]{1,63}(\.[\w-]{1,63})*\.?", value, re.ASCII):
        raise ValueError(f'Invalid domain name "{value}"')


def _overlay_gateway(version: int) -> Check:
    """Return a validator for an overlay's address. Its subnet may overlap any that the namespace does not need."""

    def check(value: str) -> None:
        host_address(version)(value)
        if "%" in value:  # Python accepts any text as an IPv6 scope.
            raise ValueError("The address must not have a scope")
        gateway = ip_interface(value)
        if version == 6 and gateway.network.prefixlen != 64:
            raise ValueError("The IPv6 subnet of an overlay must be a /64")
        if gateway.network.num_addresses < 4 or gateway.ip == gateway.network[-1]:
            raise ValueError("Use a host address in a subnet with at least 4 addresses, such as 10.0.0.1/24")
        for reserved in (layout.INTERNAL[version], *map(ip_network, _RESERVED[version])):
            if gateway.network.overlaps(reserved):
                raise ValueError(f"The subnet overlaps {reserved}, which is reserved. Choose another one")

    return or_keywords(check, "", "none", "auto")


def _route(version: int) -> Check:
    """Return a validator for the destination of a route: a subnet, whose host bits are ignored, or one address."""

    def check(value: str) -> None:
        try:
            subnet = ip_network(value, strict=False)
        except ValueError:
            raise ValueError(f"invalid CIDR address: {value}") from None
        network_address(version)(str(subnet))

    return check


def _bridge_hwaddr(value: str) -> None:
    mac_address(value)
    if value and int(value[:2], 16) & 1:
        raise ValueError(f"Invalid MAC address {value}: it is a multicast address")


_UNKNOWN_KEY = 'Invalid option for network "{owner}" option "{key}"'
_INVALID = 'Invalid value for network "{owner}" option "{key}": {error}'
_UNSUPPORTED = {
    "bgp.*": "BGP",
    "dns.zone.*": "The network zones feature",
}
_GVRP = only_off("GVRP", "gvrp")
_OVN_RANGES = [
    *only_for("OVN networks", "ipv4.ovn.ranges", kind=list_of(address_range(4))),
    *only_for("OVN networks", "ipv6.ovn.ranges", kind=list_of(address_range(6))),
]
_COMMON = [
    Key("maas.subnet.ipv4", live=True, doc="MAAS IPv4 subnet for the NICs that name the network."),
    Key("maas.subnet.ipv6", live=True, doc="MAAS IPv6 subnet for the NICs that name the network."),
    Key("user.*", live=True, doc="Free text."),
]
_FAN_IPV4_KEYS = ("ipv4.dhcp.expiry", "ipv4.firewall", "ipv4.nat", "ipv4.nat.order")
"""The `ipv4.*` keys that a fan accepts."""

NETWORK = Table(
    _UNKNOWN_KEY,
    [
        Key("bridge.driver", one_of("native", "openvswitch"), default="native", doc="Bridge driver."),
        Key("bridge.external_interfaces", _interfaces, member=True, doc=("Comma-separated host interfaces to attach "
        "to the bridge.")),
        Key("bridge.hwaddr", _bridge_hwaddr, extension="network_hwaddr", doc=("MAC address of the bridge; chosen by "
        "the kernel if unset.")),
        Key("bridge.mode", one_of("standard", "fan"), default="standard", doc="Bridge operation mode."),
        Key("bridge.mtu", between("MTU", 0, 65535),
            doc="MTU of the bridge; 1500 by default, or 1400 with a tunnel."),
        Key("dns.domain", default="lxd", doc="Domain for DHCP clients and DNS resolution."),
        Key("dns.mode", one_of("dynamic", "managed", "none"), default="managed", doc="DNS registration mode."),
        Key("dns.nameservers", list_of(address), extension="network_dns_nameservers",
            doc="Comma-separated DNS servers announced by DHCP and router advertisements, instead of the gateway."),
        Key("dns.search", list_of(domain_name), extension="network_dns_search",
            doc="Comma-separated search domains announced by DHCP."),
        Key("fan.overlay_subnet", network_address(4), default="240.0.0.0/8", doc="Overlay subnet of the fan."),
        Key("fan.type", one_of("vxlan", "ipip"), default="vxlan", doc="Tunnel type of the fan. `ipip` is refused."),
        Key("fan.underlay_subnet", or_keywords(network_address(4), "auto"), doc="Underlay subnet of the fan."),
        Key("ipv4.address", or_keywords(host_address(4), "none", "auto"), doc=("IPv4 address of the bridge in "
        "CIDR notation.")),
        Key("ipv4.dhcp", boolean, default="true", doc="Whether to allocate addresses with DHCP."),
        Key("ipv4.dhcp.expiry", default="1h", extension="network_dhcp_expiry", doc="DHCP lease time."),
        Key("ipv4.dhcp.gateway", address, extension="network_dhcp_gateway", doc="Gateway address announced by DHCP."),
        Key("ipv4.dhcp.ranges", list_of(address_range(4)),
            doc="Comma-separated DHCP ranges (FIRST-LAST); all usable addresses by default."),
        Key("ipv4.firewall", boolean, default="true", extension="network_firewall_filtering",
            doc="Whether to generate firewall filter rules."),
        Key("ipv4.nat", boolean, default="false", doc="Whether to masquerade outbound traffic."),
        Key("ipv4.nat.address", address_of(4), extension="network_nat_address",
            doc="Source address for NAT, instead of the address of the outgoing interface."),
        Key("ipv4.nat.order", one_of("before", "after"), default="before", extension="network_nat_order",
            doc="Whether the NAT rules come before or after the host's own."),
        Key("ipv4.routes", list_of(_route(4)),
            extension="network_routes", doc=("Comma-separated additional CIDR subnets to route "
        "to the bridge.")),
        Key("ipv4.routing", boolean, default="true", doc="Whether to route traffic in and out of the bridge."),
        Key("ipv6.address", or_keywords(host_address(6), "none", "auto"), doc=("IPv6 address of the bridge in "
        "CIDR notation.")),
        Key("ipv6.dhcp", boolean, default="true", doc="Whether to offer DHCPv6 in addition to router advertisements."),
        Key("ipv6.dhcp.expiry", default="1h", extension="network_dhcp_expiry", doc="DHCP lease time."),
        Key("ipv6.dhcp.ranges", list_of(address_range(6)),
            doc="Comma-separated DHCP ranges (FIRST-LAST), used with ipv6.dhcp.stateful."),
        Key("ipv6.dhcp.stateful", boolean, default="false", doc=("Whether to allocate addresses with DHCPv6 "
        "instead of SLAAC.")),
        Key("ipv6.firewall", boolean, default="true", extension="network_firewall_filtering",
            doc="Whether to generate firewall filter rules."),
        Key("ipv6.nat", boolean, default="false", doc="Whether to masquerade outbound traffic."),
        Key("ipv6.nat.address", address_of(6), extension="network_nat_address",
            doc="Source address for NAT, instead of the address of the outgoing interface."),
        Key("ipv6.nat.order", one_of("before", "after"), default="before", extension="network_nat_order",
            doc="Whether the NAT rules come before or after the host's own."),
        Key("ipv6.routes", list_of(_route(6)),
            extension="network_routes", doc=("Comma-separated additional CIDR subnets to route "
        "to the bridge.")),
        Key("ipv6.routing", boolean, default="true", doc="Whether to route traffic in and out of the bridge."),
        Key("raw.dnsmasq", doc="Additional dnsmasq configuration."),
        Key("security.acls", extension="network_bridge_acl", doc="Comma-separated network ACLs that filter the "
            "traffic into and out of the bridge."),
        *(Key(f"security.acls.default.{direction}.action", one_of("allow", "drop", "reject"), default="reject",
              extension="network_bridge_acl", doc=f"Action for {direction} traffic that matches no ACL rule.")
          for direction in ("egress", "ingress")),
        *(Key(f"security.acls.default.{direction}.logged", boolean, default="false", extension="network_bridge_acl",
              doc=f"Whether to log {direction} traffic that matches no ACL rule.")
          for direction in ("egress", "ingress")),
        Key("tunnel.*.protocol", one_of("vxlan", "gre"), doc="Tunneling protocol."),
        Key("tunnel.*.local", address, doc="Local address of the tunnel."),
        Key("tunnel.*.remote", address, doc="Remote address of the tunnel."),
        Key("tunnel.*.group", address, default="239.0.0.1", doc="Multicast group (vxlan)."),
        Key("tunnel.*.interface", interface_name, extension="network_vxlan_interface",
            doc="Host interface for multicast VXLAN."),
        Key("tunnel.*.id", integer, default="1", doc="VXLAN network identifier."),
        Key("tunnel.*.port", port, default="0", doc="UDP port of the VXLAN tunnel."),
        Key("tunnel.*.ttl", between("TTL", 0, 255), extension="network_vxlan_ttl",
            doc="TTL of VXLAN packets; by default 1 for multicast, and the host's default for unicast."),
        *_COMMON,
    ],
    _UNSUPPORTED,
    invalid=_INVALID,
    ignored=[*_OVN_RANGES, *only_for("BGP", "bgp.ipv4.nexthop", "bgp.ipv6.nexthop", kind=address)],
)  # fmt: skip
"""The keys of a bridge."""

_PARENT_KEYS = [
    Key("parent", or_keywords(interface_name, ""), member=True, doc="Name of the host interface."),
    Key("mtu", between("MTU", 1280, 16384), doc="MTU of the NICs."),
    Key("vlan", between("VLAN ID", 0, 4094), doc="ID of the VLAN to attach the NICs to."),
    *_COMMON,
]
MACVLAN = Table(_UNKNOWN_KEY, _PARENT_KEYS, _UNSUPPORTED, invalid=_INVALID, ignored=[_GVRP])
PHYSICAL = Table(
    _UNKNOWN_KEY,
    [
        *_PARENT_KEYS,
        Key("ipv4.gateway", host_address(4), doc="The network's IPv4 gateway in CIDR notation, for information."),
        Key("ipv6.gateway", host_address(6), doc="The network's IPv6 gateway in CIDR notation, for information."),
        Key("dns.nameservers", list_of(address), doc="The network's DNS servers, for information."),
    ],
    _UNSUPPORTED,
    invalid=_INVALID,
    ignored=[
        _GVRP,
        *_OVN_RANGES,
        *only_for("OVN networks", "ipv4.routes", kind=list_of(network_address(4))),
        *only_for("OVN networks", "ipv6.routes", kind=list_of(network_address(6))),
        *only_for("OVN networks", "ipv4.routes.anycast", "ipv6.routes.anycast", kind=boolean),
        *only_for("OVN networks", "ovn.ingress_mode", kind=one_of("l2proxy", "routed")),
    ],
)
_AS_ON_BRIDGES = ("dns.nameservers", "dns.search", "security.acls.default.", "user.")
OVERLAY = Table(
    _UNKNOWN_KEY,
    [
        Key("bridge.mtu", between("MTU", 1280, 16384),
            doc="MTU of the NICs; by default the largest that fits the links between members, up to 1500."),
        Key("dns.domain", or_keywords(domain_name, ""), default="lxd",
            doc="Domain for DHCP clients and DNS resolution."),
        Key("dns.mode", one_of("managed", "none"), default="managed", doc="Whether instances have DNS names."),
        Key("ipv4.address", _overlay_gateway(4), doc="IPv4 address of the gateway in CIDR notation."),
        Key("ipv4.dhcp", boolean, default="true", doc="Whether to offer each NIC its address with DHCP."),
        Key("ipv4.dhcp.ranges", list_of(address_range(4)),
            doc="Comma-separated ranges (FIRST-LAST) to allocate from; all usable addresses by default."),
        Key("ipv4.nat", boolean, default="true", doc="Whether instances can connect to the outside, through NAT."),
        Key("ipv6.address", _overlay_gateway(6), doc="IPv6 address of the gateway in CIDR notation, in a /64."),
        Key("ipv6.dhcp", boolean, default="true", doc="Whether to offer each NIC its address with DHCPv6."),
        Key("ipv6.dhcp.stateful", boolean, default="false", doc="Whether to use only DHCPv6, without SLAAC."),
        Key("ipv6.nat", boolean, default="true", doc="Whether instances can connect to the outside, through NAT."),
        Key("security.acls", doc="Comma-separated network ACLs that filter the traffic of every NIC."),
        Key("stack.name", stack_name, live=True,
            doc="The stack that the network belongs to. Instances of other projects then cannot use the network."),
        *(key for key in NETWORK if key.name.startswith(_AS_ON_BRIDGES)),
    ],
    _UNSUPPORTED,
    invalid=_INVALID,
)  # fmt: skip
"""The keys of an overlay. Restricted projects can set them all, so none may pass free text to the host."""
TYPES = {"bridge": NETWORK, "macvlan": MACVLAN, "overlay": OVERLAY, "physical": PHYSICAL}
"""The keys of each network type."""
ANY_TYPE = Table(_UNKNOWN_KEY, [key for table in TYPES.values() for key in table])


def is_set(config: Mapping[str, str], name: str) -> bool:
    """Return whether an address key holds an address, that is, it is neither unset nor `none`."""
    return config.get(name, "") not in _UNSET


def tunnels(config: Mapping[str, str]) -> list[str]:
    """Return the sorted names of a network's tunnels."""
    return sorted({key.split(".")[1] for key in config if key.startswith("tunnel.")})


def check_name(name: str) -> None:
    """Raise `ValueError` if a network name is not a valid interface name."""
    if not name:
        raise ValueError(with_remedy("No name provided", 'Set "name" in the request body'))
    interface_name(name)
    if name.startswith(layout.HOST_PREFIX):
        raise ValueError(f'Names that start with "{layout.HOST_PREFIX}" are reserved for the interfaces of overlays')
    if name in (".", ".."):
        raise ValueError("Network interface contains invalid characters")


def check(name: str, config: Mapping[str, str], kind: str = "bridge") -> None:
    """Validate the configuration of a network of the type `kind`.

    Raises:
        InvalidKey: The type, a key, a value or a combination of keys is invalid.
    """
    if kind not in TYPES:
        raise InvalidKey(
            with_remedy("Unknown driver", f'Network type "{kind}" is not supported: use one of {", ".join(TYPES)}')
        )
    if kind != "bridge":
        TYPES[kind].validate(config, name)
        if is_true(config.get("ipv6.dhcp.stateful")) and is_false(config.get("ipv6.dhcp")):
            raise InvalidKey("ipv6.dhcp.stateful requires ipv6.dhcp. Unset one of them")
        return
    for key in sorted(config):
        if key.startswith("tunnel.") and key.count(".") != 2:
            raise InvalidKey(_UNKNOWN_KEY.format(owner=name, key=key))
    NETWORK.validate(config, name)
    for tunnel in tunnels(config):
        if len(name) + len(tunnel) + 1 > _MAX_NAME:
            raise InvalidKey(f"Network name too long for tunnel interface: {name}-{tunnel}")
    _check_fan(name, config)
    if config.get("bridge.mtu"):
        _check_mtu(parse_integer(config["bridge.mtu"]), config)


def _check_fan(name: str, config: Mapping[str, str]) -> None:
    fan = fans.is_fan(config)
    if fan and len(name) > 11:
        raise InvalidKey("Network name too long to use with the FAN (must be 11 characters or less)")
    for key in sorted(key for key, value in config.items() if value):
        if fan and key.startswith("ipv4.") and key not in _FAN_IPV4_KEYS:
            raise InvalidKey("IPv4 configuration may not be set when in 'fan' mode")
        if fan and key.startswith("ipv6."):
            raise InvalidKey("IPv6 configuration may not be set when in 'fan' mode")
        if not fan and key.startswith("fan."):
            raise InvalidKey("FAN configuration may only be set when in 'fan' mode")
    if fan and config.get("fan.underlay_subnet", "auto") not in ("", "auto"):
        try:
            fans.from_config(config)
        except ValueError as error:
            raise InvalidKey(str(error)) from None


def _check_mtu(mtu: int, config: Mapping[str, str]) -> None:
    if is_set(config, "ipv6.address") and mtu < 1280:
        raise InvalidKey("The minimum MTU for an IPv6 network is 1280")
    if is_set(config, "ipv4.address") and mtu < 68:
        raise InvalidKey("The minimum MTU for an IPv4 network is 68")
    if fans.is_fan(config):
        maximum, tunnel_type = _FAN_MTU[config.get("fan.type") or "vxlan"]
        if mtu > maximum:
            raise InvalidKey(f"Maximum MTU for {tunnel_type} FAN bridge is {maximum}")
