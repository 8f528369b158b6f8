"""Describe how well an instance is protected, for the API, the metrics and the diagnostic checks."""

import time
from collections.abc import Iterable, Iterator
from datetime import datetime

import msgspec

from lxdnode.drivers.config import is_false
from lxdnode.node.failover import db, freshness, full_pools, replica_db
from lxdnode.node.failover.copies import DataCopy, diverged_data_of, startable
from lxdnode.node.failover.replica_db import GroupReplica
from lxdnode.node.instances import endpoints, failover_policy, failures, groups
from lxdnode.node.instances.endpoints import Endpoint
from lxdnode.node.machinery.timeutil import to_datetime
from lxdnode.node.members.db import name_of
from lxdnode.node.members.members import Members
from lxdnode.node.records import stacks
from lxdnode.node.records.failover import (
    FAILING_OVER,
    FAILOVERS,
    HANDOVERS,
    LEASES,
    pending_handover,
)
from lxdnode.node.records.healthcheck_keys import check_of
from lxdnode.node.records.instance_keys import DEFAULT_FAILOVER_INTERVAL, FAILOVER_INTERVAL
from lxdnode.node.records.instances import HEALTH, INSTANCES, STOPPED, UNHEALTHY, Expanded, expand
from lxdnode.node.records.members import settings_of
from lxdnode.node.settings.keys import HEALING_THRESHOLD
from lxdnode.node.store.tables import View

NO_REPLICA = "it has no complete replica yet"
_NOT_STARTED = "it should run, but has not started yet"


class LastFailover(msgspec.Struct):
    """An instance's latest failover.

    Attributes:
        source: The member that it left.
        count: Number of failovers that it has had.
        lost_since: When the replica from which it was started was last known to be current, or null if it got all of
            its data. Any later writes on the old member are missing.
    """

    at: datetime
    source: str
    reason: str
    count: int
    lost_since: datetime | None


class FullPool(msgspec.Struct):
    """A storage pool that lacks space on the cluster member `location`."""

    name: str
    location: str


class FailoverStatus(msgspec.Struct):
    """The protection of an instance that has `cluster.failover=true`.

    Attributes:
        status: `Protected`, `Degraded`, `Unprotected` or `Failing over`. It is `Degraded` if its replica is late, its
            transfers fail or a pool is full. One that would fail over, but does not serve where it is, is `Down`,
            `Restarting` or `Unhealthy`.
        message: Why it is not `Protected`, or that slow transfers lengthen its interval.
        stack: The stack that it belongs to, or "".
        endpoints: Where clients outside of the cluster reach it.
        group: The other instances that fail over with it: its stack, and those that share local volumes.
        standby: The member that has or receives the replica. It is "" on shared storage.
        unencrypted_pool: A pool that is encrypted on the instance's member, but not on the standby, or "".
        full_pool: The pool that is full on its member, or else has no room on its standby, or null.
        replica_taken_at: When the newest complete replica was last known to have all writes, or null. It advances
            without a transfer while the instance does not change.
        replica_age: Seconds since then: the writes that a failover would lose now.
        replica_interval: Seconds between replications. It exceeds the configured value while they take longer.
        replica_late: The replica is much older than that interval allows.
        last_failover: Null if it has never failed over.
        bound_addresses: A phrase for each address that would not follow it to another member. It is null
            outside the administrators' list, because it names the forwards of shared networks.
        diverged: The data that its failovers have left behind, oldest first.
        copies: While it is down for lack of a replica, what a forced failover can start instead, newest first.
    """

    name: str
    project: str
    location: str
    status: str = "Protected"
    message: str = ""
    stack: str = ""
    endpoints: list[Endpoint] = []
    group: list[str] = []
    standby: str = ""
    unencrypted_pool: str = ""
    full_pool: FullPool | None = None
    replica_taken_at: datetime | None = None
    replica_age: int | None = None
    replica_interval: int | None = None
    replica_late: bool = False
    last_failover: LastFailover | None = None
    bound_addresses: list[str] | None = None
    diverged: list[DataCopy] = []
    copies: list[DataCopy] = []


def interval(group: Iterable[Expanded]) -> int:
    """Return the replication interval of a group of instances in seconds: the shortest that any of them has."""
    return min(int(instance.config.get(FAILOVER_INTERVAL) or DEFAULT_FAILOVER_INTERVAL) for instance in group)


def requested(view: View, member: int | None = None) -> Iterator[Expanded]:
    """Yield the instances that ask for failover, optionally only those of one member."""
    for id, instance in view.all(INSTANCES):
        if (
            member in (None, instance.member)
            and instance.phase != "pending"
            and failover_policy.is_requested(view, instance)
        ):
            yield expand(view, id)


