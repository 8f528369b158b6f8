"""The nftables rules in an overlay's namespace: spoof filters, tunnel tags, routing policy, NAT and ACLs.

Only the ports that are in use on this member have rules. Each port on another member has one element in a map.
"""

import hashlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from ipaddress import IPv6Address

from lxdnode.drivers.config import is_false
from lxdnode.drivers.network import acl, published_ports, spoof_rules
from lxdnode.drivers.network.allocation import NONE
from lxdnode.drivers.network.firewall import FAMILY
from lxdnode.drivers.network.overlay import layout
from lxdnode.drivers.network.overlay.host_rules import address_matches
from lxdnode.drivers.network.overlay.layout import BRIDGE, TRANSIT, TUNNEL, UPLINK
from lxdnode.drivers.network.overlay.spec import OffLimits, Policy, Port, Spec
from lxdnode.drivers.network.spoof_rules import TARGET, link_local

TABLE = "overlay"
Chains = dict[tuple[str, str], Sequence[str]]
"""Rules by the family and name of their chain."""
Active = Mapping[Port, Policy | None]
"""The ports that are in use on this member, with their ACLs."""
_HOOKS = {
    "entering": "filter hook prerouting priority -150",
    "crossing": "filter hook forward priority -150",
    "leaving": "filter hook postrouting priority 0",
    "services": "filter hook input priority 0",
    "answers": "route hook output priority -150",
    "acl_from": "filter hook forward priority 0",
    "acl_to": "filter hook forward priority 1",
    "published": "nat hook prerouting priority -100",
    "outbound": "nat hook postrouting priority 100",
}
_POLICY_MARKS = 1 << 16
"""First packet mark that selects a port's ACLs. Lower marks are the IDs of the members that replies return through."""
_REPLIES = "ct state established,related accept"
_DISCOVERY = "icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } accept"
_FROM_LINK_LOCAL = "ip6 saddr fe80::/64 @nh,152,16"
"""Selects the two bytes that are 0xfffe if a link-local source address is derived from a MAC address."""


def chains(spec: Spec, off_limits: OffLimits, active: Active) -> Chains:
    """Return all chains of an overlay."""
    policies = dict.fromkeys(policy for policy in active.values() if policy)
    marks = {policy: _POLICY_MARKS + position for position, policy in enumerate(policies)}
    router = _router_chains(spec, off_limits, active)
    return _bridge_chains(spec, active, marks) | router | _acl_chains(spec, active, marks)


def reset() -> Iterator[str]:
    """Yield the commands that leave the tables empty."""
    for family in ("bridge", "inet"):
        yield from (f"{verb} table {family} {TABLE}" for verb in ("add", "delete", "add"))
    yield f"add map bridge {TABLE} senders {{ type ether_addr : ether_addr; }}"


def change_chains(old: Chains, new: Chains) -> Iterator[str]:
    """Yield the commands that turn one set of chains into another."""
    for family, name in new.keys() - old.keys():
        yield f"add chain {family} {TABLE} {name}" + (f" {{ type {_HOOKS[name]}; }}" if name in _HOOKS else "")
    for (family, name), rules in old.items():
        if new.get((family, name)) != rules:
            yield f"flush chain {family} {TABLE} {name}"
    for (family, name), rules in new.items():
        if old.get((family, name)) != rules:
            yield from (f"add rule {family} {TABLE} {name} {rule}" for rule in rules)
    yield from (f"delete chain {family} {TABLE} {name}" for family, name in old.keys() - new.keys())


def change_senders(spec: Spec, old: Iterable[Port], new: Iterable[Port]) -> Iterator[str]:
    """Yield the commands that replace the tags of some ports with those of others."""
    peers = set(spec.mesh.peers)
    before, after = (
        {spec.tag(port.member, port.hwaddr): port.hwaddr for port in ports if port.member in peers}
        for ports in (old, new)
    )
    if removed := before.keys() - after.keys():
        yield f"delete element bridge {TABLE} senders {{ {', '.join(removed)} }}"
    yield from _lookup(f"add element bridge {TABLE} senders", {tag: after[tag] for tag in after.keys() - before.keys()})


def _lookup(start: str, values: Mapping[str, object], end: str = "") -> list[str]:
    """Return a rule with a literal map, or none if the map is empty, which nft does not allow."""
    elements = ", ".join(f"{key} : {value}" for key, value in values.items())
    return [f"{start} {{ {elements} }} {end}"] if values else []


