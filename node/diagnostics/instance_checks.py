"""Findings for this member's instances that are unhealthy, or whose update has failed."""

from collections import Counter
from collections.abc import Iterator
from datetime import UTC, datetime

from lxdnode.node.diagnostics.findings import Context, Finding
from lxdnode.node.instances.config.healthcheck_keys import check_of
from lxdnode.node.instances.records import HEALTH, INSTANCES, UNHEALTHY, UPDATES, Instance, expand, update_error
from lxdnode.node.state import Node
from lxdnode.node.store.lifecycle_events import url
from lxdnode.node.store.tables import View
from lxdnode.node.tasks import Task
from lxdnode.node.trio_util import Sliced

_UNHEALTHY = "Instance is unhealthy"
_NOT_UPDATED = "Instance update has failed"
_REMEDIES = {
    _UNHEALTHY: '"lxd-node health NAME" shows the last probe. Repair the service, or correct the healthcheck.* keys',
    _NOT_UPDATED: 'Fix that cause, and run "lxd-node update NAME"',
}
_MAX_NAMED = 10
"""Findings of one type for one project. The rest share one, so that a tenant cannot cause thousands of warnings."""


async def check_instances(context: Context) -> list[Finding]:
    """Check that this member's instances pass their health checks, and that their last updates have succeeded."""
    findings = []
    counts = Counter[tuple[str, str]]()
    async for id in Sliced(
        sorted({*context.view.raw_records(HEALTH.name, ""), *context.view.raw_records(UPDATES.name, "")})
    ):
        instance = context.view.get(INSTANCES, id)
        if instance is None or instance.member != context.member:
            continue
        for type, reason in _problems(context.view, id, instance):
            counts[type, instance.project] += 1
            name = instance.qualified_name
            if counts[type, instance.project] <= _MAX_NAMED:
                source = url("instances", instance.name, project=instance.project)
                findings.append(
                    Finding(type, "moderate", f'Instance "{name}": {reason}', _REMEDIES[type], name, source)
                )
    for (type, project), count in counts.items():
        if count > _MAX_NAMED:
            message = f'This also applies to {count - _MAX_NAMED} more instances of project "{project}"'
            findings.append(Finding(type, "moderate", message, _REMEDIES[type], f"project {project}"))
    return findings


def _problems(view: View, id: str, instance: Instance) -> Iterator[tuple[str, str]]:
    if (health := view.get(HEALTH, id)) and health.status == UNHEALTHY and check_of(expand(view, id).config):
        yield _UNHEALTHY, f"{health.message} (since {datetime.fromtimestamp(health.since, UTC):%F %T} UTC)"
    if error := update_error(view, id, instance):
        yield _NOT_UPDATED, error


def task(node: Node) -> Task:
    """Return the background task that has the warnings updated, and so notified, when these findings change."""
    known: list[Finding] = []

    async def compare() -> None:
        findings = await check_instances(Context(node.directory, node.store.view(), node.member))
        if findings != known:
            known[:] = findings
            node.diagnostics_due.set()

    return Task("instance-warnings", compare, after=node.ready, tables=(HEALTH.name, UPDATES.name), pause=lambda: 2.0)
