"""Keep the ports of overlays in line with the NICs of instances, in the transaction that changes either.

A port is the database record of one NIC on an overlay network, with its MAC and IP addresses.

`update_affected` runs after every transaction function, so no way of adding, moving or removing a NIC can miss it. If a
profile or a subnet affects more ports than fit into a transaction, all are validated and the leader writes the rest.
The forwards that are bound to an instance change together with its ports.
"""

from collections.abc import Callable, Collection, Iterator, Mapping
from functools import partial

import msgspec

from lxdnode.drivers.network import acl
from lxdnode.node.errors import AlreadyExists, Invalid, error_context
from lxdnode.node.instances.addresses import dns_names
from lxdnode.node.instances.config import volatile
from lxdnode.node.networks import acls, bindings, nic_aliases, port_addresses, used_by
from lxdnode.node.records import stacks
from lxdnode.node.records.instances import (
    INSTANCE_ALIASES,
    INSTANCES,
    STATUS,
    Devices,
    Expanded,
    Status,
    expand,
    profile_users,
)
from lxdnode.node.records.networks import (
    NETWORKS,
    OVERLAY,
    PORT_BACKLOG,
    PORT_INDEX,
    PORTS,
    Port,
    PortBacklog,
    PortIndex,
    find_network_id,
    port_key,
    ports_of,
)
from lxdnode.node.records.profiles import PROFILES
from lxdnode.node.store.store import Store
from lxdnode.node.store.tables import Tx, View
from lxdnode.raft.node import RaftNode

_MAX_WRITES = 500
"""Records after which a transaction leaves further instances to the backlog."""
_BATCH_SIZE = 200
"""Instances that one transaction of the backlog examines."""
_BACKLOG = "all"
_RELEASED_KEPT = 8

_IsRequired = Callable[[Expanded, str, Exception], bool]
"""Decides, given an instance and a device name, whether an error fails the transaction or leaves the NIC portless."""


def update_affected(tx: Tx) -> None:
    """Update the DNS names and the ports that a transaction's writes to instances, profiles and networks affect.

    Raises:
        Invalid: A NIC that the transaction adds or changes, or whose subnet it changes, cannot get an address.
        AlreadyExists: Such a NIC has the static address of another, or an instance has the DNS name of another.
    """
    profiles = [id for table, _group, id in tx.written_keys if table == PROFILES.name]
    indirect = {user for id in profiles for user in _affected_by_profile(tx, id)}
    dns_names.update_affected(tx, indirect)
    tables = (INSTANCES.name, INSTANCE_ALIASES.name, STATUS.name, PROFILES.name, NETWORKS.name)
    written = [(table, id) for table, _group, id in tx.written_keys if table in tables]
    if not written or not _has_overlays(tx.preview()):
        return
    direct = {id for table, id in written if table == INSTANCES.name or (table == STATUS.name and _has_new_mac(tx, id))}
    direct.update(id for table, id in written if table == INSTANCE_ALIASES.name)
    networks = [id for table, id in written if table == NETWORKS.name]
    indirect.update(user for id in networks for user in _affected_by_network(tx, id))
    is_required = partial(_is_requested, tx, {id for id in networks if _is_edited(tx, id)})
    for id in sorted(direct):
        _update(tx, id, is_required)
    target = tx
    for count, id in enumerate(sorted(indirect - direct)):
        if target is tx and (len(tx.written_keys) > _MAX_WRITES or count == _BATCH_SIZE):
            tx.put(PORT_BACKLOG, _BACKLOG, PortBacklog())
            target = tx.fork()
        _update(target, id, is_required)


def update_after_recovery(tx: Tx) -> None:
    """Update the NICs' overlay ports after a disaster recovery.

    This runs in the first transaction of the recovered database, which bypasses the store and must not fail.
    """
    tx.is_mandatory = True
    update_affected(tx)


def require_all(tx: Tx, id: str) -> None:
    """Make sure that each of an instance's NICs on an overlay has a port, which holds the NIC's addresses.

    Call this before the NICs are attached. It raises the same errors as `update_affected`.
    """
    dns_names.retry(tx, id)
    if _has_overlays(tx.peek):
        _update(tx, id, lambda *_: True)


def prefer(tx: Tx, id: str, addresses: Mapping[str, list[str]]) -> None:
    """Make a restored instance's NICs ask for the IP addresses that they had in its backup.

    Network forwards and ACLs may still refer to those addresses.
    """
    released = [
        entry
        for device, network in _overlays(tx, expand(tx, id)).items()
        for entry in port_addresses.as_released(Port(network=network, device=device), addresses.get(device, []))
    ]
    if released:
        tx.put(PORT_INDEX, id, PortIndex(released=released))


