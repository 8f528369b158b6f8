"""Take the scheduled snapshots of this member's instances, and delete expired snapshots and backups.

Each instance has a `ScheduleCursor` in the database. The transaction that confirms a scheduled snapshot also advances
the cursor, so a due time yields exactly one snapshot whichever daemon or member handles it.
"""

import math
import time
from collections.abc import AsyncIterator, Collection, Iterator
from functools import partial

import msgspec
import structlog

from lxdnode.drivers.config import is_false, is_true
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage import snapshot_keys
from lxdnode.node.errors import NodeError, Superseded, Unavailable
from lxdnode.node.exports.manager import Backups
from lxdnode.node.instances import snapshot_db
from lxdnode.node.machinery.locks import Action
from lxdnode.node.machinery.trio_util import Sliced
from lxdnode.node.projects import restrictions
from lxdnode.node.reconcile.schedules import CLOCK_ERROR, Job, JobScheduler, first_expiry
from lxdnode.node.records.deletions import Expired
from lxdnode.node.records.failover import pending_handover
from lxdnode.node.records.instances import (
    BACKUPS,
    INSTANCES,
    OWN_TABLES,
    SNAPSHOTS,
    STATUS,
    STOPPED,
    ChangedInstances,
    Expanded,
    ScheduleCursor,
    expand,
    local_instances,
)
from lxdnode.node.records.profiles import PROFILES
from lxdnode.node.records.projects import PROJECTS
from lxdnode.node.snapshots.manager import Snapshots
from lxdnode.node.state import Node
from lxdnode.node.storage import backup_db
from lxdnode.node.store.tables import Tx

logger = structlog.get_logger(__name__)


class Scheduler:
    """Takes snapshots according to `snapshots.schedule` and deletes expired snapshots and backups."""

    def __init__(self, node: Node, snapshots: Snapshots, backups: Backups) -> None:
        self._node = node
        self._snapshots = snapshots
        self._backups = backups
        self._changed = ChangedInstances(PROJECTS.name)
        self._timed: set[str] = set()
        """IDs of the local instances with a schedule or an expiry date. Others are read only when they change."""
        tables = (*OWN_TABLES, PROFILES.name, PROJECTS.name)
        self.jobs = JobScheduler(node, "instance-schedules", tables, self._list_jobs, jobs_of_instances=self._jobs_for)

    def _list_jobs(self) -> AsyncIterator[Job]:
        self._timed |= local_instances(self._node.log).keys() & self._changed.take(self._node.log, ())
        return self._jobs_for(list(self._timed))

    async def _jobs_for(self, ids: Collection[str]) -> AsyncIterator[Job]:
        async for id in Sliced(ids):
            if (instance := self._local_instance(id)) and (cursor := instance.status.schedule):
                await snapshot_keys.find_next_due(cursor.schedule, id, cursor.done_until)  # Cached for the calls below.
            instance = self._local_instance(id)
            jobs = [job for job in self._jobs_of(instance) if job.due < math.inf] if instance else []
            if not jobs and not (instance and instance.status.schedule):
                self._timed.discard(id)
            for job in jobs:
                yield job

    def _jobs_of(self, instance: Expanded) -> Iterator[Job]:
        id = instance.id
        if self._is_allowed(instance):
            yield Job(self._take, id, "take a scheduled snapshot of", _next_due(instance))
        if _needs_new_cursor(instance):
            yield Job(self._reset_cursor, id, "update the snapshot schedule of", 0)
        view = self._node.store.view()
        snapshots = (record for _, record in view.all(SNAPSHOTS, id))
        yield Job(self._expire, id, "delete the expired snapshots of", first_expiry(snapshots))
        backups = (record for _, record in view.all(BACKUPS, id))
        yield Job(self._expire_backups, id, "delete the expired backups of", first_expiry(backups))

    def _is_allowed(self, instance: Expanded) -> bool:
        return restrictions.allows(self._node.store.view(), instance.project, restrictions.SNAPSHOTS)

    def _local_instance(self, id: str) -> Expanded | None:
        """Return an instance, or None if it has been deleted or is leaving this member."""
        view = self._node.store.view()
        instance = view.get(INSTANCES, id)
        is_own = instance and instance.member == self._node.member and instance.phase == "created"
        return expand(view, id) if is_own else None

    async def _reset_cursor(self, id: str) -> None:
        def reset(tx: Tx) -> str | None:
            instance = expand(tx, id)
            if not _needs_new_cursor(instance):
                return None
            _put_cursor(tx, instance, schedule := _active_schedule(instance), time.time())
            return schedule

        if expanded := self._local_instance(id):
            request = f"update the snapshot schedule of {expanded.qualified_name}"
            schedule = await self._node.store.transact(reset, requestor=self._requestor, request=request)
            if schedule is not None:
                logger.info(
                    "snapshot schedule changed", instance=expanded.qualified_name, schedule=schedule or "inactive"
                )

    async def _take(self, id: str) -> None:
        await self._until_idle(id)
        async with (
            self.jobs.turn(expand(self._node.store.view(), id).project),
            self._node.locks.hold(id, Action.SCHEDULED),
        ):
            instance = self._local_instance(id)
            if instance is None or _next_due(instance) > time.time():
                return
            if pending_handover(self._node.store.view(), id):  # The snapshot would miss its last replication.
                raise Superseded("The instance is failing over")
            advance = partial(_advance_cursor, before=instance, now=time.time())
            await self._snapshots.create_locked(id, "", False, self._requestor, on_confirm=advance)

    async def _expire(self, id: str) -> None:
        for _, snapshot in snapshot_db.list_snapshots(self._node.store.view(), id):
            if 0 < snapshot.expires_at <= time.time():
                await self._until_idle(id)
                async with self.jobs.turn(expand(self._node.store.view(), id).project):
                    reason = Expired("its expiry date")
                    await self._snapshots.delete(id, snapshot.name, self._requestor, reason, due_by=time.time())

    async def _expire_backups(self, id: str) -> None:
        for backup_id, backup in backup_db.instances.list_backups(self._node.store.view(), id):
            if 0 < backup.expires_at <= time.time() and backup.phase == "created":
                await self._backups.delete(id, backup_id, self._requestor)

    async def _until_idle(self, id: str) -> None:
        """Wait for an instance's current operation to finish, without occupying a concurrency slot."""
        if self._node.locks.holder(id):
            async with self._node.locks.hold(id, Action.SCHEDULED):
                pass

    async def before_start(self, instance: Expanded) -> None:
        """Take the `@startup` snapshot of an instance, if it has that schedule. The caller holds its lock."""
        if not snapshot_keys.has_startup(instance.config.get("snapshots.schedule", "")) or not self._is_allowed(
            instance
        ):
            return
        try:
            await self._node.wait_until_ready()
            await self._snapshots.create_locked(instance.id, "", False, self._requestor)
        except Unavailable as error:  # Instances must be able to start without a quorum.
            logger.error("startup snapshot was not taken", instance=instance.qualified_name, error=str(error))
        except (NodeError, DriverError) as error:
            raise NodeError(f"Cannot take the @startup snapshot that snapshots.schedule requires: {error}") from None

    @property
    def _requestor(self) -> str:
        return f"member:{self._node.member}"


