"""The /1.0/networks endpoints (API extension `network`)."""

from dataclasses import replace
from functools import partial
from urllib.parse import quote

import msgspec
import trio
from quart.wrappers import Response

from lxdnode.api.forward import forward
from lxdnode.api.permissions import Permission
from lxdnode.api.request import ApiRequest
from lxdnode.api.responses import created, empty, etag_of, sync
from lxdnode.api.route import ApiBlueprint
from lxdnode.api.types.networks import (
    Address,
    Counters,
    Lease,
    Network,
    NetworkPost,
    NetworkPut,
    NetworksPost,
    NetworkState,
)
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.network import interfaces
from lxdnode.node.cluster_resources import db as definition_db
from lxdnode.node.errors import Invalid, NotFound, not_found
from lxdnode.node.networks import db as network_db
from lxdnode.node.networks import used_by
from lxdnode.node.networks.records import NETWORKS, find_network
from lxdnode.node.networks.records import Network as Record
from lxdnode.node.projects import restrictions
from lxdnode.node.projects.records import container_url, get_project, profile_url, split_qualified
from lxdnode.node.store.tables import Tx, View

blueprint = ApiBlueprint("networks", __name__)

_PUBLIC_KEYS = frozenset({"bridge.mtu", "dns.domain", "ipv4.address", "ipv4.nat", "ipv6.address", "ipv6.nat"})
"""The keys that restricted clients see. Their containers can observe these values anyway."""


@blueprint.api_route("GET", "/1.0/networks", permission=Permission.VIEW, extension="network", response=list[Network])
async def list_networks(request: ApiRequest) -> Response:
    """List the managed networks, sorted by name, followed by this host's unmanaged interfaces.

    Returns URLs or, with `recursion`, objects. Restricted clients see only managed networks and their addresses.
    """
    view = await request.view()
    is_visible = partial(_is_visible, request, view)
    records = (record for _id, record in view.all(NETWORKS) if record.phase != "deleting")
    managed = {record.name: record for record in records if is_visible(record.name)}
    host_interfaces = [one for one in await request.services.networks.interfaces.read() if is_visible(one.name)]
    others = {interface.name: interface for interface in host_interfaces if interface.name not in managed}
    if not request.recursion:
        return sync([_url(name) for name in [*sorted(managed), *others]])
    used = await used_by.by_network(view)
    return sync(
        [_managed(request, view, managed[name], None, used.get(name, [])) for name in sorted(managed)]
        + [_unmanaged(view, other, used.get(other.name, [])) for other in others.values()]
    )


@blueprint.api_route(
    "POST",
    "/1.0/networks",
    permission=Permission.ADMIN,
    extension="network",
    target=True,
    body=NetworksPost,
    idempotent=True,
)
async def create_network(request: ApiRequest) -> Response:
    """Create a network on all members, or with `target`, define it as pending on one member."""
    body = await request.json(NetworksPost)
    node, view = request.node, request.node.store.view()
    pending = find_network(view, body.name)
    kind = body.type or (pending.type if pending and pending.phase == "defined" else "bridge")
    network_db.check_new(body.name, kind, body.config)
    record = Record(name=body.name, description=body.description, type=kind)
    if (member := request.target(view)) is not None:
        await request.transact(lambda tx: network_db.define(tx, record, member, body.config))
        return created(_url(body.name))
    if network_db.find_id(view, body.name) is None:
        await request.services.networks.check_name_available(body.name)
    config = await request.services.networks.fill_defaults(body.config, is_new=kind == "bridge")
    record = msgspec.structs.replace(record, config=config)
    async with request.services.networks.idempotent(body.name):
        id = await request.transact(lambda tx: network_db.begin(tx, record, node.member))
        await request.services.networks.await_created(id)
    return created(_url(body.name))


@blueprint.api_route(
    "GET", "/1.0/networks/<name>", permission=Permission.VIEW, extension="network", target=True, response=Network
)
async def show_network(request: ApiRequest) -> Response:
    """Get a managed network or an unmanaged interface of this host, with its ETag."""
    view, name = await request.view(), _name(request)
    used = (await used_by.by_network(view)).get(name, [])
    if network_db.find_id(view, name) is not None:
        target = request.target(view)
        record = view.get_by_name(NETWORKS, name)[1]
        etag = _etag(request, view, record, target) if request.caller.is_admin else None
        return sync(_managed(request, view, record, target, used), etag=etag)
    unmanaged = _unmanaged(view, await _interface(name, "Network not found"), used)
    return sync(unmanaged, etag=etag_of([unmanaged.name, False, unmanaged.type, "", {}]))


@blueprint.api_route(
    "PUT",
    "/1.0/networks/<name>",
    permission=Permission.ADMIN,
    extension="network",
    target=True,
    body=NetworkPut,
    idempotent=True,
)
async def replace_network(request: ApiRequest) -> Response:
    """Replace a network's description and config. Omitted fields become empty."""
    return await _change(request, merges=False)


@blueprint.api_route(
    "PATCH",
    "/1.0/networks/<name>",
    permission=Permission.ADMIN,
    extension="network",
    target=True,
    body=NetworkPut,
    idempotent=True,
)
async def patch_network(request: ApiRequest) -> Response:
    """Update a network, merging config by key. Omitted fields are unchanged."""
    return await _change(request, merges=True)


@blueprint.api_route("POST", "/1.0/networks/<name>", permission=Permission.ADMIN, extension="network", body=NetworkPost)
async def rename_network(request: ApiRequest) -> Response:
    """Rename a network. This is possible only on a server with a single member."""
    body = await request.json(NetworkPost)
    if not body.name:
        raise Invalid("New network name not provided")
    await request.services.networks.rename(_name(request), body.name, request.caller.author)
    return created(_url(body.name))


