"""Drop frames with a spoofed MAC or IP address as they enter the bridge from a container.

The nftables rules are in the bridge's prerouting hook, so they cover traffic to the host and to other ports. ebtables,
which LXD uses, would require finding each rule again to delete it, and tc has no negated matches in current kernels.
"""

import re
from collections.abc import Iterator
from ipaddress import ip_network

from lxdnode.drivers.config import is_true, split_list
from lxdnode.drivers.devices import nftables
from lxdnode.drivers.devices.device import Device, DeviceContext
from lxdnode.drivers.errors import DriverError, InvalidSetting
from lxdnode.drivers.network import acl, spoof_rules
from lxdnode.drivers.network.allocation import NONE

IP_FILTERS = {"ipv4.address": "security.ipv4_filtering", "ipv6.address": "security.ipv6_filtering"}
"""Maps each NIC address key to the key that restricts the NIC to that address."""
KEYS = ("security.mac_filtering", *IP_FILTERS.values())
_NAME = re.compile(r"[A-Za-z0-9_.-]{1,15}")
_ADDRESS = re.compile(r"[0-9a-fA-F]{2}(:[0-9a-fA-F]{2}){5}")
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
    ipv4, ipv6 = (_allowed_address(context, key) for key in IP_FILTERS)
    checks = spoof_rules.rules(hwaddr, ipv4, ipv6, _routed(context, "ipv4"), _routed(context, "ipv6"))
    rules = "".join(f"    {rule}\n" for rule in checks)
    chains = _CHAINS.format(interface=interface, rules=rules)
    if context.entry.get(acl.KEY):
        rules = "".join(f"    {rule}\n" for rule in _destination_rules(context, hwaddr))
        chains += _DESTINATION_CHAINS.format(interface=interface, rules=rules)
    nftables.apply(context.state_path(nftables.KIND, interface), f"bridge lxd-node-nic-{interface}", chains)


def remove(context: DeviceContext, interface: str) -> None:
    """Remove a NIC's filters, if it has any. Blocks."""
    if (state_file := context.state_path(nftables.KIND, interface)).exists():
        nftables.remove(state_file)


def _destination_rules(context: DeviceContext, hwaddr: str) -> Iterator[str]:
    """Yield rules that keep from a NIC what its ACLs do not see: packets for other addresses, such as broadcasts."""
    yield "ether type arp accept"
    yield f"ip6 daddr {spoof_rules.link_local(hwaddr)} accept"
    for family, header in (("ipv4", "ip"), ("ipv6", "ip6")):
        own = (_allowed_address(context, f"{family}.address"), *_routed(context, family))
        yield from (f"{header} daddr {ip_network(address)} accept" for address in own if address not in ("", NONE))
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