def _active_schedule(instance: Expanded) -> str:
    """Return the snapshot schedule that applies to an instance in its present state, or "" if none does."""
    # An instance that restarts, or that stopped with its host, counts as running.
    will_start = instance.config.get("volatile.last_state.power") == "RUNNING"
    is_running = instance.status.state != STOPPED or (
        will_start and not is_false(instance.config.get("boot.autostart"))
    )
    if not is_running and not is_true(instance.config.get("snapshots.schedule.stopped")):
        return ""
    schedule = instance.config.get("snapshots.schedule", "")
    try:
        snapshot_keys.check_schedule(schedule)
    except ValueError:
        return ""  # Stored by a release that did not know the key. Each start logs a warning.
    return schedule


def _next_due(instance: Expanded) -> float:
    """Return the Unix time at which an instance's next scheduled snapshot is due.

    A due time that passed while the instance was running still counts after it stops.
    """
    cursor = instance.status.schedule
    if cursor is None or cursor.schedule != instance.config.get("snapshots.schedule"):
        return math.inf
    return snapshot_keys.next_due(cursor.schedule, instance.id, cursor.done_until)


def _needs_new_cursor(instance: Expanded) -> bool:
    cursor = instance.status.schedule or ScheduleCursor()
    if cursor.done_until > time.time() + CLOCK_ERROR:
        return True
    return cursor.schedule != _active_schedule(instance) and _next_due(instance) > time.time()


def _put_cursor(tx: Tx, instance: Expanded, schedule: str, now: float) -> None:
    cursor = ScheduleCursor(schedule=schedule, done_until=now) if schedule else None
    tx.put(STATUS, instance.id, msgspec.structs.replace(instance.status, schedule=cursor))


def _advance_cursor(tx: Tx, before: Expanded, now: float) -> None:
    """Mark all scheduled snapshots up to `now` as done. After a long outage, one snapshot replaces all missed ones."""
    instance = expand(tx, before.id)
    if (instance.record.member, instance.status.schedule) != (before.record.member, before.status.schedule):
        raise NodeError(
            f'Cannot take the scheduled snapshot of "{instance.name}": the instance has just moved, or its schedule '
            "has changed"
        )
    _put_cursor(tx, instance, before.config["snapshots.schedule"], now)
