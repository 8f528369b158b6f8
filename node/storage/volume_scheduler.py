"""Take the scheduled snapshots of this member's custom volumes (API extension `volume_snapshot_scheduling`).

Each scheduled volume has a cursor in the local state, so a due time that falls into a restart is not skipped.
"""

import math
import time

import msgspec
import structlog

from lxdnode.drivers.storage import snapshot_keys
from lxdnode.node.errors import error_message
from lxdnode.node.projects import restrictions
from lxdnode.node.projects.records import PROJECTS
from lxdnode.node.reconcile.deadlines import scan_when_due
from lxdnode.node.state import Node
from lxdnode.node.storage import volumes_db
from lxdnode.node.storage.records import POOLS, VOLUMES, Volume
from lxdnode.node.storage.volume_snapshots import VolumeSnapshots
from lxdnode.node.trio_util import Sliced
from lxdnode.raft.node import RaftNode

logger = structlog.get_logger(__name__)
CURSORS = "volume-schedules"
"""Kind of local state, keyed by volume ID."""
_CLOCK_ERROR = 86400.0
"""A cursor this many seconds in the future was written by a wrong clock, and would suspend the schedule until then."""


class Cursor(msgspec.Struct):
    """A volume's `snapshots.schedule`, and the Unix time up to which its snapshots have been taken."""

    schedule: str
    done_until: float


class VolumeScheduler:
    """Takes snapshots of custom volumes according to `snapshots.schedule`, one at a time."""

    def __init__(self, node: Node, snapshots: VolumeSnapshots) -> None:
        self._node = node
        self._snapshots = snapshots

    async def run(self, log: RaftNode) -> None:
        """Take snapshots as they become due, until cancelled."""
        await self._node.ready.wait()
        await scan_when_due(log, (VOLUMES.name, PROJECTS.name), self._scan)

    async def _scan(self) -> float:
        """Take the snapshots that are due, and return the Unix time when the next one is."""
        if self._node.shutdown.is_set():
            return math.inf
        view, earliest = self._node.store.view(), math.inf
        scheduled = {
            id: volume
            for pool_id, _pool in view.all(POOLS)
            for id, volume in volumes_db.all_volumes(view, pool_id)
            if volume.member == self._node.member
            and volume.config.get("snapshots.schedule")
            and restrictions.allows(view, volume.project, restrictions.SNAPSHOTS)
        }
        for id in set(self._node.local_state.names(CURSORS)) - scheduled.keys():
            await self._node.local_state.delete(CURSORS, id)
        async for id, volume in Sliced(scheduled.items()):
            try:
                earliest = min(earliest, await self._take_if_due(id, volume))
            except Exception as error:  # One volume must not stop the snapshots of the others.
                logger.error("scheduled snapshot failed", volume=volume.name, error=error_message(error))
        return earliest

    async def _take_if_due(self, id: str, volume: Volume) -> float:
        """Take a volume's snapshot if it is due, and return the Unix time of the next one.

        After an outage, one snapshot replaces all missed ones. A busy volume is left for a later scan.
        """
        schedule, now = volume.config["snapshots.schedule"], time.time()
        cursor = self._node.local_state.get(CURSORS, id, Cursor)
        if cursor and cursor.schedule == schedule and cursor.done_until < now + _CLOCK_ERROR:
            if (due := await snapshot_keys.find_next_due(schedule, id, cursor.done_until)) > now:
                return due
            if self._node.locks.holder(id):
                return math.inf
            await self._snapshots.create(id, "", None, f"member:{self._node.member}")
        await self._node.local_state.put(CURSORS, id, Cursor(schedule, now))
        return await snapshot_keys.find_next_due(schedule, id, now)
