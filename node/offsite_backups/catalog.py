"""Query and update the database's catalogue of backups, and compare the catalogue with the repositories.

A series is the list of one object's backups on one target.
"""

import time
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Collection, Iterator, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Literal, NamedTuple

import msgspec

from lxdnode.drivers.cpu_work import compute
from lxdnode.drivers.restic.repository import Snapshot
from lxdnode.node.errors import (
    CommandFailed,
    Forbidden,
    NotFound,
    Superseded,
    Unavailable,
    error_message,
    first_exception,
)
from lxdnode.node.machinery.trio_util import Sliced
from lxdnode.node.offsite_backups import manifest, retention
from lxdnode.node.offsite_backups.jobs import Session
from lxdnode.node.offsite_backups.manifest import ListedBackup
from lxdnode.node.offsite_backups.targets import all_series, delete_series, state_of
from lxdnode.node.operations.cancellation import OperationCancelled, interruptible
from lxdnode.node.records.images import IMAGES, image_group
from lxdnode.node.records.instances import INSTANCES
from lxdnode.node.records.lifecycle_events import url
from lxdnode.node.records.offsite_backups import (
    BACKUPS,
    JOBS,
    SERIES,
    TARGET_STATES,
    TARGETS,
    Backup,
    Outcome,
    Series,
    VolumeRef,
    is_paused,
    listings,
    stored_id,
)
from lxdnode.node.records.projects import find_project, names_of_ids, project_id
from lxdnode.node.records.storage import POOLS, VOLUMES, Volume
from lxdnode.node.state import Node
from lxdnode.node.store.tables import DEFAULT_PROJECT, Tx, View, in_batches

Condition = Literal["Good", "Suspect", "Missing"]
MAX_SERIES_IF_RESTRICTED = 5000
"""The most backup series (the backups of one object on one target) that a restricted project may have.

The limit exists because a deleted object keeps its last backup, so the series add up.
"""
_MAX_ERROR = 1000


class Found(NamedTuple):
    """A backup, together with the record of the object and target that it belongs to (its series)."""

    series: Series
    backup: Backup

    @property
    def order(self) -> tuple[bool, int, float]:
        """The sort key that puts older backups first. The backups of other clusters come before this cluster's."""
        return not self.series.is_foreign, *self.backup.order


def backups_of(view: View, series: Series) -> list[Backup]:
    """Return the backups of one object on one target (a series), newest first."""
    backups = (backup for _id, backup in view.all(BACKUPS, series.key))
    return sorted(backups, key=lambda backup: backup.order, reverse=True)


def newest(view: View, series: Series) -> Backup | None:
    """Return the newest backup of one object on one target that is still in the repository, or None."""
    return next((backup for backup in backups_of(view, series) if not backup.is_missing), None)


def condition(view: View, found: Found) -> Condition:
    """Return whether a backup can be trusted. Backups share their data, so damage may affect any backup."""
    if found.backup.is_missing:
        return "Missing"
    return "Suspect" if state_of(view, found.series.target).damage else "Good"


def project_of(view: View, series: Series) -> str:
    """Return the present name of a backed-up object's project, or its last name if the project has been deleted."""
    return next(iter(names_of_ids(view, [series.project_id])), series.project)


def name_of(view: View, series: Series) -> str:
    """Return the present name of a backed-up object, or its last known name if it is no longer in its project."""
    record = view.get(INSTANCES, series.subject) or _volume(view, series.subject)
    if record and record.project == project_of(view, series):
        return record.name
    # The argument may have the name from when a backup began.
    return (view.get(SERIES, series.key, series.project_id) or series).name


def others_in(view: View, found: Found) -> dict[str, str]:
    """Return the present names of the other instances in the same backup, by their IDs in the backup."""
    listed = _all_listings(found)
    return {series.subject: name_of(view, series) for series, backup in listed if backup.id != found.backup.id}


def _all_listings(found: Found) -> list[tuple[Series, Backup]]:
    return listings(found.series, msgspec.structs.replace(found.backup, id=stored_id(found.backup.id)))


