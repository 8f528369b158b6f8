"""Save the load balancers of stacks in their backups, and bring them back by the rules of `stack_networks`.

A backend has only an IP address, and a restored instance may not get its former address back. So a backup records
which instance each backend led to, and a restore gives the backend the address that this instance then has.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from ipaddress import ip_address

from msgspec.structs import replace

from lxdnode.drivers.network.external.balancing import Backend, BalancedPort
from lxdnode.node.errors import Invalid
from lxdnode.node.instances import db as instance_db
from lxdnode.node.networks import forwards, load_balancers
from lxdnode.node.offsite_backups.manifest import SavedLoadBalancer
from lxdnode.node.records.external_addresses import LOAD_BALANCERS, LoadBalancer
from lxdnode.node.records.networks import NETWORKS, PORTS, Network, Port, find_network_id, ports_of
from lxdnode.node.store.tables import Tx, View


def to_save(
    view: View, overlays: Mapping[str, Network], own: Collection[str], names: Mapping[str, str]
) -> Iterator[SavedLoadBalancer]:
    """Yield the load balancers that belong in the backup of a stack.

    Args:
        overlays: The overlays that the stack's instances are on, by ID.
        own: The IDs of the stack's own overlays. On any other, only the backends of saved instances are kept.
        names: The names of the saved instances, by ID.
    """
    for id, overlay in overlays.items():
        for _address, record in view.all(LOAD_BALANCERS, id):
            ports = _ports_of_backends(view, id, record)
            instances = {backend: names[port.instance] for backend, port in ports.items() if port.instance in names}
            kept = record if id in own else _with_only(record, instances)
            if kept.backends:
                yield SavedLoadBalancer(overlay.name, kept, instances)


def plan(
    view: View,
    project: str,
    saved: SavedLoadBalancer,
    created: Mapping[str, str],
    replaced: Mapping[str, str],
    *,
    is_network_new: bool,
) -> SavedLoadBalancer:
    """Return a load balancer with only the backends that a restore brings back, which may be none.

    A backend that has been removed since the backup returns only if its instance or its network is created again.

    Args:
        created: The names of the instances that the restore creates, by their saved names.
        replaced: Likewise, the instances that are restored in place, and so may get other addresses.
        is_network_new: The restore creates the overlay, or gives it another subnet.
    """
    network = find_network_id(view, saved.network, project) or ""
    present = view.get(LOAD_BALANCERS, saved.record.listen_address, network) or LoadBalancer()
    remaining = {backend.name for backend in present.backends}
    names = {**replaced, **created}
    instances = {
        backend: names[name]
        for backend, name in saved.instances.items()
        if name in created or (name in replaced and (is_network_new or backend in remaining))
    }
    plain = [backend.name for backend in saved.record.backends if backend.name not in saved.instances]
    kept = {*instances, *plain} if is_network_new else instances.keys()
    return SavedLoadBalancer(saved.network, _with_only(saved.record, kept), instances)


def unsaved(view: View, planned: Sequence[SavedLoadBalancer], yielding: Collection[str]) -> Iterator[SavedLoadBalancer]:
    """Yield the present backends that the backup lacks, so that each follows its instance to another address.

    Args:
        planned: What the restore brings back from the backup.
        yielding: The IDs of the stack's instances.
    """
    restored = {(saved.record.listen_address, backend) for saved in planned for backend in saved.instances}
    for id in sorted({port.network for instance in yielding for port in ports_of(view, instance).values()}):
        overlay = view.get(NETWORKS, id)
        for address, record in view.all(LOAD_BALANCERS, id):
            instances = {
                backend: port.name
                for backend, port in _ports_of_backends(view, id, record).items()
                if port.instance in yielding and (address, backend) not in restored
            }
            if overlay and instances:
                yield SavedLoadBalancer(overlay.name, _with_only(record, instances), instances)


def misdirected(view: View, project: str, planned: SavedLoadBalancer, yielding: Collection[str]) -> list[str]:
    """Return a warning for each backend that keeps leading to another instance than its restored one.

    Args:
        yielding: The IDs of the instances that give backends back to the restored instances.
    """
    network = find_network_id(view, planned.network, project) or ""
    present = view.get(LOAD_BALANCERS, planned.record.listen_address, network) or LoadBalancer()
    ports = _ports_of_backends(view, network, present)
    warnings = []
    for backend in present.backends:
        name = planned.instances.get(backend.name)
        port = ports.get(backend.name)
        if name and port and port.instance not in yielding and (port.project, port.name) != (project, name):
            warnings.append(
                f"Backend {backend.name} still leads to {backend.target_address}, and not to {name} as in the backup"
            )
    return warnings


def add(tx: Tx, project: str, planned: SavedLoadBalancer, yielding: Collection[str]) -> None:
    """Restore a load balancer from a backup: create it, or add the saved backends to the one that exists.

    An existing backend gets another address only if it leads to no instance, or to one of the IDs in `yielding`.
    """
    network = tx.get_by_name(NETWORKS, planned.network, project)[0]
    backends = [_with_present_address(tx, project, network, planned, backend) for backend in planned.record.backends]
    present = tx.get(LOAD_BALANCERS, planned.record.listen_address, network)
    if present is None:
        load_balancers.create(tx, network, replace(planned.record, backends=backends))
        return
    ports = _ports_of_backends(tx, network, present)
    merged = {backend.name: backend for backend in present.backends}
    added = {backend.name for backend in backends} - merged.keys()
    for backend in backends:
        if backend.name not in ports or ports[backend.name].instance in yielding:
            merged[backend.name] = replace(merged.get(backend.name, backend), target_address=backend.target_address)
    entries = _merged_entries(present.ports, _with_only(planned.record, added).ports)
    record = replace(present, backends=list(merged.values()), ports=entries)
    if record != present:
        load_balancers.put(tx, network, record)


def _with_present_address(tx: Tx, project: str, network: str, planned: SavedLoadBalancer, backend: Backend) -> Backend:
    """Return a backend with the address that its restored instance has on the overlay with the ID `network`."""
    if backend.name not in planned.instances:
        return backend
    name = planned.instances[backend.name]
    saved = ip_address(backend.target_address)
    ports = (port for port in ports_of(tx, instance_db.find(tx, project, name)).values() if port.network == network)
    addresses = [
        address for port in ports for address in port.addresses if ip_address(address).version == saved.version
    ]
    if not addresses:
        raise Invalid(f'The instance "{name}" has no IPv{saved.version} address on the network "{planned.network}"')
    return backend if str(saved) in addresses else replace(backend, target_address=addresses[0])


def _merged_entries(present: list[BalancedPort], added: list[BalancedPort]) -> list[BalancedPort]:
    """Return the port entries of both lists. Entries for the same listen ports become one, with all their backends."""
    entries = {(entry.protocol, entry.listen_port): entry for entry in present}
    for entry in added:
        key = (entry.protocol, entry.listen_port)
        old = entries.get(key)
        entries[key] = replace(old, target_backend=[*old.target_backend, *entry.target_backend]) if old else entry
    return list(entries.values())


def _with_only(record: LoadBalancer, names: Collection[str]) -> LoadBalancer:
    """Return a load balancer with only the named backends, and with only the port entries that lead to those."""
    entries = [
        replace(entry, target_backend=[name for name in entry.target_backend if name in names])
        for entry in record.ports
    ]
    backends = [backend for backend in record.backends if backend.name in names]
    return replace(record, backends=backends, ports=[entry for entry in entries if entry.target_backend])


def _ports_of_backends(view: View, network: str, record: LoadBalancer) -> dict[str, Port]:
    """Return the NIC that has each backend's address, by backend name. Backends that lead nowhere are left out."""
    if not record.backends:
        return {}
    by_address = {address: port for _key, port in view.all(PORTS, network) for address in port.addresses}
    found = {backend.name: by_address.get(forwards.canonical(backend.target_address)) for backend in record.backends}
    return {name: port for name, port in found.items() if port}
