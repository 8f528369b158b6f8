"""Decide which members can hold a fixed address, and describe its state."""

import hashlib
import time
from enum import Enum, auto
from typing import NamedTuple

import msgspec

from lxdnode.node.members.db import hosts, name_of
from lxdnode.node.members.members import Members
from lxdnode.node.networks.external import db
from lxdnode.node.networks.external.backend_health import backend_members, stopped_targets, vacancy
from lxdnode.node.networks.external.decision import Paths, Situation, decide
from lxdnode.node.records.external_addresses import REACH, Reach, Service, find_service, holding_of
from lxdnode.node.records.members import Member, settings_of
from lxdnode.node.records.networks import Forward
from lxdnode.node.records.offsite_backups import is_paused
from lxdnode.node.store.tables import View

UNCHECKED = "has not checked the address yet"


class AddressStatus(msgspec.Struct):
    """The listen address of a forward or load balancer on an overlay.

    Attributes:
        type: `forward` or `load-balancer`.
        location: The member that holds the address, or "".
        interface: Where that member answers ARP or neighbour solicitations. If "", the address must be routed to it.
        status: `Protected` if the address would fail over, `Unprotected` if it works but would not fail over, `Moving`
            or `Down`.
        message: Why the address is not `Protected`, and which of its targets has no instance or a stopped one.
        instances: The names of the instances to which the address is bound.
    """

    address: str
    project: str
    network: str
    type: str
    location: str
    interface: str
    status: str
    message: str
    instances: list[str]


class Problem(Enum):
    """What is wrong with a fixed address."""

    DOWN = auto()
    NO_FAILOVER = auto()
    LOST_BACKENDS = auto()
    SILENT_GATEWAY = auto()
    NO_GATEWAY = auto()


class State(NamedTuple):
    """The status of a fixed address, such as `Protected` or `Down`, with its explanation.

    It also names the problem to report if the status lasts.
    """

    status: str
    message: str
    problem: Problem | None = None


def location_of(view: View, address: str) -> str:
    """Return the name of the member that holds an address, or ""."""
    member = holding_of(view, address).member
    return name_of(view, member) if member else ""


def announcement_problem(view: View, address: str, member: int) -> str:
    """Return why a member's host cannot announce an address, as a phrase to follow the member's name, or ""."""
    reaches = {int(key): reach for key, reach in view.all(REACH, address)}
    if owners := [number for number, reach in reaches.items() if reach.is_own]:
        return f"must not announce an address that is configured on {name_of(view, owners[0])}"
    if member not in reaches:
        return UNCHECKED
    if not reaches[member].interface and any(reach.interface for reach in reaches.values()):
        return "has no interface in the subnet of the address"
    return reaches[member].problem


