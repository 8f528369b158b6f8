"""On the leader, detect members that have stopped responding, and fail over their instances.

Instances whose storage pool has failed are failed over too.
"""

import math
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial

import msgspec
import structlog
import trio

from lxdnode.node.errors import Invalid, NodeError
from lxdnode.node.failover import copies, db, freshness, full_pools, handover
from lxdnode.node.failover.targets import choose_target, why_left_behind
from lxdnode.node.instances import failover_policy, groups
from lxdnode.node.instances.fencing import lease_db
from lxdnode.node.instances.fencing.lease import SILENT_AFTER
from lxdnode.node.members.db import name_of
from lxdnode.node.members.peers import OFFLINE_AFTER
from lxdnode.node.moves import db as move_db
from lxdnode.node.records import lifecycle_events
from lxdnode.node.records.external_addresses import has_leased_addresses
from lxdnode.node.records.failover import (
    FAILING_OVER,
    HANDOVERS,
    LEASES,
    Handover,
    Lease,
    pending_handover,
)
from lxdnode.node.records.instances import INSTANCES, Expanded, expand
from lxdnode.node.settings.keys import HEALING_BOOT_GRACE
from lxdnode.node.state import Node
from lxdnode.node.store.tables import Tx, View
from lxdnode.raft.node import RaftNode

logger = structlog.get_logger(__name__)
_POLL_INTERVAL = 0.5
"""Seconds between checks while any member has a lease. Missing heartbeats cause no event."""
_OUTAGE = 10.0
"""Seconds without quorum after which its return counts as a cold start. An election is much shorter."""
_HANDOVER_RETRY = 30.0
"""Seconds between attempts to take an instance from a failed or full pool."""


class ColdStart:
    """Tracks the members that have not been seen since the cluster came up. They may merely be slow to boot.

    Every member does so, in case it becomes the leader. Times are in seconds of a monotonic clock.
    """

    def __init__(self) -> None:
        self._lost_at: float | None = -math.inf
        self._up_at = 0.0
        self._seen: set[int] = set()

    def observe(self, now: float, has_quorum: bool, ages: Mapping[int, float]) -> None:
        """Note which members have been seen since the cluster came up.

        `ages` has the seconds since each member's last heartbeat.
        """
        if not has_quorum:
            self._lost_at = now if self._lost_at is None else self._lost_at
            return
        if self._lost_at is not None and now - self._lost_at > _OUTAGE:
            self._up_at = now
            self._seen = set()
        self._lost_at = None
        self._seen |= {member for member, age in ages.items() if age < now - self._up_at}

    def is_awaited(self, member: int, now: float, grace: float) -> bool:
        """Return whether a member may still be booting after the whole cluster was down.

        That is so if the cluster came up less than `grace` seconds ago, and the member has not been seen since.
        """
        return member not in self._seen and now - self._up_at < grace


async def run(node: Node, raft: RaftNode) -> None:
    """Watch for members that stop responding, and start the failover of their instances, until cancelled."""
    timer = lease_db.ExpiryTimer()
    cold_start = ColdStart()
    attempts: dict[str, float] = {}
    async with raft.watch(LEASES.name) as changes:
        while True:
            view = node.store.view()
            due = timer.due(view, trio.current_time())
            # A late member is back only once it has a lease again, which is a moment after its first heartbeat.
            lapsed = {int(member) for member, lease in view.all(LEASES) if lease.state != "active"}
            ages = {member: age for member, age in raft.liveness().items() if member not in lapsed}
            cold_start.observe(trio.current_time(), raft.status().has_quorum, ages)
            try:
                if raft.is_leader:
                    await _step(node, view, due, cold_start)
                    await _abort_stranded_handovers(node)
                    await _leave_unusable_pools(node, attempts)
            except NodeError as error:  # Leadership or quorum was lost. The next leader continues.
                logger.info("failed to update a lease", error=str(error))
            except Exception as error:  # Restarting the task would restart the expiry timers.
                logger.error("failed to update a lease", exc_info=error)
            with trio.move_on_after(_POLL_INTERVAL if view.raw_records(LEASES.name, "") else math.inf):
                await anext(changes)


async def _step(node: Node, view: View, due: list[tuple[int, str]], cold_start: ColdStart) -> None:
    async def commit(func: Callable[[Tx], None], action: str, member: int) -> None:
        await node.store.transact(func, requestor="leader", request=f"{action} {name_of(view, member)}")

    for member, token in due:
        logger.warning("member has stopped responding: failing over its instances", member=name_of(view, member))
        await commit(partial(_expire, member=member, token=token), "declare the failure of", member)
    ages, without_lease = node.log.liveness(), node.members.without_lease()
    for key, lease in node.store.view().all(LEASES):
        member = int(key)
        is_silent = ages.get(member, 0.0) > SILENT_AFTER or member in without_lease
        if lease.state == "active" and is_silent and (lease.containers or has_leased_addresses(view, member)):
            await commit(partial(lease_db.revoke, member=member, token=lease.token), "prepare the failover of", member)
        elif lease.state == "expired" and (planned := _plan(node, member, lease, cold_start)) != lease:
            await commit(partial(_assign, member=member, planned=planned), "plan the failover of", member)


def _expire(tx: Tx, member: int, token: str) -> None:
    if lease_db.expire(tx, member, token) and (lease := tx.get(LEASES, str(member))):
        tx.put(LEASES, str(member), msgspec.structs.replace(lease, expired_at=time.time()))
        tx.event("cluster-member-fenced", lifecycle_events.url("cluster", "members", name_of(tx.peek, member)))