def present_volume(view: View, volume: VolumeRef) -> Volume | None:
    """Return the record of a backed-up volume if it is still in its pool and project, even under another name."""
    record = view.get(VOLUMES, volume.id, view.find(POOLS.kind, volume.pool) or "")
    return record if record and record.project == volume.project else None


def volume_name(view: View, volume: VolumeRef) -> str:
    """Return the present name of a backed-up volume, or its name at the time of the backup if it is gone."""
    return (present_volume(view, volume) or volume).name


def _volume(view: View, id: str) -> Volume | None:
    return next(filter(None, (view.get(VOLUMES, id, pool) for pool in view.raw_records(POOLS.name, ""))), None)


def visible_series(view: View, projects: Collection[str] | None) -> Iterator[Series]:
    """Yield the backup series (one per object and target) of the named projects, or of all if `projects` is None."""
    ids = filter(None, (project_id(view, name) for name in sorted(projects or ())))
    own = (series for id in ids for _key, series in view.all(SERIES, id))
    selected = all_series(view) if projects is None else own
    return (series for series in selected if view.get(TARGETS, series.target))


async def find(view: View, id: str, projects: Collection[str] | None) -> Found:
    """Return the backup `id`, or raise NotFound. Unless `projects` is None, it must be in one of those projects."""
    async for series in Sliced(visible_series(view, projects)):
        if backup := view.get(BACKUPS, id, series.key):
            return Found(series, backup)
    raise NotFound('Backup not found. "lxd-node backup list" shows the backups and their IDs')


def backup_url(view: View, found: Found) -> str:
    """Return the API URL of a backup."""
    project = project_of(view, found.series) or DEFAULT_PROJECT
    return url("offsite-backups", found.backup.id, project=project)


def stored(view: View, series: Series) -> Series:
    """Return the record of an object's backups on a target, with the stored results of its last backup and test."""
    old = view.get(SERIES, series.key, series.project_id) or series
    return msgspec.structs.replace(series, backup=old.backup, test=old.test)


def outcome_after(old: Outcome, error: BaseException | None) -> Outcome:
    """Return the outcome after an attempt that has just ended with `error`, or with None for success."""
    if error is None:
        return Outcome(succeeded_at=time.time())
    return Outcome(
        succeeded_at=old.succeeded_at,
        failed_at=time.time(),
        error=error_message(error)[:_MAX_ERROR],
        output=error.output if isinstance(error, CommandFailed) else "",
    )


@asynccontextmanager
async def recording(node: Node, record: Callable[..., None] | None, request: str) -> AsyncIterator[None]:
    """Record in the database whether the block, such as a backup or a restore test, has succeeded.

    `record` is the transaction function that does so. Its argument `error` is None on success.
    """

    async def commit(error: BaseException | None) -> None:
        if record:
            with suppress(Unavailable):  # The work stays due.
                await node.store.transact(
                    partial(record, error=error), requestor=f"member:{node.member}", request=request
                )

    try:
        yield
    except OperationCancelled:  # It says nothing about the target, and must not become a warning.
        raise
    except Exception as error:
        cause = first_exception(error)
        if not isinstance(cause, Superseded):  # Otherwise the work stays due, wherever its object is now.
            await commit(cause)
        raise
    await commit(None)


def check_room(view: View, series: Series) -> None:
    """Raise Forbidden if a restricted project has backups of too many objects to back up another one."""
    project = find_project(view, series.project)
    existing = view.raw_records(SERIES.name, series.project_id)
    is_full = series.key not in existing and len(existing) >= MAX_SERIES_IF_RESTRICTED
    if is_full and project and project.has("restricted"):
        raise Forbidden(
            f'Project "{series.project}" has backups of {MAX_SERIES_IF_RESTRICTED} objects, including deleted ones, '
            "which is the limit for a restricted project. Ask an administrator to delete the backups that you no "
            "longer need"
        )


