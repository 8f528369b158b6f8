"""Decide which members can hold an external address, and describe its state."""

import hashlib

import msgspec

from lxdnode.node.members.db import hosts, name_of
from lxdnode.node.members.members import Members
from lxdnode.node.members.records import Member, settings_of
from lxdnode.node.networks.external import db
from lxdnode.node.networks.external.records import REACH, Reach, Service, holding_of
from lxdnode.node.offsite_backups.records import is_paused
from lxdnode.node.store.tables import View

UNCHECKED = "has not checked the address yet"


class AddressStatus(msgspec.Struct):
    """The listen address of a forward or load balancer on an overlay.

    Attributes:
        type: `forward` or `load-balancer`.
        location: The member that holds the address, or "".
        interface: Where that member answers ARP or neighbour solicitations. If "", the address must be routed to it.
        status: `Protected` if it would fail over, `Unprotected` if it only works, `Moving` or `Down`.
        message: Why it is not `Protected`.
    """

    address: str
    project: str
    network: str
    type: str
    location: str
    interface: str
    status: str
    message: str


def location_of(view: View, address: str) -> str:
    """Return the name of the member that holds an address, or ""."""
    member = holding_of(view, address).member
    return name_of(view, member) if member else ""


def announcement_problem(view: View, address: str, member: int) -> str:
    """Return why a member's host cannot announce an address, as a predicate, or ""."""
    reaches = {int(key): reach for key, reach in view.all(REACH, address)}
    if owners := [number for number, reach in reaches.items() if reach.is_own]:
        return f"must not announce an address that is configured on {name_of(view, owners[0])}"
    if member not in reaches:
        return UNCHECKED
    if not reaches[member].interface and any(reach.interface for reach in reaches.values()):
        return "has no interface in the subnet of the address"
    return reaches[member].problem


class Candidates:
    """Which members could take external addresses at one moment."""

    def __init__(self, view: View, members: Members) -> None:
        self._view = view
        self.reachable = members.reachable()
        stopping = members.stopping()
        without_lease = members.without_lease()

        def unavailable(member: Member) -> str:
            reasons = {
                "is evacuated": settings_of(view, member.number).evacuated,
                "is joining or leaving the cluster": member.phase != "member",
                "does not respond": member.number not in self.reachable,
                "is shutting down": member.number in stopping,
                "cannot renew its lease": member.number in without_lease,
            }
            return next((reason for reason, applies in reasons.items() if applies), "")

        self._unavailable = {member.number: unavailable(member) for member in hosts(view)}

    def obstacles(self, address: str) -> dict[int, str]:
        """Return, by ID, why each member other than the holder cannot take an address, or "" if it can."""
        holder = holding_of(self._view, address).member
        return {
            member: reason or announcement_problem(self._view, address, member)
            for member, reason in self._unavailable.items()
            if member != holder
        }

    def successors(self, address: str) -> list[int]:
        """Return the members that can take an address, best first. The order spreads addresses, and all agree on it."""
        target = holding_of(self._view, address).target
        able = (member for member, obstacle in self.obstacles(address).items() if not obstacle)
        return sorted(
            able, key=lambda member: (member != target, hashlib.sha256(f"{address} {member}".encode()).digest())
        )

    def why_stuck(self, address: str) -> str:
        """Return why no member can take an address, or "" if one can."""
        obstacles = self.obstacles(address)
        if not all(obstacles.values()):
            return ""
        reasons = "; ".join(f"{name_of(self._view, member)} {reason}" for member, reason in obstacles.items())
        return f"no member can take it: {reasons or 'there is no other'}"

    def status(self, service: Service) -> AddressStatus:
        """Return the state of an address."""
        view = self._view
        address = service.address
        reach = view.get(REACH, str(holding_of(view, address).member), address) or Reach()
        identity = (address, service.network.project, service.network.name, service.type)
        return AddressStatus(*identity, location_of(view, address), reach.interface, *self._state(address))

    def _state(self, address: str) -> tuple[str, str]:
        view = self._view
        holding = holding_of(view, address)
        holder = name_of(view, holding.member)
        stuck = self.why_stuck(address)
        risk = db.why_not_automatic(view) or stuck or ("" if holding.is_leased else f"{holder} has no lease for it yet")
        if not holding.member and is_paused(view):
            return "Down", "the old cluster may still hold it, because the disaster recovery is not confirmed"
        if not holding.member:
            waiting = f"its removed holder gets {holding.delay:.0f} seconds to withdraw it" if holding.delay else ""
            return "Down" if stuck or waiting else "Moving", stuck or waiting or "a member is taking it"
        if failure := self._failure(address):
            return "Down", f"{holder} {failure}, and {risk or 'another member will take over'}"
        if holding.target or not holding.applied:
            return "Moving", f"{name_of(view, holding.target or holding.member)} is taking it"
        return "Unprotected" if risk else "Protected", risk

    def _failure(self, address: str) -> str:
        """Return why the holder is not known to answer for an address, as a predicate, or ""."""
        holding = holding_of(self._view, address)
        if holding.member not in self.reachable:
            return "does not respond"
        if holding.is_leased and db.lease_state(self._view, holding.member) != "active":
            return "does not renew its lease"
        return announcement_problem(self._view, address, holding.member)
