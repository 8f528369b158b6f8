"""Patches with which a test decides when off-site backups are due, and which time they have."""

import math
from contextlib import AsyncExitStack, suppress

import trio

from lxdnode.drivers.storage.snapshot_keys import find_next_due
from lxdnode.node.offsite_backups import coverage, manager
from lxdnode.node.offsite_backups.backups import Backups
from lxdnode.node.offsite_backups.capture import Captured, Chain


def due_at_times_in(file: str) -> None:
    """Make `@yearly` due at the Unix times in a file. Work follows at once, and is overdue at once.

    While `file`.ahead exists, the times of new backups are ahead by the seconds in it.
    """

    async def next_due(schedule: str, seed: str, after: float) -> float:
        if schedule != "@yearly":
            return await find_next_due(schedule, seed, after)
        times = map(float, (await trio.Path(file).read_text()).split())
        return min((due for due in times if due > after), default=math.inf)

    vars(coverage).update(find_next_due=next_due, _CONFIGURATION_INTERVAL=0, _MAX_LATENESS=0)
    manager._MIN_INTERVAL = 1
    _date_backups_ahead(f"{file}.ahead")


def _date_backups_ahead(file: str) -> None:
    capture = Backups._capture

    async def shifted(self: Backups, stack: AsyncExitStack, subject: coverage.Subject, chain: Chain) -> Captured:
        captured = await capture(self, stack, subject, chain)
        with suppress(FileNotFoundError):
            captured.at += float(await trio.Path(file).read_text())
        return captured

    Backups._capture = shifted