def _bridge_chains(spec: Spec, active: Active, marks: Mapping[Policy, int]) -> Chains:
    names = {port: layout.port_name(port.hwaddr) for port in active}
    tags = {port.hwaddr: spec.tag(port.member, port.hwaddr) for port in active if spec.mesh.endpoints}
    owners = {tag: hwaddr for hwaddr, tag in tags.items()}
    result: Chains = {
        ("bridge", "entering"): [
            f'iifname "{TUNNEL}" ether saddr set ether saddr map @senders accept',
            # The tunnel's own answers to packets that are too large.
            *_lookup(f'iifname "{TUNNEL}" ether daddr set ether daddr map', owners, "accept"),
            *_lookup("iifname vmap", {f'"{name}"': f"goto from_{name}" for name in names.values()}),
            "drop",
        ],
        ("bridge", "crossing"): [
            "udp dport { 67, 68, 546, 547 } drop",
            "icmpv6 type { nd-router-solicit, mld2-listener-report } drop",
            f'oifname "{TUNNEL}" accept',
            *_lookup("oifname vmap", {f'"{name}"': f"goto to_{name}" for name in names.values()}),
            "drop",
        ],
        # The gateway has no tag, so its frames stay on this member.
        ("bridge", "leaving"): [
            f'oifname != "{TUNNEL}" accept',
            *_lookup("ether saddr set ether saddr map", tags, "accept"),
            "drop",
        ],
    }
    for port, policy in active.items():
        result["bridge", f"from_{names[port]}"] = _port_filter(port)
        result["bridge", f"to_{names[port]}"] = [
            f"ether saddr {port.hwaddr} ether daddr != {port.hwaddr} drop",
            # The `inet` rules do not see the port, and the destination address of a frame need not be the port's.
            *([f"meta mark set {marks[policy]}"] if policy else []),
        ]
    return result


@lru_cache(maxsize=4096)
def _port_filter(port: Port) -> Sequence[str]:
    return (
        f"ether saddr != {port.hwaddr} drop",
        # A DHCP message in another client's name could decline that client's address.
        "udp dport 67 ip frag-off & 0x3fff != 0 drop",
        f"udp dport 67 @th,288,48 != 0x{port.hwaddr.replace(':', '')} drop",
        *(_ipv6_filter(port) if port.ipv6 else ()),
        *spoof_rules.rules(port.hwaddr, port.ipv4 or NONE, port.ipv6 or NONE),
    )


def _ipv6_filter(port: Port) -> Iterator[str]:
    """Yield the rules for guests that make up their IPv6 addresses (RFC 7217 and RFC 8981)."""
    yield f"{_FROM_LINK_LOCAL} 0xfffe ip6 saddr != {link_local(port.hwaddr)} drop"
    yield "udp dport 547 @th,64,8 12 drop"  # A relayed message names any client.
    yield "udp dport 547 exthdr frag exists drop"
    # They need their link-local address to get the right global one by DHCPv6.
    yield f"{_FROM_LINK_LOCAL} != 0xfffe icmpv6 type nd-neighbor-solicit accept"
    yield f"{_FROM_LINK_LOCAL} != 0xfffe ether daddr {layout.GATEWAY_HWADDR} icmpv6 type nd-neighbor-advert accept"
    # They would prefer a made-up global address, and time out. Its duplicate address detection returns as an objection.
    yield (
        f"ip6 saddr :: icmpv6 type nd-neighbor-solicit @th,64,16 != 0xfe80 {TARGET} != {int(IPv6Address(port.ipv6)):#x}"
        f" icmpv6 type set nd-neighbor-advert ether daddr set {port.hwaddr} accept"
    )


def _to_published_ports(off_limits: OffLimits, active: Active, versions: Sequence[int]) -> Iterator[str]:
    """Yield the rules that let instances connect to this host's published ports.

    The host translates these connections, and drops those that it has not translated. While its rules are flushed, they
    reach the proxy process that holds the port.
    """
    restricted = [port for port in active if port.project in off_limits.restricted_projects]
    for publication in off_limits.published:
        strangers = ", ".join(port.hwaddr for port in restricted if port.project != publication.project)
        senders = f"ether saddr != {{ {strangers} }} " if strangers else ""
        for version, match in published_ports.matches(publication, off_limits.own_addresses):
            if version in versions:
                yield f'iifname "{BRIDGE}" oifname "{UPLINK}" {senders}{match} accept'


