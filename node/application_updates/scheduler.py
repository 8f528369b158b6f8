"""Update this member's running application containers according to `updates.schedule`."""

import time
from collections.abc import AsyncIterator, Collection
from functools import partial

from msgspec.structs import replace

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.oci.config import is_application
from lxdnode.drivers.storage import snapshot_keys
from lxdnode.node.application_updates.updater import UpdateFailed, Updater, UpdateRequest
from lxdnode.node.errors import NodeError, error_message
from lxdnode.node.machinery.trio_util import Sliced
from lxdnode.node.reconcile.schedules import CLOCK_ERROR, Job, JobScheduler
from lxdnode.node.records.instances import (
    INSTANCES,
    RUNNING,
    UPDATES,
    ChangedInstances,
    ScheduleCursor,
    UpdateState,
    expand,
    expanded_value,
)
from lxdnode.node.records.profiles import PROFILES
from lxdnode.node.state import Node
from lxdnode.node.store.tables import Tx, View

_KEY = "updates.schedule"


class UpdateScheduler:
    """Runs the container updates that are due.

    The updates of one project run one after another, so that redundant containers do not all stop at once.
    """

    def __init__(self, node: Node, updater: Updater) -> None:
        self._node = node
        self._updater = updater
        self._changed = ChangedInstances(profile_settings=lambda profile: profile.config.get(_KEY))
        self._scheduled: set[str] = set()
        self.jobs = JobScheduler(
            node,
            "instance-updates",
            (INSTANCES.name, PROFILES.name),
            self._list_jobs,
            lambda: bool(self._scheduled),
            self._jobs_for,
        )

    def _list_jobs(self) -> AsyncIterator[Job]:
        self._scheduled.update(self._changed.take(self._node.log, ()))
        return self._jobs_for(list(self._scheduled))

    async def _jobs_for(self, ids: Collection[str]) -> AsyncIterator[Job]:
        async for id in Sliced(ids):
            view = self._node.store.view()
            schedule = self._schedule(view, id)
            cursor = (view.get(UPDATES, id) or UpdateState()).cursor
            if schedule is None or not (schedule or cursor.schedule):
                self._scheduled.discard(id)
            elif cursor.schedule != schedule or cursor.done_until > time.time() + CLOCK_ERROR:
                yield Job(self._advance, id, "advance the update schedule of", 0)
            else:
                due = await snapshot_keys.find_next_due(schedule, id, cursor.done_until)
                yield Job(self._update, id, "update", due)

    def _schedule(self, view: View, id: str) -> str | None:
        """Return a container's schedule or "", or None unless it is an application on this member."""
        record = view.get(INSTANCES, id)
        if not record or (record.member, record.phase) != (self._node.member, "created"):
            return None
        if not is_application(record.config):
            return None
        schedule = expanded_value(view, record, _KEY)
        try:
            snapshot_keys.check_backup_schedule(schedule)
        except ValueError:
            return ""  # It came with an import. Each start logs a warning.
        return schedule

    async def _advance(self, id: str) -> None:
        def write(tx: Tx, now: float) -> None:
            if (schedule := self._schedule(tx, id)) is not None:
                cursor = ScheduleCursor(schedule=schedule, done_until=now)
                tx.put(UPDATES, id, replace(tx.get(UPDATES, id) or UpdateState(), cursor=cursor))

        request = f"advance the update schedule of {self._updater.reports.name(id)}"
        await self._node.store.transact(partial(write, now=time.time()), requestor=self._requestor, request=request)

    async def _update(self, id: str) -> None:
        node = self._node
        project = expand(node.store.view(), id).project
        async with node.locks.hold_briefly(f"updates:{project}"):
            async with node.locks.hold_briefly(id):  # Let a client's operation finish.
                is_running = self._updater.lifecycle.runner.state(id) == RUNNING
            await self._advance(id)
            if not is_running or not self._schedule(node.store.view(), id):
                return
            try:
                await self._updater.update(id, UpdateRequest(requestor=self._requestor, is_scheduled=True))
            except UpdateFailed:
                pass  # It is recorded.
            except (NodeError, DriverError) as error:
                await self._updater.record(id, self._requestor, error_message(error))

    @property
    def _requestor(self) -> str:
        return f"member:{self._node.member}"