def give_back(tx: Tx, addresses: Mapping[str, Mapping[str, list[str]]], others: Collection[str]) -> None:
    """Give the NICs of stopped instances the IP addresses that they had in a backup, unless those are now in use.

    Args:
        addresses: The addresses by instance ID and device.
        others: The IDs of further stopped instances, which give up any of these addresses that are not static.
    """
    wanted = {address for nics in addresses.values() for own in nics.values() for address in own}
    changed = []
    with_static = set()
    for id in [*addresses, *others]:
        for device, port in ports_of(tx, id).items():
            own = addresses.get(id, {}).get(device)
            if own != port.addresses and (own or wanted.intersection(port.addresses)):
                port_addresses.store(tx, port, None)
                changed.append(id)
                if port.static:
                    with_static.add(id)
                index = tx.get(PORT_INDEX, id) or PortIndex()
                released = [*port_addresses.as_released(port, own or []), *index.released]
                tx.put(PORT_INDEX, id, msgspec.structs.replace(index, released=released))
    # Static addresses come first, because their NICs can have no others.
    for id in sorted(dict.fromkeys(changed), key=lambda id: id not in with_static):
        require_all(tx, id)


def check_new_macs(view: View, id: str, given: dict[str, str]) -> None:
    """Raise AlreadyExists if a client's `volatile.*` keys give a NIC on an overlay the MAC address of another NIC."""
    for device, port in ports_of(view, id).items():
        port_addresses.check_free(view, port, "MAC", given.get(_mac_key(device), port.hwaddr).lower())


def has_backlog(view: View) -> bool:
    """Return whether some overlay ports still await an update that was too large for one transaction."""
    return view.get(PORT_BACKLOG, _BACKLOG) is not None


async def work_off_backlog(store: Store, raft: RaftNode) -> None:
    """On the leader, finish the updates of overlay ports that were too large for one transaction."""
    while has_backlog(store.view()):
        await raft.wait_until_leader()
        await store.transact(continue_backlog, requestor=f"member:{store.member}", request="update ports", pure=True)


def continue_backlog(tx: Tx) -> None:
    """Write the next batch of an update of overlay ports that was too large for one transaction, if any remains."""
    if (backlog := tx.get(PORT_BACKLOG, _BACKLOG)) is None:
        return
    left = sorted(id for id in tx.peek.raw_records(INSTANCES.name, "") if id >= backlog.next_instance)
    for count, id in enumerate(left):
        if len(tx.written_keys) > _MAX_WRITES or count == _BATCH_SIZE:
            tx.put(PORT_BACKLOG, _BACKLOG, PortBacklog(next_instance=id))
            return
        _update(tx, id, lambda *_: False)
    tx.delete(PORT_BACKLOG, _BACKLOG)


# What a transaction affects


def _has_overlays(view: View) -> bool:
    return any(_is_overlay(view, id) for id in view.raw_records(NETWORKS.name, ""))


def _is_overlay(view: View, id: str) -> bool:
    network = view.get(NETWORKS, id)
    return network is not None and network.type == OVERLAY


def _has_new_mac(tx: Tx, id: str) -> bool:
    old = tx.peek.get(STATUS, id) or Status()
    new = tx.get(STATUS, id) or Status()
    return any(key.endswith(".hwaddr") for key, _value in old.volatile.items() ^ new.volatile.items())


def _affected_by_profile(tx: Tx, id: str) -> Iterator[str]:
    old = tx.peek.get(PROFILES, id)
    # A device of any type can hide the NIC of an earlier profile.
    if (
        old
        and (new := tx.get(PROFILES, id))
        and (old.devices.keys(), _nics(old.devices)) != (new.devices.keys(), _nics(new.devices))
    ):
        yield from profile_users(tx, id)


def _nics(devices: Devices) -> Devices:
    return {name: device for name, device in devices.items() if device.get("type") == "nic"}


def _affected_by_network(tx: Tx, id: str) -> Iterator[str]:
    old = tx.peek.get(NETWORKS, id)
    new = tx.get(NETWORKS, id)
    if new is None or new.type != OVERLAY:
        return
    if old is None or old.name != new.name:  # A profile may have named it in advance.
        yield from used_by.overlay_instances(tx.peek, new)
    elif old.phase != new.phase == "deleting" or port_addresses.settings(old) != port_addresses.settings(new):
        yield from (key.partition("/")[0] for key in tx.raw_records(PORTS.name, id))


