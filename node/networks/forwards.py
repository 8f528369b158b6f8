"""Validation and transaction functions for network forwards.

A forward on a bridge belongs to one member. One on an overlay has the member 0, and belongs to the cluster.
"""

from collections.abc import Callable, Mapping
from contextlib import suppress
from ipaddress import ip_address

import msgspec

from lxdnode.drivers.errors import with_remedy
from lxdnode.drivers.network import fan, forwards
from lxdnode.drivers.network.addresses import is_within
from lxdnode.drivers.network.external import balancing
from lxdnode.node.errors import AlreadyExists, Invalid, NotFound
from lxdnode.node.members.db import members
from lxdnode.node.networks import bindings
from lxdnode.node.networks.external import db as external_db
from lxdnode.node.projects import external_addresses
from lxdnode.node.reconcile import per_member_db
from lxdnode.node.records.external_addresses import LOAD_BALANCERS
from lxdnode.node.records.networks import FORWARDS, NETWORKS, NOUN, OTHER_PORTS, OVERLAY, Forward, Network
from lxdnode.node.store.tables import Tx, View

_KEYS = (forwards.DEFAULT_TARGET, forwards.DEFAULT_INSTANCE)
FindInstance = Callable[[str], str]
"""Returns the ID of the instance that a new `target_instance` names. It raises if the client may not name it."""


def canonical(address: str) -> str:
    """Return an IP address in the form in which it is stored. Other text is returned as it is."""
    with suppress(ValueError):
        return str(ip_address(address))
    return address


def find(view: View, network: str, address: str, member: int | None) -> Forward:
    """Return the forward of a listen address on the network with the ID `network`.

    Args:
        member: The member that has the forward, or None if only one has.

    Raises:
        NotFound: There is no such forward.
        AlreadyExists: Several members have one. LXD responds with status 409.
    """
    address = canonical(address)
    records = (record for _id, record in view.all(FORWARDS, network) if record.listen_address == address)
    matching = [record for record in records if member is None or record.member in (0, member)]
    if not matching:
        raise NotFound("Network forward not found")
    if len(matching) > 1:
        raise AlreadyExists("Network forward found on more than one cluster member. Please target a specific member")
    return matching[0]


def create(tx: Tx, network: str, record: Forward, find_instance: FindInstance) -> str:
    """Create a forward on the network with the ID `network`, and return its canonical listen address."""
    address = reserve(tx, network, record.listen_address, record.member)
    put(tx, network, msgspec.structs.replace(record, listen_address=address), find_instance)
    return address


def reserve(tx: Tx, network: str, text: str, member: int) -> str:
    """Check that a listen address is available on a member, or on all if that is 0, and return its canonical form.

    Raises:
        Invalid: The address cannot be used.
        AlreadyExists: The address already has a forward or load balancer.
        Forbidden: The network's project may not use it.
    """
    try:
        address = str(forwards.parse_address(text, "listen address"))
    except ValueError as error:
        raise Invalid(str(error)) from None
    if not member and (overlay := tx.get(NETWORKS, network)):
        # First, so that a project learns nothing about the addresses outside its grant.
        external_addresses.check_new(tx, overlay.project, address)
    external_db.check_unused(tx, address)
    for id, other in tx.all(NETWORKS):
        if other.type != OVERLAY:
            _check_unused_by_bridge(tx, id, other, address, member)
    if not member:
        external_db.reserve(tx, network, address)
    return address


def _check_unused_by_bridge(view: View, id: str, bridge: Network, address: str, member: int) -> None:
    if any(other.listen_address == address and member in (0, other.member) for _key, other in view.all(FORWARDS, id)):
        raise AlreadyExists(
            with_remedy(
                "Failed creating forward: A forward for that listen address already exists",
                f'It is on the network "{bridge.name}"',
            )
        )
    subnets = [bridge.config.get(f"ipv{version}.address", "") for version in (4, 6)]
    if fan.is_fan(bridge.config):
        subnets.append(str(fan.overlay_of(bridge.config)))
    if bridge.phase != "deleting" and any("/" in subnet and is_within(address, subnet) for subnet in subnets):
        raise Invalid(f'The listen address {address} is in the subnet of the network "{bridge.name}"')


def put(tx: Tx, network: str, record: Forward, find_instance: FindInstance) -> None:
    """Validate and write a forward. The members must then update the network."""
    if (bridge := tx.get(NETWORKS, network)) is None or bridge.phase != "created":
        raise Invalid("Cannot change the forwards of a network that is not in the created state")
    if bridge.type not in ("bridge", OVERLAY):
        raise Invalid(f'Network driver "{bridge.type}" does not support forwards')
    for key in record.config:
        if key not in _KEYS and not key.startswith("user."):
            raise Invalid(f'Invalid option "{key}": a forward has only the keys {", ".join(_KEYS)} and user.*')
    try:
        if not record.member:
            balancing.check_size(record.ports)
        record = bindings.resolve(tx, network, record, find_instance)
        _check_fits(record, bridge.config)
    except ValueError as error:
        raise Invalid(str(error)) from None
    _check_keeps_api_reachable(tx, record)
    bindings.store(tx, network, record)
    if record.member:
        per_member_db.request_reapply(NOUN, tx, network)


def _check_fits(record: Forward, config: Mapping[str, str]) -> None:
    """Raise ValueError unless a forward fits a network's configuration. Bound targets follow any new subnet."""
    settings = record.for_driver
    forwards.check(settings._replace(default_target="") if OTHER_PORTS in record.bindings else settings, config)


def _check_keeps_api_reachable(view: View, record: Forward) -> None:
    """Raise Invalid if a forward would divert a member's cluster address, after which it could not be removed."""
    for member in members(view):
        host, _, port = member.address.rpartition(":")
        if host.strip("[]") == record.listen_address and forwards.captures(record.for_driver, int(port)):
            raise Invalid(
                f"The forward would divert {member.address}, the address of member {member.name}, which would become "
                "unreachable. Forward only other ports"
            )


def delete(tx: Tx, network: str, record: Forward) -> None:
    """Delete a forward. The members must then update the network."""
    bindings.remove(tx, network, record)
    if record.member:
        per_member_db.request_reapply(NOUN, tx, network)


def delete_all(tx: Tx, network: str, member: int | None = None) -> None:
    """Delete all forwards and load balancers of a network, or only the forwards of a member that is being removed."""
    for _key, record in list(tx.all(FORWARDS, network)):
        if member in (None, record.member):
            bindings.remove(tx, network, record)
    if member is None:
        for address in list(tx.raw_records(LOAD_BALANCERS.name, network)):
            tx.delete(LOAD_BALANCERS, address, network)


def delete_external(tx: Tx) -> None:
    """Delete the forwards and load balancers of all overlays.

    This is for a server that has left its cluster, because the cluster keeps using those fixed addresses.
    """
    for id, network in tx.all(NETWORKS):
        if network.type == OVERLAY:
            delete_all(tx, id)


def check_still_valid(view: View, network: str, config: Mapping[str, str]) -> None:
    """Raise Invalid if a network's new configuration does not fit one of its forwards or load balancers."""
    for _key, record in view.all(FORWARDS, network):
        try:
            _check_fits(record, config)
        except ValueError as error:
            raise Invalid(f"{error}. Change or delete the network forward {record.listen_address} first") from None
    for address, balancer in view.all(LOAD_BALANCERS, network):
        try:
            balancing.check(address, (), balancer.backends, config, is_probed=False)
        except ValueError as error:
            raise Invalid(f"{error}. Change or delete the load balancer {address} first") from None
