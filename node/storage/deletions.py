"""The gate through which all data is destroyed: volumes, snapshots, replicas, pools and off-site backups.

Nothing else in `node/` or `api/` calls the drivers' methods that do so, which `tests/unit/node/test_deletion_gate.py`
enforces. Each call states its `Reason`. Where no reason holds, the data must stay, and is then listed as an orphaned
volume or as diverged data. The functions raise `DriverError` or `OSError`, and can be repeated.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass

import structlog

from lxdnode.drivers.storage.base import Driver, Volume
from lxdnode.drivers.storage.replicas import Replicas

logger = structlog.get_logger(__name__)


@dataclass(frozen=True)
class Requested:
    """A user has asked for the deletion, or has made the instance ephemeral. `requestor` is "" if it is unknown."""

    requestor: str = ""

    def __str__(self) -> str:
        return f"requested by {self.requestor or 'a user'}"


@dataclass(frozen=True)
class Expired:
    """A retention period has ended, or the trash is over its limit. `rule` names which, such as `snapshots.expiry`."""

    rule: str

    def __str__(self) -> str:
        return f"expired by {self.rule}"


@dataclass(frozen=True)
class Scratch:
    """The data is temporary or a cache, or the work that has created it is being undone."""


@dataclass(frozen=True)
class Replaced:
    """The database records a successor of this replica, and that successor is on disk."""


@dataclass(frozen=True)
class Retired:
    """Another copy holds everything. Only `Retirement.retire` creates this reason, once it has the proof.

    Attributes:
        holders: The names of the members that have confirmed the other copies.
    """

    holders: tuple[str, ...]

    def __str__(self) -> str:
        return f"another copy is on {', '.join(self.holders)}"


Reason = Requested | Expired | Scratch | Replaced | Retired


def _log(reason: Reason, what: str, **details: object) -> None:
    """Log a deletion before it begins, so that the log explains even one that a crash has cut short."""
    if not isinstance(reason, Scratch | Replaced):
        logger.info(f"deleting {what}", reason=str(reason), **details)


async def delete_volume(driver: Driver, volume: Volume, reason: Reason) -> None:
    """Delete a volume or snapshot, if it exists."""
    _log(reason, "a volume", pool=driver.pool, volume=str(volume))
    await driver.delete_volume(volume)


async def delete_volumes(driver: Driver, volumes: Sequence[Volume], reason: Reason) -> None:
    """Delete several volumes and snapshots of one pool. After a failure, any of them may remain."""
    for volume in volumes:
        _log(reason, "a volume", pool=driver.pool, volume=str(volume))
    await driver.delete_volumes(volumes)


async def prune_replicas(replicas: Replicas, set_name: str, kept: Collection[str], reason: Reason) -> None:
    """Delete the read-only copies of a set, except those whose names are in `kept`."""
    if not isinstance(reason, Scratch | Replaced) and set_name in await replicas.sets():
        _log(reason, "a replica", set=set_name)
    await replicas.prune(set_name, kept)
