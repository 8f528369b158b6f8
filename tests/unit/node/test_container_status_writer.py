"""The power state recorded for containers after a daemon restart."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import trio

from lxdnode.drivers.linux.idmap import Range
from lxdnode.node.instances import db as instance_db
from lxdnode.node.instances.driver.handle import InstancePaths
from lxdnode.node.instances.running.status_writer import StatusReport, StatusWriter
from lxdnode.node.machinery.local_state import LocalState
from lxdnode.node.machinery.locks import Locks
from lxdnode.node.machinery.tasks import TaskRunner
from lxdnode.node.machinery.work_queue import WorkQueue
from lxdnode.node.profiles import db as profile_db
from lxdnode.node.records.instances import RUNNING, STOPPED, expand
from lxdnode.node.records.profiles import Profile
from lxdnode.node.records.schema import SCHEMA
from lxdnode.node.records.storage import KIND, POOLS, Pool
from lxdnode.node.store.applied_index import WatermarkWriter
from lxdnode.node.store.store import Store
from lxdnode.node.store.tables import Tx
from tests.harness.raft.cluster import Cluster, within

ROOT = {"root": {"type": "disk", "path": "/", "pool": "default"}}


def _make(draft: Tx) -> None:
    """Create two containers that were running when the daemon exited."""
    draft.put(POOLS, "p1", Pool(name="default", driver="dir"))
    draft.register_name(KIND, "default", "p1")
    profile_db.create(draft, Profile(name="default", devices=ROOT))
    for name in ("again", "gone"):
        instance_db.reserve(
            draft, name, instance_db.InstanceSpec(name=name), instance_db.Host(1, 7, Range(100_000, 65_536)), "op"
        )
        instance_db.mark_created(draft, name)
        instance_db.transition(draft, name, RUNNING)


async def _node(tmp_path: Path, nursery: trio.Nursery) -> Any:
    cluster = Cluster(tmp_path, nursery)
    await cluster.bootstrap(1)
    assert cluster.leader is not None
    store, notes = Store(cluster.leader, 1, SCHEMA), LocalState(tmp_path / "notes")
    await store.transact(_make, requestor="test", request="create")
    parts = {"store": store, "log": store.log, "local_state": notes, "watermark": WatermarkWriter(tmp_path, store)}
    jobs = WorkQueue(TaskRunner(), "instances")
    nursery.start_soon(jobs.run)
    return SimpleNamespace(**parts, jobs=jobs, locks=Locks(), member=1, directory=tmp_path)


async def test_running_container_is_not_reported_stopped(tmp_path: Path, nursery: trio.Nursery) -> None:
    node = await _node(tmp_path, nursery)
    reports = StatusWriter(node, {"again": RUNNING, "gone": STOPPED}.__getitem__)
    reports.resume(["again", "gone"])

    def state(id: str) -> str:
        return expand(node.store.view(), id).status.state

    await within(5, lambda: state("gone") == STOPPED)
    assert state("again") == RUNNING


async def test_stop_on_full_disk_overrides_unreported_start(tmp_path: Path, nursery: trio.Nursery) -> None:
    """According to its record, the container went down with the host and would be autostarted."""
    node, paths = await _node(tmp_path, nursery), InstancePaths(tmp_path, "gone")
    reports = StatusWriter(node, lambda _id: STOPPED)
    await reports.report("gone", STOPPED, power="RUNNING")
    paths.create_directories()
    paths.block_autostart()
    reports.resume([])
    assert reports.expand_with_pending("gone").status.volatile["volatile.last_state.power"] == "STOPPED"
    await within(5, lambda: reports.pending_report("gone") is None)
    assert not paths.is_autostart_blocked, "the stop is in the database, so the flag must be cleared"


def test_queued_report_has_bounded_size() -> None:
    """A report that exceeds the transaction size limit could never be committed."""
    report = StatusReport(STOPPED)
    for number in range(1000):
        report = report.merged_with(RUNNING, str(number), None, {}, False)
    assert len(report.events) <= 100 and report.events[-1] == "999"
