"""Cached parent snapshots that make the next move of a container between the same two members incremental.

Each is the staging directory of a completed move under a permanent name. It is renamed back to a temporary name before
it is used or deleted, so it is always either complete or absent.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

from lxdnode.drivers.storage import fsutil
from lxdnode.drivers.storage.base import Driver
from lxdnode.drivers.storage.btrfs import staging, subvolumes

_PREFIX = ".base."


@dataclass(frozen=True)
class SendParent:
    """A snapshot kept after a container move, so that the next move can use an incremental `btrfs send`.

    It is identified by the container's ID and a random move ID that both members share. Neither ID contains a dot.
    """

    pool: Driver
    container: str
    move: str

    @property
    def path(self) -> Path:
        return staging.StagingArea(self.pool, f"{_PREFIX}{self.container}.{self.move}").path

    async def remove(self) -> None:
        """Delete the cached send parent, unless a move has claimed it in the meantime."""
        if self.path.exists():
            async with staging.staging_area(self.pool, existing=self.path):
                pass


def list_all(pool: Driver) -> list[SendParent]:
    """Return all cached send parents in a pool."""
    return [SendParent(pool, *area.name.split(".")[-2:]) for area in staging.with_prefix(pool, _PREFIX)]


@asynccontextmanager
async def renewing(new: SendParent, last: str) -> AsyncIterator[staging.StagingArea]:
    """Yield a staging subvolume for a container move, and keep it as the next move's `btrfs send` parent.

    It is kept only if the `async with` block succeeds. The container's older cached parents are deleted either way.

    Args:
        new: Identity under which the staging subvolume is kept.
        last: ID of the previous move. Its cached parent, if it exists, is placed in the staging subvolume.
    """
    for other in list_all(new.pool):
        if other.container == new.container and other.move != last:
            await other.remove()
    old = SendParent(new.pool, new.container, last).path
    async with staging.staging_area(new.pool, existing=old if old.exists() else None) as area:
        if (area.path / staging.NEW).exists():
            subvolumes.rename(area.path / staging.NEW, area.path / staging.OLD)
        yield area
        await fsutil.remove(area.path / staging.OLD)
        subvolumes.rename(area.path, new.path)
