"""Bind the targets of an overlay's forwards to instances, and keep those targets current.

A bound target has the instance's name in `target_instance` and its present address in `target_address`, so everything
that applies a forward reads only addresses. What counts is the instance's ID in `Forward.bindings`. Rejected: looking
the name up each time, which would hand the address to whichever instance gets that name next.
"""

from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from ipaddress import ip_address

from msgspec import UNSET
from msgspec.structs import replace

from lxdnode.drivers.network import forwards as driver
from lxdnode.drivers.network.forwards import Target
from lxdnode.node.errors import Invalid
from lxdnode.node.records.external_addresses import HOLDINGS, binding_reference, bound_forwards, holding_of
from lxdnode.node.records.instances import INSTANCES, STATUS, Status
from lxdnode.node.records.networks import FORWARDS, MISSING, NETWORKS, Binding, Forward, network_project, ports_of
from lxdnode.node.store.tables import Tx, View

_UUID = "volatile.uuid"


def resolve(view: View, network: str, record: Forward, find: Callable[[str], str]) -> Forward:
    """Complete a forward that a client has sent: look up each `target_instance`, and fill in its ID and address.

    Args:
        network: ID of the forward's network.
        find: Returns the ID of the instance with a name, or raises. It is called only for newly named instances.

    Raises:
        Invalid: An instance cannot be a target, or a target has both an instance and a different address.
    """
    old = view.get(FORWARDS, record.key, network) or Forward()
    before = old.targets
    # An entry whose ports are edited keeps its instance. A further entry looks the name up, because projects that share
    # a network can have instances of the same name.
    known = {
        before[key].instance: binding
        for key, binding in old.bindings.items()
        if key not in record.targets or before[key].instance.endswith(MISSING)
    }
    # When lxc changes a forward, it drops the fields of each port that it does not know.
    without_field = {port.key for port in record.ports if port.target_instance is UNSET}
    targets = {}
    bindings = {}
    for key, target in record.targets.items():
        previous = before.get(key, Target())
        name = target.instance
        if key in without_field and target.address == previous.address:
            name = previous.instance
        if not name:
            targets[key] = Target(target.address)
            continue
        if record.member:
            raise Invalid(f"Only a forward on an overlay can have a {driver.DEFAULT_INSTANCE}. Use a target address")
        if key in old.bindings and name == previous.instance:
            bindings[key] = old.bindings[key]
        else:
            bindings[key] = known.get(name) or _new_binding(view, network, record.listen_address, find(name))
        targets[key] = Target(_address(view, bindings[key].instance, network, record.listen_address), name)
        if target.address not in ("", previous.address, targets[key].address):
            raise Invalid(
                f'Cannot set the target address {target.address}, because the target follows the instance "{name}". '
                f"Unset {driver.DEFAULT_INSTANCE} first"
            )
    return replace(record.with_targets(targets), bindings=bindings)


def _new_binding(view: View, network: str, listen_address: str, id: str) -> Binding:
    instance = view.get(INSTANCES, id)
    overlay = view.get(NETWORKS, network)
    assert instance is not None and overlay is not None
    if not _address(view, id, network, listen_address):
        raise Invalid(
            f'Cannot forward {listen_address} to "{instance.name}": the instance has no '
            f'IPv{ip_address(listen_address).version} address on the network "{overlay.name}". Attach the instance to '
            "that network first"
        )
    return Binding(instance=id, project=instance.project, uuid=_uuid(view, id))


def store(tx: Tx, network: str, record: Forward) -> None:
    """Write a forward of the network with the ID `network`, and index it under its instances."""
    old = _references(tx.get(FORWARDS, record.key, network) or Forward())
    _update_references(tx, record, old, _references(record))
    tx.put(FORWARDS, record.key, record, network)


def remove(tx: Tx, network: str, record: Forward) -> None:
    """Delete a forward of the network with the ID `network`, and its index entries."""
    _update_references(tx, record, _references(record), set())
    tx.delete(FORWARDS, record.key, network)


def _references(record: Forward) -> set[str]:
    """Return the keys under which a forward is indexed. A missing instance may come back with another ID."""
    targets = record.targets
    missing = (binding for key, binding in record.bindings.items() if targets[key].instance.endswith(MISSING))
    keys = [binding.instance for binding in record.bindings.values()] + [_identity(binding) for binding in missing]
    return set(map(binding_reference, keys))


def _identity(binding: Binding) -> str:
    return f"{binding.project}/{binding.uuid}"