def _assign(tx: Tx, member: int, planned: Lease) -> None:
    lease = tx.get(LEASES, str(member))
    if lease is None or lease.token != planned.token:
        return
    tx.put(LEASES, str(member), planned)
    for id in planned.targets:
        instance = tx.get(INSTANCES, id)
        if instance and instance.phase == "moving" and instance.operation != FAILING_OVER:
            move_db.roll_back(tx, id, member)  # The target of that move then deletes what it has received.


def _plan(node: Node, member: int, lease: Lease, cold_start: ColdStart) -> Lease:
    """Return an expired lease with a target or a problem for each instance that is still on its member."""
    view, reachable = node.store.view(), node.members.reachable()
    targets, problems = dict(lease.targets), dict[str, str]()
    for id in lease.containers:
        record = view.get(INSTANCES, id)
        if record is None or record.member != member:
            continue
        instance = expand(view, id)
        group = groups.of(view, instance)
        if targets.get(id) in reachable and all(targets.get(grouped.id) == targets[id] for grouped in group):
            continue
        targets.pop(id, None)
        if failover_policy.is_protected(view, id):
            try:
                target = choose_target(node, instance, targets)
            except NodeError as error:
                problems[id] = f"{error}{copies.advice(view, instance)}"
                continue
            if unfenced := groups.names(peer for peer in group if peer.id not in lease.containers):
                problems[id] = (
                    f"{unfenced}, which must fail over with it, may still be running on the failed member. Start that "
                    "member"
                )
            elif reason := _reason_to_wait(node, instance, lease, cold_start):
                force = copies.command("force", instance.project, instance.name)
                problems[id] = f"{reason}. Start that member, or run {force}"
            else:
                targets[id] = target
    return msgspec.structs.replace(lease, targets=targets, problems=problems)


def _reason_to_wait(node: Node, instance: Expanded, lease: Lease, cold_start: ColdStart) -> str:
    """Return why a fenced instance waits for its member although it could fail over, or ""."""
    view = node.store.view()
    member = instance.record.member
    reason = why_left_behind(view, instance)
    if reason:
        return reason
    if not failover_policy.needs_replica(view, instance):
        return ""
    if any(grouped.id in lease.awaited for grouped in groups.of(view, instance)):
        return "the daemon on its member was stopped on purpose, and the replica lacks the latest writes"
    if cold_start.is_awaited(member, trio.current_time(), node.settings.number(HEALING_BOOT_GRACE)):
        return f"its member may still be booting, and {HEALING_BOOT_GRACE} has not passed"
    return ""


async def _abort_stranded_handovers(node: Node) -> None:
    """Abort the handovers that their targets cannot finish, so that the instances can start again."""
    view = node.store.view()
    for id, pending in [(id, record) for id, record in view.all(HANDOVERS) if not record.error]:
        if not pending_handover(node.store.view(), id):
            continue  # It was aborted with another instance of its group.
        if node.log.liveness().get(pending.target, math.inf) > OFFLINE_AFTER:
            await handover.abort(node, pending, f"{name_of(view, pending.target)} is offline")
        elif pending.target in node.log.stuck_members():
            await handover.abort(node, pending, f"{name_of(view, pending.target)} cannot write to its disk")
        elif reason := db.handover_obstacle(view, id, pending.source):
            await handover.abort(node, pending, reason)
        elif pending.copy and _is_back(node, pending.source):
            await handover.abort(node, pending, f"{name_of(view, pending.source)} is back, and has newer data")


def _is_back(node: Node, member: int) -> bool:
    lease = node.store.view().get(LEASES, str(member))
    return lease is not None and lease.state == "active" and member in node.members.reachable()


async def _leave_unusable_pools(node: Node, attempts: dict[str, float]) -> None:
    """Request the handover of each protected instance whose pool has failed, or that cannot serve on its full pool.

    Args:
        attempts: The time of each recent request, by instance ID. It is updated.
    """
    now = trio.current_time()
    for id in [id for id, at in attempts.items() if now - at > _HANDOVER_RETRY]:
        del attempts[id]
    for key, lease in node.store.view().all(LEASES):
        member = int(key)
        has_full_pool = any(space.is_full for space in node.members.pool_space(member).values())
        is_affected = lease.state == "active" and (has_full_pool or node.members.failed_pools(member))
        if is_affected:
            for id in lease.containers:
                view = node.store.view()
                if id in attempts or pending_handover(view, id) or db.handover_obstacle(view, id, member):
                    continue
                with suppress(Invalid):  # The instance's status says why no member can take it.
                    if planned := _plan_departure(node, expand(view, id)):
                        attempts[id] = now
                        await handover.request(node, id, planned, "leader")


def _plan_departure(node: Node, instance: Expanded) -> Handover | None:
    """Return the handover that the state of an instance's pools calls for, or None. Raises Invalid."""
    view = node.store.view()
    if pool := failover_policy.failed_pool(instance, node.members, instance.record.member):
        return handover.plan(node, instance.id, f'its storage pool "{pool}" had failed', accepts_loss=True)
    pool = full_pools.full_pool(instance, node.members)
    if not (pool and full_pools.situation_of(view, instance).calls_for_handover):
        return None
    planned = handover.plan(node, instance.id, f'its storage pool "{pool}" was full', accepts_loss=False)
    group = groups.of(view, instance)
    problem = freshness.report_of(node.members, instance.record.member).problem_of(other.id for other in group)
    is_refused = problem is not None and problem.cause != "error"
    if is_refused or full_pools.pool_without_room(group, node.members, planned.target):
        return None
    return msgspec.structs.replace(planned, full_pool=pool)
