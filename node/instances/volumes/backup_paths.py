"""Paths of backup files on this member. Files are named by record ID, so a rename does not touch them."""

from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from urllib.parse import quote

from lxdnode.drivers.linux import large_files


def backup_path(state: Path, id: str) -> Path:
    """Return the path of a backup file under the member's state directory."""
    return state / "backups" / id


def remove(state: Path, ids: Iterable[str]) -> None:
    """Remove the backup files with the given IDs, but not their database records.

    The records are deleted together with the instance's record.
    """
    for id in ids:
        large_files.unlink(backup_path(state, id))


def set_aside(state: Path, names: Mapping[str, str], directory: str) -> Path:
    """Keep exported backup files by moving them into a subdirectory, and return that subdirectory.

    Each file is renamed from its ID to the backup's name. The backups are given as names by ID.
    """
    target = state / "backups" / directory
    target.mkdir(mode=0o700, parents=True, exist_ok=True)
    for id, name in names.items():
        with suppress(FileNotFoundError):
            backup_path(state, id).rename(target / f"{quote(name)[:200]}.{id[:8]}")
    return target
