"""Paths of backup files on this member. Files are named by record ID, so a rename does not touch them."""

from collections.abc import Iterable
from pathlib import Path


def backup_path(state: Path, id: str) -> Path:
    """Return the path of a backup file under the member's state directory."""
    return state / "backups" / id


def remove(state: Path, ids: Iterable[str]) -> None:
    """Remove the backup files with the given IDs, but not their database records.

    The records are deleted together with the container's record.
    """
    for id in ids:
        backup_path(state, id).unlink(missing_ok=True)