def record_outcome(tx: Tx, series: Series, work: Literal["backup", "test"], error: BaseException | None) -> None:
    """Record the result of a backup or a restore test, unless the target has been removed."""
    if tx.get(TARGETS, series.target):
        series = stored(tx, series)
        if series.kind == "instance":  # It may have been renamed and deleted during the work.
            series = msgspec.structs.replace(series, name=name_of(tx.peek, series))
        changed = msgspec.structs.replace(series, **{work: outcome_after(getattr(series, work), error)})
        tx.put(SERIES, series.key, changed, series.project_id)


async def highest_sequence(session: Session) -> int:
    """Return the highest sequence number of the backups in a repository, or 0.

    The database may not know this number, if it has been restored or if another cluster has written the backups.
    """
    with interruptible():
        entries = await compute(manifest.entries, await session.repository.snapshots())
    return entries[-1].backup.sequence if entries else 0


def next_sequence(tx: Tx, target: str, highest: int) -> int:
    """Allocate the sequence number for a new backup. `highest` is the highest number in the target's repository.

    All targets share one sequence, so that a restore can find the newest backup among them.
    """
    if tx.get(TARGETS, target) is None:
        raise NotFound("The backup target has been removed")
    sequence = max([highest, *(state.sequence for _id, state in tx.all(TARGET_STATES))]) + 1
    tx.put(TARGET_STATES, target, msgspec.structs.replace(state_of(tx, target), sequence=sequence))
    return sequence


def add(tx: Tx, series: Series, backup: Backup) -> None:
    """Record a complete backup, and drop the records of the backups that now expire. Pruning deletes their data."""
    if tx.get(TARGETS, series.target) is None:
        raise NotFound("The backup target has been removed")
    listed = listings(series, backup)
    for own_series, listing in listed:
        _add_listing(tx, own_series, listing)
    # The instances of older backups count too, because a stack may have lost a service since.
    older = (Found(own, old) for own, _listing in listed for old in backups_of(tx, own) if old.stack)
    distinct = {stored_id(found.backup.id): found for found in older}.values()
    related = {own.key: own for own, _listing in listed}
    related |= {other.key: other for found in distinct for other, _listing in _all_listings(found)}
    recorded = {key: backups_of(tx, other) for key, other in related.items()}
    kept = {key: _kept(tx, other, recorded[key]) for key, other in related.items()}
    whole = {stored_id(id) for ids in kept.values() for id in ids}
    for key, backups in recorded.items():
        for old in backups:
            if not _stays(old, kept[key], whole):
                tx.delete(BACKUPS, old.id, key)


def _stays(backup: Backup, kept: Collection[str], needed: Collection[str]) -> bool:
    """Return whether a series goes on listing a backup. That of a stack expires for all of its instances at once.

    Args:
        kept: The IDs that the series keeps by its own retention.
        needed: The `stored_id` of each backup that any series keeps.
    """
    return backup.id in kept or bool(backup.stack and stored_id(backup.id) in needed)


def _add_listing(tx: Tx, series: Series, backup: Backup) -> None:
    record_outcome(tx, series, "backup", None)
    tx.put(BACKUPS, backup.id, backup, series.key)
    tx.event("offsite-backup-created", backup_url(tx.peek, Found(series, backup)), kind=series.kind, name=series.name)


def _kept(view: View, series: Series, backups: Sequence[Backup]) -> set[str]:
    target = view.get(TARGETS, series.target)
    if target is None or series.is_foreign or state_of(view, series.target).damage or is_paused(view):
        return {backup.id for backup in backups}
    return retention.kept(target, backups, deleted_as_of=0 if subject_exists(view, series) else time.time())


def subject_exists(view: View, series: Series) -> bool:
    """Return whether the object that a series of backups was made of still exists."""
    match series.kind:
        case "instance":
            return view.get(INSTANCES, series.subject) is not None
        case "volume":
            return _volume(view, series.subject) is not None
        case "image":
            return view.get(IMAGES, series.subject, image_group(series.project)) is not None
    return True


