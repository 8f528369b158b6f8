"""Warn about nearly full storage pools on this member, in the log and in `lxd-node cluster status`.

Each threshold crossing is logged once. The same periodic check lets each driver maintain its volume limits.
"""

from collections.abc import Callable, Iterable

import structlog
import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage.base import Driver
from lxdnode.raft.log import Log

logger = structlog.get_logger(__name__)
_NEARLY_FULL, _ROOMY = 0.9, 0.85
"""Usage fractions at which a warning starts and ends. The gap keeps a pool near the threshold from flooding the log."""
_LOOK = 60.0
"""Seconds between checks. There is no notification when a pool fills up."""


class Fullness:
    """Monitors storage pool usage.

    Args:
        pools: Returns the drivers of the pools in use.
    """

    def __init__(self, pools: Callable[[], Iterable[Driver]]) -> None:
        self._pools = pools
        self._warnings: dict[str, dict[str, str]] = {}
        """Active warnings by pool name and by the resource that is running out."""

    def warnings(self) -> list[str]:
        """Return the warning messages from the last check."""
        return [words for pool in self._pools() for words in self._warnings.get(pool.pool, {}).values()]

    async def watch(self, ready: trio.Event, _log: Log) -> None:
        """Check the pools periodically once `ready` is set, until cancelled."""
        await ready.wait()
        while True:
            await self.look()
            await trio.sleep(_LOOK)

    async def look(self) -> None:
        """Check the usage of each pool once."""
        self._warnings = {pool.pool: await self._look_at(pool) for pool in self._pools()}

    async def _look_at(self, pool: Driver) -> dict[str, str]:
        known, found = self._warnings.get(pool.pool, {}), {}
        try:
            gauges = await pool.gauges() + await pool.gauges_below()
            if words := await pool.breakdown():
                found["breakdown"] = words
            else:
                await pool.keep_limits()
        # The pool was just deleted, or Ceph is unreachable. Its users get their own errors.
        except (DriverError, OSError) as error:
            logger.info("failed to read storage pool usage", pool=pool.pool, error=str(error))
            return known
        for gauge in gauges:
            if gauge.share >= (_ROOMY if gauge.what in known else _NEARLY_FULL):
                found[gauge.what] = gauge.words(pool.pool)
        for what in found.keys() - known.keys():
            logger.warning(found[what], pool=pool.pool)
        if known and not found:
            logger.warning("storage pool has enough free space again", pool=pool.pool)
        return found
