"""The power state recorded for containers after a daemon restart."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import trio

from lxdnode.drivers.host.idmap import Range
from lxdnode.node.containers import rules
from lxdnode.node.containers.records import RUNNING, STOPPED, expand
from lxdnode.node.containers.running.live import Paths
from lxdnode.node.containers.running.reports import Report, Reports
from lxdnode.node.durable import Notes
from lxdnode.node.node import Locks
from lxdnode.node.profiles import rules as profile_rules
from lxdnode.node.profiles.records import Profile
from lxdnode.node.storage.records import KIND, POOLS, Pool
from lxdnode.node.store.bookmark import Bookmarker
from lxdnode.node.store.documents import Draft
from lxdnode.node.store.store import Store
from tests.harness.logs import Cluster, within

ROOT = {"root": {"type": "disk", "path": "/", "pool": "default"}}


def _make(draft: Draft) -> None:
    """Create two containers that were running when the daemon exited."""
    draft.put(POOLS, "p1", Pool(name="default", driver="dir"))
    draft.name(KIND, "default", "p1")
    profile_rules.create(draft, Profile(name="default", devices=ROOT))
    for name in ("again", "gone"):
        rules.reserve(draft, name, rules.Wanted(name=name), rules.Host(1, 7, Range(100_000, 65_536)), "op")
        rules.confirm(draft, name)
        rules.transition(draft, name, RUNNING)


async def _node(tmp_path: Path, nursery: trio.Nursery) -> Any:
    cluster = Cluster(tmp_path, nursery)
    await cluster.found(1)
    assert cluster.leader is not None
    store, notes = Store(cluster.leader, 1), Notes(tmp_path / "notes")
    await store.transact(_make, author="test", request="create")
    parts = {"store": store, "log": store.log, "notes": notes, "bookmark": Bookmarker(tmp_path, store)}
    return SimpleNamespace(**parts, locks=Locks(), member=1, directory=tmp_path)


async def test_running_container_is_not_reported_stopped(tmp_path: Path, nursery: trio.Nursery) -> None:
    node = await _node(tmp_path, nursery)
    reports = Reports(node, {"again": RUNNING, "gone": STOPPED}.__getitem__)
    reports.start(nursery)
    reports.resume(["again", "gone"])

    def state(id: str) -> str:
        return expand(node.store.view(), id).status.state

    await within(5, lambda: state("gone") == STOPPED)
    assert state("again") == RUNNING


async def test_stop_on_full_disk_overrides_unreported_start(tmp_path: Path, nursery: trio.Nursery) -> None:
    """According to its record, the container went down with the host and would be autostarted."""
    node, paths = await _node(tmp_path, nursery), Paths(tmp_path, "gone")
    reports = Reports(node, lambda _id: STOPPED)
    reports.start(nursery)
    await reports.tell("gone", STOPPED, power="RUNNING")
    paths.make()
    paths.keep_down()
    reports.resume([])
    assert reports.as_reported("gone").status.volatile["volatile.last_state.power"] == "STOPPED"
    await within(5, lambda: reports.waiting("gone") is None)
    assert not paths.kept_down, "the documents say it now"


def test_queued_report_has_bounded_size() -> None:
    """A report that exceeds the transaction size limit could never be committed."""
    report = Report(STOPPED)
    for number in range(1000):
        report = report.followed_by(RUNNING, str(number), None, {}, False)
    assert len(report.events) <= 100 and report.events[-1] == "999"
