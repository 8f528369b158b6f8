"""Diagnostic checks of failover: contact with the quorum, the state of replicas, and failovers that are stuck."""

import time
from collections import defaultdict
from collections.abc import Iterable, Iterator

from lxdnode.drivers.config import format_size
from lxdnode.drivers.suggestions import shell_command
from lxdnode.node.diagnostics import incidents, stack_findings
from lxdnode.node.diagnostics.finding_types import FindingType
from lxdnode.node.diagnostics.findings import Context, Finding, Skip
from lxdnode.node.failover import copies, freshness, full_pools, replica_db, status
from lxdnode.node.failover.leftovers import Located
from lxdnode.node.failover.manager import Failover
from lxdnode.node.instances import failover_policy, groups
from lxdnode.node.machinery.timeutil import in_message
from lxdnode.node.members import db as member_db
from lxdnode.node.projects.keys import REPLICA_SIZE_RATIO
from lxdnode.node.records.failover import FAILING_OVER, FAILOVERS, LEASES, suffix_of
from lxdnode.node.records.instance_keys import FAILOVER_STANDBY, LEFT_FULL_POOL
from lxdnode.node.records.instances import INSTANCES, Expanded, Instance, expand
from lxdnode.node.records.lifecycle_events import url
from lxdnode.node.records.projects import explicit_project, qualify
from lxdnode.node.storage import pool_contents

_REMEDY = (
    'Correct the problem that the message names. "lxd-node failover list" shows the state of all protected instances'
)


async def check_failover(context: Context) -> list[Finding]:
    """Check that this member's instances with `cluster.failover=true` would fail over, and that failovers finish."""
    failover = context.require_daemon().failover
    if context.require_daemon().node.members.has_lost_quorum():
        # The check of the members names the instances. What is found here would be notified when it is no longer true.
        raise Skip("the check requires a quorum")
    findings = stack_findings.merge([*_instances(context, failover), *_recent_failovers(context)])
    findings += _diverged_data(context)
    own = status.requested(context.view, context.member)
    findings += [_left_full_pool(instance) for instance in own if LEFT_FULL_POOL in instance.status.volatile]
    if failover.lease.error:
        message = f"This member's protected instances are at risk: {failover.lease.error}"
        findings.append(Finding(FindingType.LEASE_PROBLEM, "high", message, _REMEDY))
    return findings


def _instances(context: Context, failover: Failover) -> Iterator[tuple[Instance, Finding]]:
    view = context.view
    own = {instance.id for instance in status.requested(view, context.member)}
    stranded = {id for _member, lease in view.all(LEASES) for id in lease.problems}
    failing = failover.failing()
    report = freshness.report_of(context.require_daemon().node.members, context.member)
    lease = view.get(LEASES, str(context.member))
    # This daemon is running, so an instance waits for it only in the first and last moments of its process.
    passing = {*(lease.awaited if lease else ()), *filter(failover.is_settling, own)} - stranded - failing
    for id in sorted(id for id in {*own, *stranded, *failing} - passing if view.get(INSTANCES, id)):
        instance = expand(view, id)
        current, errors = status.status_of(view, instance, context.require_daemon().node.members), failover.errors(id)
        if current.unencrypted_pool and id in own:
            yield instance.record, _unencrypted_replica(instance, current)
        if id in own and current.full_pool and current.status in ("Degraded", "Unprotected"):
            yield instance.record, _lack_of_space(context, instance, current, current.full_pool)
            continue
        problem = report.problem_of(other.id for other in groups.of(view, instance))
        if id in own and current.status == "Unprotected" and problem and problem.cause == "too large":
            yield instance.record, _too_large(instance, current)
            continue
        if current.message == status.NO_REPLICA and id not in stranded and failover.awaits_replica(id):
            continue  # Its first replication is running, and the user has nothing to fix.
        if current.status == "Degraded" and id in own:
            kind = FindingType.REPLICA_OUT_OF_DATE
        elif current.status == "Unprotected" and id in own | stranded:
            kind = FindingType.CANNOT_FAIL_OVER
        elif id in failing:
            kind = FindingType.FAILOVER_ERROR
        else:
            continue
        finding = Finding(
            kind,
            "moderate" if id in own and current.status in ("Protected", "Degraded") else "high",
            f'Instance "{instance.qualified_name}": ' + "; ".join(filter(None, (current.message, *errors))),
            _choice_remedy(current) or _REMEDY,
            instance.qualified_name,
            url("instances", instance.name, project=instance.project),
            cluster_wide=id not in own and not errors,
            is_outage=id in stranded and failover_policy.should_run(instance),
            cause=current.standby if instance.record.member == context.member else current.location,
        )
        yield instance.record, finding


