"""Validation and transaction functions for network records."""

import secrets
from collections.abc import Mapping

import msgspec

from lxdnode.drivers.config import InvalidKey, without_empty
from lxdnode.drivers.network import keys
from lxdnode.drivers.network.addresses import is_within
from lxdnode.drivers.network.overlay import layout
from lxdnode.node.errors import AlreadyExists, Invalid, NotFound, error_context
from lxdnode.node.members.db import hosts, is_clustered, members
from lxdnode.node.networks import acls, forwards, port_addresses, used_by
from lxdnode.node.reconcile import per_member_db
from lxdnode.node.records.networks import KIND, NETWORKS, NOUN, OVERLAY, Network, find_network
from lxdnode.node.records.projects import ALLOCATION_LOCKS, NETWORKS_FEATURE, check_has_feature
from lxdnode.node.store.tables import DEFAULT_PROJECT, Marker, Tx, View

_FIRST_VNI = 1 << 16
"""Smaller identifiers are left to tunnels that administrators configure."""


def find_id(view: View, name: str) -> str | None:
    """Return the ID of the default project's network with a name, or None if it is not a managed network."""
    return view.find(KIND, name) if name else None


def check_new(name: str, kind: str, config: Mapping[str, str]) -> None:
    """Raise Invalid unless a name, type and configuration are acceptable for a new network."""
    try:
        keys.check_name(name)
        keys.check(name, config, kind)
    except ValueError as error:
        raise Invalid(str(error)) from None


def define(tx: Tx, network: Network, member: int, config: Mapping[str, str]) -> None:
    """Define a pending network on one member with its member-specific configuration, as `--target` does."""
    _check_type(tx, network)
    if network.type == OVERLAY:
        raise Invalid("An overlay has no member-specific configuration: create it without --target")
    per_member_db.define(NOUN, tx, network, member, config)


def check_project(network: Network) -> None:
    """Raise Invalid if a network would be a host interface, but does not belong to the default project."""
    if network.project != DEFAULT_PROJECT and network.type != OVERLAY:
        raise Invalid(f"Network type does not support non-default projects: use the type {OVERLAY}")


def _check_type(tx: Tx, network: Network) -> None:
    """Raise Invalid if a new network's type differs from its pending definition."""
    known = find_network(tx, network.name, network.project)
    if known and known.phase == "defined" and known.type != network.type:
        raise Invalid(f'Network "{network.name}" is pending with the type {known.type}, not {network.type}')


def _check_parents(view: View, network: Network | None) -> None:
    """Raise Invalid unless a macvlan or physical network has a parent on each member that it is allowed to share."""
    if network is None or network.type in ("bridge", OVERLAY):
        return
    others = [other for _id, other in view.all(NETWORKS) if other.name != network.name and other.phase != "deleting"]
    for member in hosts(view):
        config = network.config_for(member.number)
        if not (parent := config.get("parent")):
            remedy = f" on member {member.name}: set it with --target" if is_clustered(view) else ""
            raise Invalid(f'Network "{network.name}" of type {network.type} requires the key "parent"{remedy}')
        for other in (other.config_for(member.number) for other in others if network.type == "physical"):
            vlans = {config.get("vlan"), other.get("vlan")}
            if other.get("parent") == parent and (None in vlans or len(vlans) == 1):
                raise Invalid(f'Parent interface "{parent}" in use by another network')


def begin(tx: Tx, network: Network, local_member: int) -> str:
    """Begin creating a network on all members, and return its ID.

    If the request has no description, that of the pending network is kept.
    """
    _check_type(tx, network)
    check_has_feature(tx, network.project, NETWORKS_FEATURE)
    _check_no_member_in_subnet(tx, network, network.config)
    acls.of_network(tx, network.config, network.project)  # Raises Invalid if an ACL is missing.
    if network.type == OVERLAY:
        network = _numbered(tx, network)
    known = find_network(tx, network.name, network.project)
    if known is not None and not network.description:
        network = msgspec.structs.replace(network, description=known.description)
    try:
        id = per_member_db.begin(NOUN, tx, network, local_member)
    except AlreadyExists as error:
        raise Invalid(str(error)) from None
    _check_parents(tx, tx.get(NETWORKS, id))
    return id


def _numbered(tx: Tx, overlay: Network) -> Network:
    """Return a new overlay with a number and VXLAN identifiers that no other has, including those being deleted."""
    # Reading all networks through the transaction would make it conflict with every member's reports.
    tx.put(ALLOCATION_LOCKS, "overlays", Marker())
    others = [other for _id, other in tx.peek.all(NETWORKS)]
    free = set(range(1, layout.MAX_NUMBER + 1)).difference(other.number for other in others)
    if not free:
        raise Invalid(f"A cluster can have at most {layout.MAX_NUMBER} overlays. Delete an unused overlay first")
    vni = 0
    while vni < _FIRST_VNI or any(other.vni == vni for other in others):
        vni = 2 * secrets.randbits(23)
    return msgspec.structs.replace(overlay, number=min(free), vni=vni)


