"""When a replica counts as current or late, and when its volumes are checked."""

from collections.abc import Collection
from types import SimpleNamespace
from typing import Any

import pytest
import trio
import trio.testing

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage.base import Kind, Volume
from lxdnode.drivers.storage.replicas import Captured
from lxdnode.drivers.storage.zfs.replicas import current_snapshots
from lxdnode.node.failover import freshness
from lxdnode.node.failover.change_detection import ChangeDetector
from lxdnode.node.records.failover import Copy, Replica, VolumeRef


def replica(*names: str) -> Replica:
    return Replica(tuple(Copy(VolumeRef("id", "default", Kind.CONTAINER, "c1"), name) for name in names), 100.0)


@pytest.mark.parametrize(
    ("confirmed", "at", "expected"),
    [
        (replica("a", "b"), 500, 500),
        (replica("a", "b"), 50, 100),
        (replica("a", "c"), 500, 100),
        (replica("a"), 500, 100),
    ],
)
def test_confirmation_counts_only_for_its_own_replica(confirmed: Replica, at: int, expected: int) -> None:
    report = freshness.Report(confirmed={freshness.key_of(confirmed): at})
    assert report.current_at([replica("a", "b")]) == expected


@pytest.mark.parametrize(
    ("age", "interval", "duration", "uptime", "expected"),
    [
        (50, 10, 0, 1000, False),
        (51, 10, 0, 1000, True),
        (7000, 3600, 0, 9000, False),
        (150, 10, 70, 1000, False),  # A slow link.
        (171, 10, 70, 1000, True),  # It has stalled.
        (271, 10, 250, 1000, True),  # It is too slow.
        (9000, 10, 0, 5, False),  # The daemon has yet to check an idle instance.
        (9000, 10, 0, 31, True),
    ],
)
def test_replica_is_late(age: int, interval: int, duration: int, uptime: int, expected: bool) -> None:
    assert freshness.is_late(age, interval, duration, uptime) == expected


@pytest.mark.parametrize(
    ("started", "interval", "expected"),
    [(100.01, 10, 110), (107.5, 10, 110), (107.5, 5, 110), (107.5, 7, 114), (107.5, 3600, 3700)],
)
def test_replications_coincide_without_exceeding_the_interval(started: float, interval: int, expected: int) -> None:
    assert freshness.next_due(started, interval) == expected


@pytest.mark.parametrize(
    ("written", "expected"),
    [((9, 0, 0), {"p/c@a", "p/c@b"}), ((9, 9, 0), {"p/c@b"}), ((0, 0, 9), set())],
)
def test_zfs_snapshot_is_current_without_later_writes(written: tuple[int, int, int], expected: set[str]) -> None:
    older, newer, dataset = map(str, written)
    listing = [("p/c", "1", dataset), ("p/c@b", "10", newer), ("p/c@a", "9", older), ("p/other", "11", "9")]
    assert current_snapshots(listing) == expected


async def test_questions_share_a_check_that_begins_after_them() -> None:
    checks = list[set[str]]()
    answers = dict[str, bool | None]()
    release = trio.Event()
    detector = ChangeDetector()

    async def unchanged(copies: Collection[Captured]) -> set[Captured]:
        checks.append({copy.name for copy in copies})
        await release.wait()
        if len(checks) == 1:
            raise DriverError("the pool has failed")
        return {copy for copy in copies if copy.name != "changed"}

    async def ask(name: str) -> None:
        replicas: Any = SimpleNamespace(unchanged=unchanged)
        try:
            answers[name] = await detector.is_unchanged("p", replicas, {Captured("s", name, Volume(Kind.CUSTOM, "v"))})
        except DriverError:
            answers[name] = None

    async with trio.open_nursery() as nursery:
        for name in ("first", "idle", "changed"):
            nursery.start_soon(ask, name)
            await trio.testing.wait_all_tasks_blocked()
        release.set()
    assert checks == [{"first"}, {"idle", "changed"}]
    assert answers == {"first": None, "idle": True, "changed": False}
