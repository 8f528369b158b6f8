"""Queries and transaction functions of the trash, which keeps deleted instances and custom volumes (doc/trash.md).

An entry is the record of one instance or volume in the trash. An entry has the ID of its object, and the snapshot
records stay where they are. The entry is written when the deletion begins and removed when a restore ends, and is
`in_transit` while the object has a record too. Whatever removes the data of an object with an entry renames it into the
trash instead. The crash recovery of deletions and creations therefore also completes a move to the trash, and rolls
back a restore (node/DESIGN.md, "The trash").
"""

import math
import secrets
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from functools import partial
from typing import Any

import msgspec

from lxdnode.drivers.storage.base import Kind
from lxdnode.drivers.storage.base import Volume as HostVolume
from lxdnode.drivers.storage.keys import expiry_time
from lxdnode.node.errors import Invalid, NotFound
from lxdnode.node.machinery.budgets import RECORDS
from lxdnode.node.projects import limits, record_budget
from lxdnode.node.projects.restrictions import is_restricted
from lxdnode.node.records import lifecycle_events
from lxdnode.node.records.deletions import Expired, RecordedReason, Requested
from lxdnode.node.records.instances import INSTANCES, SNAPSHOTS, Instance, InstanceIndex, Snapshot
from lxdnode.node.records.projects import (
    PROJECTS,
    find_project,
    get_project,
    names_of_ids,
    project_id,
    project_setting,
    qualify,
)
from lxdnode.node.records.storage import (
    POOLS,
    VOLUME_SNAPSHOTS,
    VOLUMES,
    Volume,
    custom_volume_ids,
    to_driver_snapshot,
    volume_prefix,
)
from lxdnode.node.records.trash import CONTENTS, TRASH, Contents, TrashedObject
from lxdnode.node.settings.keys import TRASH_RETENTION
from lxdnode.node.settings.settings import value_of
from lxdnode.node.store.tables import Table, Tx, View, in_batches

RESTRICTED_ENTRIES = 500
"""The maximum number of entries in a restricted project's trash.

Each entry can cost its member a mounted file system.
"""
_MAX_DISCARDS = 200
"""Entries that one transaction discards to make room."""
_STORED_NAME = "trashed"
"""Name index from the name of an entry's volume on the host to the entry's ID."""
_NAME_PREFIX = "trash-"

# Queries


def project_name(view: View, entry: TrashedObject) -> str:
    """Return the current name of a trash entry's project, or "" if that project was deleted."""
    return next(iter(names_of_ids(view, [entry.project])), "")


def pool_name(view: View, entry: TrashedObject) -> str:
    """Return the name of a trash entry's pool, or "" if that pool was deleted."""
    pool = view.get(POOLS, entry.pool)
    return pool.name if pool and pool.phase != "deleting" else ""


def due_time(view: View, entry: TrashedObject) -> float:
    """Return the Unix time at which a trash entry's data is deleted for good.

    If the entry's project or pool is deleted, the data is due at once.
    """
    if entry.in_transit:
        return math.inf
    return entry.expires_at if not entry.is_discarded and project_name(view, entry) and pool_name(view, entry) else 0


def is_restorable(view: View, entry: TrashedObject) -> bool:
    """Return whether a trash entry can be restored. Clients see only such entries."""
    return not entry.in_transit and due_time(view, entry) > time.time()


def in_project(view: View, project: str) -> Iterator[tuple[str, TrashedObject]]:
    """Yield (ID, record) for all trash entries of a project, without reading those of other projects."""
    ids = view.users(TRASH.reference(project_id(view, project) or ""))
    return ((id, entry) for id in ids if (entry := view.get(TRASH, id)))


def restorable(view: View, project: str) -> list[tuple[str, TrashedObject]]:
    """Return (ID, record) for the trash entries of a project that clients can see and restore, newest first."""
    entries = (pair for pair in in_project(view, project) if is_restorable(view, pair[1]))
    return sorted(entries, key=lambda pair: -pair[1].deleted_at)


def get(view: View, project: str, id: str) -> tuple[TrashedObject, Contents]:
    """Return a project's trash entry, or raise NotFound if there is none that can be restored."""
    entry = view.get(TRASH, id)
    if entry is None or entry.project != project_id(view, project) or not is_restorable(view, entry):
        raise _not_found()
    return entry, view.get(CONTENTS, id) or Contents()


def _not_found() -> NotFound:
    return NotFound('Trash entry not found: it may have expired or been restored. See "lxd-node trash list"')


def on_member(view: View, member: int) -> list[tuple[str, TrashedObject]]:
    """Return (ID, record) for all trash entries whose data is on a member."""
    return [(id, entry) for id, entry in view.all(TRASH) if entry.member == member]


