"""What the documents say of containers after a restart of the daemon."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import trio

from lxdnode.drivers.host.idmap import Range
from lxdnode.node.containers import rules
from lxdnode.node.containers.records import RUNNING, STOPPED, expand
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
    """Two containers that ran when the daemon ended."""
    draft.put(POOLS, "p1", Pool(name="default", driver="dir"))
    draft.name(KIND, "default", "p1")
    profile_rules.create(draft, Profile(name="default", devices=ROOT))
    for name in ("again", "gone"):
        rules.reserve(draft, name, rules.Wanted(name=name), rules.Host(1, 7, Range(100_000, 65_536)), "op")
        rules.confirm(draft, name)
        rules.transition(draft, name, RUNNING)


async def test_a_container_that_runs_again_is_not_reported_stopped(tmp_path: Path, nursery: trio.Nursery) -> None:
    cluster = Cluster(tmp_path, nursery)
    await cluster.found(1)
    assert cluster.leader is not None
    store, notes = Store(cluster.leader, 1), Notes(tmp_path / "notes")
    node: Any = SimpleNamespace(store=store, notes=notes, locks=Locks(), member=1, bookmark=Bookmarker(tmp_path, store))
    await store.transact(_make, author="test", request="create")
    reports = Reports(node, {"again": RUNNING, "gone": STOPPED}.__getitem__)
    reports.start(nursery)
    reports.resume(["again", "gone"])

    def state(id: str) -> str:
        return expand(store.view(), id).status.state

    await within(5, lambda: state("gone") == STOPPED)
    assert state("again") == RUNNING


def test_a_report_that_waits_does_not_grow_without_end() -> None:
    """One that is too large for a change could never be committed."""
    report = Report(STOPPED)
    for number in range(1000):
        report = report.followed_by(RUNNING, str(number), None, {}, False)
    assert len(report.events) <= 100 and report.events[-1] == "999"
