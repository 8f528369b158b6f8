"""The /1.0/networks endpoints (API extension `network`)."""

from dataclasses import replace
from urllib.parse import quote

import msgspec
import trio
from quart.wrappers import Response

from lxdnode.api.forward import forward
from lxdnode.api.permissions import Permission, listed_projects, networks_owner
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
from lxdnode.drivers.cpu_work import compute
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.network import interfaces
from lxdnode.node.auth.grants import Entitlement
from lxdnode.node.errors import Invalid, NotFound, not_found
from lxdnode.node.machinery.trio_util import Sliced
from lxdnode.node.networks import allocations, used_by
from lxdnode.node.networks import db as network_db
from lxdnode.node.projects import restrictions
from lxdnode.node.reconcile import per_member_db
from lxdnode.node.records.networks import NETWORKS, OVERLAY, find_network, network_project
from lxdnode.node.records.networks import Network as Record
from lxdnode.node.records.projects import (
    NETWORKS_FEATURE,
    get_project,
    instance_url,
    profile_url,
    project_names,
    split_qualified,
    with_project,
)
from lxdnode.node.store.tables import DEFAULT_PROJECT, Tx, View

blueprint = ApiBlueprint("networks", __name__)

_PUBLIC_KEYS = frozenset({"bridge.mtu", "dns.domain", "ipv4.address", "ipv4.nat", "ipv6.address", "ipv6.nat"})
"""The keys that restricted clients see of a shared network. Their instances can observe these values anyway."""


@blueprint.api_route(
    "GET", "/1.0/networks", permission=Permission.LIST_NETWORKS, extension="network", response=list[Network]
)
async def list_networks(request: ApiRequest) -> Response:
    """List the managed networks, sorted by name, followed by this host's unmanaged interfaces.

    Returns URLs or, with `recursion`, objects. Restricted clients see only managed networks and their addresses.
    `all-projects` extends the list to every project.
    """
    view = await request.view()
    owners = listed_projects(request, view, NETWORKS_FEATURE, Entitlement.VIEW_NETWORKS)
    listed: list[Network | str] = []
    async for owner, users in Sliced(owners.items()):
        listed += await _list_of(request, view, owner, users)
    return sync(listed)


async def _list_of(request: ApiRequest, view: View, owner: str, users: list[str]) -> list[Network] | list[str]:
    """List the networks of the project `owner` that one of the projects `users` may use."""

    def is_visible(name: str) -> bool:
        return any(_is_visible(request, view, name, user) for user in users)

    managed = {record.name: record for _id, record in view.in_project(NETWORKS, owner) if is_visible(record.name)}
    host_interfaces = await request.services.networks.interfaces.read() if owner == DEFAULT_PROJECT else []
    others = {
        interface.name: interface
        for interface in host_interfaces
        if interface.name not in managed and is_visible(interface.name)
    }
    if not request.recursion:
        urls = [_url(name) for name in [*sorted(managed), *others]]
        return [with_project(url, owner) for url in urls] if request.all_projects else urls
    used = await _used_by(view, owner, [*managed, *others])
    networks = [_managed(request, view, managed[name], None, used[name]) for name in sorted(managed)]
    return networks + [_unmanaged(other, used[name]) for name, other in others.items()]


@blueprint.api_route(
    "POST", "/1.0/networks", permission=Permission.CREATE_NETWORKS, extension="network", target=True, body=NetworksPost
)
async def create_network(request: ApiRequest) -> Response:
    """Create a network on all members, or with `target`, define it as pending on one member."""
    body = await request.json(NetworksPost)
    node, view = request.node, request.node.store.view()
    owner = networks_owner(request)
    pending = find_network(view, body.name, owner)
    default_kind = "bridge" if owner == DEFAULT_PROJECT else OVERLAY
    kind = body.type or (pending.type if pending and pending.phase == "defined" else default_kind)
    await compute(network_db.check_new, body.name, kind, body.config)
    record = Record(name=body.name, description=body.description, type=kind, project=owner)
    network_db.check_project(record)
    if (member := request.target(view)) is not None:
        await request.transact(lambda tx: network_db.define(tx, record, member, body.config))
        return created(_url(body.name))
    if pending is None and owner == DEFAULT_PROJECT:
        await request.services.networks.check_name_available(body.name)
    config = await request.services.networks.fill_defaults(body.config, is_new=kind in ("bridge", OVERLAY))
    record = msgspec.structs.replace(record, config=config)
    id = await request.transact(lambda tx: network_db.begin(tx, record, node.member), pure=True)
    await request.services.networks.await_created(id)
    return created(_url(body.name))


