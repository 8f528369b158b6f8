"""Give a cluster new addresses without a quorum, and record them once the members have found each other again."""

from collections.abc import Mapping

import msgspec
import structlog
import trio

from lxdnode.drivers.network.external.announcement import Links
from lxdnode.node.errors import Invalid
from lxdnode.node.members import db as member_db
from lxdnode.node.members.address_overrides import merge_addresses, moved_settings
from lxdnode.node.records.external_addresses import services
from lxdnode.node.records.members import is_witness
from lxdnode.node.server.tls_endpoints import Endpoints
from lxdnode.node.settings import db as setting_db
from lxdnode.node.settings.settings import effective
from lxdnode.node.state import Node
from lxdnode.node.store.tables import Tx

logger = structlog.get_logger(__name__)

_OBSERVE_INTERVAL = 2.0


class NewAddresses(msgspec.Struct, frozen=True):
    """The result of `set_addresses`.

    Attributes:
        name: The name of this member.
        addresses: The host:port of every member, by name.
        notes: Sentences about what else on this host does not fit the new network, each with its remedy.
    """

    name: str
    addresses: dict[str, str]
    notes: list[str]


async def set_addresses(node: Node, endpoints: Endpoints, given: Mapping[str, str]) -> NewAddresses:
    """Make this member listen and dial at new addresses. This needs no quorum, and does not write to the database.

    Args:
        given: `host[:port]` by member name. The other members keep their addresses.

    Raises:
        Invalid: This server is not a member, or an address is invalid or cannot be bound. Nothing was changed.
    """
    async with node.locks.hold_named("configuration", "set addresses"):
        view = node.store.view()
        if not member_db.is_clustered(view):
            raise Invalid(
                "This server is not clustered. Change its address with: lxd-node config set core.https_address"
            )
        members = member_db.members(view)
        name = member_db.name_of(view, node.member)
        addresses = merge_addresses(
            {member.name: node.address_overrides.address_of(member) for member in members}, given
        )
        if node.store.exclusion_reason or name not in addresses:
            raise Invalid(node.store.exclusion_reason or "This server is still joining its cluster. Try again later")
        with trio.CancelScope(shield=True):  # The listener and the saved addresses must agree.
            try:
                await endpoints.listen_as(addresses[name])
                await node.address_overrides.replace(
                    members, {member.number: addresses[member.name] for member in members}
                )
            finally:
                unbound = await endpoints.listen_where_possible()
    logger.info("members were given new addresses", addresses=addresses)
    endpoints.overrides_changed.set()
    notes = [
        f'{name} cannot listen on {address}. Once the cluster has a quorum, change that address with "lxd-node config '
        'set"'
        for address in unbound
    ]
    return NewAddresses(name, addresses, notes + await _unfit_external_addresses(node, addresses))


async def _unfit_external_addresses(node: Node, addresses: Mapping[str, str]) -> list[str]:
    """Return a note for each fixed address that a member now has, or that is in none of this host's subnets."""
    view = node.store.view()
    if is_witness(view, node.member):  # A witness holds no fixed address, and may be at another site.
        return []
    owners = {address.rpartition(":")[0].strip("[]"): name for name, address in addresses.items()}

    def describe() -> list[str]:
        links = Links()
        notes = []
        for service in services(view):
            network = service.network
            subject = f'The fixed address {service.address} (network "{network.name}", project "{network.project}")'
            if service.address in owners:
                notes.append(
                    f"{subject} is now the address of {owners[service.address]}. Replace it with an unused address"
                )
            elif links.segment_of(service.address) is None:
                notes.append(
                    f"{subject} is in no subnet of this host. Replace it with an address of the new subnet, unless a "
                    "router forwards the old address to this host"
                )
        return notes

    return await trio.to_thread.run_sync(describe)


async def record_own_address(node: Node) -> float | None:
    """Write this member's new address to the database, and forget the overrides that the database has replaced.

    Each member records only its own address, so a mistake in the list on one member does not spread.

    Returns:
        The seconds until the next run while there are overrides, because no event says that a member responds again.

    Raises:
        Unavailable: There is no quorum yet.
    """
    overrides = node.address_overrides

    def record(tx: Tx) -> None:
        member = member_db.find_member(tx, node.member)
        if member and overrides.is_overridden(member):
            address = overrides.address_of(member)
            setting_db.change(tx, node.member, moved_settings(effective(tx, node.member), address), "", replace=False)
            # Another member's record may still have this address, if the two have swapped theirs.
            member_db.set_address(tx, node.member, address)

    async with node.locks.hold_named("configuration", "record the new address"):
        if node.unrecorded_address():
            node.store.check_quorum()
            await node.store.transact(record, requestor=f"member:{node.member}", request="record the new address")
        members = member_db.members(node.store.view())
        if await overrides.replace(members, {member.number: overrides.address_of(member) for member in members}):
            node.diagnostics_due.set()
    waiting = {member.number for member in members if overrides.is_overridden(member)}
    overrides.observe(waiting & node.members.reachable() if node.members.has_quorum() else (), trio.current_time())
    return _OBSERVE_INTERVAL if waiting else None
