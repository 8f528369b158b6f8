"""Validation and transaction functions for network records."""

from collections.abc import Mapping

import msgspec

from lxdnode.drivers.config import InvalidKey, filled
from lxdnode.drivers.network import keys
from lxdnode.drivers.network.addresses import is_within
from lxdnode.node.containers.records import CONTAINERS
from lxdnode.node.definitions import rules as definition_rules
from lxdnode.node.errors import AlreadyExists, Invalid, NodeError, NotFound
from lxdnode.node.members.rules import is_clustered, members
from lxdnode.node.networks import users
from lxdnode.node.networks.records import KIND, NETWORKS, NOUN, Network
from lxdnode.node.profiles.records import PROFILES
from lxdnode.node.store.documents import Draft, View

IN_USE = "The network is currently in use"


def find_id(view: View, name: str) -> str | None:
    """Return the ID of the named network, or None if it is not a managed network."""
    return view.find(KIND, name) if name else None


def check_new(name: str, kind: str, config: Mapping[str, str]) -> None:
    """Raise Invalid unless a name, type and configuration are acceptable for a new network."""
    try:
        keys.check_name(name)
        if kind not in ("", "bridge"):
            raise InvalidKey("Only 'bridge' type networks can be created")
        keys.check(name, config)
    except ValueError as error:
        raise Invalid(str(error)) from None


def define(draft: Draft, network: Network, member: int, config: Mapping[str, str]) -> None:
    """Define a pending network on one member with its member-specific configuration, as `--target` does."""
    definition_rules.define(NOUN, draft, network, member, config)


def begin(draft: Draft, network: Network, me: int) -> str:
    """Begin creating a network on all members, and return its ID.

    If the request has no description, that of the pending network is kept.
    """
    _check_members(draft, network.name, network.config)
    id = draft.find(KIND, network.name)
    known = draft.get(NETWORKS, id) if id else None
    if known is not None and not network.description:
        network = msgspec.structs.replace(network, description=known.description)
    try:
        return definition_rules.begin(NOUN, draft, network, me)
    except AlreadyExists as error:
        raise Invalid(str(error)) from None


def _check_members(view: View, name: str, config: Mapping[str, str]) -> None:
    """Raise Invalid if a network's subnet contains the address of a cluster member.

    Every member would route that address to its own bridge, which would partition the cluster.
    """
    for key in ("ipv4.address", "ipv6.address") if is_clustered(view) else ():
        for member in members(view):
            host = member.address.rpartition(":")[0].strip("[]")
            if "/" in config.get(key, "") and is_within(host, config[key]):
                raise Invalid(f"{key} of network {name} must not be in the subnet of member {member.name} ({host})")


def shown_config(view: View, network: Network, me: int, target: int | None) -> dict[str, str]:
    """Return a network's configuration as shown to clients.

    Member-specific keys are included only if `target` is given or the server is not clustered.
    """
    if target is not None:
        return network.whole(target)
    return dict(network.config) if is_clustered(view) else network.whole(me)


def replace(
    draft: Draft, id: str, description: str, config: Mapping[str, str], me: int, *, is_target: bool = False
) -> bool:
    """Replace a network's description and configuration, and return whether members must apply the change.

    Args:
        is_target: Change only the member-specific keys of member `me`.
    """
    network = draft.get(NETWORKS, id)
    if network is None or network.phase == "deleting":
        raise NotFound
    own = NOUN.keys.member_keys(config)
    if is_clustered(draft) and not is_target:
        for key in own:
            raise Invalid(f"node-specific config key {key} can't be changed")
        own = network.part(me).config
    own, new = filled(own), filled(config)
    try:
        keys.check(network.name, new)
    except InvalidKey as error:
        raise Invalid(str(error)) from None
    old = network.whole(me)
    new |= own
    changed = {key for key in old.keys() | new.keys() if old.get(key) != new.get(key)}
    _check_members(draft, network.name, {key: new[key] for key in changed if key in new})
    acts = any(not key.startswith("user.") for key in changed)
    shared = {key: value for key, value in new.items() if key not in own}
    if is_target and shared != network.config:
        raise Invalid("Only node-specific config keys can be changed with a target")
    definition_rules.change(NOUN, draft, id, description, shared, acts)
    definition_rules.set_own(NOUN, draft, id, me, own)
    return acts


def is_used(draft: Draft, name: str) -> bool:
    """Return whether any container uses a network.

    A concurrent write to any container or profile makes the transaction conflict.
    """
    draft.documents(CONTAINERS.name, "")
    draft.documents(PROFILES.name, "")
    # Keep the thousands of records that the scan reads out of the transaction's read set.
    return bool(users.containers(draft.peek, name))


def rename(draft: Draft, name: str, new: str) -> str:
    """Rename a network record and return its ID. Profiles and containers that refer to it are not updated."""
    if is_clustered(draft):
        raise Invalid("Renaming a network not supported in LXD clusters")
    id, network = draft.named(NETWORKS, name)
    check_new(new, "bridge", network.config)
    if is_used(draft, name):
        raise NodeError(IN_USE)
    draft.name(KIND, new, id, f"Network '{new}' already exists")
    draft.unname(KIND, name)
    draft.put(NETWORKS, id, msgspec.structs.replace(network, name=new, version=network.version + 1))
    return id


def remove(draft: Draft, name: str) -> str:
    """Mark an unused network for deletion on all members, and return its ID.

    Raises:
        Invalid: A container uses the network.
    """
    id, _network = draft.named(NETWORKS, name)
    if is_used(draft, name):
        raise Invalid(IN_USE)
    definition_rules.condemn(NOUN, draft, id)
    return id
