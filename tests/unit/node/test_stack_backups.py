"""The schedules, the retention and the copies of the backups of stacks."""

import time
from functools import partial

import pytest

from lxdnode.node.exports.format import BackupInstance
from lxdnode.node.instances.db import InstanceSpec
from lxdnode.node.offsite_backups import catalog, coverage, stack_copy
from lxdnode.node.offsite_backups.coverage import schedule_in_stack
from lxdnode.node.offsite_backups.manifest import (
    ListedBackup,
    Manifest,
    SavedCluster,
    SavedInstance,
    SavedObject,
    SavedVolume,
)
from lxdnode.node.offsite_backups.recovery_plan import Planner
from lxdnode.node.offsite_backups.restore_plan import kept_protection
from lxdnode.node.records.instances import Devices
from lxdnode.node.records.offsite_backups import TARGETS, Backup, InstanceRef, Series, Target, VolumeRef, listings
from lxdnode.node.records.storage import Volume
from tests.harness.fakes.db import FakeDatabase
from tests.harness.fakes.overlay_db import Database


@pytest.mark.parametrize(
    ("own", "others", "expected"),
    [
        ("@weekly", ["@daily"], "@weekly"),
        ("@never", ["", "@daily"], "@daily"),
        ("", ["@daily"], "@daily"),
        ("@never", [""], ""),
        ("@never", ["@never"], "@never"),
    ],
)
def test_stack_opts_out_only_as_a_whole(own: str, others: list[str], expected: str) -> None:
    assert schedule_in_stack(own, [own, *others]) == expected


def backup_of(names: list[str], sequence: int, stack: str = "shop", location: str = "m1") -> Backup:
    group = [InstanceRef(name, name, True, stack) for name in names]
    return Backup(id=f"b{sequence}", sequence=sequence, created_at=time.time(), location=location, group=group)


@pytest.mark.parametrize(("stack", "expected"), [("shop", ["b4", "b2"]), ("", ["b4"])])
def test_last_backup_of_a_removed_service_stays_for_its_whole_stack(stack: str, expected: list[str]) -> None:
    database = FakeDatabase()
    policy = {"keep.last": "1", "keep.daily": "0", "keep.weekly": "0", "keep.monthly": "0"}
    database.transact(lambda tx: tx.put(TARGETS, "t", Target(config=policy)))
    series = Series(target="t", subject="db", project_id="default", name="db")
    for sequence, names in enumerate([["db", "web", "old"]] * 2 + [["db", "web"]] * 2, 1):
        database.transact(partial(catalog.add, series=series, backup=backup_of(names, sequence, stack)))
    assert [backup.id for backup in catalog.backups_of(database.view, series)] == expected


def test_recovery_takes_a_stack_from_its_newest_backup_onto_one_member() -> None:
    rows = VolumeRef(id="v", project="default", pool="fast", name="rows")
    older = backup_of(["db", "old"], 1, location="m2")
    newest = Backup(id="b2", sequence=2, location="m1", volumes=[rows], group=backup_of(["db", "web"], 2).group)
    entries = [
        ListedBackup("c", *pair, [])
        for backup in (older, newest)
        for pair in listings(Series(project="default"), backup)
    ]
    alone = Backup(id="b3", sequence=3, location="m1", volumes=[rows])
    entries.append(ListedBackup("c", Series(kind="volume", subject="v", project="default"), alone, []))
    objects = [SavedObject("instance", name, "default", name) for name in ("db", "web", "old")]
    saved = SavedCluster(["m1", "m2"], [], [*objects, SavedObject("volume", "v", "default", "rows", "fast", "m1")])
    steps = Planner(None, {"m1": "m1", "m2": "m2"}, saved, Backup(sequence=4)).plan(entries).steps
    assert [(step.name, step.backup, step.member, step.was_running) for step in steps] == [
        ("rows", "b2", "m1", False),
        ("db", "b2", "m1", True),
        ("web", "b2-1", "m1", True),
        ("old", "b1-1", "m1", False),
    ]


def saved_instance(name: str, devices: Devices) -> SavedInstance:
    own = BackupInstance(name=name, devices=devices, overlay_addresses={"dev": ["10.0.0.2"]})
    return SavedInstance(own, "container", "p", {}, "", {}, devices, [], id=name)


def test_single_service_is_restored_with_those_that_share_its_volumes() -> None:
    mounts = {"a": "x", "b": "z", "c": "yw", "d": "xy"}
    first, *others = (
        saved_instance(name, {own: {"type": "disk", "pool": "p", "source": own, "path": "/data"} for own in volumes})
        for name, volumes in mounts.items()
    )
    volumes = [SavedVolume(name, name, "p", Volume(name=name, member=1)) for name in "wxyz"]
    assert [other.id for other in Manifest(first, volumes, others=others).sharing_volumes()] == ["d", "c"]


