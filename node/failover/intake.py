"""On a standby, stop a transfer before it takes too much of a pool.

Two limits apply. Replicas leave the pool's reserve to the instances that run there. And each received state of a volume
has a maximum size, because clones and compressed files can make it far larger than it is on the sender.
"""

import math
from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator
from dataclasses import dataclass, field

from lxdnode.drivers.config import format_size, parse_size
from lxdnode.drivers.storage.base import Driver
from lxdnode.drivers.storage.replicas import Replicas
from lxdnode.drivers.storage.usage import Space
from lxdnode.node.errors import NoSpace, TooLarge
from lxdnode.node.instances.volumes.volume_layout import root_quota
from lxdnode.node.projects.keys import PROJECT_KEYS, REPLICA_SIZE_RATIO
from lxdnode.node.records.failover import Copy
from lxdnode.node.records.instances import INSTANCES, expand
from lxdnode.node.records.projects import find_project
from lxdnode.node.storage import volumes_db
from lxdnode.node.store.tables import View

_MIN_UNMEASURED, _MAX_UNMEASURED = 1 << 20, 1 << 30
"""Bounds of the bytes that a pool receives between two measurements of its free space."""
_MARGIN = 1 / 8
"""Share of the reserve by which a large transfer stops short of it, so that the small ones of others still fit."""
_BYTE_COST = 2
"""Each received byte counts twice, for its metadata and for what the instances in the pool write meanwhile."""
_SIZE_CHECKS = 8
"""A stream that is longer than its copy's maximum size is checked after each such fraction of that size."""


async def max_size(view: View, id: str, replicas: Replicas, set_name: str, name: str) -> int:
    """Return the most bytes that one copy of a volume may take on its standby, or 0 if the volume has no `size`.

    Args:
        name: The name of any copy of the volume that this member has among the copies stored under `set_name`.
    """
    if view.get(INSTANCES, id):
        instance = expand(view, id)
        project = find_project(view, instance.project)
        size = root_quota(instance)
    else:
        volume = volumes_db.locate(view, id)[1]
        project = find_project(view, volume.project)
        size = parse_size(volume.config.get("size", ""))
    if not size:
        return 0
    ratio = int(PROJECT_KEYS.value(project.config if project else {}, REPLICA_SIZE_RATIO))
    return ratio * (size + await replicas.uncharged_size(set_name, name))


@dataclass
class Delivery:
    """Counts the bytes that a standby receives in one replication, over all of its streams.

    Attributes:
        reserve_allowance: How many bytes of the transfer may be written into a pool's reserve.
        received: The bytes that have been received so far.
    """

    reserve_allowance: float
    received: int = 0

    def floor(self, space: Space) -> float:
        """Return the bytes that must stay free in a pool while the rest of a replication is received.

        This keeps replicas from filling the pool.
        """
        if self.received <= self.reserve_allowance:
            return space.minimum
        margin = space.reserve * _MARGIN
        return space.reserve + (margin if self.received > margin / 4 else 0)


@dataclass
class Arrival:
    """One copy of a volume that this member is receiving.

    Attributes:
        driver: The driver of the pool that receives the copy.
        set_name: The name of the set in `replicas` to which the copy belongs.
        parent: The name of the copy on which the incremental stream is based, or "".
        max_size: The bytes that the copy may take, or 0 for no limit.
        delivery: The transfer that the copy is a part of.
        received: The bytes of the copy's stream so far.
    """

    driver: Driver
    replicas: Replicas
    set_name: str
    copy: Copy
    parent: str
    max_size: int
    delivery: Delivery
    received: int = field(default=0, init=False)

    def refusal(self, space: Space) -> NoSpace:
        """Return the error with which to stop a replication that does not fit, given the space left in the pool."""
        return NoSpace(f"{space.free + _BYTE_COST * self.delivery.received} {self.driver.pool}")


class Intake:
    """Stops incoming replications that would take too much space on this member.

    Methods raise NoSpace, TooLarge or DriverError.
    """

    def __init__(self) -> None:
        self._spaces: dict[str, Space] = {}
        """By pool, the latest measurement."""
        self._unflushed = Counter[str]()
        """By pool, the received bytes that this measurement may lack, because they may still be in memory."""
        self._sizes: dict[str, tuple[str, float]] = {}
        """By set, the name of its newest copy and an upper bound of the bytes that this copy takes."""

    async def watch(self, arrival: Arrival, chunks: AsyncIterator[bytes]) -> AsyncGenerator[bytes, None]:
        """Pass on the chunks of an incoming replication stream while the copy stays within its space limits."""
        pool = arrival.driver.pool
        before = await arrival.driver.space()
        self._spaces[pool] = before
        next_size_check = arrival.max_size or math.inf
        async for chunk in chunks:
            arrival.received += len(chunk)
            arrival.delivery.received += len(chunk)
            await self._check_room(arrival)
            self._unflushed[pool] += len(chunk)
            if arrival.received > next_size_check:  # The pool may compress the data, so only its growth tells.
                next_size_check += arrival.max_size / _SIZE_CHECKS
                await arrival.replicas.flush()
                _check_size(arrival, before.free - (await arrival.driver.space()).free)
            yield chunk

    async def _check_room(self, arrival: Arrival) -> None:
        pool = arrival.driver.pool
        space = self._spaces[pool]
        unflushed = self._unflushed[pool]
        if space.free - _BYTE_COST * unflushed > arrival.delivery.floor(space) and unflushed < _MAX_UNMEASURED:
            return
        await arrival.replicas.flush()
        space = await arrival.driver.space()
        self._spaces[pool] = space
        self._unflushed[pool] = max(self._unflushed[pool] - unflushed, 0)
        if space.free <= arrival.delivery.floor(space) + _MIN_UNMEASURED:
            raise arrival.refusal(space)

    async def check_size(self, arrival: Arrival) -> None:
        """Raise TooLarge if a completely received copy of a volume exceeds its maximum size.

        Watching each stream is not enough, because many small streams can add up.
        """
        if not arrival.max_size:
            return
        name, parent_size = self._sizes.get(arrival.set_name, ("", 0))
        size = arrival.received + (0 if not arrival.parent else parent_size if name == arrival.parent else math.inf)
        if size > arrival.max_size:  # Measuring reads the metadata of all files, so the bound is tried first.
            size = await arrival.replicas.size(arrival.set_name, arrival.copy.name)
        _check_size(arrival, size)
        self._sizes[arrival.set_name] = arrival.copy.name, size

    def note_deletion(self, set_name: str) -> None:
        """Forget the size of a replica that has been deleted."""
        self._sizes.pop(set_name, None)


def _check_size(arrival: Arrival, size: float) -> None:
    if size > arrival.max_size:
        raise TooLarge(
            f"the {arrival.copy.volume.on_host} would take more than {format_size(arrival.max_size)} on another "
            "member, where its cloned and compressed files expand"
        )
