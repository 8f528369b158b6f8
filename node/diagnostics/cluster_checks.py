"""Diagnostic checks of the cluster's members, clocks and certificates, as this member sees them."""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime, timedelta

import trio

from lxdnode.drivers.suggestions import shell_command
from lxdnode.node.cluster_admin.health import skewed_clocks
from lxdnode.node.diagnostics import incidents
from lxdnode.node.diagnostics.finding_types import FindingType
from lxdnode.node.diagnostics.findings import Context, Finding
from lxdnode.node.diagnostics.incidents import Incident
from lxdnode.node.failover import status as failover_status
from lxdnode.node.instances import failover_policy
from lxdnode.node.machinery.trio_util import Sliced
from lxdnode.node.members import db as member_db
from lxdnode.node.members.address_overrides import moved_settings
from lxdnode.node.members.members import BLOCKED, daemon_version, member_status
from lxdnode.node.records import stacks
from lxdnode.node.records.certificates import TABLES
from lxdnode.node.records.instances import INSTANCES, Expanded, expand
from lxdnode.node.records.notifications import NO_QUORUM_REMEDY, Severity
from lxdnode.node.records.projects import qualify
from lxdnode.node.records.schema_version import required_release
from lxdnode.node.server.tls_endpoints import is_missing_on_host
from lxdnode.node.settings.keys import HEALING_THRESHOLD
from lxdnode.node.state import Node
from lxdnode.node.store.tables import View
from lxdnode.node.tls import keypair

_MEMBERS_URL = "/1.0/cluster/members"
_MAX_NAMED = 30
_FAILOVER_PATIENCE = timedelta(seconds=90)
"""How long the notification of a failure waits for the failover, so that one message can tell of both."""


async def check_members(context: Context) -> list[Finding]:
    """Check that all members are online and up to date, and that the cluster has quorum."""
    node, view = context.require_daemon().node, context.view
    if reason := node.store.exclusion_reason:
        return [Finding(FindingType.MEMBER_EXCLUDED, "high", reason, "See the manual's page on recovery")]
    findings = list(_check_addresses(node, view))
    if level := node.log.status().needs_level:  # This member's database has stopped before the change of the version.
        name = member_db.name_of(view, context.member)
        message = f"Member {name} is too old for this cluster, and no longer applies the cluster's changes"
        remedy = f"Install {required_release(view, level)} on {name}"
        url = f"{_MEMBERS_URL}/{name}"
        findings.append(Finding(FindingType.MEMBER_OUTDATED, "high", message, remedy, name, url, cluster_wide=True))
    current = await incidents.current(node, view, context.member)
    if missing := [member_db.name_of(view, number) for number in node.log.status().missing]:
        message = f"The cluster cannot commit changes without these voters: {', '.join(missing)}"
        protected = [instance for instance in failover_status.requested(view) if failover_policy.should_run(instance)]
        is_fenced = bool(protected and failover_policy.threshold(view))
        if is_fenced:
            message += (
                f". After the time set in {HEALING_THRESHOLD}, the loss of the quorum stops the protected instances: "
                f"{_names(protected)}"
            )
        findings.append(
            Finding(FindingType.NO_QUORUM, "high", message, NO_QUORUM_REMEDY, is_outage=is_fenced, cause=missing[0])
        )
    findings += offline_members(node, view, current)
    ages = node.log.liveness()
    reports = node.log.reports()
    threshold = node.settings.number("cluster.offline_threshold")
    for member in member_db.members(view):
        status = member_status(view, member, daemon_version(member, reports), ages, threshold)
        if status.status == BLOCKED:
            name = member.name
            message = f"Member {name} is blocked: {status.message}"
            remedy = f"Upgrade lxd-node on {name} and restart it"
            url = f"{_MEMBERS_URL}/{name}"
            findings.append(
                Finding(FindingType.MEMBER_OUTDATED, "moderate", message, remedy, name, url, cluster_wide=True)
            )
    return findings


def offline_members(node: Node, view: View, current: Sequence[Incident]) -> list[Finding]:
    """Return a finding for each offline member.

    The finding's message summarizes what the failure has done to the services (`Incident.story`), so that notifications
    contain that summary.
    """
    away = (incident for incident in current if incident.phase != "returned")
    return [_offline(node, view, name, incident) for incident in away for name in incident.members]


def _offline(node: Node, view: View, name: str, incident: Incident) -> Finding:
    member = member_db.get_by_name(view, name)
    message = incident.story
    remedy = f"Start {name} and its lxd-node, and check that {node.address_overrides.address_of(member)} is reachable"
    if node.address_overrides.is_overridden(member):
        remedy += f'. Run "lxd-node cluster set-addresses" on {name} too'
    services = [service for service in incident.services if incident.phase != "no_quorum" or service.location == name]
    if incident.phase != "shut_down" and any(service.outcome == "down" for service in services):
        remedy += ". If only its daemon or its network has failed, its instances without failover are still running"
    if incident.phase == "no_quorum":  # A removal needs a quorum.
        message = f"Member {name} does not respond"
    else:
        remove = shell_command("lxd-node cluster remove", name, flags="--force")
        remedy += f". Only if {name} is lost for good, run: {remove}"
    is_outage = incident.is_outage and bool(services)
    severity: Severity = "high" if services else "moderate"
    if incident.phase == "shut_down" and not is_outage:
        severity = "moderate" if any(service.outcome == "unprotected" for service in services) else "low"
    steps = [incident.started_at, *(service.failed_over_at for service in services if service.failed_over_at)]
    return Finding(
        FindingType.MEMBER_OFFLINE,
        severity,
        message,
        remedy,
        name,
        f"{_MEMBERS_URL}/{name}",
        cluster_wide=True,
        is_outage=is_outage,
        cause=name,
        progress=" ".join(qualify(service.project, service.name) for service in services if service.failed_over_at),
        is_provisional=incident.phase == "failing_over" and datetime.now(UTC) - max(steps) < _FAILOVER_PATIENCE,
    )


