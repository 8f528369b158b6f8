"""The values of `snapshots.schedule` and `snapshots.pattern`."""

import math
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta, timezone
from zoneinfo import ZoneInfo, available_timezones

import pytest

from lxdnode.drivers.config import InvalidKey
from lxdnode.drivers.storage import snapshot_keys
from lxdnode.drivers.storage.snapshot_keys import next_due, snapshot_name
from lxdnode.node.records.instance_keys import validate_config

MONDAY = datetime(2030, 1, 7, tzinfo=UTC)
HOUR, DAY = 3600, 86400


@pytest.fixture(autouse=True)
def utc(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(snapshot_keys, "local_zone", lambda: UTC)
    yield
    next_due.cache_clear()


def offsets(schedule: str, count: int, seed: str = "c1", start: datetime = MONDAY) -> list[float]:
    """Return the next due times, in seconds after `start`."""
    times = [start.timestamp()]
    for _ in range(count):
        times.append(next_due(schedule, seed, times[-1]))
    return [time - times[0] for time in times[1:]]


def test_schedule_list_is_due_at_all_its_entries() -> None:
    assert offsets("0 6,18 * * *, 0 12 ? * TUE,@startup", 4) == [6 * HOUR, 18 * HOUR, 30 * HOUR, 36 * HOUR]
    assert offsets("@never", 1) == offsets("@startup", 1) == [math.inf]


@pytest.mark.parametrize(
    ("alias", "period"),
    [
        ("@hourly", HOUR),
        ("@daily", DAY),
        ("@midnight", DAY),
        ("@weekly", 7 * DAY),
        ("@monthly", 28 * DAY),
        ("@yearly", 365 * DAY),
        ("@annually", 365 * DAY),
    ],
)
def test_schedule_alias_has_fixed_period_and_per_container_offset(alias: str, period: int) -> None:
    first, second = offsets(alias, 2)
    assert second - first == period
    assert offsets(alias, 1, seed="c2") != [first]


@pytest.mark.parametrize("alias", ["@daily", "@weekly", "@monthly"])
def test_alias_is_due_at_night_in_the_local_time_zone(alias: str, monkeypatch: pytest.MonkeyPatch) -> None:
    zone = timezone(timedelta(hours=9))
    monkeypatch.setattr(snapshot_keys, "local_zone", lambda: zone)
    times = (next_due(alias, f"c{number}", MONDAY.timestamp()) for number in range(200))
    assert {datetime.fromtimestamp(time, zone).hour for time in times} == {1, 2, 3, 4}


@pytest.mark.skipif("Europe/Berlin" not in available_timezones(), reason="No time zone database")
def test_daylight_saving_time_neither_skips_nor_doubles(monkeypatch: pytest.MonkeyPatch) -> None:
    zone = ZoneInfo("Europe/Berlin")
    monkeypatch.setattr(snapshot_keys, "local_zone", lambda: zone)
    assert offsets("30 2 * * *", 2, start=datetime(2030, 3, 31, tzinfo=zone)) == [2 * HOUR, 25.5 * HOUR]
    assert offsets("30 2 * * *", 2, start=datetime(2030, 10, 27, tzinfo=zone)) == [2.5 * HOUR, 27.5 * HOUR]
    assert offsets("30 2 * * *", 1, start=datetime(2030, 10, 27, 2, fold=1, tzinfo=zone)) == [24.5 * HOUR]


@pytest.mark.parametrize(
    ("key", "value", "message"),
    [
        ("schedule", "@sometimes", "Schedule must be of the form"),
        ("schedule", "* * * * * *", "Schedule must be of the form"),
        ("schedule", "@daily, 61 * * * *", "Bad minute"),
        ("schedule", "0 0 * * 1L/2", "Invalid snapshots.schedule"),
        ("schedule.stopped", "maybe", "Invalid value for a boolean"),
        ("pattern", "a%d-%d", "may contain '%d' only once"),
        ("pattern", "{{ creation_date", "Invalid snapshots.pattern"),
        ("pattern", "a/b", "not a valid snapshot name"),
        ("pattern", "{{ nothing }}", "not a valid snapshot name"),
        ("pattern", "{{ creation_date.year }}x", "a time has no method 'year'"),
        ("expiry", "soon", "Invalid expiry expression"),
    ],
)
def test_invalid_value_is_rejected(key: str, value: str, message: str) -> None:
    with pytest.raises(InvalidKey, match=message):
        validate_config({f"snapshots.{key}": value})


@pytest.mark.parametrize(
    ("pattern", "existing", "name"),
    [
        ("snap%d", [], "snap0"),
        ("snap%d", ["snap0", "snap7", "snapshot", "other9"], "snap8"),
        ("a.%d.b", ["a.1.b", "a.5.c", "a.b"], "a.2.b"),
        ("{{ creation_date|date:'2006-01-02_15-04' }}", [], "2030-01-07_00-00"),
        ('s-{{ creation_date.Format("20060102") }}-%d', [], "s-20300107-0"),
        ("{{ creation_date.UTC.Year }}-{{ creation_date.Month }}-{{ creation_date.Day() }}", [], "2030-January-7"),
        ('{{ 55296|stringformat:"%c" }}', [], "\ufffd"),
        ("fixed", [], "fixed"),
        ("fixed", ["fixed"], "fixed-0"),
        ("fixed", ["fixed", "fixed-0"], "fixed-1"),
    ],
)
def test_pattern_gives_unused_name(pattern: str, existing: list[str], name: str) -> None:
    assert snapshot_name(pattern, MONDAY, existing) == name


@pytest.mark.parametrize("schedule", ["", "@never"])
async def test_disabled_schedule_is_never_due_and_is_not_cached(schedule: str) -> None:
    next_due.cache_clear()
    assert await snapshot_keys.find_next_due(schedule, "c1", MONDAY.timestamp()) == math.inf
    assert next_due.cache_info().currsize == 0
