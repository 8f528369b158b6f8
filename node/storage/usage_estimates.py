"""The disk usage of this member's instances, custom volumes and trash entries.

btrfs knows the usage of a volume only while quotas are enabled, which slows the whole pool down. Without them, a
background task estimates the usage, and requests get its latest result. The results are kept only in memory.
"""

from collections.abc import Iterator
from dataclasses import dataclass

import structlog
import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage.base import Driver, Kind, Volume
from lxdnode.drivers.storage.usage import Usage
from lxdnode.node.machinery.trio_util import Sliced
from lxdnode.node.projects import trash
from lxdnode.node.records.instances import local_instances
from lxdnode.node.records.storage import POOLS, VOLUMES, to_driver_volume
from lxdnode.node.state import Node
from lxdnode.node.storage.pools import Pools

logger = structlog.get_logger(__name__)
_INTERVAL = 3600.0
"""Seconds between two estimates of a volume."""


@dataclass(frozen=True)
class _Estimate:
    """The latest attempt to measure an object: its volume then, the time on trio's clock, and the latest result."""

    volume: Volume
    attempted_at: float
    usage: Usage | None


class UsageEstimates:
    """Keeps the estimated disk usage of each instance and custom volume by its ID, even while it is in the trash."""

    def __init__(self, node: Node, pools: Pools) -> None:
        self._node = node
        self._pools = pools
        self._estimates: dict[tuple[str, str], _Estimate] = {}
        """By pool name and ID."""
        self._lock = trio.Lock()

    async def usage(self, pool: str, id: str, volume: Volume) -> Usage | None:
        """Return the present usage of a volume if its driver knows that, or else the latest estimate, or None.

        Args:
            id: The ID of the instance or the custom volume.

        Raises:
            DriverError: The volume cannot be read.
        """
        used = await self._pools.driver(pool).usage(volume)
        return self._latest(pool, id) if used is None else Usage(used)

    def of_trash(self) -> dict[str, Usage]:
        """Return the usage of this member's trash entries by ID, as far as it is known. Snapshots are not included."""
        view = self._node.store.view()
        entries = trash.on_member(view, self._node.member)
        return {id: usage for id, entry in entries if (usage := self._latest(trash.pool_name(view, entry), id))}

    def _latest(self, pool: str, id: str) -> Usage | None:
        estimate = self._estimates.get((pool, id))
        return estimate.usage if estimate else None

    async def check(self) -> None:
        """Estimate the objects that are new, or whose estimate is an hour old, and forget those that are gone."""
        gone = set(self._estimates)
        for driver in self._pools.mounted_drivers():
            async for id, volume in Sliced(self._objects(driver)):
                gone.discard((driver.pool, id))
                known = self._estimates.get((driver.pool, id))
                # An object that has gone to the trash has another volume name, and gets a final estimate.
                if not known or known.volume != volume or trio.current_time() - known.attempted_at >= _INTERVAL:
                    await self._estimate(driver, id, volume)
        for key in gone:
            del self._estimates[key]

    async def refresh(self, driver: Driver) -> None:
        """Bring all estimates in a pool up to date now. Volumes that have not changed are not read."""
        async for id, volume in Sliced(self._objects(driver)):
            await self._estimate(driver, id, volume)

    async def _estimate(self, driver: Driver, id: str, volume: Volume) -> None:
        async with self._lock:
            usage = self._latest(driver.pool, id)
            try:
                usage = await driver.estimate_usage(volume, usage)
            except (DriverError, OSError) as error:  # The volume may just have been renamed, moved or deleted.
                logger.info("failed to estimate disk usage", pool=driver.pool, volume=str(volume), error=str(error))
            self._estimates[driver.pool, id] = _Estimate(volume, trio.current_time(), usage)

    def _objects(self, driver: Driver) -> Iterator[tuple[str, Volume]]:
        """Yield (ID, volume) for the objects in a pool that need an estimate.

        Trash entries need one on every driver, so that listing the trash does not run a command for each entry.
        """
        view = self._node.store.view()
        member = self._node.member
        pool_ids = [id for id, pool in view.all(POOLS) if pool.name == driver.pool]
        for id, entry in trash.on_member(view, member):
            if entry.pool in pool_ids and trash.is_restorable(view, entry):
                yield id, trash.volumes_of(view, id, entry)[-1]
        if not driver.capabilities.subvolumes:
            return
        for id, instance in list(local_instances(self._node.log).items()):
            if instance.pool == driver.pool and instance.phase in ("created", "moving"):
                yield id, Volume(Kind.CONTAINER, instance.qualified_name)
        for pool_id in pool_ids:
            for id, volume in view.all(VOLUMES, pool_id):
                if (volume.member, volume.kind, volume.phase) == (member, "custom", "created"):
                    yield id, to_driver_volume(volume)
