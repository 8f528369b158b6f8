"""Tune glibc's allocator to release freed memory, and Python's garbage collector to scan only new objects."""

import ctypes
import gc

import trio

PERIOD = 10.0
"""Seconds between garbage collections."""
YOUNG, MIDDLE, NEVER = 5_000, 20, 2**30
"""Thresholds for `gc.set_threshold`. The oldest generation is never collected automatically."""
_MMAP_THRESHOLD, _TRIM_THRESHOLD = 2**20, 4 * 2**20
"""glibc's mmap threshold and trim threshold, in bytes."""
_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD = -1, -3


def tune_malloc() -> None:
    """Make glibc return large freed blocks to the operating system.

    By default it raises its mmap threshold once such a block is freed, so hashing the trust password would hold 16 MiB
    forever.
    """
    libc = ctypes.CDLL(None)
    libc.mallopt(_M_MMAP_THRESHOLD, _MMAP_THRESHOLD)
    libc.mallopt(_M_TRIM_THRESHOLD, _TRIM_THRESHOLD)


async def collect() -> None:
    """Periodically collect garbage among new objects and freeze the survivors, until cancelled.

    A full collection scans the whole database and blocks the event loop: 30 ms with 200 containers, and over a second
    after ten minutes under load, which is enough to lose leadership. Frozen objects are never scanned again, so
    long-lived objects such as connections must not leave reference cycles.
    """
    gc.set_threshold(YOUNG, MIDDLE, NEVER)
    while True:
        gc.collect()
        gc.freeze()
        await trio.sleep(PERIOD)