def keeping(view: View, id: str) -> TrashedObject | None:
    """Return the trash entry of an instance or volume that is being deleted, or None if it has no entry.

    With an entry, the data must be moved to the trash instead of being deleted.
    """
    entry = view.get(TRASH, id)
    return None if entry is None or entry.is_discarded else entry


def is_stored_name(view: View, name: str) -> bool:
    """Return whether a trash entry uses `name` on the host. No instance or custom volume may then get that name."""
    return _NAME_PREFIX in name and view.find(_STORED_NAME, name) is not None


def snapshot_table(entry: TrashedObject) -> Table[Any]:
    """Return the database table that has a trash entry's snapshot records. They are grouped under the entry's ID."""
    return SNAPSHOTS if entry.type == "instance" else VOLUME_SNAPSHOTS


def volumes_of(view: View, id: str, entry: TrashedObject, name: str = "") -> list[HostVolume]:
    """Return the storage volumes of a trash entry: its snapshots, oldest first, followed by the volume itself.

    Args:
        name: The object's name on the host, if not the one that it has in the trash.
    """
    name = name or entry.stored_as
    if entry.type == "volume":
        return [
            *map(to_driver_snapshot, sorted(view.raw_records(VOLUME_SNAPSHOTS.name, id))),
            HostVolume(Kind.CUSTOM, name),
        ]
    snapshots = sorted(
        (snapshot for _id, snapshot in view.all(SNAPSHOTS, id)), key=lambda snapshot: snapshot.created_at
    )
    return [
        *(HostVolume(Kind.SNAPSHOT, f"{name}/{snapshot.name}") for snapshot in snapshots),
        HostVolume(Kind.CONTAINER, name),
    ]


def volumes_in_pool(view: View, pool_id: str, member: int | None = None) -> Iterator[HostVolume]:
    """Yield the volumes that the trash has in a pool, on one member or on all."""
    for id, entry in view.all(TRASH):
        if entry.pool == pool_id and member in (None, entry.member):
            yield from volumes_of(view, id, entry)


def url(project: str, id: str) -> str:
    """Return the API URL of a trash entry."""
    return lifecycle_events.url("trash", id, project=project)


# Deleting and restoring objects


def expiry_of_new_entry(view: View, project: str, member: int, now: datetime) -> float:
    """Return the Unix time until which the trash would keep an object deleted at `now`, or 0 if the trash is off."""
    return expiry_time(project_setting(view, project, TRASH_RETENTION) or value_of(view, member, TRASH_RETENTION), now)


def add(
    tx: Tx, id: str, record: Instance | Volume, pool: str, allocations: Iterable[limits.Allocation], requestor: str
) -> None:
    """Create a trash entry for an instance or volume whose deletion begins, if its project has a retention period.

    Args:
        pool: Name of the object's pool.
        allocations: What the object takes from the project's limits.
    """
    project = record.project
    now = datetime.now(UTC)
    if record.phase != "created" or not (expires_at := expiry_of_new_entry(tx, project, record.member, now)):
        return
    name = _NAME_PREFIX + secrets.token_hex(6)
    is_instance = isinstance(record, Instance)
    entry = TrashedObject(
        type="instance" if is_instance else "volume",
        name=record.name,
        project=str(project_id(tx, project)),
        pool=tx.get_by_name(POOLS, pool)[0],
        member=record.member,
        stored_as=qualify(project, name) if is_instance else volume_prefix(project) + name,
        deleted_at=now.timestamp(),
        deleted_by=requestor,
        expires_at=expires_at,
        size=next(allocation.amount or 0 for allocation in allocations if allocation.limit == limits.DISK),
    )
    insert(tx, id, entry)


def insert(tx: Tx, id: str, entry: TrashedObject) -> None:
    """Write a new trash entry and its indexes to the database."""
    tx.put(TRASH, id, entry)
    tx.register_name(_STORED_NAME, entry.stored_as, id)
    tx.add_reference(TRASH.reference(entry.project), id)


def settle(tx: Tx, id: str, contents: Callable[[], Contents]) -> bool:
    """Complete an object's trash entry, and return whether the object has one.

    Call this in the transaction that deletes the object's own record.

    Args:
        contents: Returns the object's records. After a failed restore, the original ones are kept instead.
    """
    if (entry := tx.get(TRASH, id)) is None:
        return False
    if tx.get(CONTENTS, id) is None and not entry.is_discarded:
        tx.put(CONTENTS, id, contents())
        _event(tx, "trash-entry-created", id, entry)
    records = (tx.raw_record(CONTENTS.name, "", id), *tx.peek.raw_records(snapshot_table(entry).name, id).values())
    size = sum(map(record_budget.cost, records))
    tx.put(TRASH, id, msgspec.structs.replace(entry, in_transit=False, record_size=size))
    return True


