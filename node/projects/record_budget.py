"""Measure a project's database records, which every member keeps in memory, and enforce `limits.database`."""

from collections import Counter
from collections.abc import Collection, Iterator
from typing import Any

from lxdnode.drivers.config import format_size, parse_size
from lxdnode.node.errors import Forbidden
from lxdnode.node.machinery.budgets import RECORDS, Budget
from lxdnode.node.projects.restrictions import is_restricted
from lxdnode.node.records.external_addresses import LOAD_BALANCERS
from lxdnode.node.records.images import ALIASES, IMAGES, REGISTRIES, image_group
from lxdnode.node.records.instances import BACKUPS, INSTANCES, PLACEMENT_GROUPS, SNAPSHOTS, STATUS, InstanceIndex
from lxdnode.node.records.networks import ACLS, FORWARDS, NETWORKS
from lxdnode.node.records.profiles import PROFILES
from lxdnode.node.records.projects import ALLOCATION_LOCKS, find_project, project_id
from lxdnode.node.records.storage import POOLS, VOLUME_BACKUPS, VOLUME_SNAPSHOTS, VOLUMES, custom_volume_ids
from lxdnode.node.store.tables import DEFAULT_PROJECT, NAMES, Marker, Table, Tx, View, names_group
from lxdnode.raft.fsm.state import RawRecord

_COUNTED: tuple[Table[Any], ...] = (
    *(NETWORKS, ACLS, FORWARDS, LOAD_BALANCERS),
    *(INSTANCES, SNAPSHOTS, BACKUPS, PLACEMENT_GROUPS),
    *(VOLUMES, VOLUME_SNAPSHOTS, VOLUME_BACKUPS),
    *(PROFILES, IMAGES, ALIASES, REGISTRIES),
)
_TABLES = {table.name: table for table in _COUNTED}
_UNLOCKED_GROWTH = 16 << 10
"""Bytes that a transaction may add without conflicting with others. Parallel launches would otherwise take turns."""


def limit_of(view: View, name: str, budget: Budget) -> int | None:
    """Return a project's limit in bytes for the kind of data that `budget` describes, or None if it has no limit.

    The `Budget` must have a configuration key.
    """
    project = find_project(view, name)
    if project and budget.key in project.config:
        return parse_size(project.config[budget.key])
    return budget.limit if project and is_restricted(project) else None


def exceeded(name: str, budget: Budget, limit: int, needed: int) -> Forbidden:
    """Return the error for a project that would need `needed` bytes, which is more than its limit."""
    return Forbidden(
        f'Project "{name}" would have {format_size(needed)} of {budget.subject}, but "{budget.key}" is '
        f"{format_size(limit)}: {budget.remedy}, or have an administrator raise the limit"
    )


def usage(view: View, project: str, without: Collection[str] = ()) -> int:
    """Return the bytes of a project's database records that count towards `limits.database`.

    The instances and volumes whose IDs are in `without` are left out.
    """
    left_out = (id for id in without if (one := view.get(INSTANCES, id)) and one.project == project)
    instances = sum(_instance_costs.get(view, project).values()) - sum(_instance_cost(view, id) for id in left_out)
    return instances + sum(map(cost, _other_records(view, project, without)))


def cost(record: RawRecord | None) -> int:
    """Return how many bytes one database record counts towards its project's `limits.database`."""
    return 0 if record is None else (len(record.value) // RECORDS.overhead + 1) * RECORDS.overhead


def _instance_cost(view: View, id: str) -> int:
    records = (view.raw_record(table.name, "", id) for table in (INSTANCES, STATUS))
    return sum(map(cost, (*records, *_children(view, id, SNAPSHOTS, BACKUPS))))


_instance_costs = InstanceIndex[str, None](
    lambda view, id, instance: [(instance.project, None, _instance_cost(view, id))]
)


def _other_records(view: View, project: str, without: Collection[str]) -> Iterator[RawRecord | None]:
    yield from view.raw_records(IMAGES.name, image_group(project)).values()
    for table in (NETWORKS, ACLS, PROFILES, ALIASES, REGISTRIES, PLACEMENT_GROUPS):
        for _name, entry in view.all(NAMES, names_group(table.kind, project)):
            yield view.raw_record(table.name, "", entry.id)
            if table is NETWORKS:
                yield from _children(view, entry.id, FORWARDS, LOAD_BALANCERS)
    for pool_id in view.raw_records(POOLS.name, ""):
        for id in custom_volume_ids(view, pool_id, project):
            if id not in without:
                yield view.raw_record(VOLUMES.name, pool_id, id)
                yield from _children(view, id, VOLUME_SNAPSHOTS, VOLUME_BACKUPS)


def _children(view: View, id: str, *tables: Table[Any]) -> Iterator[RawRecord]:
    return (record for table in tables for record in view.raw_records(table.name, id).values())


def check_transaction(tx: Tx) -> list[str]:
    """Raise Forbidden if a transaction enlarges a project's records beyond its limit.

    Deletions, state changes, moves and failovers always pass.

    Returns:
        The projects whose records grow.
    """
    grown = +_growth(tx)
    for project, growth in grown.items():
        if (limit := limit_of(tx.peek, project, RECORDS)) is None:
            continue
        if (needed := usage(tx.peek, project) + growth) > limit:
            raise exceeded(project, RECORDS, limit, needed)
        if growth > _UNLOCKED_GROWTH:
            tx.put(ALLOCATION_LOCKS, str(project_id(tx, project)), Marker())
    return list(grown)


def _growth(tx: Tx) -> Counter[str]:
    """Return the bytes that a transaction adds, by project. An instance's status counts only with its record."""
    before = tx.peek
    after = tx.preview()
    growth = Counter[str]()
    for name, group, id in tx.written_keys:
        if (table := _TABLES.get(name)) is None:
            continue
        old = before.get(table, id, group)
        new = after.get(table, id, group)
        if table is INSTANCES and old and new:
            if old.project != new.project:
                growth[new.project] += sum(map(cost, _children(before, id, SNAPSHOTS, BACKUPS)))
            elif old.member != new.member or "moving" in (old.phase, new.phase):
                return Counter()
        if (
            table is NETWORKS
            and old
            and new
            and (old.replaced or (old.description, old.config) == (new.description, new.config))
        ):
            continue  # A member's report, or a rollback.
        is_temporary = table is VOLUME_SNAPSHOTS and new and not new.name
        if is_temporary or getattr(new, "phase", "") == "deleting" or not (new or old):
            continue
        for view, record, sign in ((before, old, -1), (after, new, 1)):
            if record and (project := _owner(after, table, group, record)):
                parts = (name, STATUS.name) if table is INSTANCES else (name,)
                growth[project] += sign * sum(cost(view.raw_record(part, group, id)) for part in parts)
    return growth


def _owner(view: View, table: Table[Any], group: str, record: Any) -> str:
    """Return the project for which a record counts, or "" if there is none."""
    if table is IMAGES:
        return group or DEFAULT_PROJECT
    if table is SNAPSHOTS or table is BACKUPS:
        record = view.get(INSTANCES, group)
    elif table is FORWARDS or table is LOAD_BALANCERS:
        record = view.get(NETWORKS, group)
    elif table is VOLUME_SNAPSHOTS or table is VOLUME_BACKUPS:
        record = next(filter(None, (view.get(VOLUMES, group, pool) for pool in view.state.group(POOLS.name, ""))), None)
    return str(record.project) if record and getattr(record, "kind", "") != "image" else ""
