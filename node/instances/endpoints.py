"""Compute where clients outside of the cluster reach an instance (doc/stacks.md, "Where a service is reached").

An address on an overlay or on a managed bridge is no endpoint, because only the cluster's own hosts can reach it.
Everything here follows from the database, so the endpoints of an instance are known while its member is offline too.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from ipaddress import ip_address
from typing import Literal
from urllib.parse import urlsplit

import msgspec

from lxdnode.drivers.devices.nic.keys import expand_network
from lxdnode.drivers.network.keys import is_set
from lxdnode.node.instances import failover_policy
from lxdnode.node.members.db import is_clustered
from lxdnode.node.networks import port_addresses
from lxdnode.node.records.external_addresses import LoadBalancer, Service, holding_of, services
from lxdnode.node.records.instances import Expanded
from lxdnode.node.records.members import MEMBERS
from lxdnode.node.records.networks import FORWARDS, NETWORKS, Forward, find_network_id, find_nic_network, has_own_subnet
from lxdnode.node.store.tables import View


class Endpoint(msgspec.Struct, frozen=True):
    """An address at which clients outside of the cluster reach an instance.

    Attributes:
        type: `fixed` for a forward or load balancer on an overlay, `member` for an address of the instance's host,
            `local` for a loopback address of that host, and `interface` for a NIC on an outside network.
        address: An IP address. It is `0.0.0.0` or `::` for all addresses of a single server, and "" for the address
            that an `interface` gets by DHCP.
        protocol: `tcp` or `udp`, or "" for all traffic.
        ports: Comma-separated ports and ranges, or "" for all.
        target_ports: The ports in the instance to which `ports` lead.
        interface: For the type `interface`, the NIC's name in the instance.
        survives_failover: The instance is protected, and has this address on any member.
        description: The endpoint as Docker writes it, such as `192.0.2.10:80->8080/tcp`.
    """

    type: Literal["fixed", "member", "local", "interface"]
    address: str
    protocol: str = ""
    ports: str = ""
    target_ports: str = ""
    interface: str = ""
    survives_failover: bool = False
    description: str = ""


def of_instance(view: View, instance: Expanded) -> list[Endpoint]:
    """Return the endpoints of an instance, its fixed addresses first, whether or not the instance is running."""
    found = [(endpoint, True) for endpoint in _fixed_addresses(view).get(instance.id, ())]
    for name, device in sorted(instance.devices.items()):
        if device.get("type") == "proxy":
            found += [(endpoint, False) for endpoint in _of_proxy(view, instance, device)]
        elif device.get("type") == "nic":
            found += _of_nic(view, instance, name)
    is_protected = any(follows for _endpoint, follows in found) and failover_policy.is_protected(view, instance.id)
    return [
        msgspec.structs.replace(endpoint, survives_failover=follows and is_protected, description=_describe(endpoint))
        for endpoint, follows in found
    ]


def dependencies(view: View, id: str) -> object:
    """Return a value that changes when an instance's endpoints may have changed for an outside reason.

    Changes to the instance's own records or to its member are not covered.
    """

    def shared() -> object:
        bridges = [id for id, network in view.all(NETWORKS) if network.type == "bridge"]
        groups = [(NETWORKS.name, ""), *((FORWARDS.name, id) for id in bridges)]
        return (
            [view.state.group_revision(*group) for group in groups],
            is_clustered(view),
            failover_policy.threshold(view),
        )

    return _fixed_addresses(view).get(id), view.cached(dependencies, shared)


def _describe(endpoint: Endpoint) -> str:
    if not endpoint.address:
        return f"the DHCP address of {endpoint.interface}"
    if not endpoint.ports:
        return endpoint.address
    host = f"[{endpoint.address}]" if ":" in endpoint.address else endpoint.address
    return f"{host}:{endpoint.ports}->{endpoint.target_ports}/{endpoint.protocol}"


def _fixed_addresses(view: View) -> Mapping[str, Sequence[Endpoint]]:
    """Return the endpoints of the overlays' forwards and load balancers, by instance ID."""

    def index() -> Mapping[str, Sequence[Endpoint]]:
        found = defaultdict[str, list[Endpoint]](list)
        for service in services(view):
            network = holding_of(view, service.address).network
            for target, endpoint in _of_service(service):
                if port := port_addresses.holder(view, network, target):
                    found[port.instance].append(endpoint)
        return dict(found)

    return view.cached(_fixed_addresses, index)


def _of_service(service: Service) -> Iterator[tuple[str, Endpoint]]:
    """Yield each endpoint of a forward or load balancer, after the canonical address to which the endpoint leads."""
    record = service.record
    if not isinstance(record, LoadBalancer):
        yield from _of_forward(record, "fixed")
        return
    for port in record.ports:
        for backend in record.backends:
            if backend.name in port.target_backend:
                target_ports = backend.target_port or port.listen_port
                endpoint = Endpoint("fixed", service.address, port.protocol, port.listen_port, target_ports)
                yield str(ip_address(backend.target_address)), endpoint


def _of_forward(forward: Forward, type: Literal["fixed", "member"]) -> Iterator[tuple[str, Endpoint]]:
    """Yield the endpoints of a forward as `_of_service` does. A target whose instance is gone has no address."""
    if target := forward.for_driver.default_target:
        yield str(ip_address(target)), Endpoint(type, forward.listen_address)
    for port in forward.ports:
        if port.target_address:
            target_ports = port.target_port or port.listen_port
            endpoint = Endpoint(type, forward.listen_address, port.protocol, port.listen_port, target_ports)
            yield str(ip_address(port.target_address)), endpoint


def _of_proxy(view: View, instance: Expanded, device: Mapping[str, str]) -> Iterator[Endpoint]:
    protocol, _, listen = device.get("listen", "").partition(":")
    if device.get("bind", "") not in ("", "host") or protocol not in ("tcp", "udp"):
        return
    host, _, ports = listen.rpartition(":")
    address = ip_address(host.strip("[]") or "0.0.0.0")
    shown = str(address)
    member = view.get(MEMBERS, str(instance.record.member))
    if address.is_unspecified and member and is_clustered(view):
        shown = urlsplit(f"//{member.address}").hostname or shown
    connect = device.get("connect", "")
    target_ports = connect if connect.startswith("unix:") else connect.rpartition(":")[2]
    yield Endpoint("local" if address.is_loopback else "member", shown, protocol, ports, target_ports)


def _of_nic(view: View, instance: Expanded, name: str) -> Iterator[tuple[Endpoint, bool]]:
    """Yield each endpoint of a NIC that is not on an overlay, and whether the endpoint follows it to another member."""
    device = instance.devices[name]
    nic = {**expand_network(device), **instance.networks.get(name, {})}
    if nic.get("nictype") in ("overlay", "p2p"):
        return
    keys = (key for key in ("ipv4.address", "ipv6.address") if is_set(nic, key))
    static = [address.partition("/")[0].strip() for key in keys for address in nic[key].split(",")]
    network = find_nic_network(view, device, instance.project)
    if network and network.type == "bridge" and has_own_subnet(network):
        own = {str(ip_address(address)) for address in static}
        for _key, forward in view.all(FORWARDS, find_network_id(view, network.name, network.project) or ""):
            if forward.member == instance.record.member:
                yield from ((endpoint, False) for target, endpoint in _of_forward(forward, "member") if target in own)
        return
    is_routed = nic.get("nictype") == "routed" and not nic.get("parent")  # A router's own route names the member.
    interface = nic.get("name") or instance.local.get(f"volatile.{name}.name", name)
    for address in static or [""]:
        yield Endpoint("interface", address, interface=interface), not is_routed
