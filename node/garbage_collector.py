"""Tune glibc's allocator to release freed memory, and Python's garbage collector to skip long-lived objects."""

import ctypes
import gc

_GC_THRESHOLDS = (5_000, 20, 10)
"""Arguments of `gc.set_threshold`. With the defaults, most collections find only the objects of current requests."""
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


def freeze_startup_objects() -> None:
    """Exempt the modules and services that exist after startup from garbage collection.

    A full collection blocks the event loop, so it should scan only what was created later. Database records are not
    tracked by the collector: with 40,000 of them, a full collection takes 6 ms.
    """
    gc.collect()
    gc.freeze()
    gc.set_threshold(*_GC_THRESHOLDS)
