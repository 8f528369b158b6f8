"""Entry point to off-site backups on this member, and the scheduler that starts their work when it is due."""

import math
import re
import time
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext
from functools import partial
from typing import NamedTuple

import msgspec
import trio

from lxdnode.node.cluster_admin.recovery import Recovery
from lxdnode.node.errors import NotFound
from lxdnode.node.images.images import Images
from lxdnode.node.instance_manager import InstanceManager
from lxdnode.node.machinery.tasks import Task
from lxdnode.node.machinery.trio_util import Sliced
from lxdnode.node.networks.manager import Networks
from lxdnode.node.offsite_backups import targets
from lxdnode.node.offsite_backups.backups import Backups
from lxdnode.node.offsite_backups.capture import Capturer
from lxdnode.node.offsite_backups.catalog import Found
from lxdnode.node.offsite_backups.coverage import RETRY_INTERVAL, Coverage, Coverages, next_attempt
from lxdnode.node.offsite_backups.disaster import DisasterRecovery
from lxdnode.node.offsite_backups.jobs import Jobs, naming
from lxdnode.node.offsite_backups.maintenance import Maintenance
from lxdnode.node.offsite_backups.manifest import SavedBackup
from lxdnode.node.offsite_backups.restore import Restores
from lxdnode.node.offsite_backups.restore_files import FileRestores
from lxdnode.node.offsite_backups.restore_plan import RestoreOptions
from lxdnode.node.offsite_backups.restore_test import COMMAND, TEST_SCHEDULE, TIMEOUT, RestoreTests
from lxdnode.node.operations.cancellation import interruptible
from lxdnode.node.operations.operations import CANCELLED, Operation, Run
from lxdnode.node.reconcile.schedules import Job, JobScheduler
from lxdnode.node.records.images import IMAGES
from lxdnode.node.records.instances import INSTANCES, expanded_value
from lxdnode.node.records.offsite_backups import RECOVERY, SERIES, TARGET_STATES, TARGETS, Outcome, Target, is_paused
from lxdnode.node.records.profiles import PROFILES
from lxdnode.node.records.projects import PROJECTS
from lxdnode.node.records.settings import SETTINGS
from lxdnode.node.records.storage import VOLUMES
from lxdnode.node.state import Node
from lxdnode.node.storage.manager import Storage
from lxdnode.node.store.tables import DEFAULT_PROJECT, View

_TABLES = (TARGETS, TARGET_STATES, SERIES, RECOVERY, SETTINGS, PROJECTS, PROFILES, INSTANCES, VOLUMES, IMAGES)
_MIN_INTERVAL = 30.0
"""Least seconds between two attempts at the same work, in case its outcome could not be recorded."""
_CLEANUP_INTERVAL = 600.0


class _Work(NamedTuple):
    """Scheduled work, which runs as an operation.

    Attributes:
        due: Unix time, or infinity.
        resource: URL of its object.
        project: That of its subject, or "".
        turn: Returns the turn that the work needs, given its project.
    """

    id: str
    due: float
    description: str
    run: Run
    resource: str
    project: str = ""
    turn: Callable[[str], AbstractAsyncContextManager[object]] = nullcontext


