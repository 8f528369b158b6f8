"""Find the addresses at which clients would no longer reach an instance after it has changed members."""

from collections.abc import Iterator, Mapping
from ipaddress import ip_address

from lxdnode.drivers.network.fan import is_fan
from lxdnode.drivers.network.keys import is_set
from lxdnode.node.members.db import name_of
from lxdnode.node.members.members import Members
from lxdnode.node.networks.external.status import Candidates
from lxdnode.node.networks.forwards import canonical
from lxdnode.node.records.external_addresses import Service, services
from lxdnode.node.records.instances import Expanded
from lxdnode.node.records.networks import FORWARDS, NETWORKS, find_network_id, has_own_subnet, ports_of
from lxdnode.node.store.tables import DEFAULT_PROJECT, View


def describe(view: View, instance: Expanded, members: Members) -> list[str]:
    """Return a phrase for each address at which clients would no longer reach an instance after a failover."""
    found: list[str] = []
    for name, device in instance.devices.items():
        listen = device.get("listen", "")
        if device.get("type") == "nic":
            found += _of_nic(view, instance, name, device)
        elif device.get("type") == "proxy" and device.get("bind", "") in ("", "host"):
            member = name_of(view, instance.record.member)
            found.append(f'the address of {member}, where the proxy device "{name}" listens on {listen}')
    for port in ports_of(view, instance.id).values():
        overlay = view.get(NETWORKS, port.network)
        for service in (candidate for candidate in services(view) if candidate.network == overlay):
            if service.target_addresses & {port.ipv4, port.ipv6}:
                reason = Candidates(view, members).why_lost_with(service.address, instance.record.member)
                if reason:
                    found.append(f"the {service.type} {service.address} ({reason})")
    return found


def _of_nic(view: View, instance: Expanded, name: str, nic: Mapping[str, str]) -> Iterator[str]:
    project = instance.project if nic.get("network") else DEFAULT_PROJECT
    id = find_network_id(view, nic.get("network") or nic.get("parent", ""), project) or ""
    network = view.get(NETWORKS, id)
    static = {
        version: nic[f"ipv{version}.address"].partition("/")[0]
        for version in (4, 6)
        if is_set(nic, f"ipv{version}.address")
    }
    addresses = " and ".join(static.values()) or "the address"
    if nic.get("nictype") == "p2p" or (nic.get("nictype") == "routed" and not nic.get("parent")):
        yield f"{addresses} of {name}, which is routed to {name_of(view, instance.record.member)}"
    if network is None or network.type != "bridge" or not has_own_subnet(network):
        return
    yield f"{addresses} of {name} on the {'fan' if is_fan(network.config) else 'bridge'} {network.name}"
    for _key, forward in view.all(FORWARDS, id):
        own = static.get(ip_address(forward.listen_address).version)
        phrase = f"the forward {forward.listen_address} on {name_of(view, forward.member)}"
        if own and canonical(own) in Service(network, forward, 0).target_addresses:
            yield phrase
        elif own is None and (forward.member == instance.record.member or is_fan(network.config)):
            yield f"{phrase}, if it leads to the dynamic address of {name}"  # Only that member knows its DHCP leases.
