"""Findings for background work that keeps failing, each of which names its object."""

from collections.abc import Sequence

from lxdnode.node.diagnostics.finding_types import FindingType
from lxdnode.node.diagnostics.findings import Context, Finding
from lxdnode.node.machinery.tasks import STEP, Subject
from lxdnode.node.records.external_addresses import HOLDINGS
from lxdnode.node.records.images import IMAGES
from lxdnode.node.records.instances import INSTANCES, STATUS
from lxdnode.node.records.lifecycle_events import url
from lxdnode.node.records.networks import NETWORKS
from lxdnode.node.records.profiles import PROFILES
from lxdnode.node.records.projects import HELD_ALLOCATIONS, qualify
from lxdnode.node.records.settings import SETTINGS
from lxdnode.node.records.storage import POOLS, VOLUMES, custom_volume_url
from lxdnode.node.store.tables import View

_REMEDY = "Correct the error in the message. lxd-node keeps retrying. Its log is in: journalctl -u lxd-node"
_MAX_NAMED = 10
"""Findings for one action. The rest share one, so that a failed pool does not cause thousands of warnings."""
_KEYED_BY_INSTANCE = (INSTANCES.name, STATUS.name, HELD_ALLOCATIONS.name)
_NOUNS = {IMAGES.name: "image", SETTINGS.name: "setting", HOLDINGS.name: "fixed address"}
"""The tables whose IDs are the names that users know."""


async def check_tasks(context: Context) -> list[Finding]:
    """Check for background tasks, and work on single objects, whose last attempt has failed."""
    node = context.require_daemon().node
    findings = []
    by_action: dict[str, list[Finding]] = {}
    for task, status in node.tasks.statuses.items():
        for subject, error in status.errors.items():
            if subject == STEP:
                findings.append(
                    Finding(FindingType.TASK_FAILED, "moderate", f'Task "{task}" failed: {error}', _REMEDY, task)
                )
            else:
                by_action.setdefault(subject.action, []).append(_finding(context.view, subject, error))
    for action, failed in by_action.items():
        findings += failed[:_MAX_NAMED]
        if len(failed) > _MAX_NAMED:
            message = f"Failed to {action} {len(failed) - _MAX_NAMED} more objects"
            findings.append(Finding(FindingType.TASK_FAILED, "moderate", message, _REMEDY, action))
    if error := node.operations.journal.error:
        message = f"The outcomes of operations cannot be saved, and a restart would lose them: {error}"
        remedy = "Correct the error in the message. lxd-node tries again when its next operation ends"
        findings.append(Finding(FindingType.TASK_FAILED, "moderate", message, remedy, "operation journal"))
    return findings


def without_repetitions(findings: Sequence[Finding]) -> list[Finding]:
    """Drop each finding about a failed background task if another finding for that object quotes the same error."""
    explained: dict[str, str] = {}
    for finding in findings:
        if finding.type != FindingType.TASK_FAILED and finding.entity_url:
            explained[finding.entity_url] = explained.get(finding.entity_url, "") + finding.message
    return [
        finding
        for finding in findings
        if finding.type != FindingType.TASK_FAILED
        or finding.message.partition(": ")[2] not in explained.get(finding.entity_url, "\0")
    ]


def _finding(view: View, subject: Subject, error: str) -> Finding:
    name, entity_url = _describe(view, subject.table, subject.id)
    work = f"{subject.action} {name}".strip()
    reason = "; ".join(line.removeprefix(" - ") for line in error.splitlines())
    return Finding(FindingType.TASK_FAILED, "moderate", f"Failed to {work}: {reason}", _REMEDY, work, entity_url)


def _describe(view: View, table: str, id: str) -> tuple[str, str]:
    """Return the type and name of an object, and its API URL or "". An object without a record has only its ID."""
    if table in _KEYED_BY_INSTANCE and (instance := view.get(INSTANCES, id)):
        return f'instance "{instance.qualified_name}"', url("instances", instance.name, project=instance.project)
    if table == PROFILES.name and (profile := view.get(PROFILES, id)):
        name = qualify(profile.project, profile.name)
        return f'profile "{name}"', url("profiles", profile.name, project=profile.project)
    if table == NETWORKS.name and (network := view.get(NETWORKS, id)):
        name = qualify(network.project, network.name)
        return f'network "{name}"', url("networks", network.name, project=network.project)
    if table == POOLS.name and (pool := view.get(POOLS, id)):
        return f'storage pool "{pool.name}"', url("storage-pools", pool.name)
    if table == VOLUMES.name:
        for pool_id, pool in view.all(POOLS):
            if volume := view.get(VOLUMES, id, pool_id):
                name = f"{pool.name}/{qualify(volume.project, volume.name)}"
                return f'volume "{name}"', custom_volume_url(view, pool, volume)
    return f"{_NOUNS.get(table, '')} {id}".strip(), ""
