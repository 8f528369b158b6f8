"""Cached parent snapshots that make the next move of a container between the same two members incremental.

Each is the staging directory of a completed move under a permanent name. It is renamed back to a temporary name before
it is used or deleted, so it is always either complete or absent.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

from lxdnode.drivers.storage import tree
from lxdnode.drivers.storage.base import Driver
from lxdnode.drivers.storage.btrfs import places, subvolumes

_KEPT = ".base."


@dataclass(frozen=True)
class Base:
    """A cached send parent, identified by the container's ID and a random move ID that both members share.

    Neither ID contains a dot.
    """

    pool: Driver
    container: str
    move: str

    @property
    def path(self) -> Path:
        return places.Place(self.pool, f"{_KEPT}{self.container}.{self.move}").path

    async def remove(self) -> None:
        """Delete the cached send parent, unless a move has claimed it in the meantime."""
        if self.path.exists():
            async with places.made(self.pool, of=self.path):
                pass


def kept(pool: Driver) -> list[Base]:
    """Return all cached send parents in a pool."""
    return [Base(pool, *place.name.split(".")[-2:]) for place in places.named(pool, _KEPT)]


@asynccontextmanager
async def renewing(new: Base, last: str) -> AsyncIterator[places.Place]:
    """Yield the staging directory for a move, containing the cached parent from the move `last` if it exists.

    If the block succeeds, the directory becomes the cached parent `new`. The container's older ones are deleted either
    way.
    """
    for other in kept(new.pool):
        if other.container == new.container and other.move != last:
            await other.remove()
    old = Base(new.pool, new.container, last).path
    async with places.made(new.pool, of=old if old.exists() else None) as place:
        if (place.path / places.NEW).exists():
            subvolumes.rename(place.path / places.NEW, place.path / places.OLD)
        yield place
        await tree.remove(place.path / places.OLD)
        subvolumes.rename(place.path, new.path)