def _update_references(tx: Tx, record: Forward, old: set[str], new: set[str]) -> None:
    for target in sorted(new - old):
        tx.add_reference(target, f"forward:{record.listen_address}")
    for target in sorted(old - new):
        tx.remove_reference(target, f"forward:{record.listen_address}")


def follow(tx: Tx, id: str) -> None:
    """Update the forwards that are bound to the instance `id`. Its ports must be up to date. This never fails.

    A new instance takes the place of a missing instance of the same project if it has the same `volatile.uuid`. That is
    the case when the missing instance has been restored, and never for a copy or for an instance that merely has the
    same name. `attachments.may_bring_uuid` decides who else can create such an instance.
    """
    instance = tx.get(INSTANCES, id)
    if instance and not instance.is_temporary and tx.peek.get(INSTANCES, id) is None:
        arrival = Binding(instance=id, project=instance.project, uuid=_uuid(tx, id))
        for network, record in bound_forwards(tx, _identity(arrival)):
            bindings = {
                key: arrival if _identity(binding) == _identity(arrival) else binding
                for key, binding in record.bindings.items()
            }
            store(tx, network, replace(record, bindings=bindings))
    for network, record in bound_forwards(tx, id):
        destination = _destination(tx, network, record)
        current = _refreshed(tx, destination, record)
        if destination != network:
            remove(tx, network, record)
            holding = replace(holding_of(tx, record.listen_address), network=destination, applied=0)
            tx.put(HOLDINGS, record.listen_address, holding)
        if destination != network or current != record:
            store(tx, destination, current)


def awaiting_projects(view: View, project: str, uuid: str) -> set[str]:
    """Return the projects whose networks have a forward to a deleted instance with this UUID.

    A new instance with that UUID would become the target of those forwards (see `follow`).
    """
    forwards = bound_forwards(view, _identity(Binding(project=project, uuid=uuid)))
    return {overlay.project for network, _record in forwards if (overlay := view.get(NETWORKS, network))}


def _refreshed(tx: Tx, network: str, record: Forward) -> Forward:
    """Return a forward with the present names of its instances, and their addresses on the overlay `network`."""
    overlay = tx.get(NETWORKS, network)
    assert overlay is not None
    targets = record.targets
    bindings = dict(record.bindings)
    for key, binding in record.bindings.items():
        id = binding.instance
        instance = tx.get(INSTANCES, id)
        # The address belongs to the overlay's project, so it does not follow an instance to other networks.
        if instance and network_project(tx.preview(), instance.project) == overlay.project:
            targets[key] = Target(_address(tx, id, network, record.listen_address), instance.name)
            bindings[key] = replace(binding, project=instance.project)
        else:
            targets[key] = Target("", targets[key].instance.removesuffix(MISSING) + MISSING)
            bindings[key] = replace(binding, uuid=_uuid(tx.peek, id) or binding.uuid)
    return replace(record.with_targets(targets), bindings=bindings)


def _destination(view: View, network: str, record: Forward) -> str:
    """Return the ID of the overlay on which a forward belongs. It leaves `network` once it has no target there."""
    ids = sorted({binding.instance for binding in record.bindings.values()})
    has_plain_targets = record.targets.keys() != record.bindings.keys()
    if has_plain_targets or _is_any_on(view, ids, network, record.listen_address):
        return network
    present = view.get(NETWORKS, network)
    assert present is not None
    for candidate in dict.fromkeys(port.network for id in ids for port in ports_of(view, id).values()):
        overlay = view.get(NETWORKS, candidate)
        if overlay is None or (overlay.project, overlay.phase) != (present.project, "created"):
            continue
        if _is_any_on(view, ids, candidate, record.listen_address) and _can_listen(record, overlay.config):
            return candidate
    return network


def _can_listen(record: Forward, config: Mapping[str, str]) -> bool:
    with suppress(ValueError):
        driver.check(driver.Forward(record.listen_address, "", ()), config)
        return True
    return False


def _is_any_on(view: View, ids: Iterable[str], network: str, listen_address: str) -> bool:
    return any(_address(view, id, network, listen_address) for id in ids)


def _address(view: View, id: str, network: str, listen_address: str) -> str:
    """Return the first address of an instance on an overlay that has the IP version of a listen address, or ""."""
    ports = (port for _device, port in sorted(ports_of(view, id).items()) if port.network == network)
    return next(filter(None, (port.ipv6 if ":" in listen_address else port.ipv4 for port in ports)), "")


def _uuid(view: View, id: str) -> str:
    return (view.get(STATUS, id) or Status()).volatile.get(_UUID, "")
