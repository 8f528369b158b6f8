"""Queries and transaction functions for the backup records of custom volumes. Volumes and backups are given by ID."""

import re

import msgspec

from lxdnode.node.errors import AlreadyExists, Invalid, NotFound
from lxdnode.node.projects import restrictions
from lxdnode.node.storage import volumes_db
from lxdnode.node.storage.records import VOLUME_BACKUPS, VolumeBackup
from lxdnode.node.store.tables import Tx, View

_NOT_FOUND = "Storage volume backup not found"


def list_backups(view: View, volume: str) -> dict[str, VolumeBackup]:
    """Return a volume's completed backups by ID, oldest first."""
    completed = (pair for pair in view.all(VOLUME_BACKUPS, volume) if pair[1].phase == "created")
    return dict(sorted(completed, key=lambda pair: (pair[1].created_at, pair[1].name)))


def find(view: View, volume: str, name: str) -> tuple[str, VolumeBackup]:
    """Return (ID, record) of a volume's backup by name, or raise NotFound."""
    for id, backup in list_backups(view, volume).items():
        if backup.name == name:
            return id, backup
    raise NotFound(_NOT_FOUND)


def has(view: View, volume: str, name: str) -> bool:
    """Return whether a volume has a backup of that name, in any phase."""
    return any(backup.name == name for _, backup in view.all(VOLUME_BACKUPS, volume))


def next_name(view: View, volume: str) -> str:
    """Return `backupN`, where N is one more than the highest such number among a volume's backups."""
    matches = (re.fullmatch(r"backup(\d+)", backup.name) for _, backup in view.all(VOLUME_BACKUPS, volume))
    return f"backup{max((int(match[1]) + 1 for match in matches if match), default=0)}"


def check_name_available(view: View, volume: str, name: str) -> None:
    """Raise Invalid or AlreadyExists unless a name can be given to a backup of a volume."""
    if "/" in name:
        raise Invalid("Backup names may not contain slashes")
    if name in ("", ".", ".."):
        raise Invalid(f"Invalid backup name: {name!r}")
    if has(view, volume, name):
        raise AlreadyExists(f'Backup "{volumes_db.locate(view, volume)[1].name}/{name}" already exists')


def reserve(tx: Tx, volume: str, id: str, backup: VolumeBackup) -> None:
    """Insert a backup record in the `pending` phase, if the volume's project allows backups."""
    restrictions.check_action(tx, volumes_db.locate(tx, volume)[1].project, restrictions.BACKUPS)
    check_name_available(tx, volume, backup.name)
    tx.put(VOLUME_BACKUPS, id, msgspec.structs.replace(backup, phase="pending"), volume)


def update(tx: Tx, volume: str, id: str, **fields: str) -> None:
    """Set the `name` or `phase` of a backup record, or raise NotFound."""
    if (backup := tx.get(VOLUME_BACKUPS, id, volume)) is None:
        raise NotFound(_NOT_FOUND)
    if "name" in fields:
        check_name_available(tx, volume, fields["name"])
    tx.put(VOLUME_BACKUPS, id, msgspec.structs.replace(backup, **fields), volume)


def delete_record(tx: Tx, volume: str, id: str) -> None:
    """Delete a backup's record, if it exists, after its file was removed."""
    if tx.get(VOLUME_BACKUPS, id, volume) is not None:
        tx.delete(VOLUME_BACKUPS, id, volume)
