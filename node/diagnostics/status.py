"""The status of the whole cluster: the findings of all members in one list, and how much of the cluster is protected.

`lxd-node status` and the web UI show the status. It must be quick even when things are broken, so it lists the members
and checks that have not answered instead of waiting for them.
"""

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Literal

import msgspec
import trio

from lxdnode.drivers.suggestions import shell_command
from lxdnode.node.diagnostics import incidents
from lxdnode.node.diagnostics.cluster_checks import instances_on, offline_members
from lxdnode.node.diagnostics.finding_types import FindingType
from lxdnode.node.diagnostics.findings import IMPACTS, Finding, Impact, Recorded, Report, RunningDaemon
from lxdnode.node.diagnostics.incidents import Incident
from lxdnode.node.diagnostics.warnings import Warnings
from lxdnode.node.errors import NodeError
from lxdnode.node.failover import status as failover_status
from lxdnode.node.instances import endpoints, failover_policy
from lxdnode.node.instances.endpoints import Endpoint
from lxdnode.node.machinery.trio_util import Sliced
from lxdnode.node.members import db as member_db
from lxdnode.node.records import stacks
from lxdnode.node.records.instances import INSTANCES, expand
from lxdnode.node.records.notifications import SEVERITIES
from lxdnode.node.state import Node
from lxdnode.node.store.tables import View

REPORT_PATH = "/internal/doctor?quick=true"
CHECK_PATIENCE = 0.7
"""Seconds that a member waits for its checks. For a slower check, the member answers with the previous result."""
_TRACES = (FindingType.FAILED_OVER, FindingType.DIVERGED_DATA)
"""The findings that still belong to an incident when its member is back."""
_MEMBER_PATIENCE = 1.2
"""Seconds to wait for the members. With the start of the command, that is less than two."""
_OWN_PATIENCE = 5.0
"""Seconds to wait for the checks of this member, which take that long only if it is overloaded."""


class ClusterFinding(Finding, frozen=True):
    """A finding in the status of the cluster.

    Attributes:
        impact: `down` if a service is down, `risk` if something needs attention, or else `notice`.
        members: The members that have the problem. It is empty if the problem concerns the whole cluster.
        warnings: The UUIDs of the finding's warnings, through which the finding can be acknowledged.
        is_acknowledged: All of those warnings are acknowledged, and the problem has not become worse since.
        incident: The index of the incident that the finding is a detail of, or null.
    """

    impact: Impact = "notice"
    members: list[str] = []
    warnings: list[str] = []
    is_acknowledged: bool = False
    incident: int | None = None


class Protection(msgspec.Struct):
    """How much of the cluster one mechanism, such as failover or backups, protects.

    The findings alone would not show this, because the checks also pass if nothing is protected.
    """

    status: Literal["OK", "Incomplete", "No redundancy", "Not set up", "At risk", "Unknown"]
    message: str


class ReachedInstance(msgspec.Struct):
    """An instance that should be running, and where clients outside of the cluster reach it.

    Attributes:
        stack: The name of its stack, or "".
        member_responds: If false, the instance may be down.
    """

    name: str
    project: str
    stack: str
    location: str
    endpoints: list[Endpoint]
    member_responds: bool = True


class ClusterStatus(msgspec.Struct):
    """What is wrong in the cluster.

    Attributes:
        findings: The worst first. One that several members report is listed once.
        incidents: What the failures of members have done to the services. Each has at least one of the findings.
        unchecked: For each member that is not known to be away, but could not be checked completely, a sentence that
            says so.
        protection: The state of `Quorum`, `Failover` and `Backups`.
        services: The instances that have endpoints, with those of a stack together. It is null if that takes too long.
    """

    findings: list[ClusterFinding]
    incidents: list[Incident]
    unchecked: dict[str, str]
    protection: dict[str, Protection]
    services: list[ReachedInstance] | None = None


async def cluster_status(warnings: Warnings) -> ClusterStatus:
    """Collect the status from all members. This needs no quorum."""
    node = warnings.daemon.node
    view = node.store.view()
    reports: dict[int, Report] = {}
    services: list[ReachedInstance] | None = None
    unknown = Protection("Unknown", "Counting takes too long.")
    protection = {"Quorum": _quorum(node), "Failover": unknown, "Backups": unknown}

    async def ask(member: int) -> None:
        if member == node.member:
            with trio.CancelScope(shield=True, deadline=trio.current_time() + _OWN_PATIENCE):
                reports[member] = await warnings.check(CHECK_PATIENCE)
            return
        with suppress(NodeError):
            response = await node.peers.query(member, REPORT_PATH)
            reports[member] = msgspec.convert(response.metadata(), Report)

    async def count() -> None:
        nonlocal services
        protection["Failover"] = await _failover(node)
        protection["Backups"] = await _backups(warnings.daemon)
        services = await _services(view)

    members = {member.number: member.name for member in member_db.members(view)}
    # Only a leader tells the others who is alive.
    asked = node.members.reachable() if node.log.status().has_quorum else members.keys()
    with trio.move_on_after(_MEMBER_PATIENCE):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(count)
            for member in {node.member, *asked}:
                nursery.start_soon(ask, member)
    # Who is away is decided here and now, so that no report that was under way can contradict the story.
    view = node.store.view()
    current = await incidents.current(node, view, node.member)
    for report in reports.values():
        report.findings = [finding for finding in report.findings if finding.type != FindingType.MEMBER_OFFLINE]
    offline = [msgspec.structs.replace(finding, check="members") for finding in offline_members(node, view, current)]
    named = {members.get(member, ""): report for member, report in reports.items()}
    findings, current = group(merge(named, offline), current)
    unchecked = {}
    for member, name in members.items():
        if member not in reports:
            if all(finding.subject != name for finding in offline):
                instances = await instances_on(view, member)
                unchecked[name] = f"{name} does not respond, and was not checked" + (
                    instances and f". The state of these instances is unknown: {instances}"
                )
        elif pending := ", ".join(reports[member].pending):
            command = shell_command("lxd-node doctor", target=name)
            unchecked[name] = f'These checks have no result yet: {pending}. Run "{command}"'
    silent = {name for member, name in members.items() if member not in reports}
    for service in services or ():
        service.member_responds = service.location not in silent
    if not member_db.is_clustered(view):
        findings = [msgspec.structs.replace(finding, members=[]) for finding in findings]
    return ClusterStatus(findings, current, unchecked, protection, services)


