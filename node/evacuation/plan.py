"""Decide what an evacuation does with each instance. Its preview and the evacuation itself use the same function."""

from collections.abc import Iterable
from dataclasses import dataclass, replace
from functools import partial

import msgspec

from lxdnode.drivers.instance_type import CONTAINER
from lxdnode.node.evacuation import policy
from lxdnode.node.instances import groups
from lxdnode.node.instances.placement import placement
from lxdnode.node.machinery.trio_util import Sliced
from lxdnode.node.members.db import name_of
from lxdnode.node.moves import volumes
from lxdnode.node.records import stacks
from lxdnode.node.records.failover import replicas_of
from lxdnode.node.records.instances import INSTANCES, STOPPED, Expanded, expand
from lxdnode.node.state import Node
from lxdnode.node.storage import disks, volumes_db
from lxdnode.node.store.tables import View

FAIL = "fail"


@dataclass(frozen=True)
class Decision:
    """What an evacuation does with an instance.

    Attributes:
        mode: One of `policy.MODES`, or `FAIL` if the instance should move but cannot.
        target: ID of the member that it moves to, or 0.
        reason: Why it does not move, or why a virtual machine does not move live or is paused for long.
        others: IDs of the instances that move with it, because they are in its group.
    """

    mode: str
    target: int = 0
    reason: str = ""
    others: tuple[str, ...] = ()


class PlannedInstance(msgspec.Struct):
    """An instance in the preview of an evacuation.

    Attributes:
        action: `migrate`, `live-migrate`, `stop`, `stateful-stop` or `force-stop`. `none` is for a stopped instance
            that stays, and `fail` for one that should move but cannot.
        target: The member that it moves to, or "".
        volumes: The custom volumes that move with it, as POOL/NAME.
        reason: Why it does not move, moves with others, does not move live or is paused for long, or "". It also
            names the target's own volumes that the instance uses after the move.
        stack: The stack that it belongs to, or "".
    """

    name: str
    project: str
    status: str
    action: str
    target: str
    volumes: list[str]
    reason: str
    stack: str = ""


def decide(
    view: View, node: Node, instance: Expanded, override: str, planned: Iterable[tuple[int, placement.Workload]] = ()
) -> Decision:
    """Decide what the evacuation of its member does with an instance.

    Args:
        override: The mode of the request, or "".
        planned: Moves that are decided but not done, as for `placement.choose_member`.
    """
    requested = policy.requested_mode(instance, override)
    if instance.record.is_temporary:
        return Decision(requested, reason="It is a temporary copy for a restore test")
    if stacks.is_one_off(instance.record):
        return Decision(requested, reason="It is a one-off container")
    if requested in policy.STOP_MODES:
        return Decision(requested, reason=f"{'The mode' if override else 'cluster.evacuate'} is {requested}")
    if requested == policy.AUTO and (reason := policy.host_dependency(view, instance)):
        return Decision(policy.STOP, reason=reason)
    others = volumes.must_move_with(view, instance, needs_all=requested == policy.AUTO)
    if others and (decision := _keep_group(view, instance, others, override)):
        return decision
    group = [instance, *others]
    obstacles = volumes.obstacles(view, group, needs_all=requested == policy.AUTO)
    mode = policy.MIGRATE if others else policy.move_mode(view, instance, override)
    workload = volumes.workload(view, instance, is_live=mode == policy.LIVE_MIGRATE)
    choose = partial(
        placement.choose_member,
        view,
        node,
        exclude={instance.record.member, *obstacles},
        planned=list(planned),
        preferred={
            member for member, replica in replicas_of(view, instance.id).items() if not replica.is_being_deleted
        },
        needs_memory=any(grouped.status.state != STOPPED or policy.should_run(grouped) for grouped in group),
        companions=[volumes.workload(view, other, is_live=False) for other in others],
    )
    live_obstacle = "" if instance.status.state == STOPPED else policy.live_obstacle(instance)
    try:
        try:
            target = choose(workload)
        except placement.NoMemberFits as error:
            if not workload.needs or instance.status.state == STOPPED:  # Its saved state would be of no use there.
                raise
            target = choose(replace(workload, needs=()))
            mode = policy.MIGRATE
            live_obstacle = live_obstacle or f'Cannot live-migrate "{instance.name}". {error}'
    except placement.NoMemberFits as error:
        reasons = list(dict.fromkeys(obstacles.values()))
        if error.reasons or not reasons:
            reasons.append(str(error))
        elif requested == policy.AUTO:
            return Decision(policy.STOP, reason=". ".join(reasons))
        return Decision(FAIL, reason=". ".join([*reasons, "To stop the instance instead, set cluster.evacuate=stop"]))
    if others:
        reason = f"It {groups.describe_tie(instance, others)}, so they move together"
        return Decision(mode, target, reason, tuple(other.id for other in others))
    is_live = requested == policy.LIVE_MIGRATE and instance.status.state != STOPPED
    if is_live and live_obstacle:
        return Decision(FAIL, reason=f"{live_obstacle}. To restart it instead, set cluster.evacuate=migrate")
    if is_live and instance.type == CONTAINER and volumes.carried(view, instance, target):
        return Decision(FAIL, reason=volumes.LIVE_ERROR)
    if reason := policy.backup_obstacle(view, instance.id):
        return Decision(FAIL, reason=reason)
    if mode == policy.LIVE_MIGRATE and instance.status.state != STOPPED:
        return Decision(mode, target, policy.announce_pause(view, instance))
    return Decision(mode, target, live_obstacle if requested == policy.AUTO else "")


