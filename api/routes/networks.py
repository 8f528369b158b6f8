"""The /1.0/networks endpoints (API extension `network`)."""

from urllib.parse import quote

import msgspec
import trio
from quart.wrappers import Response

from lxdnode.api.forward import forward
from lxdnode.api.request import ApiRequest
from lxdnode.api.responses import created, empty, etag_of, sync
from lxdnode.api.route import route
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
from lxdnode.node.errors import NodeError, NotFound
from lxdnode.node.networks import db as network_db
from lxdnode.node.networks import used_by
from lxdnode.node.networks.records import NETWORKS
from lxdnode.node.networks.records import Network as Record
from lxdnode.node.store.tables import Tx, View


@route("GET", "/1.0/networks", extension="network", answer=list[Network])
async def list_networks(call: ApiRequest) -> Response:
    """List the managed networks by name, then this host's other interfaces, as URLs or, with `recursion`, objects."""
    view = await call.view()
    managed = {record.name: record for _id, record in view.all(NETWORKS) if record.phase != "deleting"}
    found = await call.parts.networks.interfaces.read()
    others = {one.name: one for one in found if one.name not in managed}
    if not call.recursion:
        return sync([_url(name) for name in [*sorted(managed), *others]])
    used = await used_by.by_network(view)
    return sync(
        [_managed(call, view, managed[name], None, used.get(name, [])) for name in sorted(managed)]
        + [_unmanaged(one, used.get(one.name, [])) for one in others.values()]
    )


@route("POST", "/1.0/networks", extension="network", target=True, body=NetworksPost, once=True)
async def create_network(call: ApiRequest) -> Response:
    """Create a network on all members, or with `target`, define it as pending on one member."""
    body = await call.json(NetworksPost)
    network_db.check_new(body.name, body.type, body.config)
    node, view = call.node, call.node.store.view()
    record = Record(name=body.name, description=body.description)
    if (member := _target_member(call, view)) is not None:
        await call.transact(lambda tx: network_db.define(tx, record, member, body.config))
        return created(_url(body.name))
    if network_db.find_id(view, body.name) is None:
        await call.parts.networks.check_name_available(body.name)
    record = msgspec.structs.replace(record, config=await call.parts.networks.fill_defaults(body.config, is_new=True))
    async with call.parts.networks.idempotent(body.name):
        id = await call.transact(lambda tx: network_db.begin(tx, record, node.member))
        await call.parts.networks.await_created(id)
    return created(_url(body.name))


@route("GET", "/1.0/networks/<name>", extension="network", target=True, answer=Network)
async def show_network(call: ApiRequest) -> Response:
    """Get a managed network or an unmanaged interface of this host, with its ETag."""
    view, name = await call.view(), call.arguments["name"]
    used = used_by.containers(view, name)
    if network_db.find_id(view, name) is not None:
        target = call.target(view)
        record = view.get_by_name(NETWORKS, name)[1]
        return sync(_managed(call, view, record, target, used), etag=_etag(call, view, record, target))
    found = _unmanaged(await _interface(name, f"Network '{name}' not found"), used)
    return sync(found, etag=etag_of([found.name, False, found.type, "", {}]))


@route("PUT", "/1.0/networks/<name>", extension="network", target=True, body=NetworkPut, once=True)
async def replace_network(call: ApiRequest) -> Response:
    """Replace a network's description and config. Omitted fields become empty."""
    return await _change(call, merges=False)


@route("PATCH", "/1.0/networks/<name>", extension="network", target=True, body=NetworkPut, once=True)
async def patch_network(call: ApiRequest) -> Response:
    """Update a network, merging config by key. Omitted fields are unchanged."""
    return await _change(call, merges=True)


@route("POST", "/1.0/networks/<name>", extension="network", body=NetworkPost)
async def rename_network(call: ApiRequest) -> Response:
    """Rename a network. This is possible only on a server with a single member."""
    body = await call.json(NetworkPost)
    await call.parts.networks.rename(call.arguments["name"], body.name, call.caller.author)
    return created(_url(body.name))


