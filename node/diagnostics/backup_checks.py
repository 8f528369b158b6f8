"""Diagnostic checks of off-site backups."""

from collections import defaultdict
from collections.abc import Iterator, Sequence

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.restic.repository import program
from lxdnode.drivers.suggestions import shell_command
from lxdnode.node.diagnostics.finding_types import FindingType
from lxdnode.node.diagnostics.findings import Context, Finding
from lxdnode.node.members.db import name_of
from lxdnode.node.offsite_backups import targets
from lxdnode.node.offsite_backups.coverage import Coverage
from lxdnode.node.records.offsite_backups import SCHEDULE, TARGETS, is_paused
from lxdnode.node.store.tables import View

_STATUS = '"lxd-node backup status" shows the state of all backups'
_MAX_NAMED = 10
_PROBLEMS = {"Failed": FindingType.BACKUP_FAILED, "Overdue": FindingType.BACKUP_OVERDUE}


async def check_backups(context: Context) -> list[Finding]:
    """Check that scheduled backups succeed on time, and that their targets are sound."""
    view = context.view
    groups: dict[tuple[str, FindingType], list[Coverage]] = defaultdict(list)
    async for coverage in context.require_daemon().backups.scan(view):
        if coverage.target is None and coverage.state != "Excluded" and coverage.subject.schedule:
            groups["", FindingType.NO_BACKUP_TARGET].append(coverage)
        elif coverage.target and coverage.state in _PROBLEMS:
            type = FindingType.RESTORE_TEST_FAILED if coverage.has_failed_test else _PROBLEMS[coverage.state]
            groups[coverage.target.name, type].append(coverage)
    findings = list(_targets(view))
    for (target, type), group in groups.items():
        findings += findings_for(view, target, type, group)
    return findings


def findings_for(view: View, target: str, type: FindingType, affected: Sequence[Coverage]) -> list[Finding]:
    """Return the findings for instances and volumes whose backups to one target have the same problem.

    This also covers objects that have a backup schedule but no backup target.
    """
    objects = list({_label(type, coverage): coverage for coverage in affected}.values())
    # Each object is notified by itself, but a target that is down must not cause thousands of warnings.
    separate = objects[:_MAX_NAMED] if target else []
    findings = [
        _finding(view, target, type, [coverage], f"{target}: {_label(type, coverage)}") for coverage in separate
    ]
    if rest := objects[len(separate) :]:
        findings.append(_finding(view, target, type, rest, target))
    return findings


def _label(type: FindingType, coverage: Coverage) -> str:
    """Name what has a problem. A stack is backed up as a whole, but each of its services has its own restore test."""
    subject = coverage.subject
    is_whole_stack = subject.stack and type is not FindingType.RESTORE_TEST_FAILED
    return f"stack {subject.project}/{subject.stack}" if is_whole_stack else subject.label


def _finding(view: View, target: str, type: FindingType, group: list[Coverage], subject: str) -> Finding:
    labels = [_label(type, coverage) for coverage in group[:_MAX_NAMED]]
    names = ", ".join(labels) + (f" and {len(group) - len(labels)} more" if len(group) > len(labels) else "")
    if not target:
        message = f"{SCHEDULE} is set for {names}, but there is no backup target"
        return Finding(type, "moderate", message, "Run: lxd-node backup target add", cluster_wide=True)
    if type is FindingType.RESTORE_TEST_FAILED:
        message = f'The backups of {names} on target "{target}" may not be usable. {group[0].message}'
        remedy = f'Correct the instance or its test command, and run "lxd-node backup test NAME". {_STATUS}'
    else:
        message = f'The backups of {names} on target "{target}" are not up to date. {group[0].message}'
        remedy = f'Correct the error in the message, and then run "lxd-node backup run". {_STATUS}'
    member, *others = {coverage.subject.member for coverage in group}
    cause = name_of(view, member) if type is FindingType.BACKUP_OVERDUE and member and not others else ""
    return Finding(type, "high", message, remedy, subject, targets.target_url(target), cluster_wide=True, cause=cause)


def _targets(view: View) -> Iterator[Finding]:
    if view.raw_records(TARGETS.name, ""):
        try:
            program()
        except DriverError as error:
            yield Finding(FindingType.RESTIC_MISSING, "high", "This member cannot make or restore backups", str(error))
    if is_paused(view):
        message = "This cluster was recovered from backups. Its backups, autostart and fixed addresses are paused"
        remedy = "When the old cluster is gone, run: lxd-node backup recover --old-cluster-is-gone"
        yield Finding(FindingType.RECOVERY_NOT_CONFIRMED, "moderate", message, remedy, cluster_wide=True)
    for id, target in view.all(TARGETS):
        state = targets.state_of(view, id)
        about = (target.name, targets.target_url(target.name))
        if state.damage:
            message = f'Backup target "{target.name}": {state.damage}'
            remedy = 'Back up to another target now, and see "A damaged repository" in the manual'
            yield Finding(FindingType.BACKUP_REPOSITORY_DAMAGED, "high", message, remedy, *about, cluster_wide=True)
        if failure := targets.maintenance_error(target, state):
            message = f"The last verification or pruning has failed: {failure}"
            verify = shell_command("lxd-node backup target verify", target.name)
            prune = shell_command("lxd-node backup target prune", target.name)
            remedy = f'Correct the error in the message, and then run "{verify}" or "{prune}"'
            yield Finding(FindingType.BACKUP_MAINTENANCE_FAILED, "moderate", message, remedy, *about, cluster_wide=True)
