"""Firewall and NAT rules of managed networks, in one atomically replaced nftables table per network.

The rules have the same effect as LXD's, except for the source port range `_MASQUERADE_PORTS`. LXD's commented iptables
rules are avoided, because they must be found and deleted one at a time.
"""

import ipaddress
import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from lxdnode.drivers.command import run
from lxdnode.drivers.config import is_false, is_true
from lxdnode.drivers.network import acl, bridge_netfilter, forwards
from lxdnode.drivers.network.keys import is_set

FAMILY = {4: "ip", 6: "ip6"}
"""nftables family name for each IP version."""
_DHCP = {4: "67", 6: "547"}
_PORTS = {"input": ("iifname", "dport"), "output": ("oifname", "sport")}
_MASQUERADE_PORTS = "32768-65535"
"""Source ports for masquerading. By default the kernel keeps a container's source port, even if a host service or proxy
uses it, and then treats later traffic to that port as replies.
"""
Ruleset = list[dict[str, Any]]
"""A parsed nftables JSON ruleset: tables, chains and rules, each as {kind: fields}."""


class Opening(NamedTuple):
    """Traffic that a network needs accepted in the netfilter hook `input`, `output` or `forward`, in nft syntax."""

    hook: str
    version: int
    match: str


Needs = Mapping[str, str] | Sequence[Opening]
"""The traffic that a network needs accepted: a list, or the configuration of a bridge, from which it follows."""


@dataclass(frozen=True)
class Policy:
    """What a network's firewall enforces besides its configuration: the rules of its ACLs, and this host's forwards."""

    ingress: Sequence[acl.Rule] = ()
    egress: Sequence[acl.Rule] = ()
    forwarded: Sequence[forwards.Forward] = ()
    nics: Sequence[acl.NicRules] = ()


def table(network: str) -> str:
    """Return the name of a network's nftables table, which is in the `inet` family."""
    return f"lxd-node-{network}"


async def read() -> Ruleset:
    """Return the host's nftables tables, chains and rules, without set elements."""
    ruleset: Ruleset = json.loads(await run("nft", "--json", "--terse", "list", "ruleset"))["nftables"]
    return ruleset


async def apply(network: str, config: Mapping[str, str], policy: Policy) -> None:
    """Atomically replace a network's nftables table. A network that needs no rules gets no table."""
    if policy.nics:
        await bridge_netfilter.enable(network)
    await _replace(network, ruleset(network, config, policy))


async def apply_chains(network: str, chains: Mapping[str, list[str]]) -> None:
    """Atomically replace a network's table, given its rules by `CHAIN hook HOOK priority PRIORITY`."""
    await _replace(network, _render(network, chains))


async def _replace(network: str, definition: str) -> None:
    await run("nft", "-f", "-", stdin=(_delete_script(network) + definition).encode())


async def remove(network: str) -> None:
    """Delete a network's nftables table if it exists."""
    await run("nft", "-f", "-", stdin=_delete_script(network).encode())


def is_complete(listing: Iterable[Mapping[str, Any]], network: str, config: Mapping[str, str], policy: Policy) -> bool:
    """Return whether a ruleset listing has the expected number of rules for a network."""
    return count_rules(listing, table(network)) == sum(map(len, _chains(network, config, policy).values()))


def count_rules(listing: Iterable[Mapping[str, Any]], name: str) -> int:
    """Return the number of rules that a ruleset listing has in the tables with a name."""
    return sum(item.get("rule", {}).get("table") == name for item in listing)


def _delete_script(network: str) -> str:
    # Declare the table first, because deleting a missing table is an error.
    return f"table inet {table(network)}\ndelete table inet {table(network)}\n"


def ruleset(network: str, config: Mapping[str, str], policy: Policy = Policy()) -> str:
    """Return a network's table in nft syntax, or "" if its configuration needs no rules."""
    return _render(network, _chains(network, config, policy))


def _render(network: str, chains: Mapping[str, list[str]]) -> str:
    lines = [line for head, rules in chains.items() if rules for line in _chain(head, rules)]
    return "\n".join([f"table inet {table(network)} {{", *lines, "}", ""]) if lines else ""


