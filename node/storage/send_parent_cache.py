"""Expire the cached parent snapshots that make repeated btrfs container moves incremental.

A cached parent only saves time, so it can be deleted whenever its space may be needed.
"""

import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import structlog
import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage.btrfs import send_parents
from lxdnode.drivers.storage.btrfs.send_parents import SendParent
from lxdnode.drivers.storage.btrfs.staging import StagingArea
from lxdnode.node.instances.records import CONTAINERS
from lxdnode.node.reconcile.loop import Reconciler
from lxdnode.node.settings.records import SETTINGS
from lxdnode.node.state import Node
from lxdnode.node.storage.pools import Pools
from lxdnode.raft.node import RaftNode

logger = structlog.get_logger(__name__)
_EXPIRY_KEY = "cluster.move_cache_expiry"
_HOUR = 3600.0
_MAX_POOL_USAGE = 0.5
"""Maximum fraction of a pool that may be in use while it keeps cached parents."""
_POLL_INTERVAL = 30.0
"""Seconds between checks. There is no notification when a pool fills up."""


class MoveCache:
    """Cache of parent snapshots for incremental moves, in this member's pools. Methods take container IDs."""

    def __init__(self, node: Node, pools: Pools) -> None:
        self._node = node
        self._pools = pools
        self._containers: set[str] = set()
        """IDs of the containers that had a cached parent at the last check."""
        self._changed = trio.Event()

    def last_move(self, pool: str, container: str) -> str:
        """Return the ID of the move that cached a container's parent snapshot, or "" if none is cached."""
        return next(
            (base.move for base in send_parents.list_all(self._pools.driver(pool)) if base.container == container), ""
        )

    @asynccontextmanager
    async def renewing(self, pool: str, container: str, move: str, last: str) -> AsyncIterator[StagingArea]:
        """Yield a btrfs staging area for a container move, and cache it as the next move's parent snapshot.

        The previous cached parent is replaced only if the block succeeds.
        """
        async with send_parents.renewing(SendParent(self._pools.driver(pool), container, move), last) as area:
            yield area
        self._changed.set()

    def reconcilers(self) -> list[Reconciler]:
        """Return reconcilers that trigger expiry of the parent snapshots cached for incremental moves.

        They react to changes of `cluster.move_cache_expiry` and of containers that have a cached snapshot.
        """
        return [Reconciler(table, tuple, self._on_change) for table in (CONTAINERS.name, SETTINGS.name)]

    async def _on_change(self, id: str) -> None:
        if id == _EXPIRY_KEY or id in self._containers:
            self._changed.set()

    async def expire(self, raft: RaftNode) -> None:
        """Periodically delete expired or unneeded parent snapshots from the move cache, until cancelled."""
        await self._node.ready.wait()
        while True:
            self._changed = trio.Event()
            try:
                await self._remove_expired()
            except (DriverError, OSError) as error:
                logger.warning(
                    "failed to delete the cached parent snapshot of a moved container, will retry", error=str(error)
                )
            with trio.move_on_after(_POLL_INTERVAL):
                await self._changed.wait()

    async def _remove_expired(self) -> None:
        parents = [
            base
            for pool in self._pools.mounted_drivers()
            if pool.capabilities.subvolumes
            for base in send_parents.list_all(pool)
        ]
        self._containers = {base.container for base in parents}
        for base in parents:
            async with self._pools.mount_lock(base.pool.pool):
                if base.path.exists() and not await self._should_keep(base):
                    await base.remove()

    async def _should_keep(self, base: SendParent) -> bool:
        container = self._node.store.view().get(CONTAINERS, base.container)
        if container is None or container.pool != base.pool.pool:
            return False
        if abs(time.time() - base.path.stat().st_mtime) / _HOUR >= self._node.settings.number(_EXPIRY_KEY):
            return False
        return all(gauge.fraction <= _MAX_POOL_USAGE for gauge in await base.pool.gauges())
