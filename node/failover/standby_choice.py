"""Choose the member to which the volumes of a group are replicated."""

import math
from collections import Counter
from collections.abc import Sequence, Set
from dataclasses import replace
from functools import partial

from lxdnode.node.errors import NodeError
from lxdnode.node.failover import db, replica_db
from lxdnode.node.instances import failover_policy, groups
from lxdnode.node.instances.placement import placement, placement_groups
from lxdnode.node.members import db as member_db
from lxdnode.node.records.failover import REPLICAS, pending_handover, replicas_of
from lxdnode.node.records.instance_keys import FAILOVER_STANDBY, PLACEMENT_GROUP
from lxdnode.node.records.instances import INSTANCES, Expanded
from lxdnode.node.records.members import settings_of
from lxdnode.node.state import Node
from lxdnode.node.store.tables import View

_REPLACE_AFTER = 600.0
"""Seconds for which a standby may be offline, as for a reboot, before a complete transfer to another one begins."""


def choose_standby(node: Node, group: Sequence[Expanded], volume: str) -> int:
    """Return a handover's target, or else the configured standby if usable, the current one or the best other.

    Args:
        volume: The group's `leading_volume`.

    Raises:
        NodeError: No member can be the standby.
    """
    view = node.store.view()
    instance = group[0]
    if (handover := pending_handover(view, instance.id)) and not handover.copy:
        return handover.target  # It needs the last replication, even if it was being replaced as the standby.
    obstacles = replica_db.standby_obstacles(view, instance, node.members)
    tried = {member for other in group for member in db.unstarted_on(view, other)}
    if any(not obstacles[number] for number in (node.members.reachable() & obstacles.keys()).difference(tried)):
        obstacles |= dict.fromkeys(obstacles.keys() & tried, "has failed to start it")
    usable = {number: member_db.name_of(view, number) for number, reason in obstacles.items() if not reason}
    reachable = (node.members.reachable() - node.members.stopping()) & usable.keys()
    name = failover_policy.configured_standby(group)
    if configured := next((number for number in reachable if usable[number] == name), 0):
        return configured
    if returned := _returned_standby(view, instance, volume, reachable):
        return returned
    current = replica_db.standby_of(view, volume)
    if current is not None and current in usable:
        replica = replicas_of(view, volume)[current]
        is_useful = replica.copies and not replica.is_outdated
        is_awaited = is_useful and node.log.liveness().get(current, math.inf) < _REPLACE_AFTER
        is_preferred = current in _preferred_standbys(view, instance, reachable | {current}, has_standby=True)
        if is_preferred and (current in reachable or is_awaited):
            return current
    if not reachable:
        reasons = (f"{member_db.name_of(view, number)} {why or 'is offline'}" for number, why in obstacles.items())
        raise NodeError(f"No member can be the standby: {'; '.join(reasons)}")
    return _least_used(node, instance, _preferred_standbys(view, instance, reachable, has_standby=current in reachable))


def _least_used(node: Node, instance: Expanded, candidates: Set[int]) -> int:
    """Return the candidate that placement prefers, counting replicas as instances. Another failure domain is better."""
    view = node.store.view()
    workload = failover_policy.workload(instance)
    roots = (id for id in view.state.groups(REPLICAS.name) if view.get(INSTANCES, id))
    standbys = [member for id in roots for member, replica in replicas_of(view, id).items() if replica.serves_failover]
    choose = partial(
        placement.choose_member,
        view,
        node,
        replace(workload, config=workload.config | {PLACEMENT_GROUP: ""}),
        planned=[(member, placement.Workload(instance.project)) for member in standbys],
        needs_memory=False,
    )
    domain = settings_of(view, node.member).failure_domain
    try:
        return choose(among={number for number in candidates if settings_of(view, number).failure_domain != domain})
    except placement.NoMemberFits:
        try:
            return choose(among=candidates)
        except placement.NoMemberFits as error:
            raise NodeError(f"{error}. Name the standby with {FAILOVER_STANDBY}") from None


def _returned_standby(view: View, instance: Expanded, volume: str, candidates: Set[int]) -> int:
    """Return a candidate that needs only the changes since a volume's failover, or 0 if the volume has a standby."""
    replicas = replicas_of(view, volume).items()
    outdated = (member for member, replica in replicas if replica.serves_failover and replica.is_outdated)
    wanted = [
        member for member in outdated if member in candidates and replica_db.is_wanted_as_standby(view, volume, member)
    ]
    preferred = _preferred_standbys(view, instance, candidates, has_standby=False) if wanted else set()
    workload = failover_policy.workload(instance)
    scheduled = (member for member in wanted if not placement.unscheduled_for(view, member, workload))
    return next((member for member in scheduled if member in preferred), 0)


def _preferred_standbys(view: View, instance: Expanded, candidates: Set[int], *, has_standby: bool) -> set[int]:
    """Return the candidates that would encrypt an instance's data, and of those the best for its placement group."""
    candidates = _encrypting_standbys(view, instance, candidates) or candidates
    if (group := placement_groups.find(view, instance.project, instance.config)) is None:
        return set(candidates)
    peers = Counter[int]()
    for id, member in placement_groups.locations(view, group).items():
        if member != instance.record.member:
            peers[member] += 1
        # Of two instances whose standbys conflict, only one must change. Otherwise they could swap forever.
        elif id < instance.id or (id != instance.id and not has_standby):
            peers.update(filter(None, [replica_db.standby_of(view, id)]))
    workload = failover_policy.workload(instance)
    scheduled = [number for number in candidates if not placement.unscheduled_for(view, number, workload)]
    return set(placement_groups.best_members(group, peers, scheduled or candidates))


def _encrypting_standbys(view: View, instance: Expanded, candidates: Set[int]) -> set[int]:
    """Return the candidates that would encrypt an instance's replica if only some would, or else an empty set."""
    group = groups.of(view, instance)
    others = {number for number in candidates if failover_policy.unencrypted_pool(view, group, number)}
    if not others:
        return set()
    workload = failover_policy.workload(instance)
    return {number for number in candidates - others if not placement.unscheduled_for(view, number, workload)}
