"""Decide which backups of an object a target keeps."""

from collections.abc import Iterable
from datetime import datetime

from lxdnode.drivers.storage.snapshot_keys import local_zone
from lxdnode.node.offsite_backups.targets import setting
from lxdnode.node.records.offsite_backups import Backup, Target

_PERIODS = {"keep.daily": ("%F", 1), "keep.weekly": ("%G-%V", 7), "keep.monthly": ("%Y-%m", 31)}
"""For each key, the date format that is equal within one period, and the days that a period has at most."""
_DAY = 86400


def kept(target: Target, backups: Iterable[Backup], *, deleted_as_of: float = 0.0) -> set[str]:
    """Return the IDs of the backups to keep. They always include the newest one that is not missing.

    Only periods that have a backup count, so a long outage expires nothing. Missing backups stay until there is a newer
    one, so that their loss is reported. A backup with a wrong time occupies one period, until newer ones displace it.

    Args:
        deleted_as_of: The present Unix time, if the object no longer exists. No new backups displace its old ones,
            which therefore expire by age.
    """
    newest_first = sorted(backups, key=lambda backup: backup.order, reverse=True)
    present = [backup for backup in newest_first if not backup.is_missing]
    chosen = present[: int(setting(target, "keep.last"))]
    for key, (period_format, _days) in _PERIODS.items():
        last_of_period: dict[str, Backup] = {}
        for backup in present:
            last_of_period.setdefault(
                datetime.fromtimestamp(backup.created_at, local_zone()).strftime(period_format), backup
            )
        chosen += list(last_of_period.values())[: int(setting(target, key))]
    if deleted_as_of:
        days = max(1, *(int(setting(target, key)) * days for key, (_format, days) in _PERIODS.items()))
        chosen = [backup for backup in chosen if backup.created_at > deleted_as_of - days * _DAY]
    lost = newest_first[: newest_first.index(present[0])] if present else newest_first
    return {backup.id for backup in (*chosen, *present[:1], *lost)}
