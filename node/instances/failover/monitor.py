"""On the leader, revoke and expire the leases of silent members, and choose who takes over their containers."""

import math
from collections.abc import Callable
from functools import partial

import msgspec
import structlog
import trio

from lxdnode.node.errors import NodeError
from lxdnode.node.instances import placement
from lxdnode.node.instances.failover import db, lease_db, policy
from lxdnode.node.instances.failover.lease import SILENT_AFTER
from lxdnode.node.instances.failover.records import FAILING_OVER, LEASES, Lease, replicas_of
from lxdnode.node.instances.moves import db as move_db
from lxdnode.node.instances.records import CONTAINERS, Expanded, expand
from lxdnode.node.members.db import name_of
from lxdnode.node.members.records import settings_of
from lxdnode.node.state import Node
from lxdnode.node.store import lifecycle_events
from lxdnode.node.store.tables import Tx, View
from lxdnode.raft.node import RaftNode

logger = structlog.get_logger(__name__)
_POLL_INTERVAL = 0.5
"""Seconds between checks while any member has a lease. Missing heartbeats cause no event."""


async def run(node: Node, raft: RaftNode) -> None:
    """Watch the leases until cancelled."""
    timer = lease_db.ExpiryTimer()
    async with raft.watch(LEASES.name) as changes:
        while True:
            view = node.store.view()
            due = timer.due(view, trio.current_time())
            try:
                if raft.is_leader:
                    await _step(node, view, due)
            except NodeError as error:  # Leadership or quorum was lost. The next leader continues.
                logger.info("failed to update a lease", error=str(error))
            except Exception as error:  # It would otherwise crash each member that becomes the leader.
                logger.error("failed to update a lease", exc_info=error)
            with trio.move_on_after(_POLL_INTERVAL if view.raw_records(LEASES.name, "") else math.inf):
                await anext(changes)


async def _step(node: Node, view: View, due: list[tuple[int, str]]) -> None:
    async def commit(func: Callable[[Tx], None], action: str, member: int) -> None:
        await node.store.transact(func, requestor="leader", request=f"{action} {name_of(view, member)}")

    for member, token in due:
        logger.warning("lease has expired: failing over its containers", member=name_of(view, member))
        await commit(partial(_expire, member=member, token=token), "expire the lease of", member)
    ages, without_lease = node.log.liveness(), node.members.without_lease()
    for key, lease in node.store.view().all(LEASES):
        member = int(key)
        is_silent = ages.get(member, 0.0) > SILENT_AFTER or member in without_lease
        if lease.state == "active" and lease.containers and is_silent:
            await commit(partial(lease_db.revoke, member=member, token=lease.token), "revoke the lease of", member)
        elif lease.state == "expired" and (planned := _plan(node, member, lease)) != lease:
            await commit(partial(_assign, member=member, planned=planned), "plan the failover of", member)


def _expire(tx: Tx, member: int, token: str) -> None:
    if lease_db.expire(tx, member, token):
        tx.event("cluster-member-fenced", lifecycle_events.url("cluster", "members", name_of(tx.peek, member)))


def _assign(tx: Tx, member: int, planned: Lease) -> None:
    lease = tx.get(LEASES, str(member))
    if lease is None or lease.token != planned.token:
        return
    tx.put(LEASES, str(member), planned)
    for id in planned.targets:
        container = tx.get(CONTAINERS, id)
        if container and container.phase == "moving" and container.operation != FAILING_OVER:
            move_db.roll_back(tx, id, member)  # The target of that move then deletes what it has received.


def _plan(node: Node, member: int, lease: Lease) -> Lease:
    """Return an expired lease with a target or a problem for each container that is still on its member."""
    view, reachable = node.store.view(), node.members.reachable()
    targets, problems = dict(lease.targets), dict[str, str]()
    for id in lease.containers:
        container = view.get(CONTAINERS, id)
        if container is None or container.member != member or targets.get(id) in reachable:
            continue
        targets.pop(id, None)
        instance = expand(view, id)
        is_meant_to_stay = instance.config.get("cluster.evacuate") == "stop" or not should_run(instance)
        if policy.is_protected(view, id) and not (settings_of(view, member).evacuated and is_meant_to_stay):
            try:
                targets[id] = _choose(node, view, instance, targets)
            except NodeError as error:
                problems[id] = str(error)
    return msgspec.structs.replace(lease, targets=targets, problems=problems)


def should_run(instance: Expanded) -> bool:
    """Return whether a container was last running, and has not been stopped by a client or by itself."""
    return instance.status.volatile.get("volatile.last_state.power") == "RUNNING"


def _choose(node: Node, view: View, instance: Expanded, targets: dict[str, int]) -> int:
    """Return the ID of the member that is to take over a container, or raise NodeError with the reason."""
    if reason := policy.volume_obstacle(view, instance):
        raise NodeError(reason)
    reachable = node.members.reachable() - {instance.container.member}
    if not policy.needs_replica(view, instance):
        waiting = (id for id in targets if (other := view.get(CONTAINERS, id)) and other.member != targets[id])
        planned = [(targets[id], policy.workload(expand(view, id))) for id in waiting]
        workload = policy.workload(instance)
        return placement.choose_member(view, node, workload, among=reachable, planned=planned, needs_memory=False)
    reasons, obstacles = [], db.standby_obstacles(view, instance)
    for member, replica in replicas_of(view, instance.id):
        if member == instance.container.member or not replica.copies:
            continue
        if name := db.missing_volume(view, instance, replica):
            reasons.append(f'the replica on {name_of(view, member)} lacks the volume "{name}"')
        elif member not in reachable:
            reasons.append(f"its standby {name_of(view, member)} is offline")
        elif obstacle := obstacles.get(member):
            reasons.append(f"its standby {name_of(view, member)} {obstacle}")
        else:
            return member
    raise NodeError("; ".join(reasons) or "it has no complete replica")
