"""Publish this member's end of the overlays' tunnels, and read those of all members."""

import secrets
import socket
from collections.abc import Collection
from ipaddress import ip_address

import msgspec
import trio

from lxdnode.drivers.config import is_true
from lxdnode.drivers.linux import netlink
from lxdnode.drivers.network.overlay import layout
from lxdnode.drivers.network.overlay.spec import ETHERNET_MTU, Endpoint, Mesh, OffLimits
from lxdnode.drivers.network.overlay.wireguard import WireGuard
from lxdnode.drivers.network.published_ports import Publication
from lxdnode.node.members.db import is_clustered, members
from lxdnode.node.records.members import MEMBERS
from lxdnode.node.records.networks import ENDPOINTS, NETWORKS, OverlayEndpoint
from lxdnode.node.records.projects import PROJECTS
from lxdnode.node.settings.keys import OVERLAY_ENCRYPTION
from lxdnode.node.settings.settings import value_of
from lxdnode.node.state import Node
from lxdnode.node.store.tables import Tx, View


def mesh_of(view: View, member: int) -> Mesh:
    """Return the tunnels of a member. A VXLAN interface can reach only addresses of its own IP version."""
    is_encrypted = is_true(value_of(view, member, OVERLAY_ENCRYPTION))
    endpoints = {
        number: Endpoint(record.address, record.mtu, record.secret, record.public_key)
        for number, record in _records(view).items()
        if record.public_key
    }
    own = endpoints.get(member)
    reachable = {number: endpoint for number, endpoint in endpoints.items() if own and endpoint.version == own.version}
    return Mesh(member, reachable, is_encrypted)


def off_limits(
    view: View, own: Collection[str], exits: frozenset[int], published: tuple[Publication, ...]
) -> OffLimits:
    """Return the addresses that instances on overlays must not connect to. `own` has the addresses of this host."""
    addresses = {address for record in _records(view).values() for address in record.addresses}
    for member in members(view):  # It may not have published anything yet.
        try:
            addresses.add(str(ip_address(_host(member.address).partition("%")[0])))
        except ValueError:
            continue
    bridges = (
        network.name for _id, network in view.all(NETWORKS) if network.type == "bridge" and network.phase != "defined"
    )
    projects = view.all(PROJECTS) if published else ()
    restricted = frozenset(project.name for _id, project in projects if is_true(project.config.get("restricted")))
    return OffLimits(frozenset(addresses.union(own)), frozenset(bridges), exits, published, frozenset(own), restricted)


def _records(view: View) -> dict[int, OverlayEndpoint]:
    return {int(key): record for key, record in view.all(ENDPOINTS) if _is_member(view, key)}


def _is_member(view: View, key: str) -> bool:
    member = view.get(MEMBERS, key)
    return member is not None and member.phase != "removed" and is_clustered(view)


def _host(address: str) -> str:
    return address.rpartition(":")[0].strip("[]")


async def publish(node: Node, wireguard: WireGuard | None) -> None:
    """Update this member's `OverlayEndpoint` record if the host has changed.

    A quorum is needed only if the record changes. For a witness, `wireguard` is None.
    """
    key = str(node.member)
    member = node.store.view().get(MEMBERS, key)
    if member is None or not _is_member(node.store.view(), key):
        return
    found = await trio.to_thread.run_sync(_inspect_host, _host(member.address), wireguard)

    def write(tx: Tx) -> None:
        known = tx.get(ENDPOINTS, key) or OverlayEndpoint(mtu=ETHERNET_MTU, secret=secrets.token_hex(16))
        wanted = msgspec.structs.replace(found, secret=known.secret, mtu=found.mtu or known.mtu)
        if wanted != known and _is_member(tx, key):
            tx.put(ENDPOINTS, key, wanted)

    write(trial := Tx(node.log.state))
    if not trial.is_empty:
        await node.store.transact(write, requestor=f"member:{key}", request="publish the endpoint of overlay networks")


def host_addresses() -> dict[str, int]:
    """Return this host's IP addresses, each with the MTU of its interface, or 0 for the loopback. Blocks."""
    return {
        address.address: 0 if link.type == "loopback" else link.mtu
        for link in netlink.host_interfaces().values()
        for address in link.addresses
        if address.scope != "link"
        and not ip_address(address.address).is_loopback
        and not link.name.startswith(layout.HOST_PREFIX)
    }


def _inspect_host(host: str, wireguard: WireGuard | None) -> OverlayEndpoint:
    """Return this member's record without its secret. The MTU is 0 if no link tells it. Blocks."""
    mtus = host_addresses()
    resolved = {str(ip_address(info[4][0])) for info in socket.getaddrinfo(host, None, type=socket.SOCK_DGRAM)}
    own = min(resolved, key=lambda address: (address not in mtus, ":" in address, address))
    return OverlayEndpoint(own, mtus.get(own, 0), sorted({own, *mtus}), wireguard.public_key() if wireguard else "")
