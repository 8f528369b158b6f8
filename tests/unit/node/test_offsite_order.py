"""The order of off-site backups, and their schedules, when a clock was wrong."""

import math
import time
from functools import partial
from itertools import pairwise

import pytest

from lxdnode.node.offsite_backups import catalog
from lxdnode.node.offsite_backups.catalog import Found
from lxdnode.node.offsite_backups.coverage import RETRY_INTERVAL, next_attempt
from lxdnode.node.offsite_backups.manifest import ListedBackup, SavedCluster, SavedObject
from lxdnode.node.offsite_backups.recovery_plan import Planner
from lxdnode.node.records.offsite_backups import (
    TARGETS,
    Backup,
    InstanceRef,
    Outcome,
    Series,
    Target,
    VolumeRef,
    keep_last_name,
    listings,
)
from tests.harness.fakes.db import FakeDatabase

HOUR = 3600


def test_sequence_continues_from_the_repository_and_across_targets() -> None:
    database = FakeDatabase()
    for target in "ab":
        database.transact(partial(lambda tx, id: tx.put(TARGETS, id, Target()), id=target))
    numbers: list[int] = []
    for target, highest in (("a", 0), ("a", 0), ("b", 0), ("b", 40), ("a", 2)):
        database.transact(
            partial(lambda tx, id, n: numbers.append(catalog.next_sequence(tx, id, n)), id=target, n=highest)
        )
    assert numbers == [1, 2, 3, 41, 42]


def test_last_name_of_an_instance_outlasts_a_backup_that_began_earlier() -> None:
    series = Series(target="t", subject="1", project_id="default", name="app")
    backup = Backup(id="b", group=[InstanceRef("1", "app"), InstanceRef("2", "db")])
    database = FakeDatabase()
    database.transact(lambda tx: tx.put(TARGETS, "t", Target()))
    database.transact(lambda tx: catalog.add(tx, series, backup))
    database.transact(lambda tx: keep_last_name(tx, "default", "2", "db-old"))
    database.transact(lambda tx: catalog.add(tx, series, backup))
    assert catalog.others_in(database.view, Found(series, backup)) == {"2": "db-old"}


def test_unnumbered_and_foreign_backups_are_the_oldest() -> None:
    oldest_first = [
        Found(Series(is_foreign=True), Backup(sequence=900, created_at=9)),
        Found(Series(), Backup(created_at=7)),
        Found(Series(), Backup(created_at=8)),
        Found(Series(), Backup(sequence=1, created_at=6)),
        Found(Series(), Backup(sequence=2, created_at=5)),
    ]
    assert all(older.order < newer.order for older, newer in pairwise(oldest_first))


@pytest.mark.parametrize(
    ("schedule", "ahead", "has_failed", "wait"),
    [
        ("0 0 29 2 *", 2 * HOUR, False, 0),
        ("0 0 29 2 *", 720 * HOUR, False, 0),
        ("0 0 29 2 *", 720 * HOUR, True, RETRY_INTERVAL),
        ("@never", 720 * HOUR, False, math.inf),
        ("", 720 * HOUR, False, math.inf),
    ],
)
async def test_time_in_the_future_delays_nothing(schedule: str, ahead: float, has_failed: bool, wait: float) -> None:
    now = time.time()
    outcome = Outcome(failed_at=now, error="failed") if has_failed else Outcome()
    assert await next_attempt(schedule, "seed", now + ahead, outcome) - now == pytest.approx(wait, abs=60)


def test_recovery_tells_deleted_from_new_instances_by_the_sequence() -> None:
    def entry(name: str, sequence: int, at: float) -> ListedBackup:
        backup = Backup(id=f"{name}{sequence}", sequence=sequence, created_at=at, location="m1")
        return ListedBackup("cluster", Series(subject=name, project="default", name=name), backup, [])

    entries = [entry("deleted", 1, 900), entry("kept", 2, 900), entry("kept", 3, 10), entry("new", 5, 10)]
    saved = SavedCluster(["m1"], [], [SavedObject("instance", "kept", "default", "kept")])
    plan = Planner(None, {"m1": "m1"}, saved, Backup(sequence=4, created_at=500)).plan(entries)
    assert [step.backup for step in plan.steps] == ["new5", "kept3"]


def test_recovery_restores_the_volume_of_a_group_first_and_once() -> None:
    group = [InstanceRef(id=name, name=name, was_running=name == "php") for name in ("web", "php", "deleted")]
    volume = VolumeRef(id="v", project="default", pool="fast", name="html")
    backup = Backup(id="b", sequence=1, location="m1", volumes=[volume], group=group)
    entries = [ListedBackup("cluster", *listed, []) for listed in listings(Series(project="default"), backup)]
    objects = [SavedObject("instance", name, "default", name) for name in ("web", "php")]
    saved = SavedCluster(["m1"], [], [*objects, SavedObject("volume", "v", "default", "html", "fast", "m1")])
    steps = Planner(None, {"m1": "m1"}, saved, Backup(sequence=2)).plan(entries).steps
    assert [(step.name, step.was_running) for step in steps] == [("html", False), ("web", False), ("php", True)]
    assert [step.backup for step in steps[1:]] == ["b", "b-1"]
