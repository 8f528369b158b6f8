"""Parse and evaluate `snapshots.schedule`, `backups.schedule` and `snapshots.pattern`."""

import re
import time
import zlib
from collections.abc import Collection
from datetime import UTC, datetime, tzinfo
from functools import cache, lru_cache
from zoneinfo import ZoneInfo

from cronsim import CronSim, CronSimError

from lxdnode.drivers.cpu_work import compute
from lxdnode.drivers.images.templating.tags import render
from lxdnode.drivers.images.templating.values import TemplateError

DEFAULT_PATTERN = "snap%d"
_STARTUP, _NEVER = "@startup", "@never"
_ALIASES = {
    "@hourly": "{minute} * * * *",
    "@daily": "{minute} {hour} * * *",
    "@midnight": "{minute} 0 * * *",
    "@weekly": "{minute} {hour} * * 0",
    "@monthly": "{minute} {hour} 1 * *",
    "@annually": "{minute} {hour} 1 1 *",
    "@yearly": "{minute} {hour} 1 1 *",
}
"""Cron expressions for the schedule aliases. As in LXD, each container has its own fixed minute and hour to spread the
load.
"""
_NIGHT = range(1, 5)
"""The hours, in the host's time zone, among which an alias chooses. LXD also chooses working hours."""
_MAX_LENGTH = 500
"""Maximum length of a schedule or pattern. Both are parsed in the event loop and can come from an untrusted backup."""
_MAX_BACKUPS_PER_HOUR = 12
_RENDER_SECONDS = 1.0
_CHECK_STEPS = 500
"""Template steps of a pattern. Without loops, even the longest pattern needs fewer."""
_CHECK_SECONDS = 0.1
"""CPU time for the trial rendering of a pattern, which runs in the event loop."""


def _entries(schedule: str) -> list[str]:
    """Split a list of schedules. A comma without a space belongs to a cron field, as in `0 6,18 * * *`."""
    return [entry.strip() for entry in re.split(r",(?=\s|@)", schedule.lower())] if schedule else []


def _expressions(schedule: str, seed: str) -> list[str]:
    hour, minute = divmod(_NIGHT.start * 60 + zlib.crc32(seed.encode()) % (len(_NIGHT) * 60), 60)
    timed = (entry for entry in _entries(schedule) if entry not in (_STARTUP, _NEVER))
    return [
        _ALIASES[item].format(minute=minute, hour=hour) if item in _ALIASES else item.replace("?", "*")
        for item in timed
    ]


def check_schedule(schedule: str) -> None:
    """Raise ValueError unless a value is a list of five-field cron expressions and aliases."""
    if len(schedule) > _MAX_LENGTH:
        raise ValueError(f"Invalid snapshots.schedule: it is longer than {_MAX_LENGTH} characters")
    for expression in _expressions(schedule, ""):
        if len(expression.split()) != 5:
            raise ValueError(
                f'Invalid snapshots.schedule "{expression}": Schedule must be of the form: <minute> <hour> '
                f"<day-of-month> <month> <day-of-week>, or one of {', '.join([*_ALIASES, _STARTUP, _NEVER])}"
            )
        try:
            CronSim(expression, datetime.now(UTC))
        except (CronSimError, AssertionError) as error:  # cronsim asserts on a step after `L` or `#`.
            raise ValueError(f'Invalid snapshots.schedule "{expression}": {error}') from None


def check_backup_schedule(schedule: str) -> None:
    """Raise ValueError unless a value is a valid schedule for off-site backups or their maintenance."""
    if has_startup(schedule):
        raise ValueError(f"Invalid schedule: {_STARTUP} applies only to snapshots")
    try:
        check_schedule(schedule)
    except ValueError as error:
        raise ValueError(str(error).replace("snapshots.schedule", "schedule").replace(f" {_STARTUP},", "")) from None
    if max_per_hour(schedule) > _MAX_BACKUPS_PER_HOUR:
        raise ValueError(f"Invalid schedule: it may be due at most {_MAX_BACKUPS_PER_HOUR} times an hour")


