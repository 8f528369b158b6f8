"""Convert between Unix timestamps and datetimes.

Out-of-range values are clamped, because timestamps in images, backups and migration streams are untrusted.
"""

from datetime import UTC, datetime

ZERO_TIME = datetime(1, 1, 1, tzinfo=UTC).timestamp()
"""Unix time of the year 1, which LXD uses for "never"."""
_LAST = datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC).timestamp()


def expiry_seconds(date: datetime) -> float:
    """Convert an expiry date to a Unix time. LXD's value for "never" (the year 1) becomes 0."""
    return max(date.replace(tzinfo=date.tzinfo or UTC).timestamp(), 0.0)


def to_datetime(seconds: float) -> datetime:
    """Convert a Unix time to a UTC datetime, clamped to the years 1 to 9999."""
    return datetime.fromtimestamp(min(max(seconds, ZERO_TIME), _LAST), UTC)


def optional_datetime(seconds: float) -> datetime | None:
    """Convert a Unix timestamp to a UTC datetime, or to None if it is 0 or infinite."""
    return to_datetime(seconds) if 0 < seconds < float("inf") else None


def in_message(time: float | datetime) -> str:
    """Write a Unix time or a UTC datetime for a message. The web UI and `lxd-node status` show it in local time."""
    return f"{time if isinstance(time, datetime) else to_datetime(time):%F %T} UTC"
