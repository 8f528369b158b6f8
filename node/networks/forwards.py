"""Validation and transaction functions for network forwards. Each belongs to one bridge on one member."""

from collections.abc import Mapping
from contextlib import suppress
from ipaddress import ip_address

import msgspec

from lxdnode.drivers.config import without_empty
from lxdnode.drivers.errors import with_remedy
from lxdnode.drivers.network import forwards
from lxdnode.drivers.network.addresses import is_within
from lxdnode.node.cluster_resources import db as definition_db
from lxdnode.node.errors import AlreadyExists, Invalid, NotFound
from lxdnode.node.members.db import members
from lxdnode.node.networks.records import FORWARDS, NETWORKS, NOUN, Forward
from lxdnode.node.store.tables import Tx, View


def find(view: View, network: str, address: str, member: int | None) -> Forward:
    """Return the forward of a listen address on the network with the ID `network`.

    Args:
        member: The member that has the forward, or None if only one has.

    Raises:
        NotFound: There is no such forward.
        AlreadyExists: Several members have one. LXD responds with status 409.
    """
    with suppress(ValueError):
        address = str(ip_address(address))
    records = (record for _id, record in view.all(FORWARDS, network))
    matching = [record for record in records if record.listen_address == address and member in (None, record.member)]
    if not matching:
        raise NotFound("Network forward not found")
    if len(matching) > 1:
        raise AlreadyExists("Network forward found on more than one cluster member. Please target a specific member")
    return matching[0]


def create(tx: Tx, network: str, record: Forward) -> str:
    """Create a forward on the network with the ID `network`, and return its canonical listen address."""
    try:
        address = str(forwards.parse_address(record.listen_address, "listen address"))
    except ValueError as error:
        raise Invalid(str(error)) from None
    record = msgspec.structs.replace(record, listen_address=address)
    for id, other in tx.all(NETWORKS):
        if tx.get(FORWARDS, record.key, id):
            raise AlreadyExists(
                with_remedy(
                    "Failed creating forward: A forward for that listen address already exists",
                    f'It is on the network "{other.name}"',
                )
            )
        subnets = (other.config.get(f"ipv{version}.address", "") for version in (4, 6))
        if other.phase != "deleting" and any("/" in subnet and is_within(address, subnet) for subnet in subnets):
            raise Invalid(f'The listen address {address} is in the subnet of the network "{other.name}"')
    put(tx, network, record)
    return address


def put(tx: Tx, network: str, record: Forward) -> None:
    """Validate and write a forward. The members must then update the network."""
    if (bridge := tx.get(NETWORKS, network)) is None or bridge.phase != "created":
        raise Invalid("Cannot change the forwards of a network that is not in the created state")
    if bridge.type != "bridge":
        raise Invalid(f'Network driver "{bridge.type}" does not support forwards')
    for key in record.config:
        if key != forwards.DEFAULT_TARGET and not key.startswith("user."):
            raise Invalid(f'Invalid option "{key}": a forward has only the keys {forwards.DEFAULT_TARGET} and user.*')
    try:
        forwards.check(record.for_driver, bridge.config)
    except ValueError as error:
        raise Invalid(str(error)) from None
    _check_keeps_api_reachable(tx, record)
    tx.put(FORWARDS, record.key, msgspec.structs.replace(record, config=without_empty(record.config)), network)
    definition_db.request_reapply(NOUN, tx, network)


def _check_keeps_api_reachable(view: View, record: Forward) -> None:
    """Raise Invalid if a forward would divert a member's cluster address, after which it could not be removed."""
    for member in members(view):
        host, _, port = member.address.rpartition(":")
        if host.strip("[]") == record.listen_address and forwards.captures(record.for_driver, int(port)):
            raise Invalid(
                f"The forward would divert {member.address}, the address of member {member.name}: "
                "forward only other ports"
            )


def delete(tx: Tx, network: str, record: Forward) -> None:
    """Delete a forward. The members must then update the network."""
    tx.delete(FORWARDS, record.key, network)
    definition_db.request_reapply(NOUN, tx, network)


def delete_all(tx: Tx, network: str, member: int | None = None) -> None:
    """Delete the forwards of a network that is being deleted, or only those of a member that is being removed."""
    for key, record in list(tx.all(FORWARDS, network)):
        if member in (None, record.member):
            tx.delete(FORWARDS, key, network)


def check_still_valid(view: View, network: str, config: Mapping[str, str]) -> None:
    """Raise Invalid if a network's new configuration does not fit one of its forwards."""
    for _key, record in view.all(FORWARDS, network):
        try:
            forwards.check(record.for_driver, config)
        except ValueError as error:
            raise Invalid(f"{error}. Change or delete the network forward {record.listen_address} first") from None
