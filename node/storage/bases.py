"""Expire the cached parent snapshots that make repeated btrfs container moves incremental.

A cached parent only saves time, so it can be deleted whenever its space may be needed.
"""

import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import structlog
import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage.btrfs import bases
from lxdnode.drivers.storage.btrfs.bases import Base
from lxdnode.drivers.storage.btrfs.places import Place
from lxdnode.node.containers.records import CONTAINERS
from lxdnode.node.node import Node
from lxdnode.node.reconcile.loop import Reconciler
from lxdnode.node.settings.records import SETTINGS
from lxdnode.node.storage.pools import Pools
from lxdnode.raft.log import Log

logger = structlog.get_logger(__name__)
_EXPIRY = "cluster.move_cache_expiry"
_HOUR = 3600.0
_FULLEST = 0.5
"""Maximum fraction of a pool that may be in use while it keeps cached parents."""
_LOOK = 30.0
"""Seconds between checks. There is no notification when a pool fills up."""


class Bases:
    """Cache of parent snapshots for incremental moves, in this member's pools. Methods take container IDs."""

    def __init__(self, node: Node, pools: Pools) -> None:
        self._node = node
        self._pools = pools
        self._containers: set[str] = set()
        """IDs of the containers that had a cached parent at the last check."""
        self._changed = trio.Event()

    def last_move(self, pool: str, container: str) -> str:
        """Return the ID of the move that left a container's cached parent, or "" if there is none."""
        return next((base.move for base in bases.kept(self._pools.driver(pool)) if base.container == container), "")

    @asynccontextmanager
    async def renewing(self, pool: str, container: str, move: str, last: str) -> AsyncIterator[Place]:
        """Yield a staging area for a move, which replaces the container's cached parent when the block succeeds."""
        async with bases.renewing(Base(self._pools.driver(pool), container, move), last) as place:
            yield place
        self._changed.set()

    def reconcilers(self) -> list[Reconciler]:
        """Return reconcilers that trigger expiry when the expiry setting or a container with a cached parent changes."""
        return [Reconciler(table, tuple, self._notice) for table in (CONTAINERS.name, SETTINGS.name)]

    async def _notice(self, id: str) -> None:
        if id == _EXPIRY or id in self._containers:
            self._changed.set()

    async def expire(self, own: Log) -> None:
        """Delete cached parents that have expired or are no longer useful, until cancelled."""
        await self._node.ready.wait()
        while True:
            self._changed = trio.Event()
            try:
                await self._remove_unwanted()
            except (DriverError, OSError) as error:
                logger.warning(
                    "failed to delete the cached parent snapshot of a moved container, will retry", error=str(error)
                )
            with trio.move_on_after(_LOOK):
                await self._changed.wait()

    async def _remove_unwanted(self) -> None:
        found = [base for pool in self._pools.usable() if pool.capabilities.subvolumes for base in bases.kept(pool)]
        self._containers = {base.container for base in found}
        for base in found:
            async with self._pools.held(base.pool.pool):
                if base.path.exists() and not await self._is_wanted(base):
                    await base.remove()

    async def _is_wanted(self, base: Base) -> bool:
        container = self._node.store.view().get(CONTAINERS, base.container)
        if container is None or container.pool != base.pool.pool:
            return False
        if abs(time.time() - base.path.stat().st_mtime) / _HOUR >= self._node.settings.number(_EXPIRY):
            return False
        return all(gauge.share <= _FULLEST for gauge in await base.pool.gauges())
