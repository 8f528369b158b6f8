"""Take the scheduled snapshots of this member's custom volumes, and delete their expired snapshots.

Each scheduled volume has a cursor in the database, so that its schedule goes on after a move or a failover.
"""

import time
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager

import structlog

from lxdnode.drivers.storage import snapshot_keys
from lxdnode.node.errors import Superseded
from lxdnode.node.machinery.lock_order import Rank
from lxdnode.node.machinery.trio_util import Sliced
from lxdnode.node.projects import restrictions
from lxdnode.node.reconcile.schedules import CLOCK_ERROR, Job, JobScheduler, first_expiry
from lxdnode.node.records.instances import ScheduleCursor
from lxdnode.node.records.projects import PROJECTS
from lxdnode.node.records.storage import POOLS, VOLUME_CURSORS, VOLUME_SNAPSHOTS, VOLUMES, Volume
from lxdnode.node.state import Node
from lxdnode.node.storage import volumes_db
from lxdnode.node.storage.volume_snapshots import VolumeSnapshots
from lxdnode.node.store.tables import Tx

logger = structlog.get_logger(__name__)


class VolumeScheduler:
    """Takes snapshots of custom volumes according to `snapshots.schedule`, and deletes expired ones."""

    def __init__(self, node: Node, snapshots: VolumeSnapshots) -> None:
        self._node = node
        self._snapshots = snapshots
        tables = (VOLUMES.name, VOLUME_SNAPSHOTS.name, VOLUME_CURSORS.name, PROJECTS.name)
        self.jobs = JobScheduler(node, "volume-schedules", tables, self._list_jobs)

    async def _list_jobs(self) -> AsyncIterator[Job]:
        view = self._node.store.view()
        async for id, volume in Sliced(
            pair for pool, _ in view.all(POOLS) for pair in volumes_db.all_volumes(view, pool)
        ):
            if volume.member != self._node.member:
                continue
            if schedule := self._schedule_of(volume):
                yield Job(self._take, id, "take a scheduled snapshot of", await self._next_due(id, schedule))
            elif view.get(VOLUME_CURSORS, id):
                yield Job(self._move_cursor, id, "end the snapshot schedule of", 0)
            snapshots = (record for _, record in view.all(VOLUME_SNAPSHOTS, id))
            yield Job(self._expire, id, "delete the expired snapshots of", first_expiry(snapshots))

    def _schedule_of(self, volume: Volume) -> str:
        schedule = volume.config.get("snapshots.schedule", "")
        is_allowed = schedule and restrictions.allows(self._node.store.view(), volume.project, restrictions.SNAPSHOTS)
        return schedule if is_allowed and volume.member == self._node.member else ""

    async def _next_due(self, id: str, schedule: str) -> float:
        """Return the Unix time at which a volume's next snapshot is due, or 0 if it needs a new cursor."""
        cursor = self._node.store.view().get(VOLUME_CURSORS, id)
        if cursor and cursor.schedule == schedule and cursor.done_until < time.time() + CLOCK_ERROR:
            return await snapshot_keys.find_next_due(schedule, id, cursor.done_until)
        return 0

    async def _until_idle(self, id: str) -> None:
        """Wait for a volume's running operation without holding a turn."""
        async with self._node.locks.hold_briefly(id, Rank.VOLUME):
            pass

    def _turn(self, id: str) -> AbstractAsyncContextManager[None]:
        return self.jobs.turn(volumes_db.locate(self._node.store.view(), id)[1].project)

    async def _expire(self, id: str) -> None:
        await self._until_idle(id)
        async with self._turn(id):
            await self._snapshots.clean_up(id)

    async def _take(self, id: str) -> None:
        """Take a volume's snapshot if it is due. After an outage, one snapshot replaces all missed ones."""
        await self._until_idle(id)
        async with self._turn(id):
            schedule = self._schedule_of(volumes_db.locate(self._node.store.view(), id)[1])
            now = time.time()
            if not schedule or (due := await self._next_due(id, schedule)) > now:
                return
            if due:
                await self._snapshots.create(id, "", None, f"member:{self._node.member}")
            await self._move_cursor(id, ScheduleCursor(schedule, now))

    async def _move_cursor(self, id: str, cursor: ScheduleCursor | None = None) -> None:
        """Write the cursor of one of this member's volumes, or delete it."""

        def write(tx: Tx) -> str:
            if volumes_db.locate(tx, id)[1].member != self._node.member:
                raise Superseded("The volume has moved")
            old = tx.get(VOLUME_CURSORS, id)
            if cursor:
                tx.put(VOLUME_CURSORS, id, cursor)
            elif old:
                tx.delete(VOLUME_CURSORS, id)
            return old.schedule if old else ""

        name = volumes_db.locate(self._node.store.view(), id)[1].name
        request = f"update the snapshot schedule of volume {name}"
        former = await self._node.store.transact(write, requestor=f"member:{self._node.member}", request=request)
        schedule = cursor.schedule if cursor else ""
        if schedule != former:
            logger.info("snapshot schedule of volume changed", volume=name, schedule=schedule or "inactive")
