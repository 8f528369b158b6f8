"""Choose the member to which the volumes of a group are replicated."""

import math
import time
from collections import Counter
from collections.abc import Collection, Mapping, Sequence, Set
from contextlib import suppress
from dataclasses import replace
from functools import partial

from lxdnode.drivers.storage.usage import Space
from lxdnode.node.errors import NodeError, Unavailable
from lxdnode.node.failover import db, full_pools, replica_db
from lxdnode.node.instances import failover_policy, groups
from lxdnode.node.instances.placement import placement, placement_groups
from lxdnode.node.members import db as member_db
from lxdnode.node.records.failover import FAILOVERS, REPLICAS, pending_handover, replicas_of
from lxdnode.node.records.instance_keys import FAILOVER_STANDBY, PLACEMENT_GROUP
from lxdnode.node.records.instances import INSTANCES, Expanded
from lxdnode.node.records.members import settings_of
from lxdnode.node.state import Node
from lxdnode.node.store.tables import View

_REPLACE_AFTER = 600.0
"""Seconds for which a standby may be offline, as for a reboot, before a complete transfer to another one begins."""
_SIMILAR_ROOM = 0.9
"""Members with at least this share of the largest room count as equal."""


def choose_standby(node: Node, group: Sequence[Expanded], volume: str, refusing: Collection[int] = ()) -> int:
    """Return the member to which a group is to be replicated.

    In order of preference, this is the target of a pending failover, the configured standby if it is usable, the
    current standby, or the best other member.

    Args:
        volume: The group's `leading_volume`.
        refusing: IDs of the members that have had no room for the group's last transfer to them.

    Raises:
        Unavailable: The member that has just handed the group over is expected back.
        NodeError: No member can be the standby.
    """
    view = node.store.view()
    instance = group[0]
    if (handover := pending_handover(view, instance.id)) and not handover.copy:
        return handover.target  # It needs the last replication, even if it was being replaced as the standby.
    obstacles = replica_db.standby_obstacles(view, instance, node.members)
    tried = {member for other in group for member in db.unstarted_on(view, other)}
    if any(not obstacles[number] for number in (node.members.reachable() & obstacles.keys()).difference(tried)):
        obstacles |= dict.fromkeys(obstacles.keys() & tried, "has already failed to start the instance")
    usable = {number: member_db.name_of(view, number) for number, reason in obstacles.items() if not reason}
    reachable = (node.members.reachable() - node.members.stopping()) & usable.keys()
    candidates = _with_room(node, group, volume, reachable, refusing)
    name = failover_policy.configured_standby(group)
    if configured := next((number for number in candidates if usable[number] == name), 0):
        return configured
    if returned := _returned_standby(view, instance, volume, candidates):
        return returned
    current = replica_db.standby_of(view, volume)
    if current is not None and current in usable:
        is_awaited = current not in reachable and _is_standby_awaited(node, volume, current)
        is_preferred = current in _preferred_standbys(view, instance, candidates | {current}, has_standby=True)
        if is_preferred and (current in candidates or is_awaited):
            return current
    if (source := _awaited_source(node, group, volume, candidates)) and source not in {*tried, *refusing}:
        raise Unavailable(
            f"Replication is paused until {member_db.name_of(view, source)} is back online, because that member "
            "already has most of the data"
        )
    if not candidates:
        reasons = (f"{member_db.name_of(view, number)} {why or 'is offline'}" for number, why in obstacles.items())
        raise NodeError(f"No member can be the standby: {'; '.join(reasons)}")
    return _least_used(node, group, _preferred_standbys(view, instance, candidates, has_standby=current in candidates))