def is_never(schedule: str) -> bool:
    """Return whether a schedule is an explicit opt-out."""
    return set(_entries(schedule)) == {_NEVER}


def has_startup(schedule: str) -> bool:
    """Return whether a schedule asks for a snapshot at each start."""
    return _STARTUP in _entries(schedule)


def max_per_hour(schedule: str) -> int:
    """Return an upper bound on the number of snapshots that a schedule takes per hour, or 0 if it is invalid."""
    try:
        check_schedule(schedule)
    except ValueError:
        return 0
    return len({minute for item in _expressions(schedule, "") for minute in CronSim(item, datetime.now(UTC)).minutes})


@lru_cache(maxsize=16384)
def next_due(schedule: str, seed: str, after: float) -> float:
    """Return the first Unix time later than `after` at which a valid schedule is due, or infinity.

    Args:
        seed: Selects the minute and hour of aliases. The container's id, which is the same on every member.
    """
    start, due = datetime.fromtimestamp(after, local_zone()), float("inf")
    for expression in _expressions(schedule, seed):
        # In the hour that repeats when daylight saving time ends, cronsim can yield a time that has passed.
        times = (moment.timestamp() for moment in CronSim(expression, start))
        due = min(due, next((item for item in times if item > after), due))
    return due


async def find_next_due(schedule: str, seed: str, after: float) -> float:
    """Return and cache the result of `next_due` without blocking the event loop.

    An expression that is never due takes 15 ms, and a schedule can list dozens.
    """
    if not schedule or is_never(schedule):  # Callers pass the current time for these, which would flood the cache.
        return float("inf")
    if len(_entries(schedule)) <= 1:
        return next_due(schedule, seed, after)
    return await compute(next_due, schedule, seed, after, queue="schedules")


@cache
def local_zone() -> tzinfo:
    """Return the host's time zone with its daylight saving rules, which `datetime.astimezone` does not provide."""
    try:
        with open("/etc/localtime", "rb") as file:
            return ZoneInfo.from_file(file)
    except (OSError, ValueError):
        return UTC


@lru_cache(maxsize=1024)
def check_pattern(pattern: str) -> None:
    """Raise ValueError unless a value is a template with at most one `%d` that renders to a snapshot name."""
    if len(pattern) > _MAX_LENGTH:
        raise ValueError(f"Invalid snapshots.pattern: it is longer than {_MAX_LENGTH} characters")
    if pattern.count("%d") > 1:
        raise ValueError("Snapshot pattern may contain '%d' only once")
    try:
        name = render(pattern, {"creation_date": datetime.now(UTC)}, time.thread_time() + _CHECK_SECONDS, _CHECK_STEPS)
    except TemplateError as error:
        raise ValueError(f'Invalid snapshots.pattern "{pattern}": {error}') from None
    if pattern and (name in ("", ".", "..") or "/" in name):
        raise ValueError(f'Invalid snapshots.pattern "{pattern}": "{name}" is not a valid snapshot name')


def snapshot_name(pattern: str, created_at: datetime, existing: Collection[str]) -> str:
    """Return the name of a new snapshot from a pattern. This can take a second, so call it in a worker thread.

    `%d` becomes one more than the highest number in use. A name without `%d` gets `-%d` appended if it is taken.

    Raises:
        ValueError: The pattern cannot be rendered.
    """
    try:
        name = render(pattern, {"creation_date": created_at}, time.thread_time() + _RENDER_SECONDS)
    except TemplateError as error:
        raise ValueError(f'Cannot render snapshots.pattern "{pattern}": {error}') from None
    if "%d" not in name and name not in existing:
        return name
    prefix, _, suffix = (name if "%d" in name else f"{name}-%d").partition("%d")
    numbers = (
        item[len(prefix) : len(item) - len(suffix)]
        for item in existing
        if item.startswith(prefix) and item.endswith(suffix)
    )
    return f"{prefix}{max((int(number) + 1 for number in numbers if number.isdecimal()), default=0)}{suffix}"
