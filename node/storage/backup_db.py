"""Queries and transaction functions for the backup records of instances and custom volumes."""

import re
from collections.abc import Callable
from dataclasses import dataclass
from typing import Generic, TypeVar

import msgspec

from lxdnode.node.errors import AlreadyExists, Invalid, NodeError, NotFound
from lxdnode.node.projects import restrictions
from lxdnode.node.records.instances import BACKUPS, INSTANCES, Backup, Instance, check_created
from lxdnode.node.records.storage import VOLUME_BACKUPS, Volume, VolumeBackup
from lxdnode.node.storage import volumes_db
from lxdnode.node.store.tables import Table, Tx, View

B = TypeVar("B", Backup, VolumeBackup)
_EXPORT_LIFETIME = 24 * 3600
"""Seconds after which the backup of an `lxc export` expires, by the client's clock."""
_CLOCK_TOLERANCE = 300


def check_name(name: str) -> None:
    """Raise Invalid unless a name is valid as the BACKUP part of `OWNER/BACKUP`."""
    if "/" in name:
        raise Invalid("Backup names may not contain slashes")
    if name in ("", ".", ".."):
        raise Invalid(f"Invalid backup name: {name!r}")


@dataclass(frozen=True)
class BackupRecords(Generic[B]):
    """The backup records of one type of owner: instances or custom volumes. Methods take owner and backup IDs.

    Attributes:
        get_owner: Returns an owner's record, or raises NodeError if it cannot get a backup now.
        not_found: LXD's message for a missing backup.
        name_in_use: Returns LXD's error for an existing `OWNER/BACKUP`.
    """

    table: Table[B]
    get_owner: Callable[[View, str], Instance | Volume]
    not_found: str
    name_in_use: Callable[[str], NodeError]

    def list_backups(self, view: View, owner: str) -> list[tuple[str, B]]:
        """Return (ID, record) for each completed backup of the instance or volume `owner`, oldest first."""
        completed = (pair for pair in view.all(self.table, owner) if pair[1].phase == "created")
        return sorted(completed, key=lambda pair: (pair[1].created_at, pair[1].name))

    def find(self, view: View, owner: str, name: str) -> tuple[str, B]:
        """Return (ID, record) of the backup `name` of the instance or volume `owner`, or raise NotFound."""
        for id, backup in self.list_backups(view, owner):
            if backup.name == name:
                return id, backup
        raise NotFound(self.not_found)

    def has(self, view: View, owner: str, name: str) -> bool:
        """Return whether the instance or volume `owner` has a backup of that name, even an unfinished one."""
        return any(backup.name == name for _, backup in view.all(self.table, owner))

    def next_name(self, view: View, owner: str) -> str:
        """Return the next default backup name for an instance or volume: `backupN`, with N above all numbers in use."""
        matches = (re.fullmatch(r"backup(\d+)", backup.name) for _, backup in view.all(self.table, owner))
        return f"backup{max((int(match[1]) + 1 for match in matches if match), default=0)}"

    def check_name_available(self, view: View, owner: str, name: str) -> None:
        """Raise NodeError unless `name` is valid and unused among the backups of the instance or volume `owner`."""
        check_name(name)
        record = self.get_owner(view, owner)
        if self.has(view, owner, name):
            raise self.name_in_use(f"{record.name}/{name}")

    def check_allowed(self, view: View, owner: str) -> None:
        """Raise NodeError unless the instance or volume `owner` can be backed up now, and its project allows it."""
        restrictions.check_action(view, self.get_owner(view, owner).project, restrictions.BACKUPS)

    def reserve(self, tx: Tx, owner: str, id: str, backup: B) -> None:
        """Insert a backup record in the `pending` phase, if the owner's project allows backups."""
        self.check_allowed(tx, owner)
        self.check_name_available(tx, owner, backup.name)
        tx.put(self.table, id, msgspec.structs.replace(backup, phase="pending"), owner)

    def update(self, tx: Tx, owner: str, id: str, **fields: str) -> None:
        """Set the `name` or `phase` of a backup record, or raise NotFound."""
        if (backup := tx.get(self.table, id, owner)) is None:
            raise NotFound(self.not_found)
        if "name" in fields:
            self.check_name_available(tx, owner, fields["name"])
        tx.put(self.table, id, msgspec.structs.replace(backup, **fields), owner)

    def delete_record(self, tx: Tx, owner: str, id: str) -> None:
        """Delete a backup's record, if it exists, after its file was removed."""
        if tx.get(self.table, id, owner) is not None:
            tx.delete(self.table, id, owner)

    def delete_all_records(self, tx: Tx, owner: str) -> None:
        """Delete all backup records of the instance or volume `owner`."""
        for id in sorted(tx.raw_records(self.table.name, owner)):
            tx.delete(self.table, id, owner)


def volume_backups_on(view: View, member: int) -> list[tuple[str, str, VolumeBackup]]:
    """Return (volume ID, backup ID, record) for the volume backups that a member stores.

    The volumes themselves may have moved to other members since.
    """
    return [
        (volume, id, backup)
        for volume in sorted(view.state.groups(VOLUME_BACKUPS.name))
        for id, backup in view.all(VOLUME_BACKUPS, volume)
        if backup.member == member
    ]


def names_preventing_move(view: View, instance: str) -> list[str]:
    """Return the names of an instance's backups, which a move would delete, except the temporary ones of exports."""
    return [backup.name for _id, backup in instances.list_backups(view, instance) if not _is_temporary(backup)]


def _is_temporary(backup: Backup) -> bool:
    """Return whether a backup has the name and the expiry time of one that `lxc export` or the web UI requests."""
    lifetime = backup.expires_at - backup.created_at
    is_generated = bool(re.fullmatch(r"backup\d+|export-\d{13}", backup.name))
    return is_generated and abs(lifetime - _EXPORT_LIFETIME) < _CLOCK_TOLERANCE


def _get_instance(view: View, id: str) -> Instance:
    if (instance := view.get(INSTANCES, id)) is None:
        raise NotFound
    check_created(instance)
    return instance


instances = BackupRecords(
    BACKUPS,
    _get_instance,
    "Load backup from database: Instance backup not found",
    lambda name: NodeError(f'Create backup: Backup "{name}" already exists'),
)
volumes = BackupRecords(
    VOLUME_BACKUPS,
    lambda view, id: volumes_db.locate(view, id)[1],
    "Storage volume backup not found",
    lambda name: AlreadyExists(f'Backup "{name}" already exists'),
)