def _is_edited(tx: Tx, id: str) -> bool:
    """Return whether a written network has a client's new configuration, as opposed to a rolled back one."""
    network = tx.get(NETWORKS, id)
    return network is not None and (network.phase == "creating" or network.replaced is not None)


def _is_requested(tx: Tx, edited: set[str], instance: Expanded, device: str, error: Exception) -> bool:
    """Return whether a client asked for what a NIC cannot have. A move, a failover or a rollback must never fail."""
    if tx.is_mandatory:
        return False
    if tx.peek.get(INSTANCES, instance.id) is None:
        # A restored instance may have a static address that is taken by now, and a copy one from a profile. Neither
        # can start with that address.
        is_new = instance.id not in tx.recalled and instance.local.get("volatile.apply_template") == "create"
        return is_new or not isinstance(error, AlreadyExists)
    old = expand(tx.peek, instance.id)
    nic = instance.devices[device]
    is_changed = old.project != instance.project or old.devices.get(device) != nic
    return is_changed or find_network_id(tx, nic["network"], instance.project) in edited


# The ports of one instance


def _update(tx: Tx, id: str, is_required: _IsRequired) -> None:
    index = tx.get(PORT_INDEX, id) or PortIndex()
    old = ports_of(tx, id)
    exists = tx.get(INSTANCES, id) is not None
    wanted = _overlays(tx, expand(tx, id)) if exists else {}
    # Removals come first, so that a renamed NIC can keep its static addresses.
    for device, port in old.items():
        if wanted.get(device) != port.network:
            port_addresses.store(tx, port, None)
    new: dict[str, Port] = {}
    for device, network in sorted(wanted.items()):
        previous = tx.get(PORTS, port_key(id, device), network)
        try:
            new[device] = _port(tx, expand(tx, id), device, network, previous, index.released)
        except (Invalid, AlreadyExists) as error:
            if is_required(instance := expand(tx, id), device, error):
                with error_context(f'Invalid device "{device}" on instance "{instance.name}"'):
                    raise
        port_addresses.store(tx, previous, new.get(device))
    lost = sorted(port_addresses.dynamic_addresses(old.values()) - port_addresses.dynamic_addresses(new.values()))
    released = [*dict.fromkeys([*lost, *index.released])][: max(_RELEASED_KEPT, len(lost))]
    changed = PortIndex(networks={device: port.network for device, port in new.items()}, released=released)
    if not exists and tx.get(PORT_INDEX, id):
        tx.delete(PORT_INDEX, id)
    elif changed != index:
        tx.put(PORT_INDEX, id, changed)
    bindings.follow(tx, id)


def _overlays(view: View, instance: Expanded) -> dict[str, str]:
    """Return the IDs of the overlays that an instance's NICs name, by device."""
    return {
        name: id
        for name, nic in _nics(instance.devices).items()
        if (id := find_network_id(view, nic.get("network", ""), instance.project)) and _is_overlay(view, id)
    }


def _port(tx: Tx, instance: Expanded, device: str, network: str, previous: Port | None, released: list[str]) -> Port:
    nic = instance.devices[device]
    if stacks.is_closed_to(tx.get(NETWORKS, network), instance.project):
        raise Invalid(f'The network "{nic["network"]}" belongs to a stack of another project. Use another network')
    acls.of_network(tx, nic, instance.project)
    port = Port(
        network=network,
        device=device,
        instance=instance.id,
        name=instance.name,
        project=instance.project,
        member=instance.record.member,
        acls={key: value for key, value in nic.items() if key.startswith(acl.KEY)},
        aliases=nic_aliases.active(tx, instance, device),
    )
    hwaddr = nic.get("hwaddr") or _volatile_mac(tx, instance, port, previous)
    return port_addresses.assign(tx, msgspec.structs.replace(port, hwaddr=hwaddr.lower()), nic, previous, released)


def _volatile_mac(tx: Tx, instance: Expanded, port: Port, previous: Port | None) -> str:
    """Return a NIC's generated MAC address. It is replaced if it is taken, as by the original of an imported backup."""
    key = _mac_key(port.device)
    keys = dict(instance.status.volatile)
    fallbacks = [previous.hwaddr] if previous and key in keys else []
    while key not in keys or not port_addresses.is_free(tx, port, keys[key].lower()):
        keys.pop(key, None)
        keys = volatile.fill(tx, instance.id, keys | ({key: fallbacks.pop()} if fallbacks else {}), instance.devices)
    if keys != instance.status.volatile:
        tx.put(STATUS, instance.id, msgspec.structs.replace(instance.status, volatile=keys))
    return keys[key]


def _mac_key(device: str) -> str:
    return f"{volatile.PREFIX}{device}.hwaddr"
