"""Findings for this member's instances that are down or unhealthy, or have a failed update or an inactive alias."""

from collections import Counter
from collections.abc import Iterator
from datetime import UTC, datetime
from functools import partial

from lxdnode.drivers.instance_exit import OUT_OF_MEMORY
from lxdnode.drivers.suggestions import shell_command
from lxdnode.node.diagnostics.finding_types import FindingType
from lxdnode.node.diagnostics.findings import Context, Finding
from lxdnode.node.instances import failures
from lxdnode.node.instances.addresses import dns_names
from lxdnode.node.instances.config.volatile import UNFINISHED_RESTORE
from lxdnode.node.machinery.tasks import Task
from lxdnode.node.machinery.trio_util import Sliced
from lxdnode.node.records.healthcheck_keys import check_of
from lxdnode.node.records.instances import (
    FAILURES,
    HEALTH,
    INSTANCE_ALIASES,
    INSTANCES,
    UNHEALTHY,
    UPDATES,
    Instance,
    InstanceAliases,
    expand,
    update_error,
)
from lxdnode.node.records.lifecycle_events import url
from lxdnode.node.records.notifications import Severity
from lxdnode.node.records.projects import explicit_project
from lxdnode.node.state import Node
from lxdnode.node.store.tables import View

_OUT_OF_MEMORY = "Raise its limits.memory, or free memory on its member. "
_REMEDIES = {
    FindingType.INSTANCE_RESTARTING: (
        '"{console}" shows the output of the instance. Correct the error that it shows, or run "{stop}"'
    ),
    FindingType.INSTANCE_DOWN: (
        'Correct the error in the message, and run "{start}". If the instance is meant to stay stopped, run "{stop}"'
    ),
    FindingType.INSTANCE_UNHEALTHY: (
        '"{health}" shows the latest health check. Repair the service, or correct the healthcheck.* keys'
    ),
    FindingType.INSTANCE_UPDATE_FAILED: 'Correct the error in the message, and then run "{update}"',
    FindingType.DNS_ALIAS_INACTIVE: (
        'Remove the alias from dns.aliases with "{edit}". Or stop using the name elsewhere, and restart the instance'
    ),
    FindingType.COPY_WITHOUT_ALIAS: (
        'To confirm that the copy needs no alias, run "{override}". If the copy replaces its original, run "{unset}" '
        "instead"
    ),
}
"""The fields stand for the commands of `_commands`."""
_FINISH_RESTORE = (
    'Repeat "lxd-node backup restore" with "--replace". To use the data as it is, run "{accept}" and then "{start}"'
)
"""The remedy for an instance that is down after an unfinished restore, which refuses every start."""
_TABLES = (FAILURES.name, HEALTH.name, UPDATES.name, INSTANCE_ALIASES.name)
_SEVERITIES: dict[FindingType, Severity] = {
    FindingType.INSTANCE_RESTARTING: "high",
    FindingType.INSTANCE_DOWN: "high",
    FindingType.COPY_WITHOUT_ALIAS: "low",
}
_OUTAGES = (FindingType.INSTANCE_RESTARTING, FindingType.INSTANCE_DOWN, FindingType.INSTANCE_UNHEALTHY)
_MAX_NAMED = 10
"""Findings of one type for one project. The rest share one, so that a tenant cannot cause thousands of warnings."""


async def check_instances(context: Context) -> list[Finding]:
    """Check that this member's instances stay up and pass their health checks, and that their updates succeed."""
    findings = []
    counts = Counter[tuple[FindingType, str]]()
    async for id in Sliced(sorted({id for table in _TABLES for id in context.view.raw_records(table, "")})):
        instance = context.view.get(INSTANCES, id)
        if instance is None or instance.member != context.member:
            continue
        for type, reason in _problems(context.view, id, instance):
            counts[type, instance.project] += 1
            name = instance.qualified_name
            if counts[type, instance.project] <= _MAX_NAMED:
                source = url("instances", instance.name, project=instance.project)
                commands = _commands(instance.name, instance.project)
                remedy = _remedy(context.view, id, type).format_map(commands)
                findings.append(_finding(type, f'Instance "{name}": {reason}', name, remedy, source))
    for (type, project), count in counts.items():
        if count > _MAX_NAMED:
            message = f'This also applies to {count - _MAX_NAMED} more instances of project "{project}"'
            remedy = _REMEDIES[type].format_map(_commands("NAME", project))
            findings.append(_finding(type, message, f"project {project}", remedy))
    return findings


