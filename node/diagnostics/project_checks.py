"""Diagnostic check of the project limits that this member has to enforce."""

from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial

from lxdnode.drivers.config import format_size, parse_size
from lxdnode.drivers.devices.disk import is_root
from lxdnode.drivers.instance_type import CONTAINER
from lxdnode.drivers.storage.registry import find as find_driver
from lxdnode.drivers.suggestions import shell_command
from lxdnode.node.diagnostics.finding_types import FindingType
from lxdnode.node.diagnostics.findings import Context, Finding
from lxdnode.node.instances import logs
from lxdnode.node.instances.placement import placement_groups
from lxdnode.node.machinery import budgets
from lxdnode.node.projects import limits, record_budget
from lxdnode.node.records.instances import INSTANCES, PLACEMENT_GROUPS, Expanded, expand
from lxdnode.node.records.lifecycle_events import url
from lxdnode.node.records.projects import HELD_ALLOCATIONS, PROJECTS, instance_url, project_names
from lxdnode.node.records.storage import POOLS, VOLUMES
from lxdnode.node.storage.usage_monitor import WARN_THRESHOLD
from lxdnode.node.store.tables import View


def check_limits(context: Context) -> Iterator[Finding]:
    """Check that pools enforce the sizes of volumes, and that lowered limits of instances are in effect.

    Otherwise a project could use more than its limits allow. This call blocks.
    """
    for pool_id, pool in context.view.all(POOLS):
        if pool.member_state(context.member).state == "created":
            driver = find_driver(pool.driver)(context.directory, pool.name, pool.config_for(context.member))
            if not driver.capabilities.quotas and driver.is_mounted:
                yield from _unenforced_sizes(context, pool_id, pool.name)
    for id, held in context.view.all(HELD_ALLOCATIONS):
        if (instance := context.view.get(INSTANCES, id)) and instance.member == context.member:
            yield Finding(
                FindingType.LOWERED_LIMIT_NOT_IN_EFFECT,
                "low",
                f'A limit of instance "{instance.name}" was lowered, but the instance still counts with its previous, '
                f'higher value towards {" and ".join(held.amounts)} of project "{instance.project}"',
                "Stop the instance, or raise its limit again. If the root disk was made smaller than its data, delete "
                "files from it",
                instance.qualified_name,
                instance_url(instance.project, instance.name),
            )


def _unenforced_sizes(context: Context, pool_id: str, pool: str) -> Iterator[Finding]:
    """Yield a finding for each project that relies on sizes in a pool without quotas."""
    view = context.view
    counts = Counter(
        volume.project
        for _id, volume in view.all(VOLUMES, pool_id)
        if volume.member == context.member and not volume.is_block and parse_size(volume.config.get("size", ""))
    )
    for _id, project in view.all(PROJECTS):
        is_limited = bool(limits.disk_limit_key(view, project.name, pool))
        for id, instance in view.in_project(INSTANCES, project.name):
            if (instance.member, instance.pool) == (context.member, pool) and (
                is_limited or _needs_quota(expand(view, id))
            ):
                counts[instance.project] += 1
    for name, count in sorted(counts.items()):
        key = limits.disk_limit_key(view, name, pool)
        yield Finding(
            FindingType.DISK_LIMIT_NOT_ENFORCED if key else FindingType.VOLUME_SIZE_NOT_ENFORCED,
            "moderate" if key else "low",
            f'Storage pool "{pool}" cannot enforce the size of {count} of the volumes of project "{name}"'
            + (f", which can therefore exceed {key}" if key else ""),
            "Move the volumes to a pool that enforces sizes" + ("" if key else ", or unset their size"),
            f"{pool}: {name}",
            f"/1.0/storage-pools/{pool}",
        )


def _needs_quota(instance: Expanded) -> bool:
    """Return whether an instance is a container with a root disk size. A VM is limited by its disk image."""
    sizes = (device.get("size", "") for device in instance.devices.values() if is_root(device))
    return instance.type == CONTAINER and any(map(parse_size, sizes))


def check_budgets(context: Context) -> Iterator[Finding]:
    """Check for projects that are near their size limit for database records, or for log files on this member."""
    meters: dict[budgets.Budget, Callable[[View, str], int]] = {
        budgets.RECORDS: record_budget.usage,
        budgets.LOGS: partial(logs.usage, context.directory),
    }
    for name in project_names(context.view):
        for budget, usage in meters.items():
            limit = record_budget.limit_of(context.view, name, budget)
            if limit is not None and (used := usage(context.view, name)) > limit * WARN_THRESHOLD:
                command = shell_command("lxd-node project set", name, f"{budget.key}=SIZE")
                yield Finding(
                    FindingType.PROJECT_NEAR_BUDGET,
                    "moderate",
                    f'Project "{name}" has used {format_size(used)} of {format_size(limit)} for {budget.subject}',
                    f"Run: {command}, or {budget.remedy}",
                    f"{name}: {budget.key}",
                    f"/1.0/projects/{name}",
                    cluster_wide=budget is budgets.RECORDS,
                )


def check_placement_groups(context: Context) -> Iterator[Finding]:
    """Check that strict placement groups are intact. Moves, evacuations and failovers can break them. Blocks."""
    for _id, group in context.view.all(PLACEMENT_GROUPS):
        if group.is_strict and (problem := placement_groups.violation(context.view, group)):
            yield Finding(
                FindingType.PLACEMENT_GROUP_NOT_FOLLOWED,
                "moderate",
                problem,
                'Restore the evacuated members, or move the instances with "lxd-node move --target"',
                f"{group.project}: {group.name}",
                url("placement-groups", group.name, project=group.project),
                cluster_wide=True,
            )
