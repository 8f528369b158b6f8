"""A patch with which a test decides when the schedule `@yearly` of off-site backups is due."""

import math

import trio

from lxdnode.drivers.storage.snapshot_keys import find_next_due
from lxdnode.node.offsite_backups import coverage, manager


def due_at_times_in(file: str) -> None:
    """Make `@yearly` due at the Unix times in a file. Work follows at once, and is overdue at once."""

    async def next_due(schedule: str, seed: str, after: float) -> float:
        if schedule != "@yearly":
            return await find_next_due(schedule, seed, after)
        times = map(float, (await trio.Path(file).read_text()).split())
        return min((due for due in times if due > after), default=math.inf)

    vars(coverage).update(find_next_due=next_due, _CONFIGURATION_INTERVAL=0, _MAX_LATENESS=0)
    manager._MIN_INTERVAL = 1
