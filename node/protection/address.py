"""Give instances a fixed address with their published ports, and take it away again."""

from collections.abc import Iterator, Mapping, Sequence
from ipaddress import ip_address

from msgspec.structs import replace

from lxdnode.drivers.config import is_true
from lxdnode.drivers.network.forwards import DEFAULT_INSTANCE, DEFAULT_TARGET, Port, Target, parse_address
from lxdnode.drivers.suggestions import shell_command
from lxdnode.node.errors import AlreadyExists, Invalid
from lxdnode.node.networks import bindings, forwards
from lxdnode.node.protection.prerequisites import Lack, while_stopped
from lxdnode.node.records.external_addresses import bound_forwards, find_service, holding_of
from lxdnode.node.records.instance_keys import STACK
from lxdnode.node.records.instances import Expanded
from lxdnode.node.records.networks import (
    MISSING,
    NETWORKS,
    OTHER_PORTS,
    OVERLAY,
    Forward,
    network_project,
    ports_of,
)
from lxdnode.node.records.projects import explicit_project
from lxdnode.node.store.tables import Tx, View


def parse(text: str) -> str:
    """Return a fixed address in canonical form, or raise Invalid."""
    try:
        return str(parse_address(text, "fixed address"))
    except ValueError as error:
        raise Invalid(str(error)) from None


def _host_proxies(instance: Expanded) -> Iterator[Mapping[str, str]]:
    """Yield the proxy devices that listen on ports of an instance's host."""
    for _name, device in sorted(instance.devices.items()):
        is_on_host = device.get("type") == "proxy" and device.get("bind", "") in ("", "host")
        if is_on_host and not device["listen"].startswith("unix:"):
            yield device


def published_ports(instance: Expanded) -> Iterator[Port]:
    """Yield a network forward's port entry for each proxy device that publishes an instance's ports on all addresses.

    A proxy that does more than pass connections on to the instance is left out, because a forward cannot do the same.
    """
    for device in _host_proxies(instance):
        protocol, host, ports = _split(device["listen"])
        target_protocol, target, target_ports = _split(device["connect"])
        if target_protocol != protocol or is_true(device.get("proxy_protocol")):
            continue
        inside = ip_address(target or "::")
        is_to_instance = inside.is_unspecified or inside.is_loopback or is_true(device.get("nat"))
        if is_to_instance and ip_address(host or "::").is_unspecified:
            yield Port(protocol=protocol, listen_port=ports, target_port=target_ports, target_instance=instance.name)


def _split(address: str) -> tuple[str, str, str]:
    protocol, _, rest = address.partition(":")
    host, _, ports = rest.rpartition(":")
    return protocol, host.strip("[]"), ports


def wanted(address: str, instances: Sequence[Expanded], ports: Sequence[Port], stack: str = "") -> Forward:
    """Build the record of the network forward that would give `instances` a fixed address, without storing it.

    Args:
        instances: One instance, or the instances of `stack`.
        ports: Ports of the first instance to forward in addition to the published ports.
    """
    first = instances[0]
    entries = [replace(port, target_address="", target_instance=first.name) for port in ports]
    entries += [port for instance in instances for port in published_ports(instance)]
    # Whoever has published a port only on 127.0.0.1 does not want that port, let alone all others, on the network.
    gets_all = not entries and not stack and not any(_host_proxies(first))
    config = {DEFAULT_INSTANCE: first.name} if gets_all else {}
    return Forward(listen_address=address, description=stack or first.name, config=config, ports=entries)


def _targets(record: Forward, instances: Sequence[Expanded]) -> list[Expanded]:
    names = {target.instance for target in record.targets.values()}
    return [instance for instance in instances if instance.name in names]


def _overlays(view: View, record: Forward, instances: Sequence[Expanded]) -> list[str]:
    """Return the IDs of the overlays on which all targets of a forward have an address of its IP version.

    They are in the order of the first target's NICs, because the first NIC has the default route that replies need.
    """

    def of(instance: Expanded) -> list[str]:
        ports = (port for _device, port in sorted(ports_of(view, instance.id).items()))
        return [port.network for port in ports if (port.ipv6 if ":" in record.listen_address else port.ipv4)]

    first, *others = map(of, _targets(record, instances))
    return [network for network in first if all(network in networks for networks in others)]


def lacks(view: View, record: Forward, instances: Sequence[Expanded]) -> list[Lack]:
    """Return the missing prerequisites that keep `instances` from getting the network forward `record`."""
    if _is_bound(view, record.listen_address, instances):
        return []
    if not record.targets:
        remedy = 'Publish a port on all addresses, or forward one with "lxd-node network forward"'
        if len(instances) > 1:
            command = shell_command("lxd-node protect INSTANCE", address=record.listen_address)
            remedy += f". To forward all ports to one instance of the stack, run: {command}"
        return [Lack("instance", f"{record.description} publishes no port for a fixed address.", remedy)]
    if _overlays(view, record, instances):
        return []
    targets = _targets(record, instances)
    found = [lack for instance in targets for lack in _lacks_of_nics(view, instance, record.listen_address)]
    names = ", ".join(instance.name for instance in targets)
    return found or [
        Lack(
            "instance", f"To share a fixed address, {names} must be on the same overlay, but they have none in common."
        )
    ]


