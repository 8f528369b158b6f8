"""The table of diagnostic checks, and the function that runs them. Checks only read: they never repair anything."""

from collections.abc import Awaitable, Callable, Iterable, Mapping
from pathlib import Path
from typing import NamedTuple

import msgspec
import structlog
import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux.timeouts import scaled_timeout
from lxdnode.node.diagnostics import (
    access_checks,
    acme_checks,
    address_checks,
    backup_checks,
    cluster_checks,
    failover_checks,
    host_checks,
    instance_checks,
    notification_checks,
    oci_checks,
    oidc_checks,
    overlay_checks,
    project_checks,
    resource_checks,
    task_checks,
    vm_checks,
)
from lxdnode.node.diagnostics.finding_types import FindingType
from lxdnode.node.diagnostics.findings import Context, Finding, Report, Skip
from lxdnode.node.errors import Invalid, error_message, is_internal_error
from lxdnode.node.records.members import is_witness
from lxdnode.node.records.schema_version import check_stored_version
from lxdnode.node.store.tables import View
from lxdnode.raft import recovery
from lxdnode.raft.fsm.state import State
from lxdnode.raft.storage.framing import CorruptionError, NewerFormat

logger = structlog.get_logger(__name__)

Check = Callable[[Context], Awaitable[list[Finding]]]
_TIMEOUT = 15.0
"""Seconds for one check on an idle host. A file system or a Ceph cluster may hang."""
_RETRY = "Fix that error, and run lxd-node doctor again"
_FAILURE_REMEDIES = {"lxcfs": "lxcfs hangs. Run: systemctl restart lxcfs"}


def _in_thread(check: Callable[[Context], Iterable[Finding]]) -> Check:
    """Wrap a blocking check. If it hangs, later runs wait for its thread instead of leaking another one."""
    limiter = trio.CapacityLimiter(1)

    async def run(context: Context) -> list[Finding]:
        return await trio.to_thread.run_sync(lambda: list(check(context)), abandon_on_cancel=True, limiter=limiter)

    return run


CHECKS: dict[str, Check] = {
    "members": cluster_checks.check_members,
    "clocks": cluster_checks.check_clocks,
    "certificates": _in_thread(cluster_checks.check_certificates),
    "acme": _in_thread(acme_checks.check_acme),
    "single-sign-on": oidc_checks.check_single_sign_on,
    "access": _in_thread(access_checks.check_access),
    "failover": failover_checks.check_failover,
    "instances": instance_checks.check_instances,
    "disk-writes": vm_checks.check_disk_writes,
    "backups": backup_checks.check_backups,
    "fixed-addresses": address_checks.check_fixed_addresses,
    "disk-space": resource_checks.check_disk_space,
    "storage-pools": resource_checks.check_pools,
    "orphaned-volumes": resource_checks.check_orphans,
    "orphaned-images": resource_checks.check_orphaned_images,
    "trash": resource_checks.check_trash,
    "project-limits": _in_thread(project_checks.check_limits),
    "placement-groups": _in_thread(project_checks.check_placement_groups),
    "project-budgets": _in_thread(project_checks.check_budgets),
    "networks": resource_checks.check_networks,
    "overlays": overlay_checks.check_overlays,
    "notifications": notification_checks.check_notifications,
    "background-tasks": task_checks.check_tasks,
    "lxcfs": _in_thread(host_checks.check_lxcfs),
    "subordinate-ids": _in_thread(host_checks.check_subordinate_ids),
    "programs": _in_thread(host_checks.check_programs),
    "kernel-features": _in_thread(host_checks.check_kernel),
    "kernel-limits": _in_thread(host_checks.check_limits),
    "applications": _in_thread(oci_checks.check_applications),
    "oci-images": _in_thread(oci_checks.check_oci_images),
    "virtual-machines": _in_thread(vm_checks.check_virtual_machines),
}
"""All checks by name. Each has a section in doc/troubleshooting.md."""
FROM_MEMORY = frozenset({"members", "failover", "instances", "fixed-addresses"})
"""The names of the checks that report outages and read only from memory.

They are quick, so a status request always runs them instead of using an earlier result.
"""
_FOR_CONTAINERS = frozenset({"lxcfs", "subordinate-ids", "programs", "kernel-features", "kernel-limits"})