@blueprint.api_route(
    "DELETE", "/1.0/networks/<name>", permission=Permission.ADMIN, extension="network", idempotent=True
)
async def delete_network(request: ApiRequest) -> Response:
    """Delete an unused network from all members."""
    id = await request.transact(lambda tx: network_db.remove(tx, _name(request)))
    await request.services.networks.await_removed(id)
    return empty()


@blueprint.api_route(
    "GET",
    "/1.0/networks/<name>/leases",
    permission=Permission.VIEW,
    extension="network_leases",
    response=list[Lease],
)
async def list_leases(request: ApiRequest) -> Response:
    """List a network's gateway addresses and the DHCP leases of all reachable members."""
    await request.view()
    networks = request.services.networks
    if request.caller.member is not None:
        return sync(await networks.dynamic_leases(_name(request), request.project))
    return sync(await networks.leases(_name(request), request.project))


@blueprint.api_route(
    "GET",
    "/1.0/networks/<name>/state",
    permission=Permission.VIEW,
    extension="network_state",
    target=True,
    response=NetworkState,
)
async def show_state(request: ApiRequest) -> Response:
    """Get the addresses and counters of a managed or unmanaged network interface on a member.

    For a macvlan or physical network, these are the addresses and counters of its parent.
    """
    if (target := request.other_target(await request.view())) is not None:
        return forward(request, target)
    name = _name(request)
    if (record := find_network(request.node.store.view(), name)) and record.type != "bridge":
        name = record.config_for(request.node.member).get("parent", "")
    interface = await _interface(name, f'Network interface "{name}" not found')
    addresses = [
        Address(address.family, address.address, address.netmask, address.scope) for address in interface.addresses
    ]
    counters = Counters(
        interface.bytes_received, interface.bytes_sent, interface.packets_received, interface.packets_sent
    )
    state = "up" if interface.is_up else "down"
    bridge = interface.bridge
    if bridge and not request.caller.is_admin:  # The ports belong to the containers of all projects.
        bridge = replace(bridge, upper_devices=[])
    details = interface.bond, bridge, interface.vlan
    return sync(NetworkState(addresses, counters, interface.hwaddr, interface.mtu, state, interface.kind, *details))


def _is_visible(request: ApiRequest, view: View, name: str) -> bool:
    """Return whether the request's project may use a network. Only administrators see the host's own interfaces."""
    is_allowed = restrictions.allows_network(view, get_project(view, request.project), name)
    return is_allowed and (request.caller.is_admin or network_db.find_id(view, name) is not None)


def _name(request: ApiRequest) -> str:
    """Return the name of the network in the URL, or raise NotFound if it is hidden from the request."""
    view, name = request.node.store.view(), request.arguments["name"]
    if not _is_visible(request, view, name):
        raise not_found("Network", name)
    return name


async def _change(request: ApiRequest, *, merges: bool) -> Response:
    view = await request.view()
    id, record = view.get_by_name(NETWORKS, _name(request))
    target = request.target(view)
    request.check_etag_early(_etag(request, view, record, target))
    body = await request.json(NetworkPut)
    member = target or request.node.member

    def wanted(view: View, old: Record) -> dict[str, str]:
        return (network_db.visible_config(view, old, request.node.member, target) if merges else {}) | (
            body.config or {}
        )

    requested = wanted(view, record)
    chosen = dict((await request.services.networks.fill_defaults(requested, is_new=False)).items() - requested.items())

    def change(tx: Tx) -> bool:
        old = tx.get(NETWORKS, id) or record
        description = old.description if merges and body.description is None else body.description or ""
        return network_db.replace(tx, id, description, wanted(tx, old) | chosen, member, is_target=target is not None)

    def rule(tx: Tx) -> bool:
        request.check_etag(_etag(request, tx, tx.get(NETWORKS, id) or record, target))
        return change(tx)

    async with request.services.networks.idempotent(record.name, change):
        if await request.transact(rule):
            await request.services.networks.await_applied(id)
    return empty()


async def _interface(name: str, missing: str) -> interfaces.Interface:
    try:
        return await trio.to_thread.run_sync(interfaces.get_interface, name)
    except DriverError:
        raise NotFound(missing) from None


def _etag(request: ApiRequest, view: View, record: Record, target: int | None) -> str:
    config = network_db.visible_config(view, record, request.node.member, target)
    return etag_of([record.name, True, record.type, record.description, config])


def _url(name: str) -> str:
    return f"/1.0/networks/{quote(name, safe='')}"


def _used_by(view: View, network: str, containers: list[str]) -> list[str]:
    profiles = [profile_url(*profile) for profile in used_by.profiles(view, network)]
    return [container_url(*split_qualified(name)) for name in containers] + profiles


def _managed(request: ApiRequest, view: View, record: Record, target: int | None, used: list[str]) -> Network:
    config = network_db.visible_config(view, record, request.node.member, target)
    return Network(
        config={key: value for key, value in config.items() if request.caller.is_admin or key in _PUBLIC_KEYS},
        description=record.description,
        name=record.name,
        type=record.type,
        used_by=request.caller.visible_urls(_used_by(view, record.name, used)),
        managed=True,
        status=definition_db.status(record),
        locations=definition_db.locations(record, view),
    )


def _unmanaged(view: View, interface: interfaces.Interface, used: list[str]) -> Network:
    return Network({}, "", interface.name, interface.type, _used_by(view, interface.name, used), False, "", None)