@blueprint.api_route(
    "GET",
    "/1.0/networks/<name>",
    permission=Permission.VIEW_NETWORKS,
    extension="network",
    target=True,
    response=Network,
)
async def show_network(request: ApiRequest) -> Response:
    """Get a managed network or an unmanaged interface of this host, with its ETag."""
    view, name = await request.view(), _name(request)
    used = (await _used_by(view, network_project(view, request.project), [name]))[name]
    if record := find_network(view, name, request.project):
        target = request.target(view)
        etag = _etag(request, view, record, target) if _sees_all(request, record) else None
        return sync(_managed(request, view, record, target, used), etag=etag)
    unmanaged = _unmanaged(await _interface(name, "Network not found"), used)
    return sync(unmanaged, etag=etag_of([unmanaged.name, False, unmanaged.type, "", {}]))


@blueprint.api_route(
    "PUT",
    "/1.0/networks/<name>",
    permission=Permission.EDIT_NETWORKS,
    extension="network",
    target=True,
    body=NetworkPut,
)
async def replace_network(request: ApiRequest) -> Response:
    """Replace a network's description and config. Omitted fields become empty."""
    return await _change(request, merges=False)


@blueprint.api_route(
    "PATCH",
    "/1.0/networks/<name>",
    permission=Permission.EDIT_NETWORKS,
    extension="network",
    target=True,
    body=NetworkPut,
)
async def patch_network(request: ApiRequest) -> Response:
    """Update a network, merging config by key. Omitted fields are unchanged."""
    return await _change(request, merges=True)


@blueprint.api_route(
    "POST", "/1.0/networks/<name>", permission=Permission.EDIT_NETWORKS, extension="network", body=NetworkPost
)
async def rename_network(request: ApiRequest) -> Response:
    """Rename an unused network. In a cluster, this is possible only for an overlay."""
    body = await request.json(NetworkPost)
    if not body.name:
        raise Invalid("New network name not provided")
    view = await request.view()
    owner = networks_owner(request)
    name = _name(request)
    if view.get_by_name(NETWORKS, name, owner)[1].type == OVERLAY:
        id = await request.transact(lambda tx: network_db.rename(tx, name, body.name, owner), pure=True)
        await request.services.networks.await_changed(id)
    else:
        await request.services.networks.rename(name, body.name, request.caller.author)
    return created(_url(body.name))


@blueprint.api_route("DELETE", "/1.0/networks/<name>", permission=Permission.DELETE_NETWORKS, extension="network")
async def delete_network(request: ApiRequest) -> Response:
    """Delete an unused network from all members."""
    owner = networks_owner(request)
    id = await request.transact(lambda tx: network_db.remove(tx, _name(request, tx.peek), owner), pure=True)
    await request.services.networks.await_removed(id)
    return empty()


@blueprint.api_route(
    "GET",
    "/1.0/networks/<name>/leases",
    permission=Permission.VIEW_NETWORKS,
    extension="network_leases",
    response=list[Lease],
)
async def list_leases(request: ApiRequest) -> Response:
    """List a network's gateway addresses and the DHCP leases of all reachable members, or an overlay's ports."""
    view = await request.view()
    if (record := find_network(view, _name(request), request.project)) and record.type == OVERLAY:
        return sync(await allocations.overlay_leases(view, record.name, request.project))
    networks = request.services.networks
    if request.caller.member is not None:
        return sync(await networks.dynamic_leases(_name(request), request.project))
    return sync(await networks.leases(_name(request), request.project))


@blueprint.api_route(
    "GET",
    "/1.0/networks/<name>/state",
    permission=Permission.VIEW_NETWORKS,
    extension="network_state",
    target=True,
    response=NetworkState,
)
async def show_state(request: ApiRequest) -> Response:
    """Get the addresses and counters of a managed or unmanaged network interface on a member.

    For a macvlan or physical network, these are the addresses and counters of its parent. For an overlay, they are
    those of its gateway on the member.
    """
    if (target := request.other_target(await request.view())) is not None:
        return forward(request, target)
    name = _name(request)
    if (record := find_network(request.node.store.view(), name, request.project)) and record.type != "bridge":
        name = record.config_for(request.node.member).get("parent", "")
    if record and record.type == OVERLAY:
        interface = await request.services.networks.overlays.gateway_interface(record)
    else:
        interface = await _interface(name, f'Network interface "{name}" not found')
    addresses = [
        Address(address.family, address.address, address.netmask, address.scope) for address in interface.addresses
    ]
    counters = Counters(
        interface.bytes_received, interface.bytes_sent, interface.packets_received, interface.packets_sent
    )
    state = "up" if interface.is_up else "down"
    bridge = interface.bridge
    if bridge and not request.caller.is_admin:  # The ports belong to the instances of all projects.
        bridge = replace(bridge, upper_devices=[])
    details = interface.bond, bridge, interface.vlan
    return sync(NetworkState(addresses, counters, interface.hwaddr, interface.mtu, state, interface.kind, *details))