def _check_addresses(node: Node, view: View) -> Iterator[Finding]:
    """Check that this host has its member's address, and that it expects the other members where they say they are."""
    overrides = node.address_overrides
    config = node.settings.all()
    if member_db.is_clustered(view):
        for member in member_db.members(view):
            name = member.name
            address = overrides.address_of(member)
            url = f"{_MEMBERS_URL}/{name}"
            if member.number == node.member:
                if is_missing_on_host(config | moved_settings(config, address)):
                    message = (
                        f"The host of {name} no longer has the address {address}, so other members cannot connect to it"
                    )
                    remedy = (
                        "Give the host that address again. If the hosts have new addresses, run on each member: "
                        "lxd-node cluster set-addresses MEMBER=ADDRESS..."
                    )
                    yield Finding(FindingType.MEMBER_ADDRESS, "high", message, remedy, name, url)
            elif overrides.is_contradicted(member, trio.current_time()):
                message = f"This member connects to {name} at {address}, but {name} has the address {member.address}"
                remedy = f'Run "lxd-node cluster set-addresses" with the correct addresses, here and on {name}'
                yield Finding(FindingType.MEMBER_ADDRESS, "moderate", message, remedy, name, url)


async def instances_on(view: View, member: int) -> str:
    """List the instances that should run on a member, for a message."""
    own = [expand(view, id) async for id, instance in Sliced(view.all(INSTANCES)) if instance.member == member]
    return _names([instance for instance in own if failover_policy.should_run(instance)])


def _names(instances: Sequence[Expanded]) -> str:
    """List instances for a message, with those of a stack together."""
    by_stack = defaultdict[tuple[str, str], list[str]](list)
    names = []
    for instance in instances:
        if stacks.name_of(instance.record):
            by_stack[stacks.key_of(instance.record)].append(instance.name)
        else:
            names.append(instance.qualified_name)
    names += [f"stack {qualify(*stack)} ({', '.join(sorted(own))})" for stack, own in by_stack.items()]
    names.sort()
    others = len(names) - _MAX_NAMED
    return ", ".join(names[:_MAX_NAMED]) + (f" and {others} more" if others > 0 else "")


async def check_clocks(context: Context) -> list[Finding]:
    """Check that the members' clocks agree with the leader's."""
    return [
        Finding(
            FindingType.CLOCK_SKEW,
            "low",
            f"The clock of member {name} is {skew} the leader's",
            "Synchronize the clocks of all members, for example with: timedatectl set-ntp true",
            name,
            f"{_MEMBERS_URL}/{name}",
            cluster_wide=True,
        )
        for number, skew in skewed_clocks(context.require_daemon().node.log.skews()).items()
        for name in [member_db.name_of(context.view, number)]
    ]


def check_certificates(context: Context) -> Iterator[Finding]:
    """Check that no certificate has expired or soon will. This blocks."""
    for file, remedy, cluster_wide in (
        ("server.crt", "Replace the certificate with: lxd-node certificate CERTIFICATE KEY", False),
        ("cluster.crt", "Replace the certificate with: lxd-node cluster certificate CERTIFICATE KEY", True),
        ("server.ca", "Copy the CA's new certificate to server.ca, and restart lxd-node", False),
    ):
        path = context.directory / file
        try:
            state = keypair.validity(path.read_text())
        except FileNotFoundError:
            continue
        except ValueError:
            message = f"{path} does not contain a valid certificate"
            yield Finding(FindingType.CERTIFICATE_INVALID, "high", message, "Restore the file from a backup", file)
            continue
        if state != keypair.VALID:
            message, is_expired = f"Certificate {path} {_describe(state)}", state == "expired"
            yield Finding(
                FindingType.CERTIFICATE_EXPIRY,
                "high" if is_expired else "moderate",
                message,
                remedy,
                file,
                "",
                cluster_wide,
            )
    for fingerprint, trusted in (row for table in TABLES.values() for row in context.view.all(table)):
        if (state := keypair.validity(trusted.certificate)) != keypair.VALID:
            remove = shell_command("lxd-node config trust remove", fingerprint[:12])
            yield Finding(
                FindingType.CERTIFICATE_EXPIRY,
                "low",
                f'The certificate of trusted client "{trusted.name}" {_describe(state)}',
                f"Give the client a new certificate, and run: {remove}",
                fingerprint,
                f"/1.0/certificates/{fingerprint}",
                cluster_wide=True,
            )


def _describe(validity: str) -> str:
    return "has expired" if validity == "expired" else validity
