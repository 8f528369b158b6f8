"""Drop frames with a spoofed MAC or IP address as they enter the bridge from a container.

The nftables rules are in the bridge's prerouting hook, so they cover traffic to the host and to other ports. ebtables,
which LXD uses, would require finding each rule again to delete it, and tc has no negated matches in current kernels.
"""

import re
from collections.abc import Iterator
from ipaddress import IPv4Address, IPv6Address, IPv6Network, ip_network

from lxdnode.drivers.config import is_true, split_list
from lxdnode.drivers.devices import nftables
from lxdnode.drivers.devices.device import Device, DeviceContext
from lxdnode.drivers.errors import DriverError, InvalidSetting
from lxdnode.drivers.network import acl
from lxdnode.drivers.network.allocation import NONE, eui64

IP_FILTERS = {"ipv4.address": "security.ipv4_filtering", "ipv6.address": "security.ipv6_filtering"}
"""Maps each NIC address key to the key that restricts the NIC to that address."""
KEYS = ("security.mac_filtering", *IP_FILTERS.values())
_NAME = re.compile(r"[A-Za-z0-9_.-]{1,15}")
_ADDRESS = re.compile(r"[0-9a-fA-F]{2}(:[0-9a-fA-F]{2}){5}")
_LINK_LOCAL = IPv6Network("fe80::/64")
_CHAINS = """\
  chain checks {{
{rules}  }}
  chain source {{
    type filter hook prerouting priority filter; policy accept;
    iifname "{interface}" jump checks
  }}
"""
_DESTINATION_CHAINS = """\
  chain deliveries {{
{rules}  }}
  chain destination {{
    type filter hook postrouting priority filter; policy accept;
    oifname "{interface}" jump deliveries
  }}
"""
# Raw offsets into a neighbour solicitation or advertisement: nftables has no names for these fields before 1.0.9.
_TARGET, _OPTION_MAC = "@th,64,128", "@th,208,48"


def is_enabled(nic: Device) -> bool:
    """Return whether a NIC has any filter enabled. Each IP filter includes the MAC filter."""
    return any(is_true(nic.get(key)) for key in KEYS)


def with_implied(nic: dict[str, str]) -> dict[str, str]:
    """Return a bridged NIC with the IP filters that its ACLs need, since those recognize it by its addresses."""
    return nic | dict.fromkeys(IP_FILTERS.values(), "true") if nic.get(acl.KEY) else nic


def apply(context: DeviceContext, interface: str, hwaddr: str) -> None:
    """Install a NIC's filters, or replace them atomically. Blocks.

    Args:
        context: The NIC. Its entry has the address, static or allocated, for each enabled IP filter.
        interface: The host end of the veth pair. It need not exist yet.
        hwaddr: The only source MAC address to allow.

    Raises:
        DriverError: An address is missing, or nftables rejects the rules.
    """
    if not _NAME.fullmatch(interface) or not _ADDRESS.fullmatch(hwaddr):
        raise DriverError(f"Cannot filter interface '{interface}' by MAC address '{hwaddr}': invalid name or address")
    rules = "".join(f"    {rule}\n" for rule in _rules(context, hwaddr))
    chains = _CHAINS.format(interface=interface, rules=rules)
    if context.entry.get(acl.KEY):
        rules = "".join(f"    {rule}\n" for rule in _destination_rules(context, hwaddr))
        chains += _DESTINATION_CHAINS.format(interface=interface, rules=rules)
    nftables.apply(context.state_path(nftables.KIND, interface), f"bridge lxd-node-nic-{interface}", chains)


def remove(context: DeviceContext, interface: str) -> None:
    """Remove a NIC's filters, if it has any. Blocks."""
    if (state_file := context.state_path(nftables.KIND, interface)).exists():
        nftables.remove(state_file)


def _rules(context: DeviceContext, hwaddr: str) -> Iterator[str]:
    yield f"ether saddr != {hwaddr} drop"
    # Repeats `ports.drop_link_local` for frames that bypass tc. `ports.join` makes the bridge pass them to this hook.
    yield "ether daddr & ff:ff:ff:ff:ff:f0 == 01:80:c2:00:00:00 drop"
    ipv4, ipv6 = (_allowed_address(context, key) for key in IP_FILTERS)
    if ipv4 or ipv6:
        yield "ether type != { arp, ip, ip6 } drop"  # A VLAN tag would hide the packet from the rules below.
    if ipv4:
        yield from _ipv4_rules(IPv4Address(ipv4), hwaddr, _routed(context, "ipv4")) if ipv4 != NONE else ()
        yield "ether type { arp, ip } drop"
    if ipv6:
        yield from _ipv6_rules(IPv6Address(ipv6), hwaddr, _routed(context, "ipv6")) if ipv6 != NONE else ()
        yield "ether type ip6 drop"


