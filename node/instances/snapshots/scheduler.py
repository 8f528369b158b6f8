"""Take the scheduled snapshots of this member's containers, and delete expired snapshots and backups.

Each container has a `ScheduleCursor` in the database. The transaction that confirms a scheduled snapshot also advances
the cursor, so a due time yields exactly one snapshot whichever daemon or member handles it. Rejected: matching the
schedule against the current minute, as LXD does, which skips every due time that falls into a restart."""

import math
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator
from functools import partial

import msgspec
import structlog
import trio

from lxdnode.drivers.config import is_false, is_true
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage import snapshot_keys
from lxdnode.node.errors import NodeError, Unavailable, error_message, is_internal_error
from lxdnode.node.instances import backup_db, snapshot_db
from lxdnode.node.instances.backups.manager import Backups
from lxdnode.node.instances.lifecycle import SCHEDULED
from lxdnode.node.instances.records import (
    BACKUPS,
    CONTAINERS,
    SNAPSHOTS,
    STATUS,
    STOPPED,
    Backup,
    ChangedInstances,
    Expanded,
    ScheduleCursor,
    Snapshot,
    expand,
    local_containers,
    pause_between_scans,
)
from lxdnode.node.instances.snapshots.manager import Snapshots
from lxdnode.node.profiles.records import PROFILES
from lxdnode.node.projects import restrictions
from lxdnode.node.projects.records import PROJECTS
from lxdnode.node.state import Node
from lxdnode.node.store.tables import Tx
from lxdnode.node.trio_util import Sliced
from lxdnode.raft.node import RaftNode

logger = structlog.get_logger(__name__)

_MIN_SCAN_INTERVAL = 0.5
"""Minimum seconds between scans, so that a burst of changes causes only a few scans."""
_MAX_SLEEP = 60.0
"""Maximum seconds to sleep before reading the wall clock again, since it can be set and the host can be suspended."""
_RETRY_INTERVAL = 30.0
_MAX_CONCURRENT_JOBS = 4
_CLOCK_ERROR = 86400.0
"""A cursor this many seconds in the future was written by a wrong clock, and would suspend the schedule until then."""
Job = Callable[[str], Awaitable[None]]
"""A scheduler job. It takes a container ID and does nothing if it is no longer due."""


