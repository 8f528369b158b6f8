"""Transaction functions that reserve fixed addresses and pass them between members.

node/networks/DESIGN.md, "External addresses", explains why two members never answer for one address.
"""

from collections.abc import Mapping
from ipaddress import ip_address

from msgspec.structs import replace

from lxdnode.drivers.network.overlay.layout import INTERNAL
from lxdnode.node.errors import AlreadyExists, Invalid
from lxdnode.node.members.db import has_three_voters, members, name_of
from lxdnode.node.records.external_addresses import HOLDINGS, REACH, Holding, Reach, Service, find_service, holding_of
from lxdnode.node.records.failover import LEASES
from lxdnode.node.records.lifecycle_events import url
from lxdnode.node.records.members import settings_of
from lxdnode.node.settings.keys import HEALING_THRESHOLD
from lxdnode.node.settings.settings import value_of
from lxdnode.node.store.tables import Tx, View

_REMOVAL_DELAY = 3.0
"""Seconds that a removed member without a lease gets to notice its removal, in case it is running."""


def why_not_automatic(view: View) -> str:
    """Return why fixed addresses do not fail over automatically in this cluster, or "" if they do.

    Only with automatic failover does a member need its failover lease to answer for an address.
    """
    if not has_three_voters(view):
        return "failover needs a cluster with three voters"
    return "" if int(value_of(view, 0, HEALING_THRESHOLD)) else f"{HEALING_THRESHOLD} is not set"


def lease_state(view: View, member: int) -> str:
    """Return the state of a member's failover lease, or "" if it has none.

    The lease is the member's time-limited permission to run protected instances and to answer for fixed addresses.
    """
    lease = view.get(LEASES, str(member))
    return lease.state if lease else ""


def is_free(view: View, holding: Holding) -> bool:
    """Return whether no member can still claim a fixed address, so that another member may take it.

    The new member must first wait for `Holding.delay` seconds.
    """
    if not holding.member:
        return True
    if not holding.is_leased or lease_state(view, holding.member) != "expired":
        return False
    return bool(holding.target) or settings_of(view, holding.member).evacuated or not why_not_automatic(view)


def url_of(service: Service) -> str:
    """Return the API URL of a forward or load balancer."""
    return url("networks", service.network.name, f"{service.type}s", service.address, project=service.network.project)


def check_unused(view: View, address: str) -> None:
    """Raise AlreadyExists if any overlay already has a forward or load balancer that listens on `address`."""
    if service := find_service(view, address):
        noun = service.type.replace("-", " ")
        raise AlreadyExists(f"A {noun} for the listen address {address} already exists. Choose another address")


def reserve(tx: Tx, network: str, address: str) -> None:
    """Reserve a fixed address for an overlay. No forward or load balancer may be using the address.

    If a member still answers for the address from an earlier use, the address stays on that member.

    Raises:
        Invalid: The address cannot move between members.
    """
    parsed = ip_address(address)
    if parsed.is_link_local or parsed.is_reserved or parsed in INTERNAL[parsed.version]:
        raise Invalid(f"The listen address {address} is link-local or reserved. Choose another address")
    if any(member.address.rpartition(":")[0].strip("[]") == address for member in members(tx)):
        raise Invalid(
            f"The listen address {address} belongs to a cluster member. Choose an unused address, because a fixed "
            "address moves between members"
        )
    tx.put(HOLDINGS, address, replace(holding_of(tx, address), network=network, applied=0))


def report(tx: Tx, member: int, reaches: Mapping[str, Reach]) -> None:
    """Record whether, and on which interface, a member could answer for each of some fixed addresses."""
    for address, reach in reaches.items():
        if tx.get(HOLDINGS, address):
            tx.put(REACH, str(member), reach, address)


def claim(tx: Tx, address: str, member: int, revision: int, is_leased: bool) -> bool:
    """Assign a fixed address to a member, or confirm that the member has it. Return False if it may not have it.

    The record is always written. An earlier transaction of the member whose outcome is unknown can then no longer
    commit.

    Args:
        revision: The revision of the record on which the member has based its decision.
    """
    holding = holding_of(tx, address)
    if tx.revision(HOLDINGS, address) != revision or (is_leased and lease_state(tx, member) != "active"):
        return False
    if holding.member == member:
        tx.put(HOLDINGS, address, replace(holding, is_leased=is_leased))
        return True
    if not is_free(tx, holding) or settings_of(tx, member).evacuated:
        return False
    tx.put(HOLDINGS, address, replace(holding.vacated(), member=member, is_leased=is_leased))
    if service := find_service(tx.peek, address):
        tx.event("network-address-acquired", url_of(service), member=name_of(tx.peek, member))
    return True


def update(tx: Tx, address: str, old: Holding, new: Holding) -> None:
    """Replace the record of a fixed address with `new`, provided that it still equals `old`."""
    if tx.get(HOLDINGS, address) == old:
        tx.put(HOLDINGS, address, new)


def release(tx: Tx, address: str, member: int, rerouted_at: float = 0.0) -> None:
    """Record that a member has stopped answering for a fixed address.

    If the address is then free and no longer in use, its records are deleted.

    Args:
        rerouted_at: The present Unix time, if the member gives way because it is cut off.
    """
    holding = holding_of(tx, address)
    if find_service(tx, address):
        if holding.member == member:
            free = replace(holding.vacated(), target=holding.target, rerouted_at=rerouted_at or holding.rerouted_at)
            tx.put(HOLDINGS, address, free)
    elif holding.network and (holding.member == member or is_free(tx, holding)):
        tx.delete(HOLDINGS, address)
        for key in list(tx.raw_records(REACH.name, address)):
            tx.delete(REACH, key, address)


def remove_member(tx: Tx, member: int) -> None:
    """Free the fixed addresses of a removed member.

    The member may merely be cut off and still answer, so its lease must run out before another member takes them.
    """
    for address, holding in list(tx.all(HOLDINGS)):
        if tx.get(REACH, str(member), address):
            tx.delete(REACH, str(member), address)
        if holding.member == member:
            delay = _time_to_withdraw(tx.peek, holding)  # This transaction deletes the lease.
            tx.put(HOLDINGS, address, Holding(network=holding.network, delay=delay))


def await_present_holders(tx: Tx, present: View, member: int) -> None:
    """Make the fixed addresses in a database backup wait before `member`, which restores the backup, answers for them.

    Other members may have taken an address since the backup was made, and need time to stop answering for it. `present`
    is the database before the restore.
    """
    for address, saved in list(tx.all(HOLDINGS)):
        holding = holding_of(present, address)
        if holding.network and holding.member != member:
            tx.put(HOLDINGS, address, Holding(network=saved.network, delay=_time_to_withdraw(present, holding)))


def _time_to_withdraw(view: View, holding: Holding) -> float:
    """Return the seconds for which the holder of an address may still answer after its removal."""
    if holding.is_leased and (lease := view.get(LEASES, str(holding.member))):
        return 0.0 if lease.state == "expired" else lease.longest_remainder
    return max(holding.delay, _REMOVAL_DELAY)
