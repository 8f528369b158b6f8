"""Choose the member that takes over an instance."""

from collections.abc import Collection, Mapping, Sequence

from lxdnode.node.errors import NodeError
from lxdnode.node.evacuation.policy import STOP_MODES
from lxdnode.node.failover import replica_db
from lxdnode.node.instances import failover_policy, groups
from lxdnode.node.instances.placement import placement
from lxdnode.node.members.db import name_of
from lxdnode.node.records.instances import INSTANCES, Expanded, expand
from lxdnode.node.records.members import settings_of
from lxdnode.node.state import Node
from lxdnode.node.store.tables import View


def why_left_behind(view: View, instance: Expanded) -> str:
    """Return why an instance is meant to stay on its member when that goes offline, or ""."""
    if settings_of(view, instance.record.member).evacuated:
        for grouped in groups.of(view, instance):
            if (mode := grouped.config.get("cluster.evacuate")) in STOP_MODES:
                which = "the instance" if grouped is instance else f'"{grouped.name}", which moves with it,'
                return f"its member is evacuated, and {which} has cluster.evacuate={mode}"
    return ""


def choose_target(node: Node, instance: Expanded, targets: Mapping[str, int], exclude: Collection[int] = ()) -> int:
    """Return the ID of the member that is to take over an instance's group, or raise NodeError with the reason.

    Args:
        targets: The members that have been chosen for other instances, by instance ID.
        exclude: IDs of the members that have failed to start this one.
    """
    view = node.store.view()
    if reason := failover_policy.group_obstacle(view, instance):
        raise NodeError(reason)
    responding = node.members.reachable() - {instance.record.member}
    reachable = responding - node.members.stopping()
    if not failover_policy.needs_replica(view, instance):
        return _choose_for_shared_storage(node, groups.of(view, instance), targets, reachable - set(exclude))
    reasons = []
    obstacles = replica_db.standby_obstacles(view, instance, node.members)
    obstacles |= dict.fromkeys(exclude, "has already failed to start the instance")
    replicas = replica_db.group_replicas(view, groups.of(view, instance))
    # A recorded obstacle rules out nothing, because it is not checked again while the instance's member is down.
    for found in sorted(replicas, key=lambda found: bool(found.obstacle)):
        member = found.member
        if found.is_outdated:
            continue
        if found.missing:
            reasons.append(f'the replica on {name_of(view, member)} lacks the volume "{found.missing}"')
        elif member not in reachable:
            state = "shutting down" if member in responding else "offline"
            reasons.append(f"its standby {name_of(view, member)} is {state}")
        elif obstacle := obstacles.get(member):
            reasons.append(f"its standby {name_of(view, member)} {obstacle}")
        else:
            return member
    raise NodeError("; ".join(reasons) or "it has no complete replica")


def _choose_for_shared_storage(
    node: Node, group: Sequence[Expanded], targets: Mapping[str, int], candidates: Collection[int]
) -> int:
    """Return the best of the `candidates` for a group that needs no replica. `targets` is as for `choose_target`."""
    view = node.store.view()
    usable = {
        member
        for member in candidates
        if not any(failover_policy.failed_pool(instance, node.members, member) for instance in group)
    }
    # The leader plans one instance after the other, and the whole group must get the target of the first.
    if chosen := usable.intersection(targets.get(instance.id) for instance in group):
        return min(chosen)
    waiting = (id for id in targets if (other := view.get(INSTANCES, id)) and other.member != targets[id])
    workload, *companions = map(failover_policy.workload, group)
    return placement.choose_member(
        view,
        node,
        workload,
        among=usable,
        planned=[(targets[id], failover_policy.workload(expand(view, id))) for id in waiting],
        needs_memory=False,
        companions=companions,
    )