def _with_room(
    node: Node, group: Sequence[Expanded], volume: str, members: Set[int], refusing: Collection[int]
) -> set[int]:
    """Return those of some members that have room for a group. If none has, return those that need the least."""
    view = node.store.view()
    workload = failover_policy.workload(group[0])
    replicas = {member: replica for member, replica in replicas_of(view, volume).items() if replica.serves_failover}
    configured = failover_policy.configured_standby(group)

    def has_room(member: int) -> bool:
        is_named = member in replicas or member_db.name_of(view, member) == configured
        is_eligible = is_named or not placement.unscheduled_for(view, member, workload)
        return is_eligible and member not in refusing and not full_pools.pool_without_room(group, node.members, member)

    holders = {member for member, replica in replicas.items() if replica.copies}
    if node.shutdown.is_set() and members & holders:  # There is no time for a full copy, and the reserve may be used.
        return set(members & holders)
    return set(filter(has_room, members)) or set(members & holders or members & replicas.keys() or members)


def _is_standby_awaited(node: Node, volume: str, standby: int) -> bool:
    """Return whether a standby that is offline or shutting down has data that is worth waiting for."""
    replica = replicas_of(node.store.view(), volume)[standby]
    is_useful = bool(replica.copies) and (not replica.is_outdated or standby in node.members.stopping())
    return is_useful and node.log.liveness().get(standby, math.inf) < _REPLACE_AFTER


def _awaited_source(node: Node, group: Sequence[Expanded], volume: str, candidates: Set[int]) -> int:
    """Return the member that has just handed a group over and has kept its data, as for a reboot, or 0.

    A member that has failed is not awaited, because nothing says that it will return.
    """
    view = node.store.view()
    instance = group[0]
    past = view.get(FAILOVERS, instance.id)
    if node.shutdown.is_set():  # The group needs a replica now, to be handed over again.
        return 0
    if past is None or past.lost_since or time.time() - past.at > _REPLACE_AFTER or past.source in candidates:
        return 0
    source = member_db.find_member(view, past.source)
    if source is None or source.number not in replica_db.common_bases(view, volume):
        return 0
    workload = failover_policy.workload(instance)
    is_unfit = (
        placement.unsuitable(view, source, workload)
        or placement.unscheduled_for(view, source.number, workload)
        or full_pools.pool_without_room(group, node.members, source.number)
        or any(failover_policy.failed_pool(other, node.members, source.number) for other in group)
        or source.number not in _preferred_standbys(view, instance, {*candidates, source.number}, has_standby=False)
    )
    return 0 if is_unfit else source.number


def roomiest(spaces: Mapping[int, Space], most_needed: int) -> set[int]:
    """Return the members that are most likely to have room for a replica whose size is unknown.

    These are the members that certainly have room or, if there are none, those with the most free space.

    Args:
        spaces: The space of a pool, by member ID.
        most_needed: Bytes that the copy does not exceed.
    """
    largest = max((space.room for space in spaces.values()), default=0)
    enough = min(most_needed, largest * _SIMILAR_ROOM, largest)
    return {member for member, space in spaces.items() if space.room >= enough}


def _roomiest_for(node: Node, group: Sequence[Expanded], members: Set[int]) -> Set[int]:
    """Apply `roomiest` to each pool of a group. The group is no larger than all that its pool holds on this member."""
    pools = {pool for instance in group for pool in failover_policy.pools_of(instance)}
    for pool, own in sorted(node.members.own_pool_space.items()):
        spaces = {member: space for member in members if (space := node.members.pool_space(member).get(pool))}
        if pool in pools and len(spaces) == len(members):
            members = roomiest(spaces, own.total - own.free)
    return members


def _least_used(node: Node, group: Sequence[Expanded], candidates: Set[int]) -> int:
    """Return the candidate that placement prefers, counting replicas as instances.

    Another failure domain matters more, and so does enough free space.
    """
    view = node.store.view()
    instance = group[0]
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
    elsewhere = {number for number in candidates if settings_of(view, number).failure_domain != domain}
    for among in (_roomiest_for(node, group, elsewhere), elsewhere, _roomiest_for(node, group, candidates)):
        with suppress(placement.NoMemberFits):
            return choose(among=among)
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
