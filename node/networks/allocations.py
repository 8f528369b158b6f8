"""List the IP addresses that are in use on managed networks."""

from collections.abc import Iterator
from ipaddress import ip_interface
from urllib.parse import quote

import msgspec

from lxdnode.drivers.config import is_true
from lxdnode.drivers.network import keys
from lxdnode.node.machinery.trio_util import Sliced
from lxdnode.node.members.db import name_of
from lxdnode.node.networks import used_by
from lxdnode.node.networks.manager import Networks
from lxdnode.node.projects.restrictions import allows_network
from lxdnode.node.records.external_addresses import LOAD_BALANCERS
from lxdnode.node.records.instances import INSTANCES, expand
from lxdnode.node.records.networks import FORWARDS, NETWORKS, OVERLAY, PORTS, Network, network_project
from lxdnode.node.records.projects import get_project, instance_url, with_project
from lxdnode.node.store.tables import DEFAULT_PROJECT, View


class NetworkAllocation(msgspec.Struct):
    """An address in use.

    Attributes:
        addresses: One address in CIDR notation. The plural is LXD's.
        used_by: URL of what has the address, or "" for a DHCP client that is not an instance.
        type: `network`, `instance`, `network-forward` or `network-load-balancer`.
        nat: Whether outgoing traffic from the address is translated.
    """

    addresses: str
    used_by: str
    type: str
    network: str
    nat: bool = False
    hwaddr: str = ""


async def overlay_leases(view: View, name: str, project: str) -> list[dict[str, str]]:
    """Return a project's addresses on an overlay in the form of DHCP leases.

    If the project owns the overlay, the gateway's addresses come first.
    """
    id, network = view.get_by_name(NETWORKS, name, network_project(view, project))
    gateways = [
        {
            "hostname": f"{name}.gw",
            "hwaddr": "",
            "address": gateway.partition("/")[0],
            "type": "gateway",
            "location": "",
        }
        for gateway in _gateways(network)
        if network.project == project
    ]
    ports = [port async for _key, port in Sliced(view.all(PORTS, id)) if port.project == project]
    return gateways + [
        {
            "hostname": port.name,
            "hwaddr": port.hwaddr,
            "address": address,
            "type": "static" if address in port.static else "dynamic",
            "location": name_of(view, port.member),
        }
        async for port in Sliced(sorted(ports, key=lambda port: port.name))
        for address in port.addresses
    ]


async def of_project(networks: Networks, view: View, project: str, *, is_admin: bool) -> list[NetworkAllocation]:
    """Return the addresses of a project's instances, and those of the networks that it owns.

    Args:
        is_admin: Include the listen addresses of the default project's networks, which serve all projects.
    """
    found: list[NetworkAllocation] = []
    owners = {
        (nic.parent, nic.hwaddr): instance.name
        async for id, instance in Sliced(view.in_project(INSTANCES, project))
        for nic in used_by.nics_of(expand(view, id))
    }
    for id, network in view.in_project(NETWORKS, network_project(view, project)):
        if network.phase != "created" or not allows_network(view, get_project(view, project), network.name):
            continue
        if network.project == project:
            found += (_internal(network, gateway, _url(network), "network") for gateway in _gateways(network))
            found += _external(view, id, network) if is_admin or project != DEFAULT_PROJECT else ()
        async for lease in Sliced(await _leases(networks, view, network, project)):
            if lease["type"] != "gateway":
                # On a bridge, the host name may be the guest's choice, and a DHCPv6 lease may lack the MAC address.
                name = owners.get((network.name, lease["hwaddr"]), lease["hostname"])
                url = instance_url(project, name) if view.find(INSTANCES.kind, name, project) else ""
                found.append(_internal(network, lease["address"], url, "instance", lease["hwaddr"]))
    return found


async def _leases(networks: Networks, view: View, network: Network, project: str) -> list[dict[str, str]]:
    if network.type == OVERLAY:
        return await overlay_leases(view, network.name, project)
    return await networks.leases(network.name, project) if network.type == "bridge" else []


def _gateways(network: Network) -> list[str]:
    return [network.config[key] for key in ("ipv4.address", "ipv6.address") if "/" in network.config.get(key, "")]


def _url(network: Network, *path: str) -> str:
    return with_project("/".join(("/1.0/networks", quote(network.name), *path)), network.project)


def _internal(network: Network, address: str, url: str, kind: str, hwaddr: str = "") -> NetworkAllocation:
    interface = ip_interface(address)
    nat = is_true(keys.TYPES[network.type].value(network.config, f"ipv{interface.version}.nat"))
    return NetworkAllocation(str(interface), url, kind, network.name, nat, hwaddr)


def _external(view: View, id: str, network: Network) -> Iterator[NetworkAllocation]:
    listen_addresses = {
        "forward": {forward.listen_address for _key, forward in view.all(FORWARDS, id)},
        "load-balancer": set(view.raw_records(LOAD_BALANCERS.name, id)),
    }
    for kind, addresses in listen_addresses.items():
        for address in sorted(addresses):
            url = _url(network, f"{kind}s", address)
            yield NetworkAllocation(str(ip_interface(address)), url, f"network-{kind}", network.name)
