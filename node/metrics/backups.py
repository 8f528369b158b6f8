"""The metrics of off-site backups. Only one member reports each object and each target."""

from lxdnode.node.members.db import members, name_of
from lxdnode.node.metrics.exposition import Samples
from lxdnode.node.offsite_backups import targets
from lxdnode.node.offsite_backups.coverage import Coverage, Coverages
from lxdnode.node.records.offsite_backups import TARGETS
from lxdnode.node.state import Node
from lxdnode.node.store.tables import View


async def add_samples(samples: Samples, node: Node, coverages: Coverages) -> None:
    """Add the backup metrics of this member's objects. The leader also adds targets and offline members' objects."""
    view = node.store.view()
    if not view.raw_records(TARGETS.name, ""):
        return
    is_leader = node.log.is_leader
    others = node.members.reachable() - {node.member}
    is_complete = len(others) + 1 >= len(members(view))
    async for coverage in coverages.scan(view, only_local=is_complete or not is_leader):
        if coverage.subject.member not in others and coverage.state != "Excluded":
            _add_object(samples, view, coverage)
    if is_leader:
        for id, target in view.all(TARGETS):
            state = targets.state_of(view, id)
            has_failed = bool(targets.maintenance_error(target, state))
            samples.add("lxd_node_backup_target_damaged", bool(state.damage), target.name)
            samples.add("lxd_node_backup_target_maintenance_failed", has_failed, target.name)
            if verified_at := state.verification.succeeded_at:
                samples.add("lxd_node_backup_target_last_verification_timestamp_seconds", verified_at, target.name)


def _add_object(samples: Samples, view: View, coverage: Coverage) -> None:
    subject = coverage.subject
    assert coverage.target is not None
    location = name_of(view, subject.member) if subject.member else ""
    labels = (subject.project, subject.kind, subject.pool, subject.name, location, coverage.target.name)
    samples.add("lxd_node_backup_failed", coverage.state == "Failed", *labels)
    samples.add("lxd_node_backup_overdue", coverage.state == "Overdue", *labels)
    if coverage.last:
        samples.add("lxd_node_backup_last_success_timestamp_seconds", coverage.last.created_at, *labels)
