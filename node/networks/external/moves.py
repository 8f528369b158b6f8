"""Request the move of a fixed address to another member, and wait until it has moved. Any member can do this."""

from collections.abc import Callable
from typing import NamedTuple

import trio
from msgspec.structs import replace

from lxdnode.drivers.linux.timeouts import scaled_timeout
from lxdnode.drivers.suggestions import shell_command
from lxdnode.node.errors import Invalid, NodeError, not_found
from lxdnode.node.members.db import name_of
from lxdnode.node.members.members import Members
from lxdnode.node.networks.external.status import Candidates
from lxdnode.node.records.external_addresses import HOLDINGS, Service, find_service, holding_of, services
from lxdnode.node.state import Node
from lxdnode.node.store.tables import Tx, View

_TIMEOUT = 20.0
_STALL = 5.0
"""Seconds for which a member may be silent before a request stops waiting for it."""
_RECHECK_INTERVAL = 0.5
"""Heartbeats cause no event."""


class PlannedMove(NamedTuple):
    """What an evacuation would do with an address. If it cannot leave, `target` is "" and `reason` says why."""

    address: str
    network: str
    project: str
    target: str
    reason: str


def preview(node: Node, member: int) -> list[PlannedMove]:
    """Return where each address of a member would go if that member were evacuated."""
    view = node.store.view()
    candidates = Candidates(view, node.members)

    def plan(service: Service) -> PlannedMove:
        reason = candidates.why_stuck(service.address) or _why_unreleased(view, candidates, service.address)
        target = "" if reason else name_of(view, candidates.successors(service.address)[0])
        return PlannedMove(service.address, service.network.name, service.network.project, target, reason)

    return [plan(service) for service in services(view) if holding_of(view, service.address).member == member]


def _why_unreleased(view: View, candidates: Candidates, address: str) -> str:
    holding = holding_of(view, address)
    if not holding.member or holding.is_leased or holding.member in candidates.reachable:
        return ""
    command = shell_command("lxd-node address move --force", address)
    return (
        f"{name_of(view, holding.member)} does not respond, and may still answer for the address. Start that member, "
        f'or make sure that its host is off and run "{command}"'
    )


async def wait_until_left(node: Node, member: int) -> None:
    """Wait until other members answer for the addresses of a member that is evacuated or leaving.

    Raises:
        NodeError: The member still has an address, for which it keeps answering.
    """
    await _wait(node, lambda view: _has_left(view, member))
    if left := preview(node, member):
        reasons = (f"{move.address} ({move.reason or f'{move.target} has not taken it yet'})" for move in left)
        raise NodeError(f"Fixed addresses remain on {name_of(node.store.view(), member)}: {', '.join(reasons)}")


async def wait_for_handover(node: Node, seconds: float) -> None:
    """On a host that shuts down, wait until other members have taken its fixed addresses, or until none can any more.

    The wait must end early if all hosts shut down at once. The member's failover lease then runs out, and the instances
    need the remaining time to stop cleanly.
    """

    def is_over(view: View) -> bool:
        remaining = preview(node, node.member)
        is_stuck = bool(remaining) and not any(move.target for move in remaining)
        return is_stuck or node.members.has_lost_quorum() or _has_left(view, node.member)

    await _wait(node, is_over, seconds)


def _has_left(view: View, member: int) -> bool:
    holdings = (holding_of(view, service.address) for service in services(view))
    return all(
        holding.member != member and (holding.applied or not (holding.member or holding.target)) for holding in holdings
    )


async def wait_for_members(node: Node) -> None:
    """Wait briefly for members that have stopped responding, so that a short stall does not make `request` fail."""
    online = {member.number for member in node.members.online()} - node.members.stopping()
    await _wait(node, lambda _view: online <= node.members.reachable(), _STALL)


def request(tx: Tx, members: Members, address: str, target: int | None, *, force: bool) -> int:
    """Ask for a fixed address to be moved, and return the ID of the member that will get it.

    Args:
        target: The ID of that member, or None for any other member.
        force: The administrator confirms that the member which has the address is switched off. This is needed if that
            member does not respond and has no failover lease.

    Raises:
        NotFound: There is no such fixed address.
        Invalid: The address cannot move there.
    """
    if find_service(tx, address) is None:
        raise not_found("Fixed address", address)
    holding = holding_of(tx, address)
    if target == holding.member:
        tx.put(HOLDINGS, address, replace(holding, target=0))
        return holding.member
    candidates = Candidates(tx.peek, members)
    if target and (obstacle := candidates.obstacles(address).get(target, "is a witness")):
        raise Invalid(f"Cannot move the address {address}: {name_of(tx, target)} {obstacle}")
    unreleased = _why_unreleased(tx, candidates, address)
    if reason := candidates.why_stuck(address) or ("" if force else unreleased):
        raise Invalid(f"Cannot move the address {address}: {reason}")
    target = target or candidates.successors(address)[0]
    tx.put(HOLDINGS, address, replace(holding.vacated() if unreleased else holding, target=target))
    return target


async def wait_until_moved(node: Node, address: str, target: int) -> None:
    """Wait until a member answers for an address, or raise NodeError."""

    def has_moved(view: View) -> bool:
        holding = holding_of(view, address)
        return holding.member == target and bool(holding.applied)

    if not await _wait(node, has_moved):
        raise NodeError(f"The address {address} has not moved yet: {_describe(node, address)}")


async def wait_until_applied(node: Node, address: str) -> None:
    """Wait until a change or deletion of a forward or load balancer is in effect on the member that has its address.

    This does not wait for a member that is offline.

    Raises:
        NodeError: The change is saved, but not in effect.
    """
    changed = find_service(node.store.view(), address)

    def is_applied(view: View) -> bool:
        holding = holding_of(view, address)
        if holding.member and node.log.liveness().get(holding.member, float("inf")) > scaled_timeout(_STALL):
            return True
        if find_service(view, address) is None:
            return not holding.member
        return changed is None or holding.applied >= changed.revision

    if not await _wait(node, is_applied):
        raise NodeError(f"The change of {address} was saved, but is not in effect yet: {_describe(node, address)}")


def _describe(node: Node, address: str) -> str:
    view = node.store.view()
    service = find_service(view, address)
    state = Candidates(view, node.members).state(service) if service else None
    return state.message if state and state.status in ("Down", "Moving") else 'see "lxd-node address list"'


async def _wait(node: Node, condition: Callable[[View], bool], seconds: float = _TIMEOUT) -> bool:
    with trio.move_on_after(scaled_timeout(seconds)):
        async with node.log.watch(HOLDINGS.name) as changes:
            while not condition(node.store.view()):
                with trio.move_on_after(_RECHECK_INTERVAL):
                    await anext(changes)
            return True
    return False