class Outcome(NamedTuple):
    """The result of one check. `skipped` is the reason why the check could not run, or ""."""

    findings: list[Finding]
    skipped: str = ""


async def run_check(name: str, context: Context) -> Outcome:
    """Run one check. A check that fails or hangs counts as skipped, and its failure is reported as a finding."""
    try:
        if name in _FOR_CONTAINERS and is_witness(context.view, context.member):
            raise Skip("a witness runs no instances")
        with trio.move_on_after(scaled_timeout(_TIMEOUT)):
            return Outcome(await CHECKS[name](context))
        raise DriverError("the check timed out")
    except Skip as skip:
        return Outcome([], str(skip))
    except Exception as error:  # The other checks matter most when something is badly broken.
        if is_internal_error(error):
            logger.exception("diagnostic check failed", check=name)
        message = f"The {name} check failed: {error_message(error)}"
        finding = Finding(FindingType.CHECK_FAILED, "moderate", message, _FAILURE_REMEDIES.get(name, _RETRY), name)
        return Outcome([finding], error_message(error))


def report_of(outcomes: Mapping[str, Outcome]) -> Report:
    """Combine the outcomes of checks, given by check name, into a report. A check without an outcome is pending."""
    known = {name: outcomes[name] for name in CHECKS if name in outcomes}
    findings = [
        msgspec.structs.replace(finding, check=name) for name, outcome in known.items() for finding in outcome.findings
    ]
    return Report(
        findings=task_checks.without_repetitions(findings),
        passed=[name for name, outcome in known.items() if not (outcome.findings or outcome.skipped)],
        skipped={name: outcome.skipped for name, outcome in known.items() if outcome.skipped},
        pending=[name for name in CHECKS if name not in known],
    )


async def _run_all(context: Context) -> Report:
    outcomes = {}

    async def run(name: str) -> None:
        outcomes[name] = await run_check(name, context)

    async with trio.open_nursery() as nursery:
        for name in CHECKS:
            nursery.start_soon(run, name)
    return report_of(outcomes)


def check_without_daemon(directory: Path, error: str) -> Report:
    """Run the checks in this process, on the database as it is on disk.

    Args:
        error: Why the daemon could not be asked.
    """
    remedy = "Fix the other findings and run: systemctl restart lxd-node. Its log is in: journalctl -u lxd-node"
    findings = [Finding(FindingType.DAEMON_NOT_RESPONDING, "high", error, remedy, check="daemon")]
    state, member = State(), 0
    if (directory / "raft").exists():
        try:
            check_stored_version(directory / "raft")
            contents = recovery.read(directory / "raft")
            state, member = contents.state, contents.identity.member
        except Invalid as failure:
            remedy = "Install the older lxd-node that wrote the database"
            findings.append(Finding(FindingType.DATABASE_UNREADABLE, "high", str(failure), remedy, check="daemon"))
        except (CorruptionError, OSError) as failure:
            remedy = (
                "Install the newer lxd-node that wrote the database"
                if isinstance(failure, NewerFormat)
                else (
                    "If this server is a cluster member, start lxd-node, which fetches a new copy of the database. "
                    "Otherwise restore a backup with: lxd-node cluster restore"
                )
            )
            message = f"The database in {directory}/raft cannot be read: {failure}"
            findings.append(Finding(FindingType.DATABASE_UNREADABLE, "high", message, remedy, check="daemon"))
    report = trio.run(_run_all, Context(directory, View(state), member))
    report.findings[:0] = findings
    return report