def _remedy(view: View, id: str, type: FindingType) -> str:
    is_unfinished = type is FindingType.INSTANCE_DOWN and expand(view, id).status.volatile.get(UNFINISHED_RESTORE)
    return _FINISH_RESTORE if is_unfinished else _REMEDIES[type]


def _commands(name: str, project: str) -> dict[str, str]:
    """Return the commands that the remedies suggest for an instance."""
    command = partial(shell_command, project=explicit_project(project))
    return {
        "console": command("lxd-node console", name, flags="--show-log"),
        "start": command("lxd-node start", name),
        "stop": command("lxd-node stop", name),
        "health": command("lxd-node health", name),
        "update": command("lxd-node update", name),
        "edit": command("lxd-node config edit", name),
        "override": command("lxd-node config device override", name, "NIC", "dns.aliases="),
        "unset": command("lxd-node config unset", name, "volatile.inactive_aliases"),
        "accept": command("lxd-node config unset", name, UNFINISHED_RESTORE),
    }


def _finding(type: FindingType, message: str, subject: str, remedy: str, source: str = "") -> Finding:
    severity = _SEVERITIES.get(type, "moderate")
    remedy = (_OUT_OF_MEMORY if OUT_OF_MEMORY in message else "") + remedy
    return Finding(type, severity, message, remedy, subject, source, is_outage=type in _OUTAGES)


def _problems(view: View, id: str, instance: Instance) -> Iterator[tuple[FindingType, str]]:
    expanded = expand(view, id)
    failure = failures.failure_of(view, expanded)
    is_outage = failures.is_outage(view.get(FAILURES, id), expanded.config)
    if failure and failures.is_looping(failure):
        yield FindingType.INSTANCE_RESTARTING, f"{failure.reason}, and is restarted again and again"
    elif failure and failures.stays_down(failure, expanded) and is_outage:
        yield FindingType.INSTANCE_DOWN, f"{failure.reason} (at {failure.at:%F %T} UTC)"
    if (health := view.get(HEALTH, id)) and health.status == UNHEALTHY and check_of(expanded.config):
        yield (
            FindingType.INSTANCE_UNHEALTHY,
            f"{health.message} (since {datetime.fromtimestamp(health.since, UTC):%F %T} UTC)",
        )
    if error := update_error(view, id, instance):
        yield FindingType.INSTANCE_UPDATE_FAILED, error
    yield from _alias_problems(view, id)


def _alias_problems(view: View, id: str) -> Iterator[tuple[FindingType, str]]:
    aliases = view.get(INSTANCE_ALIASES, id) or InstanceAliases()
    reasons = []
    for alias in aliases.inactive:
        owner = dns_names.describe_owner(view, id, alias)
        cause = f"because the name belongs to {owner}" if owner else "although the name has become free"
        reasons.append(f'its DNS alias "{alias.name}" is inactive, {cause}')
    if reasons:
        yield FindingType.DNS_ALIAS_INACTIVE, "; ".join(reasons)
    if aliases.withheld:
        names = ", ".join(alias.name for alias in aliases.withheld)
        yield FindingType.COPY_WITHOUT_ALIAS, f"it is a copy, so the DNS aliases of its profiles are inactive: {names}"


def task(node: Node) -> Task:
    """Return the background task that reruns the checks when an instance fails or recovers.

    The checks update the warnings, which in turn causes notifications.
    """
    known: list[Finding] = []

    async def compare() -> None:
        findings = await check_instances(Context(node.directory, node.store.view(), node.member))
        if findings != known:
            known[:] = findings
            node.diagnostics_due.set()

    return Task("instance-warnings", compare, after=node.ready, tables=_TABLES, pause=lambda: 2.0)
