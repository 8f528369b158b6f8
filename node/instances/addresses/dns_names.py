"""Give each DNS name on a managed bridge or an overlay one owner, in the transaction that asks for the name.

An instance owns its own name on each of its networks, and the aliases that it has claimed there. Only instances of one
stack can own an alias together. A client that asks for a taken name is refused. Work that must not fail, such as a
restore or a rollback, leaves the alias inactive instead, and the instance claims it at a later start if it is free.

Rejected: a claim for the name of each instance. A change of a profile's NIC would then write a record for every user.
"""

from collections.abc import Collection, Iterator
from typing import NamedTuple

from lxdnode.drivers.config import split_list
from lxdnode.drivers.network import dns_aliases
from lxdnode.drivers.network.dnsmasq import dns_label
from lxdnode.node.auth import attachments
from lxdnode.node.errors import AlreadyExists
from lxdnode.node.instances.config.volatile import UUID
from lxdnode.node.networks import nic_aliases
from lxdnode.node.records import stacks
from lxdnode.node.records.instance_keys import INACTIVE_ALIASES
from lxdnode.node.records.instances import (
    INSTANCE_ALIASES,
    INSTANCES,
    STATUS,
    AliasName,
    Instance,
    InstanceAliases,
    InstanceIndex,
    devices_of,
)
from lxdnode.node.records.networks import (
    ALIAS_OWNERS,
    NETWORKS,
    AliasOwners,
    dns_obstacle,
    find_nic_network_id,
)
from lxdnode.node.store.tables import DEFAULT_PROJECT, NAMES, Tx, View, names_group

_DELETED_KEPT = 100


class _Wanted(NamedTuple):
    """The names that an instance's configuration asks for.

    Attributes:
        own: The name of the instance on each of its networks.
        withheld: The aliases of its profiles that it does not ask for, because it is a copy.
    """

    own: frozenset[AliasName] = frozenset()
    aliases: frozenset[AliasName] = frozenset()
    withheld: frozenset[AliasName] = frozenset()


def update_affected(tx: Tx, through_profiles: Collection[str]) -> None:
    """Update which instances own which DNS aliases after a transaction's writes, and reject duplicate names.

    Args:
        through_profiles: The IDs of the instances that have a profile whose NICs the transaction changes.

    Raises:
        AlreadyExists: A client has asked for a name that belongs to another instance.
        Forbidden: A client has asked to share the alias of an instance that the client may not edit.
    """
    written = [(table, id) for table, _group, id in tx.written_keys]
    changed = {id for table, id in written if _changes_names(tx, table, id)}.union(through_profiles)
    indirect = {user for table, id in written if table == NETWORKS.name for user in _affected_by_network(tx, id)}
    _update(tx, sorted(changed | indirect), requested=() if tx.is_mandatory else changed)


def retry(tx: Tx, id: str) -> None:
    """Activate the DNS aliases of an instance that were inactive because another instance had them, if now free."""
    if (tx.peek.get(INSTANCE_ALIASES, id) or InstanceAliases()).inactive:
        _update(tx, [id], requested=())


def describe_owner(view: View, id: str, name: AliasName) -> str:
    """Describe the other instance that has a DNS name, or return "" if there is none.

    The description reveals only what the project of the instance `id` may see.
    """
    instance = view.get(INSTANCES, id)
    others = _namesakes(view, id, name) or _other_owners(view, id, name)
    other = view.get(INSTANCES, others[0]) if others else None
    if instance is None or other is None:
        return ""
    return f'instance "{other.name}"' if other.project == instance.project else "an instance in another project"


def sharers(view: View, id: str) -> list[str]:
    """Return the UUIDs of the instances that share a DNS alias with an instance, or did so until they were deleted."""
    uuids = set[str]()
    for name in (view.get(INSTANCE_ALIASES, id) or InstanceAliases()).active:
        owners = view.get(ALIAS_OWNERS, name.name, name.network) or AliasOwners()
        uuids.update(owners.deleted, (_uuid(view, owner) for owner in owners.instances if owner != id))
    return sorted(uuids)


def _uuid(view: View, id: str) -> str:
    status = _unguarded(view).get(STATUS, id)
    return status.volatile.get(UUID, "") if status else ""


