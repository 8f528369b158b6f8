"""A patch that makes a schedule due within seconds, where cron expressions have a resolution of a minute."""

import zlib

from lxdnode.drivers.storage import snapshot_keys


def due_every(alias: str, seconds: int) -> None:
    """Make an alias such as `@yearly` due at that interval, for snapshots and backups. Objects differ in phase."""
    original = snapshot_keys.next_due

    def next_due(schedule: str, seed: str, after: float) -> float:
        if schedule != alias:
            return original(schedule, seed, after)
        phase = zlib.crc32(seed.encode()) % seconds
        return ((after - phase) // seconds + 1) * seconds + phase

    vars(snapshot_keys).update(next_due=next_due)
