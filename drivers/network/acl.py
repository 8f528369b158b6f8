"""Rules of network ACLs: their validation, and their translation to nftables for a bridge.

As in LXD, a bridge's ACLs filter the traffic that enters or leaves the bridge through the host, not the traffic between
its ports. The ACLs of a NIC filter both. Replies, DHCP, DNS and the ICMP messages that IP needs are always allowed.
"""

from collections.abc import Iterator, Mapping, Sequence
from ipaddress import ip_address, ip_network

import msgspec

from lxdnode.drivers.config import is_true, split_list
from lxdnode.drivers.network.port_ranges import parse_port_ranges

KEY = "security.acls"
ACTIONS = {"drop": "drop", "reject": "reject", "allow": "accept"}
"""The nftables statement for each action, in the order in which rules are evaluated."""
_FAMILY = {4: "ip", 6: "ip6"}
_ICMP = {"icmp4": (4, "icmp", "icmp"), "icmp6": (6, "ipv6-icmp", "icmpv6")}
"""For each ICMP protocol, its IP version, its name as a layer 4 protocol, and its name as a header in nftables."""
ALWAYS_FROM_BRIDGE = (
    "meta l4proto { tcp, udp } th dport 53",
    "udp sport 68 udp dport 67",
    "udp sport 546 udp dport 547",
    "icmp type { 3, 11, 12 }",
    "icmpv6 type { 1, 2, 3, 4, 133, 135, 136, 143 }",
)
_ALWAYS_TO_BRIDGE = (
    "udp sport 67 udp dport 68",
    "udp sport 547 udp dport 546",
    "icmp type { 3, 11, 12 }",
    "icmpv6 type { 1, 2, 3, 4, 128, 134, 135, 136, 143 }",  # dnsmasq pings SLAAC addresses before it registers them.
)


class Rule(msgspec.Struct, frozen=True, omit_defaults=True):
    """A rule of a network ACL. An empty field matches anything.

    Attributes:
        action: `allow`, `reject` or `drop`.
        state: `enabled`, `disabled`, or `logged`, which also logs matching packets in the kernel log.
        source: Comma-separated addresses, CIDR subnets and ranges (`FIRST-LAST`). So is `destination`.
        protocol: `tcp`, `udp`, `icmp4` or `icmp6`.
        source_port: Comma-separated ports and ranges, for TCP and UDP. So is `destination_port`.
    """

    action: str = ""
    source: str = ""
    destination: str = ""
    protocol: str = ""
    source_port: str = ""
    destination_port: str = ""
    icmp_type: str = ""
    icmp_code: str = ""
    description: str = ""
    state: str = ""


class NicRules(msgspec.Struct, frozen=True):
    """The ACLs of a NIC on a bridge.

    Attributes:
        addresses: The comma-separated addresses and subnets to which its IP filters confine the NIC.
        config: The NIC's keys, for the default actions.
    """

    hwaddr: str
    addresses: str
    config: Mapping[str, str]
    ingress: Sequence[Rule]
    egress: Sequence[Rule]


def normalize(rule: Rule) -> Rule:
    """Return a rule without insignificant spaces."""
    fields = msgspec.structs.asdict(rule)
    description = fields.pop("description").strip()
    return Rule(description=description, **{name: ",".join(split_list(text)) for name, text in fields.items()})


def check(rule: Rule) -> None:
    """Raise ValueError if a normalized rule is invalid."""
    if rule.action not in ACTIONS:
        raise ValueError("Action must be one of: allow, drop, reject")
    if rule.state not in ("enabled", "disabled", "logged"):
        raise ValueError("State must be one of: enabled, disabled, logged")
    if rule.protocol not in ("", "tcp", "udp", *_ICMP):
        raise ValueError("Protocol must be one of: icmp4, icmp6, tcp, udp")
    if (rule.source_port or rule.destination_port) and rule.protocol not in ("tcp", "udp"):
        raise ValueError("Ports can only be used with the protocols tcp and udp")
    if (rule.icmp_type or rule.icmp_code) and rule.protocol not in _ICMP:
        raise ValueError("ICMP type and code can only be used with the protocols icmp4 and icmp6")
    for number in filter(None, (rule.icmp_type, rule.icmp_code)):
        if not (number.isascii() and number.isdecimal() and len(number) <= 3 and int(number) <= 255):
            raise ValueError(f'Invalid ICMP type or code "{number}": it must be a number from 0 to 255')
    parse_port_ranges(rule.source_port)
    parse_port_ranges(rule.destination_port)
    sides = [set(by_version) for by_version in map(_addresses, (rule.source, rule.destination)) if by_version]
    if len(sides) == 2 and sides[0] != sides[1]:
        raise ValueError("Conflicting IP family types used for Source and Destination")
    if rule.protocol in _ICMP and any(side != {_ICMP[rule.protocol][0]} for side in sides):
        raise ValueError(f"The protocol {rule.protocol} can only be used with IPv{_ICMP[rule.protocol][0]} addresses")