def _lack_of_space(
    context: Context, instance: Expanded, current: status.FailoverStatus, pool: status.FullPool
) -> Finding:
    members = context.require_daemon().node.members
    member = member_db.get_by_name(context.view, pool.location).number
    remedy = f'Free space in pool "{pool.name}" on {pool.location}, or enlarge that pool'
    if (space := members.pool_space(member).get(pool.name)) and pool.location != current.location:
        remedy += (
            f". The pool has {format_size(space.free)} free, and replicas always leave {format_size(space.reserve)} "
            "unused"
        )
    if pool.location == current.location:
        target = _member_with_room(context, instance, current.standby)
        move = shell_command("lxd-node move", instance.name, target=target, project=explicit_project(instance.project))
        remedy += f', or move the instance with "{move}"' if target else ""
    else:
        remedy += ". The instance gets another standby automatically as soon as any member has room"
    contents = pool_contents.describe(members, member, pool.name)
    return Finding(
        FindingType.PROTECTED_INSTANCE_LACKS_SPACE,
        "high",
        ". ".join(filter(None, (f'Instance "{instance.qualified_name}": {current.message}', contents))),
        remedy,
        instance.qualified_name,
        url("instances", instance.name, project=instance.project),
    )


def _too_large(instance: Expanded, current: status.FailoverStatus) -> Finding:
    command = shell_command("lxd-node project set", instance.project, f"{REPLICA_SIZE_RATIO}=RATIO")
    return Finding(
        FindingType.CANNOT_FAIL_OVER,
        "high",
        f'Instance "{instance.qualified_name}": {current.message}',
        f"Delete such files from the instance, or allow larger replicas with: {command}",
        instance.qualified_name,
        url("instances", instance.name, project=instance.project),
    )


def _member_with_room(context: Context, instance: Expanded, standby: str) -> str:
    """Return the name of an online member to which an instance could move, preferably its standby, or ""."""
    view = context.view
    members = context.require_daemon().node.members
    group = groups.of(view, instance)
    obstacles = replica_db.standby_obstacles(view, instance, members)
    names = [
        member.name
        for member in members.online()
        if obstacles.get(member.number) == "" and not full_pools.pool_without_room(group, members, member.number)
    ]
    return standby if standby in names else min(names, default="")


def _left_full_pool(instance: Expanded) -> Finding:
    pool = instance.status.volatile[LEFT_FULL_POOL]
    command = shell_command(
        "lxd-node config unset", instance.name, LEFT_FULL_POOL, project=explicit_project(instance.project)
    )
    return Finding(
        FindingType.LEFT_FULL_POOL,
        "moderate",
        f'Instance "{instance.qualified_name}" moved to another member, because pool "{pool}" was full on its '
        "previous member. If its pool fills up again, the instance will not move a second time until you allow that",
        f"Find out what has filled the pool. Then, to allow another automatic move, run: {command}",
        instance.qualified_name,
        url("instances", instance.name, project=instance.project),
    )


def _unencrypted_replica(instance: Expanded, current: status.FailoverStatus) -> Finding:
    return Finding(
        FindingType.REPLICA_NOT_ENCRYPTED,
        "moderate",
        f'The replica of instance "{instance.qualified_name}" is stored in plain text on {current.standby}, although '
        f'pool "{current.unencrypted_pool}" is encrypted on {current.location}',
        f"Encrypt the pool on {current.standby} too, or name an encrypted member in {FAILOVER_STANDBY}",
        instance.qualified_name,
        url("instances", instance.name, project=instance.project),
    )


