"""Warn about nearly full storage pools in this member's log.

Each threshold crossing is logged once. The same periodic check lets each driver maintain its volume limits, and free
the space of deleted volumes.
"""

from collections.abc import Callable, Iterable

import structlog

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage.base import Driver

logger = structlog.get_logger(__name__)
WARN_THRESHOLD, _CLEAR_THRESHOLD = 0.9, 0.85
"""Usage fractions at which a warning starts and ends. The gap keeps a pool near the threshold from flooding the log."""


class UsageMonitor:
    """Monitors storage pool usage.

    Args:
        pools: Returns the drivers of the pools in use.
        contents: Returns a sentence about what takes the space in the pool with a name, or None if that is unknown.
    """

    def __init__(
        self, pools: Callable[[], Iterable[Driver]], contents: Callable[[str], str | None] = lambda _pool: None
    ) -> None:
        self._pools = pools
        self._contents = contents
        self._warnings: dict[str, dict[str, str]] = {}
        """Active warnings by pool name and by the resource that is running out."""

    async def check(self) -> None:
        """Check the usage of each pool once."""
        self._warnings = {pool.pool: await self._check_pool(pool) for pool in self._pools()}

    async def _check_pool(self, pool: Driver) -> dict[str, str]:
        known, current = self._warnings.get(pool.pool, {}), {}
        try:
            gauges = await pool.gauges() + await pool.backing_file_gauges()
            if message := await pool.describe_failure():
                current["breakdown"] = message
            else:
                await pool.reenable_quotas()
                await pool.free_deleted_space()
        # The pool was just deleted, or Ceph is unreachable. Its users get their own errors.
        except (DriverError, OSError) as error:
            logger.info("failed to read storage pool usage", pool=pool.pool, error=str(error))
            return known
        for gauge in gauges:
            if gauge.fraction >= (_CLEAR_THRESHOLD if gauge.resource in known else WARN_THRESHOLD):
                current[gauge.resource] = gauge.warning(pool.pool)
        if current and (contents := self._contents(pool.pool)):
            current["contents"] = contents
        for resource, message in current.items():
            if resource not in known:
                logger.warning(message, pool=pool.pool)
        if known and not current:
            logger.warning("storage pool has enough free space again", pool=pool.pool)
        return current