def _addresses(text: str) -> dict[int, list[str]]:
    """Parse a source or destination into nftables set elements by IP version, or raise ValueError."""
    by_version: dict[int, list[str]] = {}
    for item in split_list(text):
        try:
            if "%" in item:  # Python accepts any text as an IPv6 scope.
                raise ValueError
            if "-" in item:
                first, last = map(ip_address, item.split("-"))
                if first.version != last.version or int(first) > int(last):
                    raise ValueError
                version, element = first.version, f"{first}-{last}"
            else:
                subnet = ip_network(item, strict=False)
                version, element = subnet.version, str(subnet)
        except ValueError:
            raise ValueError(
                f'Invalid subject "{item}": use an IP address, a CIDR subnet or a range. The names of ACLs, '
                "@internal and @external work only on OVN networks, which are not supported"
            ) from None
        by_version.setdefault(version, []).append(element)
    return by_version


def chains(
    network: str, config: Mapping[str, str], ingress: Sequence[Rule], egress: Sequence[Rule]
) -> dict[str, list[str]]:
    """Return the nftables rules that enforce a bridge's ACLs, by netfilter hook. Without ACLs there are none.

    Args:
        ingress: The rules of all its ACLs for traffic to the containers.
        egress: The same for traffic from them.
    """
    if not config.get(KEY):
        return {}
    arriving, leaving, replies = f'iifname "{network}"', f'oifname "{network}"', "ct state established,related accept"
    outbound = [f"{arriving} {rule}" for rule in direction_rules(network, config, "egress", egress)]
    inbound = [f"{leaving} {rule}" for rule in direction_rules(network, config, "ingress", ingress)]
    return {
        "input": [replies, *(f"{arriving} {match} accept" for match in ALWAYS_FROM_BRIDGE), *outbound],
        "output": [replies, *(f"{leaving} {match} accept" for match in _ALWAYS_TO_BRIDGE), *inbound],
        # With br_netfilter, bridged traffic passes this hook too.
        "forward": [replies, f"{arriving} {leaving} accept", *outbound, *inbound],
    }


def direction_rules(network: str, config: Mapping[str, str], direction: str, rules: Sequence[Rule]) -> Iterator[str]:
    """Yield the nftables rules for one direction: drops, rejections, permissions, and then the default."""
    is_logged = is_true(config.get(f"{KEY}.default.{direction}.logged"))
    default = Rule(config.get(f"{KEY}.default.{direction}.action") or "reject", state="logged" if is_logged else "")
    ordered = [rule for action in ACTIONS for rule in rules if rule.action == action and rule.state != "disabled"]
    for rule in [*ordered, default]:
        log = [f'log prefix "{network}-{direction}-{rule.action} "'] if rule.state == "logged" else []
        for addresses in _address_matches(rule):
            yield " ".join([*addresses, *_protocol_matches(rule), *log, ACTIONS[rule.action]])


def _address_matches(rule: Rule) -> Iterator[list[str]]:
    """Yield a rule's address matches for each IP version that it names, or one empty list if it names none."""
    sides = {"saddr": _addresses(rule.source), "daddr": _addresses(rule.destination)}
    for version in sorted({version for side in sides.values() for version in side}) or [0]:
        yield [f"{_FAMILY[version]} {name} {{ {', '.join(side[version])} }}" for name, side in sides.items() if side]


def _protocol_matches(rule: Rule) -> Iterator[str]:
    if rule.protocol in _ICMP:
        version, protocol, header = _ICMP[rule.protocol]
        yield f"meta nfproto ipv{version} meta l4proto {protocol}"
        fields = {"type": rule.icmp_type, "code": rule.icmp_code}
        yield from (f"{header} {name} {int(number)}" for name, number in fields.items() if number)
    elif rule.protocol:
        yield f"meta l4proto {rule.protocol}"
        for name, text in (("sport", rule.source_port), ("dport", rule.destination_port)):
            if ranges := parse_port_ranges(text):
                yield f"th {name} {{ {', '.join(f'{ports[0]}-{ports[-1]}' for ports in ranges)} }}"


def nic_chains(network: str, nics: Sequence[NicRules]) -> dict[str, list[str]]:
    """Return the nftables rules that enforce the ACLs of a bridge's NICs, by chain name and, if any, hook.

    NICs are told apart by address, because the `inet` family cannot see bridge ports, and not every kernel can track
    connections in the `bridge` family. Each direction has its own chains, so a packet between NICs must pass both.
    """
    result: dict[str, list[str]] = {}
    if not nics:
        return result
    for direction, interface, side, local_hook, always in (
        ("egress", "iifname", "saddr", "input", ALWAYS_FROM_BRIDGE),
        ("ingress", "oifname", "daddr", "output", _ALWAYS_TO_BRIDGE),
    ):
        jumps = []
        for number, nic in enumerate(nics):
            chain = f"nic{number}_{direction}"
            rules = nic.egress if direction == "egress" else nic.ingress
            result[chain] = list(direction_rules(f"{network}-{nic.hwaddr}", nic.config, direction, rules))
            for version, own in _addresses(nic.addresses).items():
                jumps.append(f"{_FAMILY[version]} {side} {{ {', '.join(own)} }} jump {chain}")
        for hook, allowed in ((local_hook, always), ("forward", ("icmpv6 type { 135, 136 }",))):
            matches = (f'{interface} != "{network}"', "ct state established,related", *allowed)
            result[f"nics_{direction}_{hook} hook {hook} priority filter"] = [
                *(f"{match} accept" for match in matches),
                *jumps,
            ]
    return result
