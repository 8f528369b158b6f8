"""An overlay's nftables table on the host, which masquerades its uplink and guards the hosts and the tunnel."""

import socket
from collections.abc import Iterable, Iterator
from contextlib import suppress
from ipaddress import ip_interface

from lxdnode.drivers.linux import netlink
from lxdnode.drivers.network import firewall
from lxdnode.drivers.network.firewall import FAMILY, Opening
from lxdnode.drivers.network.overlay import layout
from lxdnode.drivers.network.overlay.spec import OffLimits, Spec

_GUEST_PREFIXES = ("veth", "vnet")
"""How lxd-node, LXC, Docker, Podman and libvirt name the host ends of NICs. Any other bridge port may lead to a LAN."""


def chains(spec: Spec, off_limits: OffLimits) -> dict[str, list[str]]:
    """Return the rules by chain name and hook."""
    name = spec.uplink.host_name
    arriving = f'iifname "{name}"'
    resolver = f"ip daddr {spec.uplink.host_address(4)} meta l4proto {{ tcp, udp }} th dport {layout.RESOLVER_PORT}"
    tunnel = f"udp dport {layout.VXLAN_PORT} @th,96,24 {{ {spec.vni}, {spec.vni + 1} }}"
    endpoints = [endpoint.address for endpoint in spec.mesh.endpoints.values()]
    from_members = [f"{tunnel} {match} accept" for match in address_matches("saddr", endpoints)]
    bridges = [f'"{bridge}"' for bridge in sorted(off_limits.bridges)]
    guests = [*bridges, f'"{layout.HOST_PREFIX}*"']
    published = [spec.uplink.published_address(version) for version in spec.gateways]
    return {
        "input hook input priority filter": [
            *(f"{tunnel} iifname {guest} drop" for guest in guests),
            *from_members,
            f"{tunnel} drop",
            f'iifname != "{name}" {resolver} drop',
            f'iifname != "{name}" accept',
            f"{resolver} accept",
            "ct direction reply accept",
            "icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } accept",
            "drop",
        ],
        "forward hook forward priority filter": [
            # NAT would give a guest's packet this member's address.
            *(f"{tunnel} iifname {guest} drop" for guest in guests),
            *from_members,
            f"{tunnel} drop",
            "ct state established,related accept",
            f"{arriving} ct state != new drop",
            *(f'oifname "{name}" {match} ct status dnat accept' for match in address_matches("daddr", published)),
            *(f'oifname "{name}" {FAMILY[version]} daddr {subnet} drop' for version, subnet in layout.INTERNAL.items()),
            "ct status dnat accept",  # Forwards are public. The namespace refuses those on the hosts' own addresses.
            *(f"{arriving} oifname {bridge} drop" for bridge in bridges),
            f'oifname "{layout.HOST_PREFIX}*" accept',  # An external address.
            *(f"{arriving} oif {index} accept" for index in sorted(off_limits.exits)),
            *(f'{arriving} meta oifkind "{kind}" drop' for kind in ("bridge", "veth")),
        ],
        "outbound hook postrouting priority srcnat - 1": [
            rule
            for version in spec.gateways
            for rule in firewall.source_nat(f"{arriving} {FAMILY[version]} saddr {spec.uplink.next_hop(version)}")
        ],
    }


def find_exits() -> frozenset[int]:
    """Return the indexes of the host's bridges and veth interfaces that lead to more than its guests. Blocks.

    The rules list these instead of the others, so that a new guest is protected from its first moment.
    """
    exits = set()
    for link in netlink.host_interfaces().values():
        is_guest = link.name.startswith(_GUEST_PREFIXES)
        own = [ip_interface(f"{assigned.address}/{assigned.netmask}") for assigned in link.addresses]
        # A host that is itself a container has a veth interface. That of a routed NIC has no subnet.
        is_hosts = any(
            not address.is_link_local and (address.network.num_addresses > 1 or not is_guest) for address in own
        )
        if link.master and not is_guest:
            exits.add(link.master)
        elif link.peer and is_hosts and not link.name.startswith(layout.HOST_PREFIX):
            with suppress(OSError):  # It was deleted meanwhile.
                exits.add(socket.if_nametoindex(link.name))
    return frozenset(exits)


def address_matches(side: str, addresses: Iterable[str]) -> Iterator[str]:
    """Yield a match on `saddr` or `daddr` for each IP version that occurs in the addresses."""
    for version, family in FAMILY.items():
        if own := sorted({address for address in addresses if (":" in address) == (version == 6)}):
            yield f"{family} {side} {{ {', '.join(own)} }}"


def openings(spec: Spec) -> list[Opening]:
    """Return the traffic that the host's other firewalls must accept."""
    name = spec.uplink.host_name
    needed = []
    for hook, side, port in (("input", "iifname", "dport"), ("output", "oifname", "sport")):
        link = f'{side} "{name}"'
        needed += [Opening("forward", version, link) for version in spec.gateways]
        needed += [Opening(hook, 4, f"{link} {protocol} {port} {layout.RESOLVER_PORT}") for protocol in ("tcp", "udp")]
        if 6 in spec.gateways:
            needed.append(Opening(hook, 6, f"{link} meta l4proto ipv6-icmp"))
    for peer in (spec.mesh.endpoints[member] for member in spec.mesh.peers):
        for hook, side in (("input", "saddr"), ("output", "daddr")):
            match = f"{FAMILY[peer.version]} {side} {peer.address} udp dport {spec.mesh.port}"
            needed.append(Opening(hook, peer.version, match))
    return needed
