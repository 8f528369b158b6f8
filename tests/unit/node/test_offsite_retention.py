"""Which off-site backups expire."""

from datetime import datetime, timedelta

import pytest
from msgspec.structs import replace

from lxdnode.drivers.storage.snapshot_keys import local_zone
from lxdnode.node.offsite_backups.retention import kept
from lxdnode.node.records.offsite_backups import Backup, Target

SUNDAY = datetime(2026, 3, 15, 12, tzinfo=local_zone())


def keeping(**counts: int) -> Target:
    counts = {"last": 1, "daily": 0, "weekly": 0, "monthly": 0} | counts
    return Target(config={f"keep.{period}": str(count) for period, count in counts.items()})


def aged(*days: float, is_missing: bool = False) -> list[Backup]:
    """Return backups whose ID is their age in days."""
    times = {f"{age:g}": (SUNDAY - timedelta(days=age)).timestamp() for age in days}
    return [Backup(id=id, created_at=at, is_missing=is_missing) for id, at in times.items()]


def test_defaults_keep_the_last_of_each_day_week_and_month() -> None:
    backups = aged(*range(400), 0.1, 0.2, 0.3, 1.1)
    days = {*map(str, range(7))}
    sundays = {"7", "14", "21"}
    ends_of_months = {"15", "43", "74", "105", "135"}
    assert kept(Target(), backups) == {"0.1", "0.2"} | days | sundays | ends_of_months


def test_outage_expires_nothing() -> None:
    assert kept(keeping(daily=3), aged(0, 500, 501, 502)) == {"0", "500", "501"}


def test_missing_backup_displaces_no_good_one_and_stays_until_it_is_replaced() -> None:
    backups = aged(2, 4) + aged(0, 1, 3, is_missing=True)
    assert kept(keeping(), backups) == {"0", "1", "2"}
    assert kept(keeping(), aged(0, 1, is_missing=True)) == {"0", "1"}
    assert kept(keeping(), []) == set()


def test_backups_of_a_deleted_object_expire_by_age_except_for_the_last() -> None:
    target = keeping(last=5, daily=3)
    backups = aged(1, 2, 4)
    assert kept(target, backups) == {"1", "2", "4"}
    assert kept(target, backups, deleted_as_of=SUNDAY.timestamp()) == {"1", "2"}
    assert kept(target, backups, deleted_as_of=SUNDAY.timestamp() + 10**9) == {"1"}


@pytest.mark.parametrize("wrong_age", [-30, 20000])
def test_sequence_decides_which_backups_are_newest(wrong_age: int) -> None:
    numbered = [replace(one, sequence=number) for number, one in enumerate(aged(3, wrong_age, 2, 1), 1)]
    unnumbered = aged(-40, 5)
    assert kept(keeping(), numbered + unnumbered) == {"1"}
    assert kept(keeping(daily=2), numbered + unnumbered) == {"1", "2"}
    assert kept(keeping(), numbered[:2]) == {str(wrong_age)}
    assert kept(keeping(last=5), numbered + unnumbered) == {one.id for one in numbered} | {"-40"}