def _choice_remedy(current: status.FailoverStatus) -> str:
    if not current.copies:
        return ""
    force = copies.command("force", current.project, current.name)
    return f"Start {current.location} again, which loses nothing, or choose one of the older copies with {force}"


def _diverged_data(context: Context) -> Iterator[Finding]:
    view = context.view
    for entry in copies.listed(view):
        instances = [view.get(INSTANCES, part.record.container) for part in entry.parts]
        if not entry.is_kept and any(instance and instance.operation == FAILING_OVER for instance in instances):
            continue  # The new member may still fetch it.
        copy = copies.describe(view, entry, context.require_daemon().node.members)
        inspect = copies.command("diverged open", copy.project, copy.name)
        discard = copies.command("diverged discard", copy.project, copy.name)
        # The text does not follow the member's state, so that its return changes no warning.
        owner = _owner_of(copy)
        place = f'on {copy.location} as "{copy.name}"'
        message = f"{owner} lacks {copies.period(copy.since, copy.until)}, which a failover has left {place}"
        remedy = (
            f"While {copy.location} is online, {inspect} lets you read those files, and starts nothing. "
            f"If you are sure that you need none of the files, run {discard}"
        )
        # Without its instance, it may be the only copy.
        is_spare = all(part.record.transfer != "partial" for part in entry.parts) and all(instances)
        if is_spare:
            message = f"{owner} has failed over with all of its data. A spare copy of the data is {place}"
            remedy = (
                f"The copy was kept because the new member was offline. Once the instance runs again, run {discard}"
            )
        yield Finding(
            FindingType.DIVERGED_DATA,
            "low" if is_spare else "moderate",
            message,
            remedy,
            qualify(copy.project, copy.name),
            url("diverged-data", copy.name, project=copy.project),
            cluster_wide=True,
            cause=copy.location,
        )


def _owner_of(copy: copies.DataCopy) -> str:
    """Name the instance, stack or group whose data has diverged, for the beginning of a sentence."""
    names = ", ".join(f'"{qualify(copy.project, name)}"' for name in copy.instances)
    if len(copy.instances) == 1:
        return f"Instance {names}"
    return f'Stack "{qualify(copy.project, copy.stack)}"' if copy.stack else f"The group of {names}"


def unrecorded_diverged_data(orphans: Iterable[Located]) -> list[Finding]:
    """Return a finding for each failover whose diverged data is among the orphaned volumes.

    Diverged data loses its record in a recovery or a restore of the database.
    """
    groups = defaultdict[str, list[str]](list)
    for pool, volume in orphans:
        if suffix := suffix_of(volume.name):
            groups[suffix] += [] if volume.kind.is_snapshot else [f"{pool}/{volume.path}"]
    return [
        Finding(
            FindingType.DIVERGED_DATA,
            "moderate",
            f"This member has volumes named *{suffix}. A failover left them at the time in their names (UTC), and "
            "they may hold the only copy of the last writes before that failover",
            "To read their files, turn the volumes into a stopped instance with: "
            + shell_command("lxd-node adopt", *names, flags="" if names else "--dry-run"),
            suffix,
        )
        for suffix, names in groups.items()
    ]


def _recent_failovers(context: Context) -> Iterator[tuple[Instance, Finding]]:
    for instance in status.requested(context.view, context.member):
        last = status.status_of(context.view, instance, context.require_daemon().node.members).last_failover
        past = context.view.get(FAILOVERS, instance.id)
        if last is None or past is None or time.time() - past.at > incidents.RECENT:
            continue
        loss = "No data was lost"
        remedy = "This warning ends after a day"
        if last.lost_since:
            loss = f"Any writes after {in_message(last.lost_since)} are missing"
            remedy = f"{copies.command('diverged list', instance.project)} shows where any missing writes are kept"
        finding = Finding(
            FindingType.FAILED_OVER,
            "moderate" if last.lost_since else "low",
            f'Instance "{instance.qualified_name}" failed over from {last.source} at {in_message(last.at)}, because '
            f"{last.reason}. {loss}",
            remedy,
            f"{instance.qualified_name}: {last.count}",
            url("instances", instance.name, project=instance.project),
            is_event=True,
            cause=last.source if past.failed_at else "",
        )
        yield instance.record, finding