class Scheduler:
    """Takes snapshots according to `snapshots.schedule` and deletes expired snapshots and backups.

    Args:
        spawn: Starts a background task that may run until the daemon stops.
    """

    def __init__(self, node: Node, snapshots: Snapshots, backups: Backups, spawn: Callable[..., None]) -> None:
        self._node = node
        self._snapshots = snapshots
        self._backups = backups
        self._spawn = spawn
        self._wake = trio.Event()
        self._active: set[tuple[Job, str]] = set()
        self._changed = ChangedInstances(PROJECTS.name)
        self._timed: set[str] = set()
        """IDs of the local containers with a schedule or an expiry date. Others are read only when they change."""
        self._limiter = trio.CapacityLimiter(_MAX_CONCURRENT_JOBS)

    async def run(self, log: RaftNode) -> None:
        """Start snapshot and expiry jobs as they become due, until cancelled."""
        await self._node.ready.wait()
        async with trio.open_nursery() as nursery:
            await nursery.start(self._watch, log)
            while not self._node.shutdown.is_set():
                self._wake = trio.Event()
                with trio.move_on_after(min(max(await self._scan() - time.time(), 0), _MAX_SLEEP)):
                    await self._wake.wait()
                await trio.sleep(pause_between_scans(len(self._timed), _MIN_SCAN_INTERVAL))

    async def _watch(self, log: RaftNode, task_status: trio.TaskStatus[None]) -> None:
        tables = (CONTAINERS, STATUS, PROFILES, PROJECTS, SNAPSHOTS, BACKUPS)
        async with log.watch(*(table.name for table in tables)) as changes:
            task_status.started()
            async for _ in changes:
                self._wake.set()

    async def _scan(self) -> float:
        """Start the snapshot and expiry jobs that are due, and return the Unix time when the next job is due."""
        earliest = math.inf
        self._timed |= local_containers(self._node.log).keys() & self._changed.take(self._node.log, ())
        async for id in Sliced(list(self._timed)):
            if (status := self._node.store.view().get(STATUS, id)) and (cursor := status.schedule):
                await snapshot_keys.find_next_due(cursor.schedule, id, cursor.done_until)  # Cached for the calls below.
            instance = self._local_container(id)
            jobs = [(job, due) for job, due in self._jobs(instance) if due < math.inf] if instance else []
            if not jobs and not (instance and instance.status.schedule):
                self._timed.remove(id)
            for job, due in jobs:
                if due > time.time():
                    earliest = min(earliest, due)
                elif (job, id) not in self._active:
                    self._active.add((job, id))
                    self._spawn(self._run_job, job, id)
        return earliest

    def _jobs(self, instance: Expanded) -> Iterator[tuple[Job, float]]:
        if self._is_allowed(instance):
            yield self._take, _next_due(instance)
        if _needs_new_cursor(instance):
            yield self._reset_cursor, 0
        view = self._node.store.view()
        yield self._expire, _first_expiry(record for _, record in view.all(SNAPSHOTS, instance.id))
        yield self._expire_backups, _first_expiry(record for _, record in view.all(BACKUPS, instance.id))

    def _is_allowed(self, instance: Expanded) -> bool:
        return restrictions.allows(self._node.store.view(), instance.project, restrictions.SNAPSHOTS)

    async def _run_job(self, job: Job, id: str) -> None:
        try:
            await job(id)
        except Exception as error:  # One container must not stop the jobs of the others.
            if instance := self._local_container(id):
                logger.error(
                    "scheduled snapshot or expiry failed",
                    container=instance.qualified_name,
                    error=error_message(error),
                    retry_in=_RETRY_INTERVAL,
                    exc_info=error if is_internal_error(error) else None,
                )
                await trio.sleep(_RETRY_INTERVAL)
        self._active.remove((job, id))
        self._wake.set()

    def _local_container(self, id: str) -> Expanded | None:
        """Return a container, or None if it has been deleted or is leaving this member."""
        view = self._node.store.view()
        container = view.get(CONTAINERS, id)
        is_own = container and container.member == self._node.member and container.phase == "created"
        return expand(view, id) if is_own else None

    async def _reset_cursor(self, id: str) -> None:
        def reset(tx: Tx) -> str | None:
            instance = expand(tx, id)
            if not _needs_new_cursor(instance):
                return None
            _put_cursor(tx, instance, schedule := _active_schedule(instance), time.time())
            return schedule

        if expanded := self._local_container(id):
            request = f"update the snapshot schedule of {expanded.qualified_name}"
            schedule = await self._node.store.transact(reset, requestor=self._requestor, request=request)
            if schedule is not None:
                logger.info(
                    "snapshot schedule changed", container=expanded.qualified_name, schedule=schedule or "inactive"
                )

    async def _take(self, id: str) -> None:
        await self._until_idle(id)
        async with self._limiter, self._node.locks.hold(id, SCHEDULED):
            instance = self._local_container(id)
            if instance is None or _next_due(instance) > time.time():
                return
            advance = partial(_advance_cursor, before=instance, now=time.time())
            await self._snapshots.create_locked(id, "", False, self._requestor, on_confirm=advance)

    async def _expire(self, id: str) -> None:
        for _, snapshot in snapshot_db.list_snapshots(self._node.store.view(), id):
            if 0 < snapshot.expires_at <= time.time():
                await self._until_idle(id)
                async with self._limiter:
                    await self._snapshots.delete(id, snapshot.name, self._requestor, expired_by=time.time())

    async def _expire_backups(self, id: str) -> None:
        for backup_id, backup in backup_db.list_backups(self._node.store.view(), id):
            if 0 < backup.expires_at <= time.time() and backup.phase == "created":
                await self._backups.delete(id, backup_id, self._requestor)

    async def _until_idle(self, id: str) -> None:
        """Wait for a container's current operation to finish, without occupying a concurrency slot."""
        if self._node.locks.holder(id):
            async with self._node.locks.hold(id, SCHEDULED):
                pass

    async def before_start(self, instance: Expanded) -> None:
        """Take the `@startup` snapshot of a container, if it has that schedule. The caller holds its lock."""
        if not snapshot_keys.has_startup(instance.config.get("snapshots.schedule", "")) or not self._is_allowed(
            instance
        ):
            return
        try:
            await self._node.wait_until_ready()
            await self._snapshots.create_locked(instance.id, "", False, self._requestor)
        except Unavailable as error:  # Containers must be able to start without a quorum.
            logger.error("startup snapshot was not taken", container=instance.qualified_name, error=str(error))
        except (NodeError, DriverError) as error:
            raise NodeError(f"Cannot take the @startup snapshot that snapshots.schedule requires: {error}") from None

    @property
    def _requestor(self) -> str:
        return f"member:{self._node.member}"


def _first_expiry(records: Iterable[Snapshot | Backup]) -> float:
    dates = (record.expires_at for record in records if record.expires_at > 0 and record.phase == "created")
    return min(dates, default=math.inf)


def _active_schedule(instance: Expanded) -> str:
    """Return the snapshot schedule that applies to a container in its present state, or "" if none does."""
    # A container that restarts, or that stopped with its host, counts as running.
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
    """Return the Unix time at which a container's next scheduled snapshot is due.

    A due time that passed while the container was running still counts after it stops.
    """
    cursor = instance.status.schedule
    if cursor is None or cursor.schedule != instance.config.get("snapshots.schedule"):
        return math.inf
    return snapshot_keys.next_due(cursor.schedule, instance.id, cursor.done_until)


def _needs_new_cursor(instance: Expanded) -> bool:
    cursor = instance.status.schedule or ScheduleCursor()
    if cursor.done_until > time.time() + _CLOCK_ERROR:
        return True
    return cursor.schedule != _active_schedule(instance) and _next_due(instance) > time.time()


def _put_cursor(tx: Tx, instance: Expanded, schedule: str, now: float) -> None:
    cursor = ScheduleCursor(schedule=schedule, done_until=now) if schedule else None
    tx.put(STATUS, instance.id, msgspec.structs.replace(instance.status, schedule=cursor))


def _advance_cursor(tx: Tx, before: Expanded, now: float) -> None:
    """Mark all scheduled snapshots up to `now` as done. After a long outage, one snapshot replaces all missed ones."""
    instance = expand(tx, before.id)
    if (instance.container.member, instance.status.schedule) != (before.container.member, before.status.schedule):
        raise NodeError(f'Cannot take the scheduled snapshot of "{instance.name}": its member or schedule has changed')
    _put_cursor(tx, instance, before.config["snapshots.schedule"], now)
