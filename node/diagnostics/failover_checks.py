"""Diagnostic checks of failover: the lease, the replicas, and work that keeps failing."""

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta

from lxdnode.node.diagnostics.findings import Context, Finding
from lxdnode.node.failover import status
from lxdnode.node.failover.manager import Failover
from lxdnode.node.failover.records import LEASES
from lxdnode.node.instances.records import INSTANCES, expand
from lxdnode.node.store.lifecycle_events import url

_REMEDY = 'Fix that cause. "lxd-node failover list" shows the state of all protected instances'
_RECENT = timedelta(days=1)


async def check_failover(context: Context) -> list[Finding]:
    """Check that this member's instances with `cluster.failover=true` would fail over, and that failovers finish."""
    failover = context.require_daemon().failover
    findings = [*_instances(context, failover), *_recent_failovers(context)]
    if failover.lease.error:
        message = f"This member's protected instances are at risk: {failover.lease.error}"
        findings.append(Finding("Lease or watchdog problem", "high", message, _REMEDY))
    return findings


def _instances(context: Context, failover: Failover) -> Iterator[Finding]:
    view = context.view
    own = {instance.id for instance in status.requested(view, context.member)}
    stranded = {id for _member, lease in view.all(LEASES) for id in lease.problems}
    failing = failover.failing()
    lease = view.get(LEASES, str(context.member))
    # This daemon is running, so an instance waits for it only in the first and last moments of its process.
    passing = {*(lease.awaited if lease else ()), *filter(failover.is_settling, own)} - stranded - failing
    for id in sorted(id for id in {*own, *stranded, *failing} - passing if view.get(INSTANCES, id)):
        instance = expand(view, id)
        current, errors = status.status_of(view, instance, context.require_daemon().node.members), failover.errors(id)
        if current.status == "Degraded" and id in own:
            kind = "Replica is out of date"
        elif current.status == "Unprotected" and id in own | stranded:
            kind = "Instance cannot fail over"
        elif id in failing:
            kind = "Failover error"
        else:
            continue
        yield Finding(
            kind,
            "moderate" if id in own and current.status in ("Protected", "Degraded") else "high",
            f'Instance "{instance.qualified_name}": ' + "; ".join(filter(None, (current.message, *errors))),
            _REMEDY,
            instance.qualified_name,
            url("instances", instance.name, project=instance.project),
            cluster_wide=id not in own and not errors,
        )


def _recent_failovers(context: Context) -> Iterator[Finding]:
    for instance in status.requested(context.view, context.member):
        last = status.status_of(context.view, instance, context.require_daemon().node.members).last_failover
        if last is None or datetime.now(UTC) - last.at > _RECENT:
            continue
        loss = "No data was lost"
        remedy = "This warning ends after a day"
        if last.lost_since:
            loss = f"Any writes after {last.lost_since:%F %T} UTC are missing"
            remedy = (
                f'If there were some, "lxd-node adopt --dry-run" lists the diverged data once {last.source} is back'
            )
        yield Finding(
            "Instance has failed over",
            "moderate" if last.lost_since else "low",
            f'Instance "{instance.qualified_name}" failed over from {last.source} at {last.at:%F %T} UTC, because '
            f"{last.reason}. {loss}",
            remedy,
            f"{instance.qualified_name}: {last.count}",
            url("instances", instance.name, project=instance.project),
            is_event=True,
        )