def status_of(view: View, instance: Expanded, members: Members) -> FailoverStatus:
    """Return the failover status, such as `Protected` or `Degraded`, of an instance with `cluster.failover=true`."""
    owner = instance.record.member
    status = FailoverStatus(
        instance.name, instance.project, name_of(view, owner), stack=stacks.name_of(instance.record)
    )
    status.endpoints = endpoints.of_instance(view, instance)
    group = groups.of(view, instance)
    status.group = sorted(other.name for other in group if other is not instance)
    complete = [found for found in replica_db.group_replicas(view, group) if found.is_usable]
    if standby := complete[0].member if complete else _future_standby(view, group):
        status.standby = name_of(view, standby)
        status.unencrypted_pool = failover_policy.unencrypted_pool(view, group, standby)
    report = freshness.report_of(members, owner)
    for found in complete[:1]:
        _describe_replica(status, group, found, report)
    if past := view.get(FAILOVERS, instance.id):
        lost_since = to_datetime(past.lost_since) if past.lost_since else None
        source = name_of(view, past.source)
        status.last_failover = LastFailover(to_datetime(past.at), source, past.reason, past.count, lost_since)
    status.diverged = diverged_data_of(view, instance.id, members)
    status.copies = startable(view, instance, members)
    failure = _failure(view, instance, members)
    problem = report.problem_of(other.id for other in group)
    status.full_pool = _full_pool(view, instance, members, standby, problem)
    hindrance = _hindrance(status, problem)
    if progress := _progress(view, instance):
        status.status = "Failing over"
        status.message = progress
    elif reason := _why_unprotected(view, instance, complete, members):
        status.status = "Unprotected"
        if hindrance and (reason == NO_REPLICA or status.full_pool):
            reason += f", because {hindrance}" if reason == NO_REPLICA else f", and {hindrance}"
        status.message = f"{failure}, but {reason}" if failure else reason
    elif failure:
        status.status = "Failing over"
        status.message = failure
    elif status.replica_late or hindrance:
        status.status = "Unprotected" if problem and problem.cause == "too large" else "Degraded"
        age = f"its replica is {status.replica_age} seconds old" if status.replica_late else ""
        status.message = ", and ".join(filter(None, (age, hindrance or status.message)))
    _add_service_problem(status, *_service_problem(view, instance))
    return status


def _full_pool(
    view: View, instance: Expanded, members: Members, standby: int | None, problem: freshness.Problem | None
) -> FullPool | None:
    if pool := full_pools.full_pool(instance, members):
        return FullPool(pool, name_of(view, instance.record.member))
    if problem and problem.cause == "no room":
        return FullPool(problem.detail, name_of(view, problem.member))
    if standby and (pool := full_pools.pool_without_room(groups.of(view, instance), members, standby)):
        return FullPool(pool, name_of(view, standby))
    return None


def _hindrance(status: FailoverStatus, problem: freshness.Problem | None) -> str:
    """Describe the lack of space or the error that hinders an instance or its replication, or return ""."""
    full = status.full_pool
    if problem and problem.cause == "too large":
        return problem.detail
    if full and full.location == status.location:
        return f'its storage pool "{full.name}" on {full.location} is full'
    if full:
        return f'the storage pool "{full.name}" on {full.location} has no room for its replica'
    return "the replication to its standby keeps failing" if problem else ""


def _future_standby(view: View, group: list[Expanded]) -> int | None:
    """Return the member that receives the replicas of a group that has no usable ones, or else that has old ones."""

    def find() -> int | None:
        standbys = (replica_db.standby_of(view, id) for id in replica_db.replicated_ids(view, group))
        members = (*standbys, *(found.member for found in replica_db.group_replicas(view, group)))
        return next((member for member in members if member not in (None, group[0].record.member)), None)

    return groups.once(view, group, _future_standby, find)


def _describe_replica(
    status: FailoverStatus, group: list[Expanded], found: GroupReplica, report: freshness.Report
) -> None:
    now = time.time()
    current_at = report.current_at(found.replicas.values())
    configured = interval(group)
    duration = report.durations.get(group[0].id, 0)
    status.replica_taken_at = to_datetime(current_at)
    status.replica_age = max(round(now - current_at), 0)
    status.replica_interval = max(configured, duration)
    status.replica_late = freshness.is_late(status.replica_age, configured, duration, now - report.since)
    if duration > configured:
        status.message = f"slow transfers lengthen its replication interval from {configured} to {duration} seconds"


