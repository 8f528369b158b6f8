"""Run work that becomes due at times which depend on database records, such as schedules and expiry dates."""

import time
from collections.abc import Awaitable, Callable, Iterable

import trio

from lxdnode.raft.node import RaftNode

_MIN_SCAN_INTERVAL = 0.5
"""Minimum seconds between scans, so that a burst of changes causes only a few scans."""
_MAX_SLEEP = 60.0
"""Maximum seconds between scans. It is the retry interval, and bounds the effect of a change of the clock."""


async def scan_when_due(log: RaftNode, tables: Iterable[str], scan: Callable[[], Awaitable[float]]) -> None:
    """Call `scan` now, whenever one of `tables` changes and at the time that it returns, until cancelled.

    Args:
        scan: Does the work that is due, and returns the Unix time when more will be, or infinity.
    """
    changed = trio.Event()

    async def watch(task_status: trio.TaskStatus[None]) -> None:
        async with log.watch(*tables) as changes:
            task_status.started()
            async for _ in changes:
                changed.set()

    async with trio.open_nursery() as nursery:
        await nursery.start(watch)
        while True:
            changed = trio.Event()
            with trio.move_on_after(min(max(await scan() - time.time(), 0), _MAX_SLEEP)):
                await changed.wait()
            await trio.sleep(_MIN_SCAN_INTERVAL)