def _chains(network: str, config: Mapping[str, str], policy: Policy) -> dict[str, list[str]]:
    """Return a network's rules, keyed by chain name and hook."""
    filtered = acl.chains(network, config, policy.ingress, policy.egress)
    unrouted = _reject_rules(network, config)
    translated = list(forwards.destination_rules(policy.forwarded))
    return {
        **{f"acl_{hook} hook {hook} priority filter": rules for hook, rules in filtered.items()},
        **acl.nic_chains(network, policy.nics),
        **{f"nat_{hook} hook {hook} priority -100": translated for hook in ("prerouting", "output")},
        "nat_hairpin hook postrouting priority srcnat": list(forwards.hairpin_rules(config, policy.forwarded)),
        **{f"{hook} hook {hook} priority filter": _accept_rules(network, config, hook) for hook in _PORTS},
        "forward hook forward priority filter": _accept_rules(network, config, "forward")
        + ([f'iifname "{network}" oifname "{network}" accept'] if unrouted else [])  # Seen here with br_netfilter.
        + unrouted,
        # The first matching NAT rule wins. "before" and "after" are relative to the host's own rules at priority
        # srcnat.
        "before hook postrouting priority srcnat - 1": list(_masquerade(network, config, after=False)),
        "after hook postrouting priority srcnat + 1": list(_masquerade(network, config, after=True)),
    }


def _chain(head: str, rules: list[str]) -> Iterator[str]:
    name, _, hook = head.partition(" ")
    kind = "nat" if "postrouting" in hook or name.startswith("nat_") else "filter"
    yield f"  chain {name} {{"
    if hook:
        yield f"    type {kind} {hook}; policy accept;"
    yield from (f"    {rule}" for rule in rules)
    yield "  }"


def ip_versions(config: Mapping[str, str]) -> Iterator[int]:
    """Yield the IP versions for which a network has an address."""
    return (version for version in (4, 6) if is_set(config, f"ipv{version}.address"))


def required_matches(network: str, config: Needs, hook: str) -> Iterator[tuple[int, str]]:
    """Yield (IP version, nftables match) for the DHCP, DNS or routed traffic that a network needs accepted.

    Args:
        hook: Netfilter hook: `input`, `output` or `forward`.
    """
    if not isinstance(config, Mapping):
        yield from ((opening.version, opening.match) for opening in config if opening.hook == hook)
        return
    for version in ip_versions(config):
        if is_false(config.get(f"ipv{version}.firewall")):
            continue
        if hook == "forward":
            if not is_false(config.get(f"ipv{version}.routing")):
                yield from ((version, f'{side} "{network}"') for side in ("iifname", "oifname"))
            continue
        side, port = _PORTS[hook]
        if version == 6:  # Needed for router and neighbour discovery.
            yield version, f'{side} "{network}" meta l4proto ipv6-icmp'
        if not is_false(config.get(f"ipv{version}.dhcp")):
            for service in (f"udp {port} {_DHCP[version]}", f"udp {port} 53", f"tcp {port} 53"):
                yield version, f'{side} "{network}" {service}'


def _accept_rules(network: str, config: Mapping[str, str], hook: str) -> list[str]:
    return [f"meta nfproto ipv{version} {match} accept" for version, match in required_matches(network, config, hook)]


def _reject_rules(network: str, config: Mapping[str, str]) -> list[str]:
    """Return the rules that reject forwarded traffic if routing is disabled for a network."""
    return [
        f'meta nfproto ipv{version} {side} "{network}" reject'
        for version in ip_versions(config)
        if is_false(config.get(f"ipv{version}.routing")) and not is_false(config.get(f"ipv{version}.firewall"))
        for side in ("iifname", "oifname")
    ]


def _masquerade(network: str, config: Mapping[str, str], *, after: bool) -> Iterator[str]:
    for version in ip_versions(config):
        is_after = config.get(f"ipv{version}.nat.order") == "after"
        if is_true(config.get(f"ipv{version}.nat")) and is_after == after:
            subnet = ipaddress.ip_interface(config[f"ipv{version}.address"]).network
            outbound = f'oifname != "{network}" {FAMILY[version]} saddr {subnet} {FAMILY[version]} daddr != {subnet}'
            action, with_ports = "masquerade", "masquerade to "
            if source := config.get(f"ipv{version}.nat.address"):
                action = with_ports = f"snat {FAMILY[version]} to {source if version == 4 else f'[{source}]'}"
            yield from source_nat(outbound, action, with_ports)


def source_nat(outbound: str, action: str = "masquerade", with_ports: str = "masquerade to ") -> Iterator[str]:
    """Yield the rules that translate what `outbound` matches. `with_ports` is `action` as it precedes a port range."""
    yield f"{outbound} meta l4proto {{ tcp, udp }} {with_ports}:{_MASQUERADE_PORTS}"
    # Behind an IPv6 authentication header, the rule above sees no ports but the kernel's NAT does.
    yield f"{outbound} ct protocol {{ tcp, udp }} drop"
    yield f"{outbound} {action}"
