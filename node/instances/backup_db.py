"""Queries and transaction functions for container backup records. This module does not touch backup files."""

import re
from collections.abc import Iterator

import msgspec

from lxdnode.node.errors import Invalid, NodeError, NotFound
from lxdnode.node.instances.records import BACKUPS, CONTAINERS, Backup, check_created
from lxdnode.node.projects import restrictions
from lxdnode.node.store.tables import Tx, View


def check_name(name: str) -> None:
    """Check that a name is valid as the BACKUP part of `CONTAINER/BACKUP`.

    Raises:
        Invalid: The name is empty, is "." or "..", or contains a slash.
    """
    if "/" in name:
        raise Invalid("Backup names may not contain slashes")
    if name in ("", ".", ".."):
        raise Invalid(f"Invalid backup name: {name!r}")


def list_backups(view: View, container: str) -> list[tuple[str, Backup]]:
    """Return (ID, record) for each completed backup of the container with the given ID, oldest first."""
    matches = [(id, backup) for id, backup in view.all(BACKUPS, container) if backup.phase == "created"]
    return sorted(matches, key=lambda pair: (pair[1].created_at, pair[1].name))


def find(view: View, container: str, name: str) -> tuple[str, Backup]:
    """Return (ID, record) of a container's backup, given the container ID and the backup's short name.

    Raises:
        NotFound: There is no such backup.
    """
    for id, backup in list_backups(view, container):
        if backup.name == name:
            return id, backup
    raise NotFound("Load backup from database: Instance backup not found")  # LXD's text.


def unfinished(view: View, member: int) -> Iterator[tuple[str, str]]:
    """Yield (container ID, backup ID) for each backup on a member that is being created or deleted."""
    for container_id in sorted(view.state.groups(BACKUPS.name)):
        container = view.get(CONTAINERS, container_id)
        if container is not None and container.member == member:
            yield from (
                (container_id, id) for id, backup in view.all(BACKUPS, container_id) if backup.phase != "created"
            )


def next_name(view: View, container: str) -> str:
    """Return the next default backup name, `backupN`, where N is one more than the highest number in use."""
    matches = (re.fullmatch(r"backup(\d+)", backup.name) for _, backup in view.all(BACKUPS, container))
    return f"backup{max((int(match[1]) + 1 for match in matches if match), default=0)}"


def reserve(tx: Tx, container: str, id: str, backup: Backup) -> None:
    """Insert a backup record in the `pending` phase.

    Raises:
        NodeError: The name is already in use.
    """
    if owner := tx.get(CONTAINERS, container):
        restrictions.check_action(tx, owner.project, restrictions.BACKUPS)
    _check_name_available(tx, container, backup.name)
    tx.put(BACKUPS, id, msgspec.structs.replace(backup, phase="pending"), container)


def mark_created(tx: Tx, container: str, id: str) -> None:
    """Mark a pending backup as created."""
    if tx.get(CONTAINERS, container) is None:  # An ephemeral container has stopped.
        raise NodeError("Cannot finish the backup: the container was deleted during the backup")
    tx.put(BACKUPS, id, msgspec.structs.replace(_get(tx, container, id), phase="created"), container)


def rename(tx: Tx, container: str, id: str, new: str) -> None:
    """Rename a backup record.

    Raises:
        NodeError: The new name is already in use.
    """
    backup = _get(tx, container, id)
    _check_name_available(tx, container, new)
    tx.put(BACKUPS, id, msgspec.structs.replace(backup, name=new), container)


def mark_deleting(tx: Tx, container: str, id: str) -> None:
    """Mark a backup as being deleted, so that its file is removed even if the daemon crashes."""
    tx.put(BACKUPS, id, msgspec.structs.replace(_get(tx, container, id), phase="deleting"), container)


def delete_record(tx: Tx, container: str, id: str) -> None:
    """Delete a backup's record, if it exists, after its file was removed."""
    if tx.get(BACKUPS, id, container) is not None:
        tx.delete(BACKUPS, id, container)


def delete_all_records(tx: Tx, container: str) -> None:
    """Delete all backup records of a container that is being deleted."""
    for id in sorted(tx.raw_records(BACKUPS.name, container)):
        tx.delete(BACKUPS, id, container)


def _check_name_available(tx: Tx, container: str, name: str) -> None:
    check_name(name)
    owner = tx.get(CONTAINERS, container)
    if owner is None:
        raise NotFound
    check_created(owner)
    if any(backup.name == name for _, backup in tx.all(BACKUPS, container)):
        raise NodeError(f'Create backup: Backup "{owner.name}/{name}" already exists')


def _get(tx: Tx, container: str, id: str) -> Backup:
    backup = tx.get(BACKUPS, id, container)
    if backup is None:
        raise NotFound
    return backup