def _router_chains(spec: Spec, off_limits: OffLimits, active: Active) -> Chains:
    members = {spec.tag(member, TRANSIT): member for member in spec.mesh.peers}
    inside = [*(gateway.network for gateway in spec.gateways.values()), *layout.MEMBERS.values()]
    with_nat = [version for version in spec.gateways if not is_false(spec.config.get(f"ipv{version}.nat"))]
    published = (publication for publication in off_limits.published if publication.overlay == spec.number)
    return {
        ("inet", "entering"): [
            f'iifname "{BRIDGE}" ct direction reply meta mark set ct mark',
            f'iifname {{ "{BRIDGE}", "lo" }} accept',
            *(f'iifname "{UPLINK}" {FAMILY[subnet.version]} saddr {subnet} drop' for subnet in inside),
            # On every packet, so that a connection survives when another member takes over its external address.
            f'iifname "{UPLINK}" ct direction original ct mark set 0',
            f'iifname "{UPLINK}" accept',
            f'iifname != "{TRANSIT}" drop',
            *_lookup("ct direction original ct mark set ether saddr map", members),
            *_lookup("ether saddr vmap", dict.fromkeys(members, "accept")),
            "drop",
        ],
        ("inet", "crossing"): [
            "udp dport { 68, 546 } drop",
            # After a change of the subnet, a known connection to an instance would lead outside, past NAT and checks.
            f'oifname "{UPLINK}" ct status & (confirmed | snat | dnat) == confirmed drop',
            f'oifname "{UPLINK}" iifname "{UPLINK}" ct status dnat drop',
            _REPLIES,
            f'iifname {{ "{BRIDGE}", "{TRANSIT}" }} oifname "{BRIDGE}" accept',
            f'iifname "{UPLINK}" oifname != "{UPLINK}" ct status dnat accept',
            "ct state != new drop",  # NAT would skip the packet.
            *(f"{FAMILY[version]} daddr {subnet} reject" for version, subnet in layout.INTERNAL.items()),
            *_to_published_ports(off_limits, active, with_nat),
            # Here, because a reload of the host's firewall flushes the rules there.
            *(f"{match} reject" for match in address_matches("daddr", off_limits.addresses)),
            *(f'iifname "{BRIDGE}" oifname "{UPLINK}" meta nfproto ipv{version} accept' for version in with_nat),
            "reject",
        ],
        # The router's own resets and ICMP errors. `fwmark_reflect` would send those for the instance back too.
        ("inet", "answers"): ["ct direction reply meta mark set ct mark"],
        ("inet", "published"): [
            rule for publication in published for rule in published_ports.overlay_rules(publication)
        ],
        ("inet", "outbound"): [
            f'oifname "{UPLINK}" meta nfproto ipv{version} snat {FAMILY[version]} to {spec.uplink.next_hop(version)}'
            for version in spec.versions
        ],
        # The mark would otherwise select among the host's routes for the tunnel.
        ("inet", "leaving"): ["meta mark set 0"],
    }


def _acl_chains(spec: Spec, active: Active, marks: Mapping[Policy, int]) -> Chains:
    compiled = {policy: _compile(spec.uplink.host_name, policy) for policy in marks}
    names = {port: compiled[policy][0] for port, policy in active.items() if policy}
    senders = {port.hwaddr: f"goto egress_{name}" for port, name in names.items()}
    egress = _lookup(f'iifname "{BRIDGE}" ether saddr vmap', senders)
    ingress = _lookup("meta mark vmap", {str(marks[policy]): f"goto ingress_{compiled[policy][0]}" for policy in marks})
    for version, family in FAMILY.items():
        receivers = {
            port.addresses[version]: f"goto ingress_{name}" for port, name in names.items() if version in port.addresses
        }
        ingress.append(f'iifname "{TRANSIT}" {family} saddr {layout.MEMBERS[version]} accept')  # Health probes.
        ingress += _lookup(f"{family} daddr vmap", receivers)
    result: Chains = {
        ("inet", "services"): [
            _REPLIES,
            f'iifname != "{BRIDGE}" meta l4proto != {{ icmp, ipv6-icmp }} drop',
            *(f"{match} accept" for match in acl.ALWAYS_FROM_BRIDGE),
            *egress,
        ],
        ("inet", "acl_from"): [_REPLIES, _DISCOVERY, *egress] if names else [],
        ("inet", "acl_to"): [_REPLIES, _DISCOVERY, *ingress] if names else [],
    }
    for _name, own in compiled.values():
        result |= own
    return result


@lru_cache(maxsize=256)
def _compile(log_prefix: str, policy: Policy) -> tuple[str, Chains]:
    """Return a name for a policy, and its chains: `ingress_NAME`, `egress_NAME` and those that they jump to."""
    result: Chains = {}
    own = {}
    for direction, acls in (("ingress", policy.ingress), ("egress", policy.egress)):
        parts = [_compile_action(log_prefix, direction, action, rules) for action in acl.ACTIONS for rules in acls]
        shared = {name: rules for name, rules in parts if rules}
        result |= {("inet", name): rules for name, rules in shared.items()}
        default = acl.direction_rules(log_prefix, dict(policy.defaults), direction, ())
        own[direction] = [*(f"jump {name}" for name in shared), *default]
    name = _digest(own)
    return name, result | {("inet", f"{direction}_{name}"): rules for direction, rules in own.items()}


@lru_cache(maxsize=1024)
def _compile_action(log_prefix: str, direction: str, action: str, rules: tuple[acl.Rule, ...]) -> tuple[str, list[str]]:
    """Return the name and content of a chain with those rules of an ACL that have one action.

    Policies share it, because a project could otherwise multiply its rules by giving each NIC another set of ACLs.
    """
    chosen = [rule for rule in rules if rule.action == action]
    *lines, _default = acl.direction_rules(log_prefix, {}, direction, chosen)
    return f"rules_{_digest(lines)}", lines


def _digest(value: object) -> str:
    return hashlib.sha256(repr(value).encode()).hexdigest()[:20]