class Offsite:
    """The services for off-site backups on this member."""

    def __init__(
        self,
        node: Node,
        storage: Storage,
        networks: Networks,
        instances: InstanceManager,
        images: Images,
        recovery: Recovery,
    ) -> None:
        self._node = node
        self.jobs = Jobs(node)
        self.coverages = Coverages(node)
        self.backups = Backups(node, self.jobs, Capturer(node, storage, instances.runner), images, recovery)
        self.maintenance = Maintenance(node, self.jobs)
        self._restores = Restores(node, storage, networks, instances, images)
        self._file_restores = FileRestores(node, storage)
        self.tests = RestoreTests(node, instances, self.jobs, self._restores)
        self.disaster = DisasterRecovery(node, self.jobs, recovery)
        self._scheduler = JobScheduler(
            node,
            "offsite-backups",
            (table.name for table in _TABLES),
            self._list_jobs,
            self._has_targets,
            self._jobs_for,
        )
        self._work: dict[str, _Work] = {}
        """The work as of the last scan, by ID."""
        self._held_until: dict[str, float] = {}
        """The time on trio's clock before which work is not repeated, by ID."""
        self._failing: set[str] = set()

    def tasks(self) -> tuple[Task, ...]:
        """Return the background tasks."""
        cleanup = Task(
            "offsite-cleanup",
            self.maintenance.clean_up,
            after=self._node.ready,
            tables=[TARGETS.name],
            interval=_CLEANUP_INTERVAL,
        )
        outcomes = (SERIES.name, TARGET_STATES.name)
        health = Task("offsite-health", self._report_changes, after=self._node.ready, tables=outcomes, pause=lambda: 1)
        return self._scheduler.task(), cleanup, health, self.coverages.waits.task()

    async def _report_changes(self) -> None:
        """Have the health checks run when work on any member begins or ceases to fail. The leader reports that."""
        view = self._node.store.view()
        if self._node.log.status().leader != self._node.member:
            return
        failing = {
            series.key async for series in Sliced(targets.all_series(view)) if series.backup.error or series.test.error
        }
        for id, state in view.all(TARGET_STATES):
            failing |= {
                f"{id} {problem}"
                for problem in (state.damage, state.verification.error, state.pruning.error)
                if problem
            }
        if failing != self._failing:
            self._failing = failing
            self._node.diagnostics_due.set()

    def start(
        self, description: str, project: str, run: Run, requestor: str, resource: str = "", *, heavy: bool = False
    ) -> Operation:
        """Start an operation that can be cancelled. `resource` is the URL of its object. See `Operations.create`."""
        return self._node.operations.create(
            kind="task",
            description=description,
            run=run,
            resources={re.split("[/?]", resource)[2].replace("-", "_"): [resource]} if resource else None,
            deferred_cancel=True,
            delays_shutdown=False,  # Everything here is repeated or rolled back after a crash.
            heavy=heavy,
            requestor=requestor,
            project=project or DEFAULT_PROJECT,
        )

    async def restore(self, found: Found, options: RestoreOptions, operation: Operation) -> None:
        """Restore a backup, or a file from it, on this member. The operation's metadata gets the plan as `plan`."""
        async with self.jobs.session(found.series.target, "read", operation) as session:
            session.progress("Restoring")
            with interruptible():
                backup = await SavedBackup.open(session.repository, found.backup.id)
            if options.path:
                await self._file_restores.restore(backup, options, operation)
            else:
                await self._restores.restore(backup, options, operation)

    @asynccontextmanager
    async def reading(self, found: Found) -> AsyncIterator[SavedBackup]:
        """Open a backup so that a client can browse its files. This waits for no other job, and needs no quorum."""
        if (target := self._node.store.view().get(TARGETS, found.series.target)) is None:
            raise NotFound("The backup target has been removed")
        with naming(target):
            yield await SavedBackup.open(self.jobs.repository(found.series.target, target), found.backup.id)

    def _has_targets(self) -> bool:
        return bool(self._node.store.view().raw_records(TARGETS.name, ""))

    async def _list_jobs(self) -> AsyncIterator[Job]:
        view = self._node.store.view()
        self._held_until = {id: until for id, until in self._held_until.items() if until > trio.current_time()}
        listed = {}
        if self._has_targets() and not is_paused(view):
            async for work in self._list_work(view):
                listed[work.id] = self._work[work.id] = work
                yield self._job(work)
        self._work = listed

    async def _jobs_for(self, instances: Collection[str]) -> AsyncIterator[Job]:
        view = self._node.store.view()
        if self._has_targets() and not is_paused(view):
            async for work in self._list_backups(view, self.coverages.of_local_instances(view, instances)):
                yield self._job(work)

    def _job(self, work: _Work) -> Job:
        held_for = self._held_until.get(work.id, -math.inf) - trio.current_time()
        return Job(self._run, work.id, "begin the off-site work", max(work.due, time.time() + held_for))

    async def _list_work(self, view: View) -> AsyncIterator[_Work]:
        """Yield everything that this member is responsible for."""
        async for work in self._list_backups(view, self.coverages.scan(view, only_local=True)):
            yield work
        if self._node.log.status().leader == self._node.member:
            for id, target in view.all(TARGETS):
                async for work in self._list_maintenance(view, id, target):
                    yield work

    async def _list_backups(self, view: View, coverages: AsyncIterator[Coverage]) -> AsyncIterator[_Work]:
        """Yield the backups and restore tests of some subjects."""
        backups: dict[str, _Work] = {}
        async for coverage in coverages:
            subject = coverage.subject
            series = coverage.series
            key = msgspec.structs.replace(series, subject=subject.first).key  # A group has one backup.
            if coverage.job is None and key not in backups:
                run: Run = partial(self.backups.run, subject, [series.target])
                backups[key] = _Work(
                    key,
                    coverage.due,
                    f"Backing up {subject.kind}",
                    run,
                    subject.url,
                    subject.project,
                    self.jobs.turn,
                )
            instance = view.get(INSTANCES, subject.id)
            if instance and coverage.last and expanded_value(view, instance, COMMAND):
                config = {key: expanded_value(view, instance, key) for key in (COMMAND, TEST_SCHEDULE, TIMEOUT)}
                # A failure is not retried early, which would restore all the data again.
                tested_at = series.test.failed_at or series.test.succeeded_at
                due = await next_attempt(config[TEST_SCHEDULE] or "@weekly", subject.id, tested_at, Outcome())
                run = partial(self.tests.run, Found(series, coverage.last), config)
                turn = self._node.operations.turns.restore_tests.turn
                yield _Work(f"test {series.key}", due, "Testing backup", run, subject.url, subject.project, turn)
        async for work in Sliced(backups.values()):
            yield work

    async def _list_maintenance(self, view: View, id: str, target: Target) -> AsyncIterator[_Work]:
        state = targets.state_of(view, id)
        kinds = [("verify", "Verifying", state.verification, partial(self.maintenance.verify, id))]
        if not (targets.is_append_only(target) or state.damage):
            kinds.append(("prune", "Pruning", state.pruning, partial(self.maintenance.prune, id)))
        for name, verb, outcome, run in kinds:
            schedule = targets.setting(target, f"{name}.schedule")
            due = await next_attempt(schedule, f"{name} {id}", outcome.succeeded_at or target.created_at, outcome)
            yield _Work(f"{name} {id}", due, f"{verb} backup target", run, targets.target_url(target.name))

    async def _run(self, id: str) -> None:
        """Do scheduled work. It may wait long for its turn, and is skipped if it is no longer due by then."""
        if (listed := self._work.get(id)) is None:
            return
        async with listed.turn(listed.project):
            await self._node.store.confirm()
            if (work := self._work.get(id)) and work.due <= time.time():
                requestor = f"member:{self._node.member}"
                operation = self.start(work.description, work.project, work.run, requestor, work.resource)
                await operation.wait()
                pause = RETRY_INTERVAL if operation.status == CANCELLED else _MIN_INTERVAL
                self._held_until[id] = trio.current_time() + pause