def _check_no_member_in_subnet(view: View, network: Network, config: Mapping[str, str]) -> None:
    """Raise Invalid if a network's subnet contains the address of a cluster member.

    Every member would route that address to its own bridge, which would partition the cluster. Hosts have no
    route to an overlay.
    """
    if is_clustered(view) and network.type != OVERLAY:
        for key in ("ipv4.address", "ipv6.address"):
            for member in members(view):
                host = member.address.rpartition(":")[0].strip("[]")
                if "/" in config.get(key, "") and is_within(host, config[key]):
                    raise Invalid(
                        f"{key} of network {network.name} must not be in the subnet of member {member.name} ({host})"
                    )


def visible_config(view: View, network: Network, local_member: int, target: int | None) -> dict[str, str]:
    """Return a network's configuration as shown to clients.

    Member-specific keys are included only if `target` is given or the server is not clustered.
    """
    if target is not None:
        return network.config_for(target)
    return dict(network.config) if is_clustered(view) else network.config_for(local_member)


def replace(
    tx: Tx, id: str, description: str, config: Mapping[str, str], local_member: int, *, is_target: bool = False
) -> bool:
    """Replace a network's description and configuration, and return whether members must apply the change.

    Args:
        is_target: Change only the member-specific keys of member `local_member`.
    """
    network = tx.get(NETWORKS, id)
    if network is None or network.phase == "deleting":
        raise NotFound
    member_config = NOUN.keys.member_keys(config)
    if is_clustered(tx) and not is_target:
        for key in member_config:
            raise Invalid(f"node-specific config key {key} can't be changed")
        member_config = network.member_state(local_member).config
    member_config, new = without_empty(member_config), without_empty(config)
    try:
        keys.check(network.name, new, network.type)
    except InvalidKey as error:
        raise Invalid(str(error)) from None
    old = network.config_for(local_member)
    new |= member_config
    changed = {key for key in old.keys() | new.keys() if old.get(key) != new.get(key)}
    _check_no_member_in_subnet(tx, network, {key: new[key] for key in changed if key in new})
    acls.of_network(tx, new, network.project)  # Raises Invalid if an ACL is missing.
    forwards.check_still_valid(tx, id, new)
    needs_apply = any(not key.startswith("user.") for key in changed)
    shared = {key: value for key, value in new.items() if key not in member_config}
    if is_target and shared != network.config:
        raise Invalid(
            "Only node-specific config keys can be changed with a target: omit --target to change the other keys"
        )
    per_member_db.update(NOUN, tx, id, description, shared, needs_apply)
    per_member_db.set_member_config(NOUN, tx, id, local_member, member_config)
    if changed & {"parent", "vlan"}:
        _check_parents(tx, tx.get(NETWORKS, id))
    return needs_apply


def _is_used(tx: Tx, network: Network) -> bool:
    """Return whether any instance or profile uses a network."""
    view = used_by.guarded_view(tx)
    if network.type == OVERLAY:
        return any(nic.get("network") == network.name for _url, nic in used_by.configured_nics(view, network.project))
    return bool(used_by.instances(view, network.name) or used_by.profiles(view, network.name))


def rename(tx: Tx, name: str, new: str, project: str = DEFAULT_PROJECT) -> str:
    """Rename an unused network of a project and return its ID."""
    id, network = tx.get_by_name(NETWORKS, name, project)
    if network.type == OVERLAY:
        per_member_db.request_reapply(NOUN, tx, id)  # Refuses while another change is in progress.
    elif is_clustered(tx):
        raise Invalid("Renaming a network not supported in LXD clusters")
    check_new(new, network.type, network.config)
    if _is_used(tx, network):
        raise Invalid("Network is currently in use")
    tx.register_name(KIND, new, id, f'Network "{new}" already exists', project=project)
    tx.release_name(KIND, name, project)
    tx.put(NETWORKS, id, msgspec.structs.replace(network, name=new, version=network.version + 1))
    return id


def remove(tx: Tx, name: str, project: str = DEFAULT_PROJECT) -> str:
    """Mark an unused network for deletion on all members, and return its ID.

    Raises:
        Invalid: An instance or profile uses the network.
    """
    with error_context("Failed loading network"):
        id, network = tx.get_by_name(NETWORKS, name, project)
    if _is_used(tx, network):
        raise Invalid("The network is currently in use")
    forwards.delete_all(tx, id)
    port_addresses.forget(tx, id)
    per_member_db.mark_deleting(NOUN, tx, id)
    return id
