"""Find the instances behind a fixed address: which members they are on, and what their health checks say."""

from ipaddress import ip_address
from typing import NamedTuple

from lxdnode.node.machinery.trio_util import Sliced
from lxdnode.node.networks import port_addresses
from lxdnode.node.records.external_addresses import LoadBalancer, Service, holding_of
from lxdnode.node.records.healthcheck_keys import check_of
from lxdnode.node.records.instances import HEALTH, HEALTHY, INSTANCES, RUNNING, STATUS, expand
from lxdnode.node.records.networks import MISSING, Forward
from lxdnode.node.store.tables import View

ONLINE = "online"
OFFLINE = "offline"
UNKNOWN = "unknown"
"""A backend of unknown health keeps its connections, but gets new connections only if no backend is online."""


def backend_members(view: View, service: Service) -> set[int]:
    """Return the IDs of the members that have a backend of a fixed address.

    A backend counts if it is running, or will run again when its host is back.
    """
    network = holding_of(view, service.address).network
    members = set()
    for address in service.target_addresses:
        port = port_addresses.holder(view, network, address)
        if port and _should_run(view, port.instance):
            members.add(port.member)
    return members


def stopped_targets(view: View, service: Service) -> list[str]:
    """Return the sorted names of the stopped instances to which a fixed address is bound."""
    record = service.record
    if not isinstance(record, Forward):
        return []
    targets = record.targets
    bound = {
        binding.instance: targets[key].instance for key, binding in record.bindings.items() if targets[key].address
    }
    return sorted(name for id, name in bound.items() if not _should_run(view, id))


def _should_run(view: View, id: str) -> bool:
    status = view.get(STATUS, id)
    return status is not None and status.volatile.get("volatile.last_state.power") == "RUNNING"


class Vacancy(NamedTuple):
    """The targets of a fixed address that lead to no instance.

    Attributes:
        message: Describes the first such target, as a phrase to follow the address in a message.
        is_total: The address has no other target.
    """

    message: str
    remedy: str
    is_total: bool


def vacancy(view: View, service: Service) -> Vacancy | None:
    """Return the targets of a fixed address that lead to no instance, or None if every target has an instance."""
    network = holding_of(view, service.address).network
    overlay = service.network.name
    addresses = service.target_addresses
    vacant = sorted(address for address in addresses if not port_addresses.holder(view, network, address))
    is_total = len(vacant) == len(addresses)
    targets = service.record.targets.values() if isinstance(service.record, Forward) else ()
    name = min((target.instance for target in targets if not target.address), default="")
    if name.endswith(MISSING):
        message = f"leads to {name.removesuffix(MISSING)}, which has been deleted or has left the project"
        return Vacancy(message, "Restore the instance, set another target_instance, or delete the forward", is_total)
    if name:
        message = f'leads to {name}, which has no IPv{ip_address(service.address).version} address on "{overlay}"'
        return Vacancy(message, f'Attach {name} to "{overlay}", or change the forward', is_total)
    if vacant:
        remedy = 'Change the target to an address from "lxd-node network list-leases"'
        remedy += ", or set target_instance, which follows the instance" if targets else ""
        return Vacancy(f'leads to {vacant[0]}, which no NIC on "{overlay}" has', remedy, is_total)
    return None


async def of_instances(view: View, service: Service) -> dict[str, str]:
    """Return the status of the backends whose instances have a health check, by target address."""
    backends = service.record.backends if isinstance(service.record, LoadBalancer) else ()
    network = holding_of(view, service.address).network
    statuses = {}
    async for address in Sliced({backend.target_address for backend in backends}):
        port = port_addresses.holder(view, network, str(ip_address(address)))
        if port and view.get(INSTANCES, port.instance) and (status := _status(view, port.instance)):
            statuses[address] = status
    return statuses


def _status(view: View, id: str) -> str | None:
    instance = expand(view, id)
    if check_of(instance.config) is None:
        return None
    if instance.status.state != RUNNING:
        return OFFLINE
    if (health := view.get(HEALTH, id)) is None:
        return UNKNOWN
    return ONLINE if health.status == HEALTHY else OFFLINE


def worst(*statuses: str) -> str:
    """Return the worst of several backend statuses: offline, then unknown, then online."""
    return min(statuses, key=(OFFLINE, UNKNOWN, ONLINE).index)
