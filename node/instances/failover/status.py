"""Describe how well a container is protected, for the API, the metrics and the health checks."""

import re
import time
from collections.abc import Iterator
from datetime import datetime

import msgspec

from lxdnode.node.instances.failover import db, policy
from lxdnode.node.instances.failover.records import FAILING_OVER, LEASES, SCHEMA_VERSION, replicas_of
from lxdnode.node.instances.records import CONTAINERS, Expanded, expand
from lxdnode.node.members.db import name_of
from lxdnode.node.members.members import Members
from lxdnode.node.profiles.instance_keys import DEFAULT_FAILOVER_INTERVAL, FAILOVER_INTERVAL
from lxdnode.node.settings.keys import HEALING_THRESHOLD
from lxdnode.node.store.tables import View
from lxdnode.node.timeutil import to_datetime

_LATE_FACTOR, _LATE_MARGIN = 2, 30
"""A replica is late once it is older than this many intervals plus this many seconds."""


class FailoverStatus(msgspec.Struct):
    """The protection of a container that has `cluster.failover=true`.

    Attributes:
        status: `Protected`, `Degraded` if its replica is late, `Unprotected` or `Failing over`.
        message: Why it is not `Protected`.
        standby: The member that has or receives the replica. It is "" on shared storage.
        replica_taken_at: When the state in the newest complete replica was current, or null.
        replica_age: Seconds since then: the writes that a failover would lose now.
    """

    name: str
    project: str
    location: str
    status: str = "Protected"
    message: str = ""
    standby: str = ""
    replica_taken_at: datetime | None = None
    replica_age: int | None = None


def interval(instance: Expanded) -> int:
    """Return the seconds between a container's replications."""
    value = instance.config.get(FAILOVER_INTERVAL, "")  # Anything, if it was imported before the key existed.
    return int(value) if re.fullmatch("[0-9]{1,9}", value) else DEFAULT_FAILOVER_INTERVAL


def requested(view: View, member: int | None = None) -> Iterator[Expanded]:
    """Yield the containers that ask for failover, optionally only those of one member."""
    for id, container in view.all(CONTAINERS):
        if member in (None, container.member) and container.phase != "pending" and policy.is_requested(view, container):
            yield expand(view, id)


def status_of(view: View, instance: Expanded, members: Members) -> FailoverStatus:
    """Return the protection of a container that asks for failover."""
    owner = instance.container.member
    status = FailoverStatus(instance.name, instance.project, name_of(view, owner))
    replicas = [(member, replica) for member, replica in replicas_of(view, instance.id) if member != owner]
    complete = [pair for pair in replicas if pair[1].copies and not db.missing_volume(view, instance, pair[1])]
    for member, replica in complete[:1]:
        status.replica_taken_at = to_datetime(replica.taken_at)
        status.replica_age = max(round(time.time() - replica.taken_at), 0)
        status.standby = name_of(view, member)
    if replicas and not complete:
        status.standby = name_of(view, replicas[0][0])
    lease = view.get(LEASES, str(owner))
    if instance.container.operation == FAILING_OVER:
        status.status, status.message = "Failing over", "its new member is preparing the volumes"
    elif lease and instance.id in lease.targets:
        status.status, status.message = "Failing over", f"{name_of(view, lease.targets[instance.id])} is taking over"
    elif reason := _why_unprotected(view, instance, [member for member, _replica in complete], members):
        status.status, status.message = "Unprotected", reason
    elif (status.replica_age or 0) > _LATE_FACTOR * interval(instance) + _LATE_MARGIN:
        status.status, status.message = "Degraded", f"its replica is {status.replica_age} seconds old"
    return status


def _why_unprotected(view: View, instance: Expanded, standbys: list[int], members: Members) -> str:
    """Return why a container would not fail over, given the IDs of the members that have a complete replica."""
    lease = view.get(LEASES, str(instance.container.member))
    if lease and instance.id in lease.problems:
        return f"its member has failed, but {lease.problems[instance.id]}"
    if reason := policy.obstacle(view, instance) or policy.cluster_obstacle(view, instance):
        return reason
    if reason := policy.volume_obstacle(view, instance):
        return reason
    if view.state.level < SCHEMA_VERSION:
        return "some members run an older version"
    if not policy.threshold(view):
        return f"{HEALING_THRESHOLD} is not set"
    if policy.needs_replica(view, instance):
        if not standbys:
            return "it has no complete replica yet"
        obstacles = db.standby_obstacles(view, instance)
        obstacles |= dict.fromkeys(set(standbys) - {member.number for member in members.online()}, "is offline")
        if all(obstacles.get(member) for member in standbys):
            return f"its standby {name_of(view, standbys[0])} {obstacles[standbys[0]]}"
    return "" if lease and instance.id in lease.containers else "its member has no lease for it yet"
