"""Tune glibc's allocator to release freed memory, and Python's garbage collector to skip long-lived objects.

Free pages are released periodically. Rejected: a lower mmap threshold, with which every buffer of a transfer would
cause page faults.
"""

import ctypes
import gc
from typing import NoReturn

import trio

_GC_THRESHOLDS = (5_000, 20, 10)
"""Arguments of `gc.set_threshold`. With the defaults, most collections find only the objects of current requests."""
_MMAP_THRESHOLD, _TRIM_THRESHOLD = 2**20, 4 * 2**20
"""glibc's mmap threshold and trim threshold, in bytes."""
_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD, _M_ARENA_MAX = -1, -3, -8
_RELEASE_INTERVAL = 60.0
"""Seconds between releases of the heap's free pages."""


def tune_malloc() -> None:
    """Make glibc return freed memory to the operating system. Call this before the process starts a thread.

    By default, glibc raises its mmap threshold once a large block is freed, so hashing the trust password would hold
    16 MiB forever. It also gives threads their own heaps (arenas), up to eight for each core. Each of these keeps as
    much memory as its largest job has needed, because `malloc_trim` does not shorten them. Python's threads rarely
    allocate at the same time, so they can share one heap.
    """
    libc = ctypes.CDLL(None)
    libc.mallopt(_M_MMAP_THRESHOLD, _MMAP_THRESHOLD)
    libc.mallopt(_M_TRIM_THRESHOLD, _TRIM_THRESHOLD)
    libc.mallopt(_M_ARENA_MAX, 1)


async def release_free_memory() -> NoReturn:
    """Return the free pages inside glibc's heap to the operating system periodically, until cancelled.

    glibc itself shrinks the heap only from its top. Small log entries that outlive large I/O buffers keep that from
    happening, and a busy daemon's heap was half empty after half an hour. glibc has no event for this.
    """
    libc = ctypes.CDLL(None)
    while True:
        await trio.sleep(_RELEASE_INTERVAL)
        await trio.to_thread.run_sync(libc.malloc_trim, 0)


def freeze_startup_objects() -> None:
    """Exempt the modules and services that exist after startup from garbage collection.

    A full collection blocks the event loop, so it should scan only what was created later. Database records are not
    tracked by the collector, but the lists and dictionaries in them may be.
    """
    gc.collect()
    gc.freeze()
    gc.set_threshold(*_GC_THRESHOLDS)