@route("DELETE", "/1.0/networks/<name>", extension="network", once=True)
async def delete_network(call: ApiRequest) -> Response:
    """Delete an unused network from all members."""
    id = await call.transact(lambda tx: network_db.remove(tx, call.arguments["name"]))
    await call.parts.networks.await_removed(id)
    return empty()


@route("GET", "/1.0/networks/<name>/leases", extension="network_leases", answer=list[Lease])
async def list_leases(call: ApiRequest) -> Response:
    """List a network's DHCP leases: the static ones of all members and the dynamic ones of this member."""
    await call.view()
    return sync(call.parts.networks.leases(call.arguments["name"]))


@route("GET", "/1.0/networks/<name>/state", extension="network_state", target=True, answer=NetworkState)
async def show_state(call: ApiRequest) -> Response:
    """Get the addresses and counters of a managed or unmanaged network interface on a member."""
    if (target := call.other_target(await call.view())) is not None:
        return forward(call, target)
    name = call.arguments["name"]
    found = await _interface(name, f"Interface '{name}' not found")
    addresses = [Address(one.family, one.address, one.netmask, one.scope) for one in found.addresses]
    counters = Counters(found.bytes_received, found.bytes_sent, found.packets_received, found.packets_sent)
    state = "up" if found.is_up else "down"
    return sync(NetworkState(addresses, counters, found.hwaddr, found.mtu, state, found.kind))


def _target_member(call: ApiRequest, view: View) -> int | None:
    """Return the member ID given by `?target`, or None. As in LXD, an unknown member is a 404 here, not a 500."""
    try:
        return call.target(view)
    except NodeError:
        raise NotFound from None


async def _change(call: ApiRequest, *, merges: bool) -> Response:
    view = await call.view()
    id, record = view.get_by_name(NETWORKS, call.arguments["name"])
    target = _target_member(call, view)
    call.check_etag_early(_etag(call, view, record, target))
    body = await call.json(NetworkPut)
    member = target or call.node.member

    def wanted(view: View, old: Record) -> dict[str, str]:
        return (network_db.visible_config(view, old, call.node.member, target) if merges else {}) | (body.config or {})

    asked = wanted(view, record)
    chosen = dict((await call.parts.networks.fill_defaults(asked, is_new=False)).items() - asked.items())

    def change(tx: Tx) -> bool:
        old = tx.get(NETWORKS, id) or record
        description = old.description if merges and body.description is None else body.description or ""
        return network_db.replace(tx, id, description, wanted(tx, old) | chosen, member, is_target=target is not None)

    def rule(tx: Tx) -> bool:
        call.check_etag(_etag(call, tx, tx.get(NETWORKS, id) or record, target))
        return change(tx)

    async with call.parts.networks.idempotent(record.name, change):
        if await call.transact(rule):
            await call.parts.networks.await_applied(id)
    return empty()


async def _interface(name: str, missing: str) -> interfaces.Interface:
    try:
        return await trio.to_thread.run_sync(interfaces.get_interface, name)
    except DriverError:
        raise NotFound(missing) from None


def _etag(call: ApiRequest, view: View, record: Record, target: int | None) -> str:
    config = network_db.visible_config(view, record, call.node.member, target)
    return etag_of([record.name, True, "bridge", record.description, config])


def _url(name: str) -> str:
    return f"/1.0/networks/{quote(name, safe='')}"


def _used_by(containers: list[str]) -> list[str]:
    return [f"/1.0/containers/{name}" for name in containers]


def _managed(call: ApiRequest, view: View, record: Record, target: int | None, used: list[str]) -> Network:
    return Network(
        config=network_db.visible_config(view, record, call.node.member, target),
        description=record.description,
        name=record.name,
        type="bridge",
        used_by=_used_by(used),
        managed=True,
        status=definition_db.status(record),
        locations=definition_db.locations(record, view),
    )


def _unmanaged(found: interfaces.Interface, used: list[str]) -> Network:
    return Network({}, "", found.name, found.type, _used_by(used), False, "", None)