def begin_restore(tx: Tx, project: str, id: str, member: int) -> tuple[TrashedObject, Contents]:
    """Mark a trash entry as being restored on a member.

    The caller writes the pending record of the restored object in the same transaction.

    Raises:
        NotFound: The entry is not restorable.
    """
    entry, contents = get(tx, project, id)
    tx.put(TRASH, id, msgspec.structs.replace(entry, in_transit=True, member=member))
    return entry, contents


def change_id(
    project: str, id: str, new: str, batches: Sequence[Mapping[str, Snapshot]]
) -> Iterator[Callable[[Tx], None]]:
    """Yield transaction functions that change the ID of an instance's trash entry to `new`.

    They raise NotFound if the entry cannot be restored.

    The snapshot records are copied first and deleted last, so that the entry is complete after each transaction.

    Args:
        batches: Those records by ID, in at least one batch. Each batch must fit into a transaction.
    """
    *earlier, last = batches

    def copy(tx: Tx, batch: Mapping[str, Snapshot]) -> None:
        tx.is_mandatory = True  # The records were admitted before.
        tx.restored.add(new)  # They may be written before their instance.
        get(tx, project, id)
        for key, snapshot in batch.items():
            tx.put(SNAPSHOTS, key, snapshot, new)

    def drop(tx: Tx, batch: Iterable[str]) -> None:
        for key in batch:
            tx.delete(SNAPSHOTS, key, id)

    def switch(tx: Tx) -> None:
        copy(tx, last)
        entry, contents = get(tx, project, id)
        drop(tx, last)
        _delete_entry(tx, id, entry)
        insert(tx, new, entry)
        tx.put(CONTENTS, new, contents)

    yield from (partial(copy, batch=batch) for batch in earlier)
    yield switch
    yield from (partial(drop, batch=batch) for batch in earlier)


def finish_restore(tx: Tx, id: str, name: str) -> None:
    """Delete the trash entry of a restored object, in the transaction that marks the object as created under `name`."""
    entry = tx.get(TRASH, id)
    if entry is None or entry.is_discarded:
        raise _not_found()
    _event(tx, "trash-entry-restored", id, entry, restored_as=name)
    delete_records(tx, id)


# Removing entries


def delete(tx: Tx, project: str, id: str, requestor: str) -> None:
    """Discard a trash entry at a client's request.

    This may be the only way to finish a deletion if the rename of the data into the trash keeps failing.

    Raises:
        NotFound: The project has no such entry.
        Invalid: The entry is being restored.
    """
    entry = keeping(tx, id)
    if entry is None or entry.project != project_id(tx, project):
        raise _not_found()
    if entry.in_transit and tx.get(CONTENTS, id) is not None:
        raise Invalid(f'Cannot delete "{entry.name}" from the trash: it is being restored')
    discard(tx, [id], "deleted", Requested(requestor))


def discard(tx: Tx, ids: Iterable[str], reason: str, deletion: RecordedReason) -> None:
    """Mark trash entries for deletion, so that their members delete the data for good.

    `reason` appears in the lifecycle event, and `deletion` appears in the log message.
    """
    for id in ids:
        if entry := keeping(tx, id):
            tx.put(TRASH, id, msgspec.structs.replace(entry, deletion=deletion))
            _event(tx, "trash-entry-deleted", id, entry, reason=reason)


def discard_settled(tx: Tx, ids: Iterable[str], reason: str, deletion: RecordedReason) -> None:
    """Mark trash entries for deletion, but skip those whose restore has begun since the caller chose them."""
    discard(tx, [id for id in ids if (entry := tx.get(TRASH, id)) and not entry.in_transit], reason, deletion)


def delete_records(tx: Tx, id: str) -> None:
    """Delete the database records of a trash entry, if it exists.

    While an object is moving into or out of the trash, the snapshot records belong to the object, and are kept.
    """
    if (entry := tx.get(TRASH, id)) is None:
        return
    if not entry.in_transit:
        _delete_snapshots(tx, id, list(tx.raw_records(snapshot_table(entry).name, id)))
    _delete_entry(tx, id, entry)


def _delete_entry(tx: Tx, id: str, entry: TrashedObject) -> None:
    tx.release_name(_STORED_NAME, entry.stored_as)
    tx.remove_reference(TRASH.reference(entry.project), id)
    tx.delete(CONTENTS, id)
    tx.delete(TRASH, id)


