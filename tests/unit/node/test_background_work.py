"""Background work outside the table of tasks is retried and bounded too."""

import math
import time
from collections.abc import AsyncIterator
from pathlib import Path
from unittest.mock import AsyncMock, MagicMock

import pytest
import trio
import trio.testing

from lxdnode.node.errors import NodeError, NotFound, Superseded
from lxdnode.node.instances.running import runner
from lxdnode.node.machinery.locks import Locks
from lxdnode.node.machinery.tasks import TaskRunner
from lxdnode.node.machinery.work_queue import WorkQueue
from lxdnode.node.offsite_backups import catalog
from lxdnode.node.operations import turns
from lxdnode.node.reconcile.schedules import Job, JobScheduler
from lxdnode.node.records.failover import HANDOVERS, Handover
from lxdnode.node.records.instances import INSTANCES, Instance
from lxdnode.node.records.storage import Volume, VolumeSnapshot
from lxdnode.node.snapshots import scheduler
from lxdnode.node.storage import volumes_db
from lxdnode.node.storage.volume_scheduler import VolumeScheduler


async def test_host_is_watched_again_after_an_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, autojump_clock: trio.testing.MockClock
) -> None:
    """Otherwise a container would keep its access to the number of a device that has been unplugged."""

    async def run(_devlxd: object, task_status: trio.TaskStatus[None]) -> None:
        task_status.started()

    monkeypatch.setattr(runner, "raise_file_limit", lambda: None)
    monkeypatch.setattr(runner.Runner, "_reattach_all", AsyncMock())
    driver = MagicMock(run=run, maintain=AsyncMock(side_effect=[OSError("Too many open files"), None]))
    node = MagicMock(tasks=TaskRunner(), jobs=AsyncMock(), directory=tmp_path)
    other = MagicMock()
    with trio.move_on_after(100):
        await runner.Runner(node, other, other, lambda *_: {"container": driver}, other, other, other, other).run(other)
    assert driver.maintain.await_count == 2


async def test_few_volumes_expire_their_snapshots_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    started = []

    async def clean_up(id: str) -> None:
        started.append(id)
        await trio.sleep_forever()

    volumes = [(str(number), Volume(name=f"v{number}", member=1)) for number in range(20)]
    monkeypatch.setattr(volumes_db, "all_volumes", lambda _view, _pool: volumes)
    monkeypatch.setattr(volumes_db, "locate", lambda _view, id: volumes[int(id)])
    monkeypatch.setattr(turns, "is_tenant", lambda _view, _project: False)
    node = MagicMock(member=1, locks=Locks(), shutdown=trio.Event(), jobs=WorkQueue(TaskRunner(), "jobs"))
    expired = VolumeSnapshot(name="old", expires_at=time.time(), phase="created")
    node.store.view().all.return_value = [("id", expired)]
    jobs = VolumeScheduler(node, MagicMock(clean_up=clean_up)).jobs
    async with trio.open_nursery() as nursery:
        nursery.start_soon(node.jobs.run)
        await jobs.task().step()
        await trio.testing.wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()
    assert len(started) == turns.SCHEDULED.shared


@pytest.mark.parametrize(("is_in_use", "seconds"), [(True, 60), (False, math.inf)])
async def test_scheduler_has_a_timer_only_while_it_is_in_use(
    is_in_use: bool, seconds: float, mock_clock: trio.testing.MockClock
) -> None:
    async def never() -> AsyncIterator[Job]:
        yield Job(AsyncMock(), "id", "subject", math.inf)

    task = JobScheduler(MagicMock(), "jobs", ["table"], never, lambda: is_in_use).task()
    assert (await task.step(), task.interval) == (seconds, math.inf)


@pytest.mark.parametrize(("error", "is_reported"), [(NodeError, True), (NotFound, False), (Superseded, False)])
async def test_job_whose_object_has_left_is_not_reported_as_failed(
    error: type[NodeError], is_reported: bool, autojump_clock: trio.testing.MockClock
) -> None:
    async def due() -> AsyncIterator[Job]:
        yield Job(AsyncMock(side_effect=error("no")), "id", "subject", 0)

    tasks = TaskRunner()
    node = MagicMock(shutdown=trio.Event(), jobs=WorkQueue(tasks, "jobs"))
    await JobScheduler(node, "jobs", ["table"], due).task().step()
    with trio.move_on_after(100):
        await node.jobs.run()
    assert bool(tasks.statuses["jobs"].failures) == is_reported


@pytest.mark.parametrize(("days_ago", "is_corrected", "runs"), [(0, True, 1), (400, True, 0), (400, False, 1)])
async def test_date_that_is_long_past_can_be_corrected(
    days_ago: int, is_corrected: bool, runs: int, autojump_clock: trio.testing.MockClock, nursery: trio.Nursery
) -> None:
    expire = AsyncMock()
    date = time.time() - days_ago * 86400

    async def jobs() -> AsyncIterator[Job]:
        yield Job(expire, "id", "subject", date)

    node = MagicMock(shutdown=trio.Event(), jobs=WorkQueue(TaskRunner(), "jobs"))
    nursery.start_soon(node.jobs.run)
    task = JobScheduler(node, "jobs", ["table"], jobs).task()
    await task.step()
    await trio.sleep(2)
    if is_corrected:
        date = math.inf
    await task.step()
    await trio.sleep(60)
    assert expire.await_count == runs


async def test_scheduled_snapshot_waits_for_a_handover(monkeypatch: pytest.MonkeyPatch) -> None:
    """It would make the handover fail, because the last replication lacks it."""
    monkeypatch.setattr(scheduler, "expand", MagicMock())
    monkeypatch.setattr(scheduler, "_next_due", lambda _instance: 0)
    monkeypatch.setattr(turns, "is_tenant", lambda _view, _project: False)
    node = MagicMock(member=1, locks=Locks())
    records = {INSTANCES.name: Instance(name="c", member=1, pool="p"), HANDOVERS.name: Handover("token", 1, 2, "")}
    node.store.view().get = lambda table, _id: records.get(table.name)
    snapshots = AsyncMock()
    with pytest.raises(Superseded):
        await scheduler.Scheduler(node, snapshots, MagicMock())._take("id")
    del records[HANDOVERS.name]
    await scheduler.Scheduler(node, snapshots, MagicMock())._take("id")
    snapshots.create_locked.assert_awaited_once()


@pytest.mark.parametrize(("error", "is_recorded"), [(NodeError, True), (Superseded, False)])
async def test_backup_that_meets_a_move_is_not_recorded_as_failed(error: type[NodeError], is_recorded: bool) -> None:
    node = MagicMock(store=AsyncMock())
    with pytest.raises(error):
        async with catalog.recording(node, MagicMock(), "record"):
            raise error("no")
    assert node.store.transact.called == is_recorded