def _is_bound(view: View, address: str, instances: Sequence[Expanded]) -> bool:
    records = (record for instance in instances for _network, record in bound_forwards(view, instance.id))
    return any(record.listen_address == address for record in records)


def _lacks_of_nics(view: View, instance: Expanded, address: str) -> Iterator[Lack]:
    ports = [port for _device, port in sorted(ports_of(view, instance.id).items())]
    version = ip_address(address).version
    if not ports:
        remedy = while_stopped([instance], _attach_commands(view, instance))
        yield Lack("instance", f"A fixed address needs a NIC on an overlay, and {instance.name} has none.", remedy)
    elif not any(port.ipv6 if version == 6 else port.ipv4 for port in ports):
        overlay = view.get(NETWORKS, ports[0].network)
        assert overlay is not None
        command = shell_command(
            "lxd-node network set",
            overlay.name,
            f"ipv{version}.address=auto",
            project=explicit_project(instance.project),
        )
        remedy = f"Run: {command}"
        yield Lack("instance", f'{instance.name} has no IPv{version} address on the overlay "{overlay.name}".', remedy)


def _attach_commands(view: View, instance: Expanded) -> Iterator[str]:
    """Yield the commands that put an instance's first NIC on an overlay, which they create if there is none."""
    networks = (network for _id, network in view.in_project(NETWORKS, network_project(view, instance.project)))
    overlays = [network.name for network in networks if network.type == OVERLAY and STACK not in network.config]
    overlay = overlays[0] if overlays else "overlay0"
    nic = min((name for name, device in instance.devices.items() if device.get("type") == "nic"), default="eth0")
    if not overlays:
        yield shell_command("lxd-node network create", overlay, flags="--type=overlay", project=instance.project)
    if nic in instance.record.devices:
        yield shell_command("lxd-node config device remove", instance.name, nic, project=instance.project)
    yield shell_command(
        "lxd-node config device add", instance.name, nic, "nic", f"network={overlay}", project=instance.project
    )


def assign(tx: Tx, record: Forward, instances: Sequence[Expanded]) -> None:
    """Create the network forward `record`, or add its new ports to the forward that the instances already have.

    `record` must come from `wanted`, and `lacks` must have found nothing missing. A forward that led to deleted
    instances of the same names is bound to the present instances.

    Raises:
        AlreadyExists: The address leads elsewhere.
        Invalid, Forbidden: The address or its ports cannot be used.
    """
    address = record.listen_address
    ids = {instance.name: instance.id for instance in instances}
    service = find_service(tx, address)
    if service is None or service.network.project != network_project(tx, instances[0].project):
        forwards.create(tx, _overlays(tx, record, instances)[0], record, ids.__getitem__)
        return
    old = service.record
    if isinstance(old, Forward):
        targets = old.targets
        for key, binding in old.bindings.items():
            name = targets[key].instance.removesuffix(MISSING)
            if name in ids and binding.project == instances[0].project:
                targets[key] = Target("", name)
        if targets != old.targets or _is_bound(tx, address, instances):
            ports = [*old.with_targets(targets).ports, *(port for port in record.ports if port.key not in targets)]
            new = replace(old.with_targets(targets), ports=ports)
            forwards.put(tx, holding_of(tx, address).network, new, ids.__getitem__)
            return
    raise AlreadyExists(
        f"The address {address} is already in use. Choose another address, or delete its {service.type} on the "
        f'network "{service.network.name}" first'
    )


def release(tx: Tx, instances: Sequence[Expanded]) -> list[str]:
    """Remove `instances` as targets of network forwards, and delete the forwards that have no other targets.

    Returns:
        The fixed addresses that led to the instances.
    """
    ids = {instance.id for instance in instances}
    found = {record.key: (network, record) for id in sorted(ids) for network, record in bound_forwards(tx, id)}
    for network, record in found.values():
        keys = {key for key, binding in record.bindings.items() if binding.instance in ids}
        dropped = (DEFAULT_INSTANCE, DEFAULT_TARGET) if OTHER_PORTS in keys else ()
        config = {key: value for key, value in record.config.items() if key not in dropped}
        rest = replace(record, config=config, ports=[port for port in record.ports if port.key not in keys])
        kept = record.bindings.keys() - keys
        if rest.targets:
            bindings.store(tx, network, replace(rest, bindings={key: record.bindings[key] for key in kept}))
        else:
            forwards.delete(tx, network, record)
    return [record.listen_address for _network, record in found.values()]
