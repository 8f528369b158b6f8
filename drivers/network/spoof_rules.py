"""nftables rules, for a bridge's prerouting hook, that drop frames with a spoofed MAC or IP address."""

from collections.abc import Iterator, Sequence
from ipaddress import IPv4Address, IPv6Address, IPv6Network

from lxdnode.drivers.network.allocation import NONE, eui64

_LINK_LOCAL = IPv6Network("fe80::/64")
# Raw offsets into a neighbour solicitation or advertisement: nftables has no names for these fields before 1.0.9.
TARGET = "@th,64,128"
_OPTION_MAC = "@th,208,48"


def link_local(hwaddr: str) -> IPv6Address:
    """Return the link-local address that is derived from a MAC address."""
    return eui64(_LINK_LOCAL, hwaddr)


def rules(hwaddr: str, ipv4: str, ipv6: str, routed4: Sequence[str] = (), routed6: Sequence[str] = ()) -> Iterator[str]:
    """Yield the rules for the frames that a NIC sends.

    Args:
        ipv4: The address to allow, `none` to allow nothing, or "" to allow all. Likewise `ipv6`.
        routed4: Subnets from which the NIC may send too. Likewise `routed6`.
    """
    yield f"ether saddr != {hwaddr} drop"
    # Repeats `ports.drop_link_local` for frames that bypass tc. `ports.join` makes the bridge pass them to this hook.
    yield "ether daddr & ff:ff:ff:ff:ff:f0 == 01:80:c2:00:00:00 drop"
    if ipv4 or ipv6:
        yield "ether type != { arp, ip, ip6 } drop"  # A VLAN tag would hide the packet from the rules below.
    if ipv4:
        yield from _ipv4_rules(IPv4Address(ipv4), hwaddr, routed4) if ipv4 != NONE else ()
        yield "ether type { arp, ip } drop"
    if ipv6:
        yield from _ipv6_rules(IPv6Address(ipv6), hwaddr, routed6) if ipv6 != NONE else ()
        yield "ether type ip6 drop"


def _ipv4_rules(address: IPv4Address, hwaddr: str, subnets: Sequence[str]) -> Iterator[str]:
    for source in (address, *subnets):
        yield f"arp hlen 6 arp plen 4 arp saddr ether {hwaddr} arp saddr ip {source} accept"
        yield f"ip saddr {source} accept"
    yield "ip saddr 0.0.0.0 ip daddr 255.255.255.255 ip frag-off & 0x3fff == 0 udp dport 67 accept"


def _ipv6_rules(address: IPv6Address, hwaddr: str, subnets: Sequence[str]) -> Iterator[str]:
    own = (address, link_local(hwaddr))
    neighbour = "icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert }"
    yield "icmpv6 type { nd-router-advert, nd-redirect } drop"
    # Neighbour discovery needs this hop limit. In fragments it could hide its type from these rules (RFC 6980).
    yield "ether type ip6 ip6 hoplimit 255 exthdr frag exists drop"
    yield f"{neighbour} {_OPTION_MAC} != 0x{hwaddr.replace(':', '')} ip6 saddr != :: drop"
    foreign = [f"{TARGET} != {int(entry):#x}" for entry in own]
    for subnet in map(IPv6Network, subnets):
        foreign.append(f"{TARGET} != {int(subnet[0]):#x}-{int(subnet[-1]):#x}")
    yield f"icmpv6 type nd-neighbor-advert {' '.join(foreign)} drop"
    yield f"ip6 saddr {{ {own[0]}, {own[1]} }} accept"
    yield from (f"ip6 saddr {subnet} accept" for subnet in subnets)
    # Allow duplicate address detection only for the NIC's own addresses: it makes other hosts drop the address.
    yield from (f"ip6 saddr :: icmpv6 type nd-neighbor-solicit {TARGET} {int(entry):#x} accept" for entry in own)
    yield "ip6 saddr :: ip6 daddr ff02::16 icmpv6 type mld2-listener-report accept"
    # As in LXD, for guests whose link-local address is not derived from the MAC address.
    yield "ip6 saddr { ::, fe80::/10 } ip6 daddr ff02::2 icmpv6 type nd-router-solicit accept"
    yield "ip6 saddr fe80::/10 ip6 daddr ff02::1:2 udp dport 547 accept"
