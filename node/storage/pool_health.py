"""Find the pools that have failed on this member, and tell the other members, so that instances can fail over."""

import errno

import structlog
import trio

from lxdnode.node.records.storage import POOLS, Pool
from lxdnode.node.settings.keys import HEALING_BOOT_GRACE
from lxdnode.node.state import Node
from lxdnode.node.storage.pools import Pools

logger = structlog.get_logger(__name__)


class PoolHealth:
    """Watches whether this member's pools are mounted and writable.

    Attributes:
        failures: What the last check found, by pool name.
    """

    def __init__(self, node: Node, pools: Pools) -> None:
        self._node = node
        self._pools = pools
        self._started_at = trio.current_time()
        self.failures: dict[str, str] = {}

    async def poll(self) -> None:
        """Check the pools, except during a shutdown, which unmounts them."""
        if not self._node.shutdown.is_set():
            await self.check()

    async def check(self) -> dict[str, str]:
        """Check the pools now, and return the new `failures`."""
        node = self._node
        # A disk may appear late after a boot. That is no reason to fail over to older data.
        is_booting = trio.current_time() - self._started_at < node.settings.number(HEALING_BOOT_GRACE)
        failures = {}
        awaited = set()
        for _id, pool in node.store.view().all(POOLS):
            if (pool.phase, pool.member_state(node.member).state) != ("created", "created"):
                continue
            if (failure := await self._failure_of_mounted(pool)) is None:
                failure = f'Storage pool "{pool.name}" is not mounted'
                if reason := pool.member_state(node.member).reason:
                    failure += f": {reason}"
                if is_booting:
                    awaited.add(pool.name)
            if failure:
                failures[pool.name] = failure
        for name in failures.keys() - self.failures.keys():
            logger.warning("storage pool has failed", pool=name, reason=failures[name])
        self.failures = failures
        node.members.own_failed_pools = tuple(sorted(failures.keys() - awaited))
        return failures

    async def _failure_of_mounted(self, pool: Pool) -> str | None:
        """Describe a pool's failure. Return "" if it is healthy, and None if it is not mounted."""
        driver = self._pools.driver_of(pool)
        try:
            return await driver.describe_failure() if driver.is_mounted else None
        except OSError as error:
            # XFS answers everything with EIO after a fault. Other errors, such as EMFILE, are the daemon's own.
            return f'Storage pool "{pool.name}" reports I/O errors' if error.errno == errno.EIO else ""