@blueprint.api_route(
    "GET",
    "/1.0/network-allocations",
    permission=Permission.PROJECT_LIST,
    extension="network_allocations",
    response=list[allocations.NetworkAllocation],
)
async def list_allocations(request: ApiRequest) -> Response:
    """List the addresses of networks, instances, forwards and load balancers, in a project or with `all-projects`."""
    view = await request.view()
    found = []
    for project in (name for name in project_names(view) if request.includes(name, Entitlement.VIEW_NETWORKS)):
        found += await allocations.of_project(
            request.services.networks, view, project, is_admin=request.caller.is_admin
        )
    return sync(found)


def _is_visible(request: ApiRequest, view: View, name: str, project: str) -> bool:
    """Return whether a project may use a network. Only administrators see the host's own interfaces."""
    is_allowed = restrictions.allows_network(view, get_project(view, project), name)
    sees_host = request.caller.is_admin and network_project(view, project) == DEFAULT_PROJECT
    return is_allowed and (sees_host or find_network(view, name, project) is not None)


def _sees_all(request: ApiRequest, record: Record) -> bool:
    return request.caller.is_admin or record.project != DEFAULT_PROJECT


def _name(request: ApiRequest, view: View | None = None) -> str:
    """Return the name of the network in the URL, or raise NotFound if it is hidden from the request."""
    name = request.arguments["name"]
    if not _is_visible(request, view or request.node.store.view(), name, request.project):
        raise not_found("Network", name)
    return name


async def _change(request: ApiRequest, *, merges: bool) -> Response:
    view = await request.view()
    id, record = view.get_by_name(NETWORKS, _name(request), networks_owner(request))
    target = request.target(view)
    request.check_etag(_etag(request, view, record, target))
    body = await request.json(NetworkPut)
    member = target or request.node.member

    def wanted(view: View, old: Record) -> dict[str, str]:
        return (network_db.visible_config(view, old, request.node.member, target) if merges else {}) | (
            body.config or {}
        )

    requested = wanted(view, record)
    chosen = dict((await request.services.networks.fill_defaults(requested, is_new=False)).items() - requested.items())

    def rule(tx: Tx) -> bool:
        old = tx.get(NETWORKS, id) or record
        request.check_etag(_etag(request, tx, old, target))
        description = old.description if merges and body.description is None else body.description or ""
        return network_db.replace(tx, id, description, wanted(tx, old) | chosen, member, is_target=target is not None)

    if await request.transact(rule, pure=True):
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


async def _used_by(view: View, owner: str, names: list[str]) -> dict[str, list[str]]:
    """Return the URLs of the instances and profiles that use each of the named networks and host interfaces."""
    overlays = {name for name in names if (record := find_network(view, name, owner)) and record.type == OVERLAY}
    on_overlays = await used_by.urls_by_name(view, owner, "network") if overlays else {}
    on_hosts = await used_by.by_network(view) if set(names) - overlays else {}

    def urls(name: str) -> list[str]:
        profiles = [profile_url(*profile) for profile in used_by.profiles(view, name)]
        return [instance_url(*split_qualified(user)) for user in on_hosts.get(name, [])] + profiles

    return {name: on_overlays.get(name, []) if name in overlays else urls(name) for name in names}


def _managed(request: ApiRequest, view: View, record: Record, target: int | None, used: list[str]) -> Network:
    config = network_db.visible_config(view, record, request.node.member, target)
    return Network(
        config={key: value for key, value in config.items() if _sees_all(request, record) or key in _PUBLIC_KEYS},
        description=record.description,
        name=record.name,
        type=record.type,
        used_by=request.caller.visible_urls(used),
        managed=True,
        project=record.project,
        status=per_member_db.status(record),
        locations=per_member_db.locations(record, view),
    )


def _unmanaged(interface: interfaces.Interface, used: list[str]) -> Network:
    return Network({}, "", interface.name, interface.type, used, False, "", None, DEFAULT_PROJECT)