def _changes_names(tx: Tx, table: str, id: str) -> bool:
    def settings(view: View) -> object:
        record = view.get(INSTANCES, id)
        return record and (record.name, record.project, record.devices, record.profiles, stacks.name_of(record))

    if table == STATUS.name:
        return _withheld(tx.peek, id) != _withheld(tx.preview(), id)
    return table == INSTANCES.name and settings(tx.peek) != settings(tx.preview())


def _affected_by_network(tx: Tx, id: str) -> Iterator[str]:
    """Yield the IDs of the instances on a network that the transaction creates, or whose DNS it changes."""

    def settings(view: View) -> object:
        network = view.get(NETWORKS, id)
        return network and (network.name, dns_obstacle(network, {}), dns_aliases.domain_of(network.config))

    view = tx.preview()
    if settings(tx.peek) == settings(view):
        return
    yield from (owner for _name, record in tx.all(ALIAS_OWNERS, id) for owner in record.instances)
    for instance_id, instance in view.all(INSTANCES):
        nics = (nic for nic in devices_of(view, instance).values() if nic.get(dns_aliases.KEY))
        if any(find_nic_network_id(view, nic, instance.project) == id for nic in nics):
            yield instance_id


def _update(tx: Tx, ids: list[str], requested: Collection[str]) -> None:
    """Update the aliases of some instances. Those in `requested` were changed by a client, who can be refused."""
    wanted = {id: _wanted(tx, id) for id in ids}
    # Releases come first, so that an alias can pass from one instance to another.
    for id in ids:
        for name in (tx.get(INSTANCE_ALIASES, id) or InstanceAliases()).active:
            if name not in wanted[id].aliases:
                _set_owner(tx, id, name, is_owner=False)
    hidden: set[str] = set()
    for id in ids:
        for name in sorted(wanted[id].own - _wanted(tx.peek, id).own):
            owners = _other_owners(tx, id, name)
            if id in requested and (owners or _namesakes(tx.preview(), id, name)):
                raise _taken(tx, id, name, "Give the instance another name")
            hidden.update(owners)
    for id in ids:
        _claim(tx, id, wanted[id], is_requested=id in requested and id not in tx.recalled)
    # The name of an instance cannot be inactive, so an alias gives way to a name that could not be refused.
    for id in sorted(hidden):
        _claim(tx, id, _wanted(tx, id), is_requested=False)


def _claim(tx: Tx, id: str, wanted: _Wanted, *, is_requested: bool) -> None:
    old = tx.get(INSTANCE_ALIASES, id) or InstanceAliases()
    active = []
    for name in sorted(wanted.aliases):
        is_granted = _may_own(tx, id, name, old, is_requested=is_requested)
        _set_owner(tx, id, name, is_owner=is_granted)
        if is_granted:
            active.append(name)
    inactive = sorted(wanted.aliases.difference(active))
    new = InstanceAliases(active=active, inactive=inactive, withheld=sorted(wanted.withheld - wanted.aliases))
    if new != old and new == InstanceAliases():
        tx.delete(INSTANCE_ALIASES, id)
    elif new != old:
        tx.put(INSTANCE_ALIASES, id, new)


def _may_own(tx: Tx, id: str, name: AliasName, old: InstanceAliases, *, is_requested: bool) -> bool:
    """Return whether an instance gets or keeps an alias. Raise instead if a client's request for it is refused."""
    instance = tx.get(INSTANCES, id)
    assert instance is not None, "only an instance that exists wants aliases"
    is_gained = name not in old.active
    if is_gained:  # Conflict with an instance that gets this name at the same time.
        tx.raw_records(NAMES.name, names_group(INSTANCES.kind, instance.project))
    namesakes = _namesakes(tx.preview(), id, name)
    owners = _other_owners(tx, id, name)
    if not namesakes and not owners:
        return True
    # The alias in a snapshot or a backup may have passed to another instance of the stack. Nobody asks to share it.
    is_unasked = is_gained and id in tx.recalled and not any(_uuid(tx, owner) in tx.recalled[id] for owner in owners)
    if name in old.inactive or is_unasked:
        return False
    if not namesakes and all(_share_stack(instance, tx.get(INSTANCES, owner)) for owner in owners):
        if is_gained and is_requested:
            attachments.check_shared_alias(tx, instance.project, name.name, owners)
        return True
    if is_requested:
        remedy = "Choose another alias" if is_gained else f'Remove the alias from "{dns_aliases.KEY}" first'
        raise _taken(tx, id, name, remedy if namesakes else f"Only instances of one stack can share an alias. {remedy}")
    return False


