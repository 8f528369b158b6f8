"""The firewall of networks: one nftables table per network, replaced as a whole (spec/networks.md 5).

Owns the rules, equal in effect to LXD's but for `_LENT`, and reading what there is; refuses to touch any other table
(`openings.py` does). Rejected: LXD's iptables rules with a comment each, which must be found and deleted one by one and
are half there in between."""

import ipaddress
import json
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from lxdnode.drivers.command import run
from lxdnode.drivers.config import is_false, is_true
from lxdnode.drivers.network.keys import is_set

FAMILY = {4: "ip", 6: "ip6"}
"""nftables' word for a version of IP."""
_DHCP = {4: "67", 6: "547"}
_PORTS = {"input": ("iifname", "dport"), "output": ("oifname", "sport")}
_LENT = "32768-65535"
"""The ports of the host from which containers send. The kernel would leave each the port that it has chosen, also one
of a service or a proxy, and take for an answer whatever the other machine sends there afterwards."""
Listing = list[dict[str, Any]]
"""What nftables has: tables, chains and rules, each as {kind: fields}."""


def table(network: str) -> str:
    """The name of a network's table, in the family inet."""
    return f"lxd-node-{network}"


async def read() -> Listing:
    """All tables, chains and rules of this host, without the elements of sets. DriverError."""
    found: Listing = json.loads(await run("nft", "--json", "--terse", "list", "ruleset"))["nftables"]
    return found


async def apply(network: str, config: Mapping[str, str]) -> None:
    """Puts the rules of a network in force in one step; a network without rules has no table."""
    await run("nft", "-f", "-", stdin=(_absent(network) + ruleset(network, config)).encode())


async def remove(network: str) -> None:
    """Removes the rules of a network; nothing when there are none."""
    await run("nft", "-f", "-", stdin=_absent(network).encode())


def is_whole(listing: Iterable[Mapping[str, Any]], network: str, config: Mapping[str, str]) -> bool:
    """Whether a network has as many rules as `apply` gives it."""
    present = [item for item in listing if item.get("rule", {}).get("table") == table(network)]
    return len(present) == sum(map(len, _chains(network, config).values()))


def _absent(network: str) -> str:
    # Deleting a table that does not exist is an error; declaring one that exists is none.
    return f"table inet {table(network)}\ndelete table inet {table(network)}\n"


def ruleset(network: str, config: Mapping[str, str]) -> str:
    """The table of a network as nft reads it; "" when its configuration asks for no rule."""
    lines = [line for head, rules in _chains(network, config).items() if rules for line in _chain(head, rules)]
    return "\n".join([f"table inet {table(network)} {{", *lines, "}", ""]) if lines else ""


def _chains(network: str, config: Mapping[str, str]) -> dict[str, list[str]]:
    """The rules of a network by the head of their chain."""
    return {
        **{f"{hook} hook {hook} priority filter": _accepting(network, config, hook) for hook in _PORTS},
        "forward hook forward priority filter": _accepting(network, config, "forward") + _refusing(network, config),
        # Which rule of nat comes first decides: "before" and "after" are those of the host at priority srcnat.
        "before hook postrouting priority srcnat - 1": list(_masquerade(network, config, after=False)),
        "after hook postrouting priority srcnat + 1": list(_masquerade(network, config, after=True)),
    }


def _chain(head: str, rules: list[str]) -> Iterator[str]:
    name, hook = head.split(" ", 1)
    kind = "nat" if "postrouting" in hook else "filter"
    yield f"  chain {name} {{"
    yield f"    type {kind} {hook}; policy accept;"
    yield from (f"    {rule}" for rule in rules)
    yield "  }"


def _versions(config: Mapping[str, str]) -> Iterator[int]:
    """IP versions of which the network has an address."""
    return (version for version in (4, 6) if is_set(config, f"ipv{version}.address"))


def needs(network: str, config: Mapping[str, str], hook: str) -> Iterator[tuple[int, str]]:
    """What must come through at a hook, as (version of IP, match): DHCP and DNS of the bridge, and what it routes."""
    for version in _versions(config):
        if is_false(config.get(f"ipv{version}.firewall")):
            continue
        if hook == "forward":
            if not is_false(config.get(f"ipv{version}.routing")):
                yield from ((version, f'{side} "{network}"') for side in ("iifname", "oifname"))
            continue
        side, port = _PORTS[hook]
        if version == 6:  # Routers and neighbours are found by it.
            yield version, f'{side} "{network}" meta l4proto ipv6-icmp'
        if not is_false(config.get(f"ipv{version}.dhcp")):
            for service in (f"udp {port} {_DHCP[version]}", f"udp {port} 53", f"tcp {port} 53"):
                yield version, f'{side} "{network}" {service}'


def _accepting(network: str, config: Mapping[str, str], hook: str) -> list[str]:
    return [f"meta nfproto ipv{version} {match} accept" for version, match in needs(network, config, hook)]


def _refusing(network: str, config: Mapping[str, str]) -> list[str]:
    """What keeps a network apart that is not to be routed."""
    return [
        f'meta nfproto ipv{version} {side} "{network}" reject'
        for version in _versions(config)
        if is_false(config.get(f"ipv{version}.routing")) and not is_false(config.get(f"ipv{version}.firewall"))
        for side in ("iifname", "oifname")
    ]


def _masquerade(network: str, config: Mapping[str, str], *, after: bool) -> Iterator[str]:
    for version in _versions(config):
        is_after = config.get(f"ipv{version}.nat.order") == "after"
        if is_true(config.get(f"ipv{version}.nat")) and is_after == after:
            subnet = ipaddress.ip_interface(config[f"ipv{version}.address"]).network
            leaving = f'oifname != "{network}" {FAMILY[version]} saddr {subnet} {FAMILY[version]} daddr != {subnet}'
            yield f"{leaving} meta l4proto {{ tcp, udp }} masquerade to :{_LENT}"
            # Behind an authentication header of IPv6 the rule above sees no ports, and the kernel's NAT does.
            yield f"{leaving} ct protocol {{ tcp, udp }} drop"
            yield f"{leaving} masquerade"
