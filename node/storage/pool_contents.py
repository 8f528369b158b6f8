"""Find out what takes the space in this member's nearly full pools, and tell the other members.

The result is sent with the heartbeats, because a full pool may share its disk with the database.
"""

import math
import re
from collections.abc import Mapping, Set
from dataclasses import dataclass

import structlog
import trio

from lxdnode.drivers.config import format_size
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage.base import Driver, Kind, Resources, Volume
from lxdnode.drivers.storage.replicas import REPLICA_PREFIX
from lxdnode.drivers.storage.usage import Category
from lxdnode.node.machinery.tasks import Wakeup
from lxdnode.node.machinery.trio_util import Sliced
from lxdnode.node.members.members import Members
from lxdnode.node.projects import trash
from lxdnode.node.records.failover import suffix_of
from lxdnode.node.records.storage import POOLS
from lxdnode.node.state import Node
from lxdnode.node.storage import volumes_db
from lxdnode.node.storage.pools import Pools

logger = structlog.get_logger(__name__)
_THRESHOLD = 0.8
"""The fill level from which a pool is measured. It is below that of any warning, so that the result is ready."""
_LARGE_CHANGE = 0.01
"""The share of a pool by which its usage must change for a measurement before `_INTERVAL` has passed."""
_INTERVAL = 3600.0
_REST_FACTOR = 20
"""After a measurement, the next one waits this many times as long as it took, but no longer than `_INTERVAL`."""
_FINGERPRINT = re.compile("[0-9a-f]{64}.*")


def describe(members: Members, member: int, pool: str) -> str | None:
    """Say what takes the space in a member's pool. This works on any member, and waits for nothing.

    Returns:
        A sentence without a final period, such as "That pool holds: instances 3.10GB, replicas 800.00MB". None if the
        pool is less than 80% full, has yet to be measured, or is on neither btrfs nor ZFS.
    """
    sizes = members.pool_contents(member).get(pool)
    if not sizes:
        return None
    return "That pool holds: " + ", ".join(f"{name} {format_size(size)}" for name, size in sizes.items())


def categorize(volume: Volume, recorded: Set[Volume], trashed: Set[Volume]) -> Category:
    """Return the category under which a volume's space is reported.

    Snapshots of trash entries count as trash, and snapshots of diverged data count as diverged data.

    Args:
        recorded: The volumes of instances, custom volumes and their snapshots. Diverged data keeps its name when it is
            opened as an instance.
    """
    if volume.kind is Kind.IMAGE:
        if volume.name.startswith(REPLICA_PREFIX):
            return Category.REPLICAS
        return Category.IMAGES if _FINGERPRINT.fullmatch(volume.name) else Category.OTHER
    if volume in trashed:
        return Category.TRASH
    if suffix_of(volume.name) and volume not in recorded:
        return Category.DIVERGED_DATA
    if volume.kind.is_snapshot:
        return Category.SNAPSHOTS
    return Category.INSTANCES if volume.kind is Kind.CONTAINER else Category.VOLUMES


def summarize(sizes: Mapping[Category, int], used: int) -> dict[str, int]:
    """Return the bytes of each nonempty category by name, largest first. The rest of `used` is reported as `other`."""
    known: dict[Category, int] = {category: size for category, size in sizes.items() if category is not Category.OTHER}
    ordered = sorted(known.items(), key=lambda item: -item[1])
    ordered.append((Category.OTHER, used - sum(known.values())))
    return {category.name.lower().replace("_", " "): size for category, size in ordered if size > 0}


@dataclass(frozen=True)
class Attempt:
    """The latest attempt to measure a pool.

    Attributes:
        used: The used bytes of the pool at that time.
        trashed: The volumes that were in the trash. Moving one there changes its category, but frees nothing.
        ended_at: The time on trio's clock.
        duration: The seconds that the attempt took.
    """

    used: int = 0
    trashed: Set[Volume] = frozenset()
    ended_at: float = -math.inf
    duration: float = 0.0

    def is_outdated(self, resources: Resources, trashed: Set[Volume], now: float) -> bool:
        """Return whether the pool has changed enough, and enough time has passed, to measure it again."""
        change = abs(resources.used - self.used)
        if change >= resources.total * _LARGE_CHANGE or trashed != self.trashed:
            return now - self.ended_at >= min(self.duration * _REST_FACTOR, _INTERVAL)
        return change > 0 and now - self.ended_at >= _INTERVAL


class PoolContents:
    """Measures this member's pools, one at a time.

    Attributes:
        wakeup: Set this when a pool is found nearly full. Otherwise, `check` notices that within a minute.
    """

    def __init__(self, node: Node, pools: Pools) -> None:
        self._node = node
        self._pools = pools
        self._attempts: dict[str, Attempt] = {}
        self._lock = trio.Lock()
        self.wakeup = Wakeup()

    def describe(self, pool: str) -> str | None:
        """Say what takes the space in a pool of this member, as the function `describe` does."""
        return describe(self._node.members, self._node.member, pool)

    async def check(self) -> None:
        """Measure the nearly full pools that have changed, and forget the results of all other pools."""
        nearly_full = set()
        for driver in self._pools.mounted_drivers():
            try:
                gauges = await driver.gauges() + await driver.backing_file_gauges()
                if any(gauge.fraction >= _THRESHOLD for gauge in gauges):
                    nearly_full.add(driver.pool)
                    attempt = self._attempts.get(driver.pool, Attempt())
                    if attempt.is_outdated(await driver.resources(), await self._trashed(driver), trio.current_time()):
                        await self.measure(driver)
            except (DriverError, OSError) as error:  # Other checks report a pool that has failed.
                logger.info("failed to find out what a storage pool holds", pool=driver.pool, error=str(error))
        for pool in self._attempts.keys() - nearly_full:
            del self._attempts[pool]
            self._node.members.own_pool_contents.pop(pool, None)

    async def measure(self, driver: Driver) -> dict[str, int]:
        """Measure a pool now, without writing to it. On btrfs, this can take minutes.

        Returns:
            The result of `summarize`, or an empty one if the pool's driver cannot tell.

        Raises:
            DriverError: The pool cannot be read.
        """
        async with self._lock:
            trashed = await self._trashed(driver)
            own = volumes_db.member_volumes(self._node.store.view(), driver.pool, self._node.member)
            recorded = {volume async for volume in Sliced(own)}
            used = (await driver.resources()).used
            began_at = trio.current_time()
            contents = {}
            try:
                sizes = await driver.space_by_category(lambda volume: categorize(volume, recorded, trashed))
                if sizes is not None:
                    contents = summarize(sizes, used)
            finally:  # After a failure, the pool rests too, and the outdated result is withdrawn.
                now = trio.current_time()
                self._attempts[driver.pool] = Attempt(used, trashed, now, now - began_at)
                self._node.members.own_pool_contents[driver.pool] = contents
            return contents

    async def _trashed(self, driver: Driver) -> set[Volume]:
        view = self._node.store.view()
        ids = [id for id, pool in view.all(POOLS) if pool.name == driver.pool]
        return {volume for id in ids async for volume in Sliced(trash.volumes_in_pool(view, id, self._node.member))}
