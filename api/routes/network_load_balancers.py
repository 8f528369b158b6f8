"""The /1.0/networks/NAME/load-balancers endpoints (API extension `network_load_balancer`)."""

from functools import partial

import msgspec
from quart.wrappers import Response

from lxdnode.api.forward import forward
from lxdnode.api.permissions import Permission
from lxdnode.api.request import ApiRequest
from lxdnode.api.responses import created, empty, etag_of, sync, sync_list
from lxdnode.api.route import ApiBlueprint
from lxdnode.api.routes.network_forwards import address_url, create_listener, network_of
from lxdnode.api.types.load_balancers import (
    BackendHealth,
    NetworkLoadBalancer,
    NetworkLoadBalancerPut,
    NetworkLoadBalancersPost,
    NetworkLoadBalancerState,
    PortHealth,
)
from lxdnode.node.networks import load_balancers
from lxdnode.node.networks.external import moves
from lxdnode.node.networks.external.backend_health import ONLINE, UNKNOWN, of_instances, worst
from lxdnode.node.networks.external.status import location_of
from lxdnode.node.networks.external.translator import endpoint_of
from lxdnode.node.records.external_addresses import LOAD_BALANCERS, LoadBalancer, find_service, holding_of
from lxdnode.node.store.tables import Tx, View

blueprint = ApiBlueprint("network_load_balancers", __name__)

_ALL = "/1.0/networks/<name>/load-balancers"
_ONE = f"{_ALL}/<address>"
_read = partial(blueprint.api_route, permission=Permission.VIEW_OWN_NETWORKS, extension="network_load_balancer")
_write = partial(_read, permission=Permission.EDIT_NETWORKS)


@_read("GET", _ALL, response=list[NetworkLoadBalancer])
async def list_load_balancers(request: ApiRequest) -> Response:
    """List a network's load balancers, as URLs or, with `recursion`, as objects."""
    view = await request.view()
    return sync_list(
        _render(view, record) if request.recursion else address_url(request, "load-balancers", address)
        for address, record in view.all(LOAD_BALANCERS, network_of(request, view)[0])
    )


@_write("POST", _ALL, body=NetworkLoadBalancersPost)
async def create_load_balancer(request: ApiRequest) -> Response:
    """Create a load balancer on an overlay, and wait until a member answers for its address."""
    body = await request.json(NetworkLoadBalancersPost)
    record = LoadBalancer(
        listen_address=body.listen_address,
        description=body.description or "",
        config=body.config,
        backends=body.backends or [],
        ports=body.ports or [],
    )
    address = await create_listener(request, lambda tx: load_balancers.create(tx, network_of(request, tx)[0], record))
    return created(address_url(request, "load-balancers", address))


@_read("GET", _ONE, response=NetworkLoadBalancer)
async def show_load_balancer(request: ApiRequest) -> Response:
    """Get a load balancer and its ETag."""
    view = await request.view()
    record = _find(request, view)[1]
    return sync(_render(view, record), etag=etag_of(record))


@_write("PUT", _ONE, body=NetworkLoadBalancerPut)
@_write("PATCH", _ONE, body=NetworkLoadBalancerPut)
async def change_load_balancer(request: ApiRequest) -> Response:
    """Replace a load balancer's description, config, backends and ports. PATCH merges config, and keeps the rest."""
    body = await request.json(NetworkLoadBalancerPut)
    given = {name: value for name, value in msgspec.structs.asdict(body).items() if value is not None}

    def change(tx: Tx) -> str:
        network, old = _find(request, tx)
        request.check_etag(etag_of(old))
        base = old if request.method == "PATCH" else LoadBalancer(listen_address=old.listen_address)
        load_balancers.put(tx, network, msgspec.structs.replace(base, **given | {"config": base.config | body.config}))
        return old.listen_address

    await moves.wait_until_applied(request.node, await request.transact(change, pure=True))
    return empty()


@_write("DELETE", _ONE)
async def delete_load_balancer(request: ApiRequest) -> Response:
    """Delete a load balancer, and withdraw its address."""

    def delete(tx: Tx) -> str:
        network, record = _find(request, tx)
        tx.delete(LOAD_BALANCERS, record.listen_address, network)
        return record.listen_address

    await moves.wait_until_applied(request.node, await request.transact(delete))
    return empty()


@_read("GET", f"{_ONE}/state", response=NetworkLoadBalancerState, extension="network_load_balancer_state")
async def show_load_balancer_state(request: ApiRequest) -> Response:
    """Get the health of a load balancer's backends, as the member that holds its address has probed it."""
    view = await request.view()
    record = _find(request, view)[1]
    service = find_service(view, record.listen_address)
    if service is None or not service.is_probed:
        return sync(NetworkLoadBalancerState(None))
    holder = holding_of(view, service.address).member
    if holder not in (0, request.node.member):
        return forward(request, holder)
    health = request.services.external_addresses.health(service.address)
    instances = await of_instances(view, service)
    backends = {backend.name: BackendHealth(backend.target_address, []) for backend in record.backends}
    probed = ((target.description, endpoint_of(target)) for target in service.distribution().targets)
    for name, endpoint in dict.fromkeys(probed):
        status = worst(health.get(endpoint, UNKNOWN), instances.get(endpoint.address, ONLINE))
        backends[name].ports.append(PortHealth(endpoint.protocol, endpoint.port, status))
    return sync(NetworkLoadBalancerState(backends))


def _find(request: ApiRequest, view: View) -> tuple[str, LoadBalancer]:
    """Return the ID of the network in the request's path, and the load balancer."""
    network = network_of(request, view)[0]
    return network, load_balancers.find(view, network, request.arguments["address"])


def _render(view: View, record: LoadBalancer) -> NetworkLoadBalancer:
    return NetworkLoadBalancer(**msgspec.structs.asdict(record), location=location_of(view, record.listen_address))
