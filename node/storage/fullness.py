"""Warns of pools of this member that are nearly full: in its log, and in `lxd-node cluster status`. The same look
has each pool see to the limits of its volumes.

Owns the bound, and that each crossing of it is told once; refuses to make room."""

from collections.abc import Callable, Iterable

import structlog
import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage.base import Driver
from lxdnode.raft.log import Log

logger = structlog.get_logger(__name__)
_NEARLY_FULL, _ROOMY = 0.9, 0.85
"""Where a warning begins, and where it ends: a pool that wavers around one bound would fill the log."""
_LOOK = 60.0
"""Seconds between two looks: a pool that fills makes no event."""


class Fullness:
    """`pools` gives those that are in use."""

    def __init__(self, pools: Callable[[], Iterable[Driver]]) -> None:
        self._pools = pools
        self._warnings: dict[str, dict[str, str]] = {}
        """By pool, and by what runs out in it."""

    def warnings(self) -> list[str]:
        """What the last look has found, in words."""
        return [words for pool in self._pools() for words in self._warnings.get(pool.pool, {}).values()]

    async def watch(self, ready: trio.Event, _log: Log) -> None:
        """Looks from when the pools are `ready`, until cancelled."""
        await ready.wait()
        while True:
            await self.look()
            await trio.sleep(_LOOK)

    async def look(self) -> None:
        """Asks each pool once."""
        self._warnings = {pool.pool: await self._look_at(pool) for pool in self._pools()}

    async def _look_at(self, pool: Driver) -> dict[str, str]:
        known, found = self._warnings.get(pool.pool, {}), {}
        try:
            gauges = await pool.gauges() + await pool.gauges_below()
            if words := await pool.breakdown():
                found["breakdown"] = words
            else:
                await pool.keep_limits()
        except (DriverError, OSError) as error:  # It has just gone, or Ceph is away: whoever uses it is told.
            logger.info("a storage pool does not say how full it is", pool=pool.pool, error=str(error))
            return known
        for gauge in gauges:
            if gauge.share >= (_ROOMY if gauge.what in known else _NEARLY_FULL):
                found[gauge.what] = gauge.words(pool.pool)
        for what in found.keys() - known.keys():
            logger.warning(found[what], pool=pool.pool)
        if known and not found:
            logger.warning("a storage pool has room again", pool=pool.pool)
        return found
