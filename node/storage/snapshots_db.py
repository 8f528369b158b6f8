"""Queries and transaction functions for custom volume snapshots, and name validation for all snapshots.

Volumes and snapshots are identified by ID.
"""

import re
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Any

import msgspec

from lxdnode.drivers.storage.block_volume_files import size_of
from lxdnode.drivers.storage.keys import IDMAP_KEYS
from lxdnode.node.errors import AlreadyExists, Invalid, NotFound, not_found
from lxdnode.node.projects import restrictions
from lxdnode.node.records import lifecycle_events
from lxdnode.node.records.deletions import RecordedReason
from lxdnode.node.records.storage import KIND, VOLUME_SNAPSHOTS, VOLUMES, Volume, VolumeSnapshot
from lxdnode.node.storage import volumes_db
from lxdnode.node.store.tables import Tx, View


def check_name(name: str) -> None:
    """Raise Invalid if a snapshot name cannot be used after the slash in `NAME/SNAPSHOT` or as a directory name."""
    if not name:
        raise Invalid("Snapshot name must not be empty")
    if "/" in name:
        raise Invalid('Invalid snapshot name: Cannot contain "/"')
    if name in (".", "..") or re.search(r"[\x00-\x1f\x7f]", name) or len(name.encode()) > 255:
        raise Invalid(f"Invalid snapshot name: {name!r}")


def list_snapshots(view: View, volume: str) -> dict[str, VolumeSnapshot]:
    """Return a volume's completed snapshots by ID, oldest first."""
    matches = (pair for pair in view.all(VOLUME_SNAPSHOTS, volume) if pair[1].phase == "created")
    return dict(sorted(matches, key=lambda pair: (pair[1].created_at, pair[1].name)))


def find(view: View, volume: str, name: str) -> tuple[str, VolumeSnapshot]:
    """Return (ID, record) of a volume's snapshot by name.

    Raises:
        NotFound: There is no such snapshot.
    """
    for id, snapshot in list_snapshots(view, volume).items():
        if snapshot.name == name:
            return id, snapshot
    raise not_found("Storage pool volume", f"{volumes_db.locate(view, volume)[1].name}/{name}")


def volume_with_snapshots(view: View, pool_id: str, volume: str) -> Iterator[Volume]:
    """Yield a volume and then its snapshots, as volume records named `VOLUME/SNAPSHOT`, for listings."""
    yield (record := volumes_db.get(view, pool_id, volume))
    for snapshot in list_snapshots(view, volume).values():
        name = f"{record.name}/{snapshot.name}"
        yield msgspec.structs.replace(
            record, name=name, description=snapshot.description, config=snapshot.config, created_at=snapshot.created_at
        )


def check_name_available(view: View, volume: str, name: str) -> None:
    """Check that a name is valid and unused for a snapshot of a volume.

    Raises:
        Invalid: The name is invalid.
        AlreadyExists: The name is in use.
    """
    check_name(name)
    if any(snapshot.name == name for snapshot in list_snapshots(view, volume).values()):
        raise AlreadyExists(f'Snapshot "{name}" already in use')


def reserve(tx: Tx, volume: str, snapshots: Mapping[str, VolumeSnapshot]) -> None:
    """Insert pending snapshot records before their data is created.

    Raises:
        NotFound: The volume no longer exists.
        Forbidden: The volume's project blocks snapshots. Temporary ones, which have no name, are always allowed.
    """
    project = volumes_db.locate(tx, volume)[1].project
    if any(snapshot.name for snapshot in snapshots.values()):
        restrictions.check_action(tx, project, restrictions.SNAPSHOTS)
    for id, snapshot in snapshots.items():
        tx.put(VOLUME_SNAPSHOTS, id, msgspec.structs.replace(snapshot, phase="pending"), volume)


def update(tx: Tx, volume: str, ids: Iterable[str], **fields: Any) -> None:
    """Set fields on the given snapshot records.

    Raises:
        NotFound: One of the snapshots no longer exists.
    """
    for id in ids:
        if (snapshot := tx.get(VOLUME_SNAPSHOTS, id, volume)) is None:
            raise NotFound("A snapshot of the volume was deleted during the operation")
        tx.put(VOLUME_SNAPSHOTS, id, msgspec.structs.replace(snapshot, **fields), volume)


def mark_deleting(tx: Tx, volume: str, ids: Iterable[str], reason: RecordedReason) -> None:
    """Mark snapshots as being deleted, so that their data is removed even after a failure or a crash."""
    update(tx, volume, ids, phase="deleting", deletion=reason)


def rename(tx: Tx, volume: str, name: str, new: str) -> None:
    """Rename a volume snapshot. Nothing changes on the host, where snapshots are named by ID."""
    check_name_available(tx, volume, new)
    update(tx, volume, [find(tx, volume, name)[0]], name=new)


def record_restore(tx: Tx, volume: str, snapshot: VolumeSnapshot, block_size: int) -> None:
    """Record that a volume was restored from a snapshot, by adopting the snapshot's ID map keys.

    As in LXD, the other keys are kept, except that `size` grows if a refresh has enlarged a block volume. The
    snapshot's own `size` is not used, because another server may have chosen it.

    Args:
        block_size: Current size of the block volume in bytes, or 0 for a file system volume.
    """
    pool, record = volumes_db.locate(tx, volume)
    config = with_idmap_keys(record.config, snapshot.config)
    if block_size > size_of(config):
        config["size"] = str(block_size)
    tx.put(VOLUMES, volume, msgspec.structs.replace(record, config=config), str(tx.find(KIND, pool)))
    source = lifecycle_events.url("storage-pools", pool, "volumes", "custom", record.name, project=record.project)
    tx.event("storage-volume-restored", source, snapshot=snapshot.name)


def with_idmap_keys(config: Mapping[str, str], source: Mapping[str, str]) -> dict[str, str]:
    """Return a volume configuration with its ID map keys replaced by those of `source`."""
    kept = {key: value for key, value in config.items() if key not in IDMAP_KEYS}
    return kept | {key: source[key] for key in IDMAP_KEYS if key in source}


def delete_record(tx: Tx, volume: str, id: str, member: int) -> None:
    """Delete the record of a snapshot whose data a member has deleted.

    If the volume has failed over meanwhile, the record stays for the new member, which has the data too.
    """
    with suppress(NotFound):
        if volumes_db.locate(tx, volume)[1].member != member:
            return
    tx.delete(VOLUME_SNAPSHOTS, id, volume)