def merge(reports: Mapping[str, Report], shared: Sequence[Finding] = ()) -> list[ClusterFinding]:
    """Return the findings of the members' reports, without repetitions and the worst first.

    Args:
        reports: By the name of the member.
        shared: Further cluster-wide findings.
    """
    found = [("", finding) for finding in shared]
    found += [(member, finding) for member, report in sorted(reports.items()) for finding in report.findings]
    recorded = defaultdict[tuple[str, str], dict[str, Recorded]](dict)
    for member, report in reports.items():
        for warning in report.warnings:
            recorded[warning.type, warning.subject][member] = warning
    same = defaultdict[tuple[str, str], list[tuple[str, Finding]]](list)
    for member, finding in found:
        same[finding.type, finding.subject if finding.cluster_wide else finding.message].append((member, finding))
    merged = []
    for copies in same.values():
        first = copies[0][1]
        members = [member for member, finding in copies if not finding.cluster_wide]
        by_member = recorded[first.type, first.subject]
        warnings = [warning for member, warning in by_member.items() if first.cluster_wide or member in members]
        is_complete = len(warnings) >= max(len(members), 1)
        merged.append(
            ClusterFinding(
                **msgspec.structs.asdict(first),
                impact=first.get_impact(),
                members=members,
                warnings=[warning.uuid for warning in warnings],
                is_acknowledged=is_complete and all(warning.is_acknowledged for warning in warnings),
            )
        )
    return sorted(merged, key=lambda finding: (IMPACTS.index(finding.impact), -SEVERITIES.index(finding.severity)))


def group(
    findings: Sequence[ClusterFinding], current: Sequence[Incident]
) -> tuple[list[ClusterFinding], list[Incident]]:
    """Assign each finding to the incident of the failed member that caused it, and drop incidents without findings."""

    def belongs(finding: Finding, incident: Incident) -> bool:
        return finding.cause in incident.members and (incident.phase != "returned" or finding.type in _TRACES)

    kept = [incident for incident in current if any(belongs(finding, incident) for finding in findings)]
    assigned = []
    for finding in findings:
        indexes = (index for index, incident in enumerate(kept) if belongs(finding, incident))
        assigned.append(msgspec.structs.replace(finding, incident=next(indexes, None)))
    return assigned, kept


async def _services(view: View) -> list[ReachedInstance]:
    services = []
    async for id, record in Sliced(view.all(INSTANCES)):
        instance = expand(view, id)
        if failover_policy.should_run(instance) and (found := endpoints.of_instance(view, instance)):
            location = member_db.name_of(view, record.member) if member_db.is_clustered(view) else ""
            services.append(ReachedInstance(record.name, record.project, stacks.name_of(record), location, found))
    return sorted(services, key=lambda service: (service.project, service.stack or service.name, service.name))


def _quorum(node: Node) -> Protection:
    if not member_db.is_clustered(node.store.view()):
        return Protection("No redundancy", "This is a single server.")
    if not node.log.status().has_quorum:
        return Protection("At risk", "The cluster has no quorum.")
    may_fail = node.members.failure_tolerance()
    message = f"{_count(may_fail, 'member')} may fail without the loss of the quorum."
    return Protection("OK" if may_fail else "No redundancy", message)


async def _failover(node: Node) -> Protection:
    view = node.store.view()
    states = Counter[str]()
    lengthened = []
    async for instance in Sliced(failover_status.requested(view)):
        current = failover_status.status_of(view, instance, node.members)
        states[current.status] += 1
        if current.replica_interval and current.replica_interval > failover_status.interval([instance]):
            lengthened.append(current.replica_interval)
    if not states:
        return Protection("Not set up", "No instance would fail over to another member.")
    if not node.log.status().has_quorum:
        return Protection("At risk", "No instance fails over without a quorum.")
    message = f"Protected: {states['Protected']} of {_count(states.total(), 'instance')} with failover."
    if lengthened:
        slow = _count(len(lengthened), "instance")
        message += f" Slow transfers lengthen the replication interval of {slow} to at most {max(lengthened)} seconds."
    return Protection("OK" if states["Protected"] == states.total() else "Incomplete", message)


async def _backups(daemon: RunningDaemon) -> Protection:
    states = Counter[str]()
    with_gaps = set()
    async for coverage in daemon.backups.scan(daemon.node.store.view()):
        if coverage.target is None:
            break
        if coverage.state != "Excluded":
            states[coverage.state] += 1
            with_gaps |= {coverage.subject.id} if coverage.subject.uncovered else set()
    if not states:
        return Protection("Not set up", "Nothing is backed up off-site.")
    message = f"Scheduled and up to date: {states['OK']} of {_count(states.total(), 'backup')}."
    if with_gaps:
        message += f" Some data of {_count(len(with_gaps), 'instance')} is in no backup."
    return Protection("OK" if states["OK"] == states.total() else "Incomplete", message)


def _count(number: int, noun: str) -> str:
    return f"{number} {noun}" if number == 1 else f"{number} {noun}s"
