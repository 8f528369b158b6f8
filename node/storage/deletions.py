"""The gate through which all data is destroyed: volumes, snapshots, replicas, pools and off-site backups.

Nothing else in `node/` or `api/` calls the drivers' methods that do so, which `tests/unit/node/test_deletion_gate.py`
enforces. Each call states its `Reason`. Where no reason holds, the data must stay, and is then listed as an orphaned
volume or as diverged data. The functions raise `DriverError` or `OSError`, and can be repeated.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass

import structlog

from lxdnode.drivers.restic.repository import Repository
from lxdnode.drivers.storage.base import Driver, Hook, Volume, no_hook
from lxdnode.drivers.storage.refresh import stage_for
from lxdnode.drivers.storage.replicas import Replicas
from lxdnode.node.records.deletions import Expired as Expired
from lxdnode.node.records.deletions import Requested as Requested
from lxdnode.node.records.deletions import Scratch as Scratch

logger = structlog.get_logger(__name__)


@dataclass(frozen=True)
class Replaced:
    """Deletion reason: a newer replica has replaced this replica, and is both on disk and recorded in the database."""


@dataclass(frozen=True)
class Retired:
    """Deletion reason: another copy holds all of the data. Only `Retirement.retire` creates it, after checking that.

    Attributes:
        holders: The names of the members that have confirmed the other copies.
    """

    holders: tuple[str, ...]

    def __str__(self) -> str:
        return f"another copy is on {', '.join(self.holders)}"


Reason = Requested | Expired | Scratch | Replaced | Retired


@dataclass(frozen=True)
class UnneededBackup:
    """An off-site backup that is to be deleted, with the IDs of its restic snapshots."""

    id: str
    snapshots: Sequence[str]
    reason: Reason


def _log(reason: Reason, what: str, **details: object) -> None:
    """Log a deletion before it begins, so that the log explains even one that a crash has cut short."""
    if not isinstance(reason, Scratch | Replaced):
        logger.info(f"deleting {what}", reason=str(reason), at_any_level=True, **details)


async def delete_volume(driver: Driver, volume: Volume, reason: Reason) -> None:
    """Delete a volume or snapshot, if it exists."""
    _log(reason, "a volume", pool=driver.pool, volume=str(volume))
    await driver.delete_volume(volume)


async def delete_volumes(driver: Driver, volumes: Sequence[Volume], reason: Reason) -> None:
    """Delete several volumes and snapshots of one pool. After a failure, any of them may remain."""
    for volume in volumes:
        _log(reason, "a volume", pool=driver.pool, volume=str(volume))
    await driver.delete_volumes(volumes)


async def prune_replicas(
    replicas: Replicas, set_name: str, kept: Collection[str], reason: Reason, volume: Volume | None = None
) -> None:
    """Delete the read-only copies that make up one volume's replica, except for those named in `kept`.

    `set_name` is the storage driver's name for that group of copies. `volume` only names the volume in the log message.
    """
    if not isinstance(reason, Scratch | Replaced) and set_name in await replicas.sets():
        _log(reason, "a replica", set=set_name, volume=str(volume or "unknown"))
    await replicas.prune(set_name, kept)


async def delete_leftovers(driver: Driver) -> None:
    """Delete the temporary data that a driver has made for transfers which a daemon crash has interrupted."""
    await driver.delete_leftovers()


async def delete_pool(driver: Driver, reason: Reason) -> None:
    """Delete a pool. The caller makes sure that it has no orphaned volumes."""
    _log(reason, "a storage pool", pool=driver.pool)
    await driver.delete()


async def restore_volume(
    driver: Driver, snapshot: Volume, volume: Volume, reason: Reason, before_change: Hook = no_hook
) -> None:
    """Replace the files of a volume with those of a snapshot. See `Driver.restore_volume`."""
    _log(reason, "the present files of a volume", pool=driver.pool, volume=str(volume))
    await driver.restore_volume(snapshot, volume, before_change=before_change)


async def commit_stage(driver: Driver, staged: Volume, volume: Volume, reason: Reason) -> None:
    """Replace the files of an instance's volume with the new files in the temporary volume `staged`.

    This is the last step of a refresh or a rebuild, and destroys the old files.
    """
    _log(reason, "the present files of a volume", pool=driver.pool, volume=str(volume))
    await stage_for(driver, volume, staged).commit()


async def forget_backups(repository: Repository, target: str, backups: Collection[UnneededBackup]) -> None:
    """Delete off-site backups from the repository of the target with the name `target`."""
    for backup in backups:
        _log(backup.reason, "an off-site backup", target=target, backup=backup.id)
    await repository.forget([snapshot for backup in backups for snapshot in backup.snapshots])


async def prune_repository(repository: Repository) -> None:
    """Free the data in a repository that no backup refers to."""
    await repository.prune()