def _keep_group(view: View, instance: Expanded, others: list[Expanded], override: str) -> Decision | None:
    """Decide about an instance whose group cannot move by a restart. Return None if it can."""
    for grouped in (instance, *others):
        subject = "It" if grouped is instance else f"It {groups.describe_tie(instance, [grouped])}, which"
        mode = policy.requested_mode(grouped, override)
        if mode in policy.STOP_MODES or (mode == policy.AUTO and policy.host_dependency(view, grouped)):
            reason = f"{subject} stays on its member"
            if policy.requested_mode(instance, override) == policy.AUTO:
                return Decision(policy.STOP, reason=reason)
            return Decision(FAIL, reason=f"{reason}. To stop the instance instead, set cluster.evacuate=stop")
        if mode == policy.LIVE_MIGRATE and grouped.status.state != STOPPED:
            reason = f"{subject} cannot be live-migrated together with other instances"
            return Decision(FAIL, reason=f"{reason}. To restart it instead, set cluster.evacuate=migrate")
        if reason := policy.backup_obstacle(view, grouped.id):
            return Decision(FAIL, reason=reason if grouped is instance else f"{subject} cannot move. {reason}")
    return None


async def preview(view: View, node: Node, member: int, override: str) -> list[PlannedInstance]:
    """Return what the evacuation of a member would do with its instances now, in order."""
    own = [expand(view, id) async for id, record in Sliced(view.all(INSTANCES)) if record.member == member]
    planned = list[tuple[int, placement.Workload]]()
    targets = dict[str, int]()
    rows = []
    async for instance in Sliced(groups.in_order(own, groups.STOP_PRIORITY)):
        decision = decide(view, node, instance, override, planned)
        if decision.target:  # The evacuation decides once for a group.
            decision = replace(decision, target=targets.get(instance.id, decision.target))
            targets |= dict.fromkeys(decision.others, decision.target)
        state = instance.status.state
        row = PlannedInstance(instance.name, instance.project, state, decision.mode, "", [], decision.reason)
        row.stack = stacks.name_of(instance.record)
        if decision.target:
            planned.append((decision.target, placement.Workload.of(instance)))
            group = [instance, *(expand(view, id) for id in decision.others)]
            carried = {parts[-1].id for parts in volumes.carried_by_all(view, group, decision.target)}
            located = (volumes_db.locate(view, id) for id in carried.intersection(disks.volume_ids(view, instance)))
            row.volumes = sorted(f"{pool}/{volume.name}" for pool, volume in located)
            row.target = name_of(view, decision.target)
            notice = volumes.announce_namesakes(view, [instance], decision.target)
            row.reason = ". ".join(filter(None, (row.reason, notice)))
            if decision.mode == policy.AUTO or state == STOPPED:  # Only the attempt shows whether CRIU works.
                row.action = policy.MIGRATE
        elif decision.mode != FAIL and state == STOPPED:
            row.action = "none"
        rows.append(row)
    return rows
