"""Measure the free space of this member's pools, and tell the other members, which place instances and replicas."""

import math
from collections import defaultdict

import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage import registry
from lxdnode.drivers.storage.base import Driver
from lxdnode.drivers.storage.usage import Space
from lxdnode.node.members.db import is_clustered
from lxdnode.node.state import Node
from lxdnode.node.storage.pool_contents import PoolContents
from lxdnode.node.storage.pools import Pools

_TOLERANCE = 1 / 16
"""Share of a pool's reserve by which its free space may change unreported. Each new report goes to all members."""
_SLOW_INTERVAL = 60.0
"""Seconds between the measurements of a pool that cannot have replicas. Only new instances are placed by those."""


def is_news(reported: Space | None, space: Space) -> bool:
    """Return whether a pool's free space has changed enough since its last report to be reported again."""
    if reported is None or _levels(reported) != _levels(space):
        return True
    return abs(space.free - reported.free) > space.reserve * _TOLERANCE


def _levels(space: Space) -> tuple[bool, bool]:
    return space.room > 0, space.is_full


class FreeSpace:
    """Measures the free space of this member's pools, which is sent to the other members with the heartbeats.

    Shared pools are left out, because they are the same for all members.
    """

    def __init__(self, node: Node, pools: Pools, contents: PoolContents) -> None:
        self._node = node
        self._pools = pools
        self._contents = contents
        self._measured_at = defaultdict[str, float](lambda: -math.inf)

    async def poll(self) -> None:
        """Measure the pools that are due, except on a standalone server and during a shutdown."""
        node = self._node
        if node.shutdown.is_set() or not is_clustered(node.store.view()):
            return
        failed = node.members.own_failed_pools  # A command may hang on such a pool.
        local = (driver for driver in self._pools.mounted_drivers() if not driver.is_shared)
        spaces = {driver.pool: await self._space_to_report(driver) for driver in local if driver.pool not in failed}
        previous = node.members.own_pool_space
        node.members.own_pool_space = {pool: space for pool, space in spaces.items() if space}
        if any(_levels(space) != _levels(spaces.get(pool) or space) for pool, space in previous.items()):
            self._contents.wakeup.set()
            node.diagnostics_due.set()

    async def _space_to_report(self, driver: Driver) -> Space | None:
        reported = self._node.members.own_pool_space.get(driver.pool)
        age = trio.current_time() - self._measured_at[driver.pool]
        if reported and driver.name not in registry.REPLICATING and age < _SLOW_INTERVAL:
            return reported
        self._measured_at[driver.pool] = trio.current_time()
        try:
            space = await driver.space()
        except (DriverError, OSError):  # The pool was just deleted, or has failed, which `PoolHealth` reports.
            return None
        return space if is_news(reported, space) else reported
