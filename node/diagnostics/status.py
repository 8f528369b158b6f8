"""The status of the whole cluster: the findings of all members in one list, and what is protected at all.

`lxd-node status` and the web UI show it. It must be quick when things are broken, so it names what has not answered
instead of waiting for it.
"""

from collections import Counter
from collections.abc import Mapping
from contextlib import suppress
from typing import Literal

import msgspec
import trio

from lxdnode.node.diagnostics.cluster_checks import instances_at_stake
from lxdnode.node.diagnostics.findings import IMPACTS, Finding, Impact, Report, RunningDaemon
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
"""Seconds that a member waits for its checks before it answers with the earlier results of the slow ones."""
_MEMBER_PATIENCE = 1.2
"""Seconds to wait for the members. With the start of the command, that is less than two."""


class ClusterFinding(Finding, frozen=True):
    """A finding in the status of the cluster.

    Attributes:
        impact: `down` if a service is down, `risk` if something needs attention, or else `notice`.
        members: The members that have the problem. It is empty if it concerns the cluster.
    """

    impact: Impact = "notice"
    members: list[str] = []


class Protection(msgspec.Struct):
    """How much of the cluster one mechanism protects. The checks pass if there is nothing to check."""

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
        unchecked: For each member that could not be checked completely, a sentence that says so.
        protection: The state of `Quorum`, `Failover` and `Backups`.
        services: The instances that have endpoints, with those of a stack together. It is null if that takes too long.
    """

    findings: list[ClusterFinding]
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
    findings = merge({members.get(member, ""): report for member, report in reports.items()})
    offline = {finding.subject for finding in findings if finding.check == "members"}
    unchecked = {}
    for member, name in members.items():
        if member not in reports:
            instances = "" if name in offline else await instances_at_stake(view, member, node.members)
            unchecked[name] = f"{name} does not respond, and was not checked" + (instances and f". {instances}")
        elif pending := ", ".join(reports[member].pending):
            unchecked[name] = f'These checks have no result yet: {pending}. Run "lxd-node doctor --target {name}"'
    silent = {name for member, name in members.items() if member not in reports}
    for service in services or ():
        service.member_responds = service.location not in silent
    if not member_db.is_clustered(view):
        findings = [msgspec.structs.replace(finding, members=[]) for finding in findings]
    return ClusterStatus(findings, unchecked, protection, services)


def merge(reports: Mapping[str, Report]) -> list[ClusterFinding]:
    """Return the findings of the members' reports, which are given by name, without repetitions and the worst first."""
    merged: dict[tuple[str, str], ClusterFinding] = {}
    for member, report in sorted(reports.items()):
        for finding in report.findings:
            key = (finding.type, finding.subject if finding.cluster_wide else finding.message)
            fields = msgspec.structs.asdict(finding)
            known = merged.setdefault(key, ClusterFinding(**fields, impact=finding.get_impact(), members=[]))
            if not finding.cluster_wide:
                known.members.append(member)
    return sorted(merged.values(), key=lambda one: (IMPACTS.index(one.impact), -SEVERITIES.index(one.severity)))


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
