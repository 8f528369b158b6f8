"""The /1.0/networks/NAME/forwards endpoints (API extension `network_forward`)."""

from collections.abc import Callable
from functools import partial
from urllib.parse import quote

import msgspec
import trio
from quart.wrappers import Response

from lxdnode.api.permissions import Permission, networks_owner
from lxdnode.api.request import ApiRequest
from lxdnode.api.responses import created, empty, etag_of, sync, sync_list
from lxdnode.api.route import ApiBlueprint
from lxdnode.api.types.networks import NetworkForward, NetworkForwardPut, NetworkForwardsPost
from lxdnode.drivers.network.external.announcement import is_in_use
from lxdnode.node.auth.grants import Entitlement
from lxdnode.node.errors import Invalid
from lxdnode.node.members.db import name_of
from lxdnode.node.networks import forwards
from lxdnode.node.networks.external import moves
from lxdnode.node.networks.external.status import location_of
from lxdnode.node.records.external_addresses import HOLDINGS
from lxdnode.node.records.instances import INSTANCES
from lxdnode.node.records.networks import FORWARDS, NETWORKS, OVERLAY, Forward, Network
from lxdnode.node.store.tables import Tx, View

blueprint = ApiBlueprint("network_forwards", __name__)

_ALL, _ONE = "/1.0/networks/<name>/forwards", "/1.0/networks/<name>/forwards/<address>"
_read = partial(blueprint.api_route, permission=Permission.VIEW_OWN_NETWORKS, extension="network_forward", target=True)
_write = partial(_read, permission=Permission.EDIT_NETWORKS)


@_read("GET", _ALL, response=list[NetworkForward])
async def list_forwards(request: ApiRequest) -> Response:
    """List a network's forwards on all members, as URLs or, with `recursion`, as objects."""
    view = await request.view()
    return sync_list(
        _render(view, record) if request.recursion else address_url(request, "forwards", record.listen_address)
        for _key, record in view.all(FORWARDS, network_of(request, view)[0])
    )


@_write("POST", _ALL, body=NetworkForwardsPost)
async def create_forward(request: ApiRequest) -> Response:
    """Create a forward: on a bridge for the member `target` or this member, and on an overlay for the cluster."""
    body = await request.json(NetworkForwardsPost)

    def create(tx: Tx) -> str:
        id, network = network_of(request, tx)
        if network.type == OVERLAY and request.target(tx):
            raise Invalid(
                'A forward on an overlay has no target member. Leave out --target, and use "lxd-node address move" '
                "afterwards to choose the member"
            )
        record = Forward(
            listen_address=body.listen_address,
            member=0 if network.type == OVERLAY else request.target(tx) or request.node.member,
            description=body.description,
            config=body.config,
            ports=body.ports or [],
        )
        return forwards.create(tx, id, record, partial(find_target, request, tx))

    id, network = network_of(request, await request.view())
    if network.type == OVERLAY:
        address = await create_listener(request, create)
    else:
        address = await request.transact(create)
        await request.services.networks.await_changed(id)
    return created(address_url(request, "forwards", address))


async def create_listener(request: ApiRequest, create: Callable[[Tx], str]) -> str:
    """Commit the creation of an overlay's forward or load balancer, and wait until a member answers for its address.

    Args:
        create: Transaction function that returns the listen address, which is returned in turn.

    Raises:
        Invalid: Another machine has the address.
    """
    address = await request.node.store.evaluate(create)  # A client may have only its own addresses probed.
    await check_unanswered(request, address)
    await request.transact(create, pure=True)
    await moves.wait_until_applied(request.node, address)
    return address


async def check_unanswered(request: ApiRequest, address: str) -> None:
    """Raise Invalid if another machine answers for a listen address that the cluster does not hold yet."""
    if not request.node.store.view().get(HOLDINGS, address) and await trio.to_thread.run_sync(is_in_use, address):
        raise Invalid(f"The listen address {address} is in use by a machine on the network. Choose an unused address")


@_read("GET", _ONE, response=NetworkForward)
async def show_forward(request: ApiRequest) -> Response:
    """Get a forward and its ETag. `target` is required if several members forward that address."""
    view = await request.view()
    record = _find(request, view)[1]
    return sync(_render(view, record), etag=etag_of(record))


@_write("PUT", _ONE, body=NetworkForwardPut)
@_write("PATCH", _ONE, body=NetworkForwardPut)
async def change_forward(request: ApiRequest) -> Response:
    """Replace a forward's description, config and ports. PATCH merges config, and keeps omitted ports."""
    body, merges = await request.json(NetworkForwardPut), request.method == "PATCH"

    def change(tx: Tx) -> tuple[str, Forward]:
        network, old = _find(request, tx)
        request.check_etag(etag_of(old))
        config = (old.config if merges else {}) | body.config
        ports = old.ports if merges and body.ports is None else body.ports or []
        new = msgspec.structs.replace(old, description=body.description, config=config, ports=ports)
        forwards.put(tx, network, new, partial(find_target, request, tx))
        return network, old

    await _wait_until_applied(request, *await request.transact(change, pure=True))
    return empty()


@_write("DELETE", _ONE)
async def delete_forward(request: ApiRequest) -> Response:
    """Delete a forward, and close its connections."""

    def delete(tx: Tx) -> tuple[str, Forward]:
        network, record = _find(request, tx)
        forwards.delete(tx, network, record)
        return network, record

    await _wait_until_applied(request, *await request.transact(delete))
    return empty()


async def _wait_until_applied(request: ApiRequest, network: str, record: Forward) -> None:
    if record.member:
        await request.services.networks.await_changed(network)
    else:
        await moves.wait_until_applied(request.node, record.listen_address)


def network_of(request: ApiRequest, view: View) -> tuple[str, Network]:
    """Return the ID and the record of the network in a request's path, or raise NotFound."""
    return view.get_by_name(NETWORKS, request.arguments["name"], networks_owner(request))


def find_target(request: ApiRequest, view: View, name: str) -> str:
    """Return the ID of the instance of the request's project to which a client binds a forward.

    Whoever edits a network can forward to any address on it. So a binding needs only the permission to view the
    instance, whose name and address the forward then shows.
    """
    request.require(Entitlement.VIEW, instance=name)
    return view.get_by_name(INSTANCES, name, request.project)[0]


def _find(request: ApiRequest, view: View) -> tuple[str, Forward]:
    """Return the ID of the network in the request's path, and the forward."""
    network = network_of(request, view)[0]
    return network, forwards.find(view, network, request.arguments["address"], request.target(view))


def _render(view: View, record: Forward) -> NetworkForward:
    location = name_of(view, record.member) if record.member else location_of(view, record.listen_address)
    return NetworkForward(record.description, record.config, record.ports, record.listen_address, location)


def address_url(request: ApiRequest, collection: str, address: str) -> str:
    """Return the URL of a listen address in the `forwards` or `load-balancers` of the request's network."""
    return f"/1.0/networks/{quote(request.arguments['name'])}/{collection}/{quote(address, safe=':')}"
