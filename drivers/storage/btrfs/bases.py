"""Bases: what both members keep of a container that has moved, so that the next move between them sends only what has
changed. A base is the place of that move (`places.py`) under a name that lasts.

Owns that a base is whole or not there: whoever uses or removes one first makes it a place again. Refuses to decide how
long it is kept."""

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
    """`container`: its id. `move`: a random word for the move, the same at both ends. Neither has a full stop."""

    pool: Driver
    container: str
    move: str

    @property
    def path(self) -> Path:
        return places.Place(self.pool, f"{_KEPT}{self.container}.{self.move}").path

    async def remove(self) -> None:
        """Nothing when a move has taken it meanwhile. DriverError."""
        if self.path.exists():
            async with places.made(self.pool, of=self.path):
                pass


def kept(pool: Driver) -> list[Base]:
    """All bases in a pool."""
    return [Base(pool, *place.name.split(".")[-2:]) for place in places.named(pool, _KEPT)]


@asynccontextmanager
async def renewing(new: Base, last: str) -> AsyncIterator[places.Place]:
    """The place for a move, with the base of the move `last` in it if that is here. It becomes the base `new` when the
    block succeeds. Older bases of the container go either way. DriverError."""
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
