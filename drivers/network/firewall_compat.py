"""Add accept rules for managed networks to the host's other firewalls, such as Docker, ufw and firewalld.

In nftables, one chain cannot accept a packet that another drops, so the rules are inserted into each chain that drops
by default. They are identified by their comment. Chains that already have a rule for the network are left alone, and
iptables-legacy is handled separately.
"""

import json
import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from lxdnode.drivers.command import run
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.network import firewall
from lxdnode.drivers.network.firewall import Ruleset

_HOOKS = ("input", "output", "forward")
_TARGET = re.compile(r'"target": "([^"]+)"')
_ADVICE = {
    "firewalld": "firewall-cmd --permanent --zone=trusted --change-interface={network} && firewall-cmd --reload",
}
"""For tables that only their owner can modify, the command that makes the owner allow a network."""
ChainId = tuple[str, str, str]
"""An nftables chain as (family, table, name)."""


async def sync_rules(network: str, config: firewall.Needs) -> None:
    """Update a network's accept rules in the host's other firewalls. An empty `config` removes them.

    Raises:
        DriverError: A firewall cannot be changed. The message says what to run.
    """
    listing = await firewall.read()
    wanted, present = _wanted(listing, network, config), _present(listing, network)
    for chain_id in sorted(wanted.keys() | present.keys()):
        removals = [f"delete rule {' '.join(chain_id)} handle {handle}" for handle in present.get(chain_id, [])]
        additions = [f"insert rule {' '.join(chain_id)} {rule}" for rule in wanted.get(chain_id, [])]
        try:
            await run("nft", "-f", "-", stdin="\n".join([*removals, *additions, ""]).encode())
        except DriverError as error:
            raise DriverError(f"{error}. Allow the network manually: {_advice(network, chain_id)}") from None


def has_rules(listing: Ruleset, network: str, config: firewall.Needs) -> bool:
    """Return whether third-party firewall chains (Docker, ufw) have all the accept rules a network needs."""
    return not blocking_tables(listing, network, config)


def blocking_tables(listing: Ruleset, network: str, config: firewall.Needs) -> dict[str, str]:
    """Return the names of the tables that lack a network's accept rules, each with advice on how to allow it.

    Only the number of rules in each chain is compared.
    """
    wanted, present = _wanted(listing, network, config), _present(listing, network)
    closed = (chain_id for chain_id, rules in wanted.items() if len(present.get(chain_id, [])) != len(rules))
    return {chain_id[1]: _advice(network, chain_id) for chain_id in closed}


def _advice(network: str, chain_id: ChainId) -> str:
    if command := _ADVICE.get(chain_id[1]):
        return command.format(network=network)
    return f"accept traffic to and from {network} in chain {' '.join(chain_id)}"


def _present(listing: Ruleset, network: str) -> dict[ChainId, list[int]]:
    """Return the handles of a network's existing accept rules, by chain."""
    handles: dict[ChainId, list[int]] = {}
    for rule in (item["rule"] for item in listing if "rule" in item):
        if rule.get("comment") == firewall.table(network):
            handles.setdefault((rule["family"], rule["table"], rule["chain"]), []).append(rule["handle"])
    return handles


def _wanted(listing: Ruleset, network: str, config: firewall.Needs) -> dict[ChainId, list[str]]:
    """Return the accept rules that a network needs, keyed by the chain that would otherwise drop its traffic."""
    rules: dict[ChainId, list[dict[str, Any]]] = {}
    for rule in (item["rule"] for item in listing if "rule" in item):
        if not rule.get("comment", "").startswith(firewall.table("")):
            rules.setdefault((rule["family"], rule["table"], rule["chain"]), []).append(rule)
    by_chain: dict[ChainId, list[str]] = {}
    for chain in (item["chain"] for item in listing if item.get("chain", {}).get("type") == "filter"):
        chain_id = chain["family"], chain["table"], chain["name"]
        is_other = chain["hook"] in _HOOKS and not chain["table"].startswith(firewall.table(""))
        if (
            not is_other
            or not _drops_by_default(chain, rules.get(chain_id, []))
            or _mentions_network(network, chain_id, rules)
        ):
            continue
        if accepting := list(_accept_rules(network, config, chain["hook"], chain["family"])):
            by_chain[chain_id] = accepting
    return by_chain


def _accept_rules(network: str, config: firewall.Needs, hook: str, family: str) -> Iterator[str]:
    """Yield a network's accept rules for one hook, in a form that iptables-nft can still parse in its own tables."""
    for version, match in firewall.required_matches(network, config, hook):
        if family in ("inet", firewall.FAMILY[version]):
            family_match = f"meta nfproto ipv{version} " if family == "inet" else ""
            yield f'{family_match}{match} counter accept comment "{firewall.table(network)}"'


def _drops_by_default(chain: Mapping[str, Any], rules: list[dict[str, Any]]) -> bool:
    """Return whether a chain drops or rejects unmatched packets, by its policy or by its last rule."""
    if chain.get("policy") == "drop":
        return True
    last = [step for step in rules[-1]["expr"] if step.keys().isdisjoint(("counter", "log"))] if rules else []
    return len(last) == 1 and (
        not last[0].keys().isdisjoint(("drop", "reject")) or last[0].get("xt", {}).get("name") == "REJECT"
    )


def _mentions_network(network: str, chain_id: ChainId, rules: Mapping[ChainId, Iterable[Mapping[str, Any]]]) -> bool:
    """Return whether a chain, or one that it jumps to, already has an administrator's rule for the network."""
    seen, left = set[str](), {chain_id[2]}
    while left:
        seen.add(name := left.pop())
        text = json.dumps([rule["expr"] for rule in rules.get((*chain_id[:2], name), ())])
        if f'"{network}"' in text:
            return True
        left |= set(_TARGET.findall(text)) - seen
    return False