class Candidates:
    """Evaluates, at one moment, which members could answer for each fixed address, and the state of each address."""

    def __init__(self, view: View, members: Members) -> None:
        self._view = view
        self._members = members
        self._paths: dict[str, Paths] = {}
        self.reachable = members.reachable()
        stopping = members.stopping()
        without_lease = members.without_lease()

        def unavailable(member: Member) -> str:
            reasons = {
                "is evacuated": settings_of(view, member.number).evacuated,
                "is joining or leaving the cluster": member.phase != "member",
                "does not respond": member.number not in self.reachable,
                "is shutting down": member.number in stopping,
                "cannot report to the cluster": member.number in without_lease,
            }
            return next((reason for reason, applies in reasons.items() if applies), "")

        self._unavailable = {member.number: unavailable(member) for member in hosts(view)}

    def paths(self, address: str) -> Paths:
        """Return the results of the members' probes for an address."""
        if address not in self._paths:
            view = self._view
            service = find_service(view, address)
            reaches = {int(key): reach for key, reach in view.all(REACH, address)}
            responding = reaches.keys() & self.reachable & self._unavailable.keys()
            backend_ids = backend_members(view, service) if service else ()
            backends = {member: name_of(view, member) for member in backend_ids}
            self._paths[address] = Paths({member: reaches[member] for member in responding}, backends)
        return self._paths[address]

    def obstacles(self, address: str) -> dict[int, str]:
        """Return, by member ID, why each other member cannot take over a fixed address, or "" for a member that can."""
        holder = holding_of(self._view, address).member
        obstacles = {
            member: reason or announcement_problem(self._view, address, member)
            for member, reason in self._unavailable.items()
            if member != holder
        }
        paths = self.paths(address)
        able = [member for member in paths.reaches if not obstacles.get(member)]
        if all(map(paths.outage, able)):  # A fault that all have must not leave the address without a holder.
            return obstacles
        return {member: obstacle or paths.outage(member) for member, obstacle in obstacles.items()}

    def successors(self, address: str) -> list[int]:
        """Return the IDs of the members that can take over a fixed address, best first.

        All members compute the same order. It differs between addresses, so that they spread over the cluster.
        """
        target = holding_of(self._view, address).target

        def rank(member: int) -> tuple[bool, int, bytes]:
            lost = self.paths(address).lost_backends(member)
            return member != target, len(lost), hashlib.sha256(f"{address} {member}".encode()).digest()

        return sorted((member for member, obstacle in self.obstacles(address).items() if not obstacle), key=rank)

    def why_stuck(self, address: str) -> str:
        """Return why no member can take an address, or "" if one can."""
        obstacles = self.obstacles(address)
        if not all(obstacles.values()):
            return ""
        reasons = "; ".join(f"{name_of(self._view, member)} {reason}" for member, reason in obstacles.items())
        return f"no member can take it: {reasons or 'there is no other'}"

    def why_lost_with(self, address: str, member: int) -> str:
        """Return why an address could stay down after the failure of a member, or "".

        An address that is down only because its backends are down works again as soon as they have failed over.
        """
        holder = holding_of(self._view, address).member
        must_move = holder == member or holder not in self.reachable
        return db.why_not_automatic(self._view) or (self.why_stuck(address) if must_move else "")

    def situation(self, address: str) -> Situation:
        """Return the facts that decide who holds an address, as far as every member knows them."""
        holding = holding_of(self._view, address)
        return Situation(
            holding.member,
            self.successors(address),
            self.paths(address),
            holding.target,
            problem=announcement_problem(self._view, address, holding.member),
            is_automatic=not db.why_not_automatic(self._view),
            since_reroute=abs(time.time() - holding.rerouted_at),  # A wrong clock changes only the pause.
        )

    def status(self, service: Service) -> AddressStatus:
        """Return the state of an address as the API shows it."""
        view = self._view
        address = service.address
        reach = view.get(REACH, str(holding_of(view, address).member), address) or Reach()
        identity = (address, service.network.project, service.network.name, service.type)
        state = self.state(service)
        message = "" if state.status == "Protected" else state.message
        status = state.status
        if status != "Down" and (vacant := vacancy(view, service)):
            status = "Down" if vacant.is_total else status
            message = f"it {vacant.message}" + (f"; {message}" if message and not vacant.is_total else "")
        if stopped := stopped_targets(view, service):  # A user may stop an instance, so the status stays.
            note = f"it leads to {', '.join(stopped)}, which {'are' if len(stopped) > 1 else 'is'} stopped"
            message = f"{message}; {note}" if message else note
        targets = service.record.targets.values() if isinstance(service.record, Forward) else ()
        instances = sorted({target.instance for target in targets} - {""})
        return AddressStatus(*identity, location_of(view, address), reach.interface, status, message, instances)

    def state(self, service: Service) -> State:
        """Return the state of an address."""
        view = self._view
        address = service.address
        holding = holding_of(view, address)
        holder = name_of(view, holding.member)
        stuck = self.why_stuck(address)
        unprepared = "" if holding.is_leased else f"{holder} is still setting up failover for it"
        risk = db.why_not_automatic(view) or stuck or unprepared
        if not holding.member and is_paused(view):
            return _down("the old cluster may still hold it, because the disaster recovery is not confirmed")
        if not holding.member:
            waiting = (
                f"the address was on a removed member, which gets {holding.delay:.0f} seconds to give it up"
                if holding.delay
                else ""
            )
            return _down(stuck or waiting) if stuck or waiting else State("Moving", "a member is taking it")
        if failure := self._failure(address):
            return _down(f"{holder} {failure}, and {risk or 'another member will take over'}")
        if holding.target or not holding.applied:
            return State("Moving", f"{name_of(view, holding.target or holding.member)} is taking it")
        if self.paths(address).outage(holding.member):
            return _down(f"{holder} {decide(self.situation(address)).reason}")
        return self._state_while_answering(address, risk)

    def _state_while_answering(self, address: str, risk: str) -> State:
        """Return the state of an address for which its holder answers. `risk` says why it would not fail over."""
        view = self._view
        holding = holding_of(view, address)
        holder = name_of(view, holding.member)
        paths = self.paths(address)
        is_automatic = not db.why_not_automatic(view)
        if holding.member not in self.reachable:  # As during a restart. If it lasts, the member is reported as offline.
            return State("Unprotected", f"the daemon of {holder} does not respond, but its host still answers")
        if holding.is_leased and db.lease_state(view, holding.member) != "active":
            return State("Unprotected", f"{holder} has stopped reporting to the cluster", Problem.NO_FAILOVER)
        lost = ", ".join(paths.lost_backends(holding.member))
        if lost:
            return State("Unprotected", f"{holder} does not reach the backends on {lost}", Problem.LOST_BACKENDS)
        if paths.gateway(holding.member) == "silent":
            return State("Unprotected", "the gateway of the LAN answers no member", Problem.SILENT_GATEWAY)
        if risk:
            return State("Unprotected", risk, Problem.NO_FAILOVER if is_automatic else None)
        if paths.gateway(holding.member) == "missing":
            message = f"{holder} has no gateway on the LAN, so it would not notice the loss of that network"
            return State("Protected", message, Problem.NO_GATEWAY)
        return State("Protected", "")

    def _failure(self, address: str) -> str:
        """Return why the holder is not known to answer for an address, as a predicate, or ""."""
        holding = holding_of(self._view, address)
        is_fenced = holding.is_leased and db.lease_state(self._view, holding.member) not in ("active", "revoked")
        if holding.member not in self.reachable and (is_fenced or not self._is_host_up(address, holding.member)):
            return "does not respond"
        if is_fenced:
            return "has lost contact with the cluster"
        return announcement_problem(self._view, address, holding.member)

    def _is_host_up(self, address: str, holder: int) -> bool:
        """Return whether the holder's kernel answers another member's probes. Without quorum, the reports are stale."""
        reaches = self.paths(address).reaches.values()
        return self._members.has_quorum() and any(holder not in reach.unreachable for reach in reaches)


def _down(message: str) -> State:
    return State("Down", message, Problem.DOWN)
