"""Find the instances behind an external address: their members, and what their own health checks say."""

from ipaddress import ip_address

from lxdnode.node.machinery.trio_util import Sliced
from lxdnode.node.networks import port_addresses
from lxdnode.node.records.external_addresses import LoadBalancer, Service, holding_of
from lxdnode.node.records.healthcheck_keys import check_of
from lxdnode.node.records.instances import HEALTH, HEALTHY, INSTANCES, RUNNING, STATUS, expand
from lxdnode.node.store.tables import View

ONLINE = "online"
OFFLINE = "offline"
UNKNOWN = "unknown"
"""Such a backend keeps its connections, but gets new ones only if none is online."""


def backend_members(view: View, service: Service) -> set[int]:
    """Return the IDs of the members with a target of an address that runs, or will again when its host is back."""
    network = holding_of(view, service.address).network
    members = set()
    for address in service.target_addresses:
        port = port_addresses.holder(view, network, address)
        status = view.get(STATUS, port.instance) if port else None
        if port and status and status.volatile.get("volatile.last_state.power") == "RUNNING":
            members.add(port.member)
    return members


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
    """Return the status of a backend that has several."""
    return min(statuses, key=(OFFLINE, UNKNOWN, ONLINE).index)