def _add_service_problem(status: FailoverStatus, name: str, message: str) -> None:
    """Add the result of `_service_problem` to a status. It hides no other problem, whose warning would then flap."""
    if name and status.status == "Protected":
        status.status = name
        status.message = message
    elif name and status.status != "Failing over" and message != _NOT_STARTED:
        status.message = f"{status.message}; {message}"


def _service_problem(view: View, instance: Expanded) -> tuple[str, str]:
    """Return `Down`, `Restarting` or `Unhealthy` and the reason, or two empty strings."""
    failure = failures.failure_of(view, instance)
    if failure and failure.is_restarting:
        return "Restarting", f"{failure.reason}, and is being restarted"
    if failure and failures.stays_down(failure, instance):
        return "Down", failure.reason
    is_due = failover_policy.should_run(instance) and not is_false(instance.config.get("boot.autostart"))
    if is_due and instance.status.state == STOPPED and not settings_of(view, instance.record.member).evacuated:
        return "Down", _NOT_STARTED
    health = view.get(HEALTH, instance.id)
    if health and health.status == UNHEALTHY and check_of(instance.config):
        return "Unhealthy", f"it fails its health check: {health.message}"
    return "", ""


def is_down(view: View, instance: Expanded, members: Members) -> bool:
    """Return whether a protected instance should be running, but is not.

    Its member or its pool may have failed, it may keep crashing, or it may not have started yet.
    """
    if _service_problem(view, instance)[0] in ("Down", "Restarting"):
        return True
    owner = instance.record.member
    is_lost = db.is_fenced(view, instance.id) or failover_policy.failed_pool(instance, members, owner)
    return failover_policy.should_run(instance) and bool(is_lost or db.unstarted_on(view, instance))


def _progress(view: View, instance: Expanded) -> str:
    """Describe the step of a failover that is in progress, or return ""."""
    lease = view.get(LEASES, str(instance.record.member))
    if instance.record.operation == FAILING_OVER and not db.is_fenced(view, instance.id):
        return "its new member is preparing the volumes"
    if lease and instance.id in lease.targets:
        return f"{name_of(view, lease.targets[instance.id])} is taking over"
    if handover := pending_handover(view, instance.id):
        return f"{name_of(view, handover.target)} takes over as soon as the instance has stopped on its old member"
    if db.unstarted_on(view, instance) and not db.is_fenced(view, instance.id):
        return "it has not started on its new member yet"
    return ""


def _failure(view: View, instance: Expanded, members: Members) -> str:
    """Describe the failure of an instance's member or pool, or return ""."""
    owner = instance.record.member
    lease = view.get(LEASES, str(owner))
    if lease and lease.state != "active":
        if lease.state == "expired":
            return "its member has lost contact with the cluster"
        return "its member has stopped reporting to the cluster"
    pool = failover_policy.failed_pool(instance, members, owner)
    return pool and f'its storage pool "{pool}" has failed'


def _why_unprotected(view: View, instance: Expanded, usable: list[GroupReplica], members: Members) -> str:
    """Return why an instance would not fail over, given the replicas to which it could fail over by itself."""
    lease = view.get(LEASES, str(instance.record.member))
    if lease and instance.id in lease.problems:
        return lease.problems[instance.id]
    if lease and instance.id in lease.awaited:
        return "the daemon on its member was stopped on purpose, so the instance waits for that daemon to start again"
    aborted = view.get(HANDOVERS, instance.id)
    if aborted and aborted.error and failover_policy.failed_pool(instance, members, instance.record.member):
        return f"its failover was aborted: {aborted.error}"
    if reason := failover_policy.obstacle(view, instance) or failover_policy.cluster_obstacle(view, instance):
        return reason
    if reason := failover_policy.group_obstacle(view, instance):
        return reason
    if not failover_policy.threshold(view):
        return f"{HEALING_THRESHOLD} is not set"
    if members.has_lost_quorum():  # The fence and a takeover leave no trace in this member's database.
        return "this member has no quorum, so the instance may have been stopped or have failed over"
    if failover_policy.needs_replica(view, instance):
        if not usable:
            return NO_REPLICA
        known = replica_db.standby_obstacles(view, instance, members)
        online = {member.number for member in members.online()}
        obstacles = [
            (known.get(found.member) or found.obstacle) if found.member in online else "is offline" for found in usable
        ]
        if all(obstacles):
            return f"its standby {name_of(view, usable[0].member)} {obstacles[0]}"
    is_listed = lease is not None and all(peer.id in lease.containers for peer in groups.of(view, instance))
    return "" if is_listed else "its member is still setting up failover for it"