def _destination_rules(context: DeviceContext, hwaddr: str) -> Iterator[str]:
    """Yield rules that keep from a NIC what its ACLs do not see: packets for other addresses, such as broadcasts."""
    yield "ether type arp accept"
    yield f"ip6 daddr {eui64(_LINK_LOCAL, hwaddr)} accept"
    for family, header in (("ipv4", "ip"), ("ipv6", "ip6")):
        own = (_allowed_address(context, f"{family}.address"), *_routed(context, family))
        yield from (f"{header} daddr {ip_network(one)} accept" for one in own if one not in ("", NONE))
    yield "udp sport . udp dport { 67 . 68, 547 . 546 } accept"
    yield "icmpv6 type { mld-listener-query, nd-router-advert, nd-neighbor-solicit, nd-neighbor-advert } accept"
    yield "drop"


def _allowed_address(context: DeviceContext, key: str) -> str:
    """Return the address to allow, `none` to allow nothing, or "" if this IP version is not filtered."""
    if not is_true(context.entry.get(IP_FILTERS[key])):
        return ""
    if not context.entry.get(key):
        raise InvalidSetting(f'Failed start validation for device "{context.name}": {missing_address_error(key)}')
    return context.entry[key]


def missing_address_error(key: str) -> str:
    """Return LXD's error for an IP filter on an unmanaged bridge whose address `key` is not set."""
    return f"IPv{key[3]} filtering requires a manually specified {key} when using an unmanaged parent bridge"


def _routed(context: DeviceContext, family: str) -> list[str]:
    """Return the subnets that the host routes to a NIC, from which the NIC may send too."""
    return [str(ip_network(subnet)) for subnet in split_list(context.entry.get(f"{family}.routes", ""))]


def _ipv4_rules(address: IPv4Address, hwaddr: str, subnets: list[str]) -> Iterator[str]:
    for source in (address, *subnets):
        yield f"arp hlen 6 arp plen 4 arp saddr ether {hwaddr} arp saddr ip {source} accept"
        yield f"ip saddr {source} accept"
    yield "ip saddr 0.0.0.0 ip daddr 255.255.255.255 ip frag-off & 0x3fff == 0 udp dport 67 accept"


def _ipv6_rules(address: IPv6Address, hwaddr: str, subnets: list[str]) -> Iterator[str]:
    own = (address, eui64(_LINK_LOCAL, hwaddr))
    neighbour = "icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert }"
    yield "icmpv6 type { nd-router-advert, nd-redirect } drop"
    # Neighbour discovery needs this hop limit. In fragments it could hide its type from these rules (RFC 6980).
    yield "ether type ip6 ip6 hoplimit 255 exthdr frag exists drop"
    yield f"{neighbour} {_OPTION_MAC} != 0x{hwaddr.replace(':', '')} ip6 saddr != :: drop"
    foreign = [f"{_TARGET} != {int(entry):#x}" for entry in own]
    for subnet in map(IPv6Network, subnets):
        foreign.append(f"{_TARGET} != {int(subnet[0]):#x}-{int(subnet[-1]):#x}")
    yield f"icmpv6 type nd-neighbor-advert {' '.join(foreign)} drop"
    yield f"ip6 saddr {{ {own[0]}, {own[1]} }} accept"
    yield from (f"ip6 saddr {subnet} accept" for subnet in subnets)
    # Allow duplicate address detection only for the NIC's own addresses: it makes other hosts drop the address.
    yield from (f"ip6 saddr :: icmpv6 type nd-neighbor-solicit {_TARGET} {int(entry):#x} accept" for entry in own)
    yield "ip6 saddr :: ip6 daddr ff02::16 icmpv6 type mld2-listener-report accept"
    # As in LXD, for guests whose link-local address is not derived from the MAC address.
    yield "ip6 saddr { ::, fe80::/10 } ip6 daddr ff02::2 icmpv6 type nd-router-solicit accept"
    yield "ip6 saddr fe80::/10 ip6 daddr ff02::1:2 udp dport 547 accept"