def _share_stack(instance: Instance, other: Instance | None) -> bool:
    stack = stacks.name_of(instance)
    return bool(stack and other and (other.project, stacks.name_of(other)) == (instance.project, stack))


def _taken(tx: Tx, id: str, name: AliasName, remedy: str) -> AlreadyExists:
    view = tx.preview()
    instance = view.get(INSTANCES, id)
    network = view.get(NETWORKS, name.network)
    assert instance is not None and network is not None
    return AlreadyExists(
        f'Instance "{instance.name}" cannot have the DNS name "{name.name}" on network "{network.name}", because it '
        f"belongs to {describe_owner(view, id, name)}. {remedy}"
    )


def _other_owners(view: View, id: str, name: AliasName) -> list[str]:
    """Return the IDs of the instances that have claimed an alias, except for `id`."""
    owners = view.get(ALIAS_OWNERS, name.name, name.network) or AliasOwners()
    return [owner for owner in owners.instances if owner != id]


def _set_owner(tx: Tx, id: str, name: AliasName, *, is_owner: bool) -> None:
    record = tx.get(ALIAS_OWNERS, name.name, name.network) or AliasOwners()
    old = record.instances
    new = sorted({*old, id} if is_owner else {*old} - {id})
    if new and new != old:
        deleted = record.deleted if tx.get(INSTANCES, id) else [*record.deleted, _uuid(tx.peek, id)]
        tx.put(ALIAS_OWNERS, name.name, AliasOwners(instances=new, deleted=deleted[-_DELETED_KEPT:]), name.network)
    elif new != old:
        tx.delete(ALIAS_OWNERS, name.name, name.network)


def _wanted(view: View, id: str) -> _Wanted:
    instance = view.get(INSTANCES, id)
    if instance is None:
        return _Wanted()
    own = set[AliasName]()
    aliases = set[AliasName]()
    withheld = set[AliasName]()
    for device, nic in devices_of(view, instance).items():
        network_id = find_nic_network_id(view, nic, instance.project) if nic.get("type") == "nic" else None
        network = view.get(NETWORKS, network_id) if network_id else None
        if network_id is None or network is None or dns_obstacle(network, nic):
            continue
        own.add(AliasName(network_id, _label(instance, network.project)))
        for alias in nic_aliases.permitted(network, instance.project, nic):
            is_withheld = device not in instance.devices and alias in _withheld(_unguarded(view), id)
            (withheld if is_withheld else aliases).add(nic_aliases.name_of(network_id, network, alias))
    return _Wanted(frozenset(own), frozenset(aliases), frozenset(withheld))


def _unguarded(view: View) -> View:
    """Return a view whose reads cause no conflicts. The status of an instance changes with each start and stop."""
    return view.preview() if isinstance(view, Tx) else view


def _withheld(view: View, id: str) -> list[str]:
    status = view.get(STATUS, id)
    return split_list(status.volatile.get(INACTIVE_ALIASES, "")) if status else []


def _namesakes(view: View, id: str, name: AliasName) -> list[str]:
    """Return the IDs of the instances, except for `id`, that are on a network under a name."""
    network = view.get(NETWORKS, name.network)
    candidates = sorted(_by_label.get(view, (network.project, name.name))) if network else []
    return [other for other in candidates if other != id and name in _wanted(view, other).own]


def _label(instance: Instance, project: str) -> str:
    """Return the DNS name of an instance on the networks of a project."""
    return dns_label(instance.name if instance.project == project else instance.qualified_name).lower()


def _label_entries(_view: View, id: str, instance: Instance) -> Iterator[tuple[tuple[str, str], str, int]]:
    return (((project, _label(instance, project)), id, 1) for project in {instance.project, DEFAULT_PROJECT})


_by_label = InstanceIndex(_label_entries)
