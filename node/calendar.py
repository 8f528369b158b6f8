"""Times as people read them.

Owns that every number is one: whoever gives an image, a backup or a stream has written when it was made."""

from datetime import UTC, datetime

FIRST = datetime(1, 1, 1, tzinfo=UTC).timestamp()
"""What LXD says for "never"."""
_LAST = datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC).timestamp()


def expiry_seconds(date: datetime) -> float:
    """Return an expiry date as a Unix time, and LXD's "never", the year 1, as 0."""
    return max(date.replace(tzinfo=date.tzinfo or UTC).timestamp(), 0.0)


def moment(seconds: float) -> datetime:
    """A Unix time; what no calendar has is its first or its last second."""
    return datetime.fromtimestamp(min(max(seconds, FIRST), _LAST), UTC)