def batched_deletions(view: View, id: str, entry: TrashedObject) -> Iterator[Callable[[Tx], None]]:
    """Yield transaction functions that delete a trash entry's records in batches, for any number of snapshots."""
    for batch in in_batches(view.raw_records(snapshot_table(entry).name, id))[1:]:
        yield partial(_delete_snapshots, id=id, snapshots=batch)
    yield partial(delete_records, id=id)


def _delete_snapshots(tx: Tx, id: str, snapshots: list[str]) -> None:
    if (entry := tx.get(TRASH, id)) and not entry.in_transit:
        for snapshot in snapshots:
            tx.delete(snapshot_table(entry), snapshot, id)


def _event(tx: Tx, action: str, id: str, entry: TrashedObject, **context: str) -> None:
    if project := project_name(tx, entry):  # The event of a deleted project must not reach a new one with its name.
        tx.event(action, url(project, id), name=entry.name, type=entry.type, **context)


# Limits


def plan_room(tx: Tx, grown: Iterable[str]) -> None:
    """Schedule a cleanup of the trash (`make_room`) for each project that may now exceed its limits.

    The cleanup runs after the client's request.

    Args:
        grown: The projects to which the transaction adds allocations or records.
    """
    added = [id for table, _group, id in tx.written_keys if table == TRASH.name and not tx.peek.get(TRASH, id)]
    if not added and not tx.peek.raw_records(TRASH.name, ""):
        return
    view = tx.preview()
    changed = {id for table, _group, id in tx.written_keys if table == PROJECTS.name}
    changed |= {entry.project for entry in map(partial(view.get, TRASH), added) if entry}
    for project in {*grown, *names_of_ids(view, changed)}:
        if has_bounds(view, project) and any(in_project(view, project)):
            _follow_up(tx, project)


def _follow_up(tx: Tx, project: str) -> None:
    tx.follow_ups[f"make room in the trash of project {project}"] = partial(make_room, project=project)


def make_room(tx: Tx, project: str) -> None:
    """Discard trash entries until the trash and the project's other objects fit into the project's limits."""
    excess = list(_excess(tx.peek, project))
    discard_settled(tx, excess[-_MAX_DISCARDS:], "limit", Expired("the limits of the project's trash"))
    if len(excess) > _MAX_DISCARDS:
        _follow_up(tx, project)


def has_bounds(view: View, name: str) -> bool:
    """Return whether a project's limits or restrictions put a bound on the size of its trash."""
    if (project := find_project(view, name)) is None:
        return False
    return is_restricted(project) or any(key.startswith((limits.DISK, RECORDS.key)) for key in project.config)


def _excess(view: View, name: str) -> Iterator[str]:
    """Yield the IDs of the entries for which a project has no room, if the newest ones are considered first."""
    if not (entries := restorable(view, name)):
        return
    project = get_project(view, name)
    room: dict[str, float] = {key: most for key, most in limits.configured(project).items() if limits.DISK in key}
    transient = _transient_objects(view, name)
    used = limits.usage(view, name, transient) if room else {}
    room = {key: most - used[key] for key, most in room.items()}
    if (most := record_budget.limit_of(view, name, RECORDS)) is not None:
        room[RECORDS.key] = most - record_budget.usage(view, name, transient)
    if is_restricted(project):
        room["entries"] = RESTRICTED_ENTRIES
    for id, entry in entries:
        disk = dict.fromkeys((limits.DISK, limits.POOL_PREFIX + pool_name(view, entry)), entry.size or math.inf)
        needs = {**disk, RECORDS.key: entry.record_size, "entries": 1}
        if any(needs.get(key, 0) > max(left, 0) for key, left in room.items()):
            yield id
        else:
            room = {key: left - needs.get(key, 0) for key, left in room.items()}


_transient_instances = InstanceIndex[str, str](
    lambda _view, id, instance: (
        [(instance.project, id, 1)] if instance.is_temporary or instance.phase in ("pending", "deleting") else []
    )
)


def _transient_objects(view: View, project: str) -> set[str]:
    """Return the IDs of the instances and custom volumes that other work in progress may still remove."""
    ids = set(_transient_instances.get(view, project))
    copies = (one for id in ids if (one := view.get(INSTANCES, id)) and one.is_temporary)
    prefixes = tuple(f"{copy.name}-" for copy in copies)  # A restore test names its volumes after its instance.
    for pool in view.raw_records(POOLS.name, ""):
        for id in custom_volume_ids(view, pool, project):
            volume = view.get(VOLUMES, id, pool)
            if volume and (volume.phase in ("pending", "deleting") or volume.name.startswith(prefixes)):
                ids.add(id)
    return ids