def as_local(entry: ListedBackup, target: str, cluster: str) -> Series:
    """Return the `Series` record under which this cluster files a backup that it has found in a target's repository."""
    if entry.cluster == cluster:
        return msgspec.structs.replace(entry.series, target=target)
    subject = f"{entry.cluster}-{entry.series.project_id}-{entry.series.subject}"
    return msgspec.structs.replace(entry.series, target=target, subject=subject, project_id="", is_foreign=True)


async def synchronize(
    node: Node, session: Session, deleted: Collection[str] = (), *, strict: bool = False
) -> list[Snapshot]:
    """Update the database's list of a target's backups from its repository, and apply the retention rules.

    Args:
        deleted: The `stored_id` of each backup to drop although the retention would keep it.
        strict: Fail if a restic snapshot cannot be read.

    Returns:
        The restic snapshots that nothing needs any more: those of expired, deleted and incomplete backups.
    """
    await node.store.confirm()
    before = node.store.view()
    with interruptible():
        snapshots = await session.repository.snapshots(strict=strict)
    await node.store.confirm()
    view = node.store.view()
    cluster = node.log.identity.cluster
    series_by_key = {
        series.key: series async for series in Sliced(all_series(view)) if series.target == session.target_id
    }
    listed: dict[str, dict[str, Backup]] = defaultdict(dict)
    async for entry in Sliced(await compute(manifest.entries, snapshots)):
        series = as_local(entry, session.target_id, cluster)
        if not view.get(SERIES, series.key, series.project_id):
            series_by_key[series.key] = series
        listed[series.key][entry.backup.id] = entry.backup
    needed = set(view.raw_records(JOBS.name, session.target_id)) | set(before.raw_records(JOBS.name, session.target_id))
    transact = partial(node.store.transact, requestor=f"member:{node.member}", request="update the list of backups")
    known: dict[str, dict[str, Backup]] = {}
    kept: dict[str, set[str]] = {}
    async for key, series in Sliced(series_by_key.items()):
        recorded = dict(view.all(BACKUPS, key))
        # A backup that was recorded after the listing began is not missing.
        lost = {id: backup for id, backup in recorded.items() if id not in listed[key] and before.get(BACKUPS, id, key)}
        backups = recorded | {id: msgspec.structs.replace(backup, is_missing=True) for id, backup in lost.items()}
        known[key] = {id: backup for id, backup in (backups | listed[key]).items() if stored_id(id) not in deleted}
        kept[key] = _kept(view, series, list(known[key].values()))
        needed.update(map(stored_id, kept[key]))  # All of a group stays while one of its instances keeps the backup.
    async for key, series in Sliced(series_by_key.items()):
        recorded = dict(view.all(BACKUPS, key))
        wanted = {id: backup for id, backup in known[key].items() if _stays(backup, kept[key], needed)}
        changed = [id for id in recorded.keys() | wanted.keys() if recorded.get(id) != wanted.get(id)]
        for batch in in_batches(changed):
            await transact(partial(_write, series=series, backups={id: wanted.get(id) for id in batch}))
        if not wanted and not subject_exists(view, series):
            await transact(partial(_delete_if_empty, series=series))
    return await compute(_unneeded, snapshots, needed, cluster, deleted)


def _unneeded(snapshots: list[Snapshot], needed: set[str], cluster: str, deleted: Collection[str]) -> list[Snapshot]:
    owners = (
        (snapshot, manifest.tag_of(snapshot, "cluster"), manifest.tag_of(snapshot, "backup")) for snapshot in snapshots
    )
    return [snapshot for snapshot, owner, id in owners if id in deleted or (owner == cluster and id not in needed)]


def _write(tx: Tx, series: Series, backups: dict[str, Backup | None]) -> None:
    if tx.get(SERIES, series.key, series.project_id) is None:
        tx.put(SERIES, series.key, series, series.project_id)
    for id, backup in backups.items():
        if backup is None:
            tx.delete(BACKUPS, id, series.key)
        else:
            tx.put(BACKUPS, id, backup, series.key)


def _delete_if_empty(tx: Tx, series: Series) -> None:
    if tx.get(SERIES, series.key, series.project_id) and not tx.raw_records(BACKUPS.name, series.key):
        delete_series(tx, series)
