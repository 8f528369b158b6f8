"""What this process does: where its processor time and its memory go, and where its tasks wait."""

import ctypes
import signal
import time
import tracemalloc
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from types import FrameType

import trio

from lxdnode.api.debug.pprof import Stack

Profile = dict[Stack, tuple[int, int]]

INTERVAL = 0.01
"""Seconds of processor time between two looks."""
_DEPTH = 25
"""Frames that are kept of each allocation."""
_RAW = 0
"""PYMEM_DOMAIN_RAW: the allocator that threads call without the interpreter's lock."""


async def processor(seconds: float) -> Profile:
    """Looks for so long; gives (samples, nanoseconds of processor time) of each stack of the event loop's thread.

    A signal interrupts it. Rejected: another thread that looks, since it gets its turn only where this one waits."""
    found: defaultdict[Stack, list[int]] = defaultdict(lambda: [0, 0])
    before = time.thread_time_ns()

    def look(_signal: int, frame: FrameType | None) -> None:
        nonlocal before
        now = time.thread_time_ns()
        entry = found[_stack(frame)]
        entry[0] += 1
        entry[1] += now - before
        before = now

    signal.signal(signal.SIGPROF, look)
    signal.setitimer(signal.ITIMER_PROF, INTERVAL, INTERVAL)
    try:
        await trio.sleep(seconds)
    finally:
        signal.setitimer(signal.ITIMER_PROF, 0)
        signal.signal(signal.SIGPROF, _ignore)
    return _counted(found)


def _ignore(_signal: int, _frame: FrameType | None) -> None:
    """One that is still on its way would end the process by default."""


def _counted(found: Mapping[Stack, list[int]]) -> Profile:
    return {stack: (first, second) for stack, (first, second) in found.items()}


def _stack(frame: FrameType | None) -> Stack:
    frames = []
    while frame is not None:
        frames.append((frame.f_code.co_qualname, frame.f_code.co_filename, frame.f_lineno or 0))
        frame = frame.f_back
    return tuple(frames)


async def memory(seconds: float) -> Profile:
    """(objects, bytes) that were allocated within so many seconds from now on and are still held, by stack.

    What is older is not told: to note it, all of the daemon's life would be slower."""
    _start_tracing()
    try:
        await trio.sleep(seconds)
        return await trio.to_thread.run_sync(_held)
    finally:
        tracemalloc.stop()


def _start_tracing() -> None:
    """Of all but the raw allocator. A thread that waits in its hook for the interpreter's lock, as one of zlib does,
    ends the process by SIGSEGV when tracing stops meanwhile."""
    raw = (ctypes.c_void_p * 5)()  # PyMemAllocatorEx
    ctypes.pythonapi.PyMem_GetAllocator(_RAW, raw)
    tracemalloc.start(_DEPTH)
    ctypes.pythonapi.PyMem_SetAllocator(_RAW, raw)


def _held() -> Profile:
    found: defaultdict[Stack, list[int]] = defaultdict(lambda: [0, 0])
    for trace in tracemalloc.take_snapshot().traces:
        places = ((frame.filename, frame.lineno) for frame in reversed(trace.traceback))
        entry = found[tuple((f"{file.rpartition('/')[2]}:{line}", file, line) for file, line in places)]
        entry[0] += 1
        entry[1] += trace.size
    return _counted(found)


def tasks() -> Counter[tuple[str, Stack]]:
    """How many tasks there are of each name and stack."""
    return Counter((task.name, _waits(task)) for task in _descendants(trio.lowlevel.current_root_task()))


def _waits(task: trio.lowlevel.Task) -> Stack:
    frames = [(frame.f_code.co_qualname, frame.f_code.co_filename, line) for frame, line in task.iter_await_frames()]
    return tuple(reversed(frames))


def _descendants(task: trio.lowlevel.Task | None) -> Iterator[trio.lowlevel.Task]:
    if task is not None:
        yield task
        for nursery in task.child_nurseries:
            for child in nursery.child_tasks:
                yield from _descendants(child)