@pytest.mark.parametrize(
    ("name", "expected"),
    [("shop-db", "trial-db"), ("shop_rows", "trial_rows"), ("shop", "trial"), ("shopping", "trial-shopping")],
)
def test_names_in_a_copy(name: str, expected: str) -> None:
    assert stack_copy.renamed(name, "shop", "trial") == expected


NONE = {"type": "none"}
HOST_PATH = {"type": "disk", "source": "/srv", "path": "/srv"}
TMPFS = {"type": "disk", "source": "tmpfs:", "path": "/tmp"}


@pytest.mark.parametrize(
    ("device", "expected", "is_reported"),
    [
        (
            {"type": "nic", "network": "own", "dns.aliases": "db"},
            {"type": "nic", "network": "new", "dns.aliases": "db,shop-db"},
            False,
        ),
        ({"type": "nic", "network": "lxdbr0"}, NONE, True),
        ({"type": "nic", "nictype": "macvlan", "parent": "eth0"}, NONE, True),
        ({"type": "proxy", "listen": "tcp:0.0.0.0:80", "connect": "tcp:127.0.0.1:80"}, NONE, True),
        ({"type": "unix-block", "source": "/dev/sdb"}, NONE, True),
        (TMPFS, TMPFS, False),
    ],
)
def test_copy_shares_no_device(device: dict[str, str], expected: dict[str, str], is_reported: bool) -> None:
    devices = {"dev": device}
    single = InstanceSpec("trial-db", devices=devices)
    spec, warnings = stack_copy.isolated(single, devices, saved_instance("shop-db", devices), "trial", {"own": "new"})
    assert (spec.devices["dev"], bool(warnings), spec.config["stack.name"]) == (expected, is_reported, "trial")
    assert spec.overlay_addresses == ({"dev": ["10.0.0.2"]} if expected.get("network") else {})


READ_ONLY = {"readonly": "true"}
LIVE = {"type": "disk", "pool": "p", "source": "live", "path": "/data"}
OWN = LIVE | {"source": "own/directory"}
ISO = {"type": "disk", "pool": "p", "source": "installer"}


@pytest.mark.parametrize(
    ("saved", "present", "is_in_stack", "expected"),
    [
        (None, LIVE, False, NONE),
        (None, LIVE, True, NONE),
        (None, LIVE | READ_ONLY, True, None),
        (None, OWN, True, None),
        (None, OWN | {"pool": "other"}, False, NONE),
        (LIVE | READ_ONLY, LIVE, False, LIVE | READ_ONLY),
        (ISO, ISO, True, None),
        (HOST_PATH, HOST_PATH, False, None),
        (HOST_PATH, HOST_PATH, True, HOST_PATH | READ_ONLY),
        (HOST_PATH, LIVE, True, HOST_PATH | READ_ONLY),
        (TMPFS, TMPFS, True, None),
    ],
)
def test_copy_has_no_disk_through_which_it_writes_to_live_data(
    saved: dict[str, str] | None, present: dict[str, str], is_in_stack: bool, expected: dict[str, str] | None
) -> None:
    before = {"dev": saved} if saved else {}
    changed, warnings = stack_copy.harmless_disks({"dev": present}, before, [("p", "own")], is_in_stack=is_in_stack)
    assert (changed.get("dev"), bool(warnings)) == (expected, expected is not None)


@pytest.mark.parametrize(
    ("failover", "schedule", "expected"),
    [
        ("true", "@daily", ["The copy keeps failover and the backup schedule @daily, like its original"]),
        ("true", "@never", ["The copy keeps failover, like its original"]),
        ("false", "", []),
    ],
)
def test_plan_says_which_protection_a_copy_keeps(failover: str, schedule: str, expected: list[str]) -> None:
    assert kept_protection({"cluster.failover": failover, "backups.schedule": schedule}) == expected


@pytest.mark.parametrize(
    ("subject", "advice"),
    [
        (coverage.Subject("instance", "1", "default", "shop-db", 1, "", stack="shop"), '"lxd-node protect shop"'),
        (coverage.Subject("volume", "1", "default", "rows", 1, "", "fast"), "volume set fast rows backups.schedule="),
        (coverage.Subject("image", "1", "default", "1", 1, ""), "Ask an administrator"),
        (coverage.Subject("instance", "1", "p", "db", 1, ""), "lxd-node project set p restricted.backups=allow"),
    ],
)
def test_tenant_is_not_advised_to_change_the_server(subject: coverage.Subject, advice: str) -> None:
    view = Database().view
    state, message = coverage._state(view, subject, Series(), None, False)
    assert advice in coverage.Coverage(subject, Target(), Series(), None, state, message, 0).tenant_message(view)
