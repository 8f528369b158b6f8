"""Collect CPU profiles, memory profiles and task stacks of the running daemon."""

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
"""Seconds of CPU time between samples."""
_DEPTH = 25
"""Number of stack frames recorded per allocation."""
_RAW = 0
"""PYMEM_DOMAIN_RAW, the allocator that threads may call without holding the GIL."""


async def profile_cpu(seconds: float) -> Profile:
    """Profile the event loop thread for `seconds`, and return (samples, CPU nanoseconds) per stack.

    Sampling uses SIGPROF. A sampling thread would be biased, because it would run only when the event loop waits.
    """
    totals: defaultdict[Stack, list[int]] = defaultdict(lambda: [0, 0])
    before = time.thread_time_ns()

    def sample(_signal: int, frame: FrameType | None) -> None:
        nonlocal before
        now = time.thread_time_ns()
        entry = totals[_stack(frame)]
        entry[0] += 1
        entry[1] += now - before
        before = now

    signal.signal(signal.SIGPROF, sample)
    signal.setitimer(signal.ITIMER_PROF, INTERVAL, INTERVAL)
    try:
        await trio.sleep(seconds)
    finally:
        signal.setitimer(signal.ITIMER_PROF, 0)
        signal.signal(signal.SIGPROF, _ignore)
    return _counted(totals)


def _ignore(_signal: int, _frame: FrameType | None) -> None:
    """Ignore a late SIGPROF, whose default action would kill the process."""


def _counted(totals: Mapping[Stack, list[int]]) -> Profile:
    return {stack: (first, second) for stack, (first, second) in totals.items()}


def _stack(frame: FrameType | None) -> Stack:
    frames = []
    while frame is not None:
        frames.append((frame.f_code.co_qualname, frame.f_code.co_filename, frame.f_lineno or 0))
        frame = frame.f_back
    return tuple(frames)


async def profile_memory(seconds: float) -> Profile:
    """Trace allocations for `seconds`, and return the (objects, bytes) that are still allocated, per stack.

    Older allocations are not reported, because tracing permanently would slow down the daemon.
    """
    _start_tracing()
    try:
        await trio.sleep(seconds)
        return await trio.to_thread.run_sync(_live_allocations)
    finally:
        tracemalloc.stop()


def _start_tracing() -> None:
    """Start tracemalloc without hooking the raw allocator.

    If tracing stops while a thread (e.g. in zlib) is waiting for the GIL in that hook, the process crashes with
    SIGSEGV.
    """
    raw = (ctypes.c_void_p * 5)()  # PyMemAllocatorEx
    ctypes.pythonapi.PyMem_GetAllocator(_RAW, raw)
    tracemalloc.start(_DEPTH)
    ctypes.pythonapi.PyMem_SetAllocator(_RAW, raw)


def _live_allocations() -> Profile:
    totals: defaultdict[Stack, list[int]] = defaultdict(lambda: [0, 0])
    for trace in tracemalloc.take_snapshot().traces:
        frames = ((frame.filename, frame.lineno) for frame in reversed(trace.traceback))
        entry = totals[tuple((f"{file.rpartition('/')[2]}:{line}", file, line) for file, line in frames)]
        entry[0] += 1
        entry[1] += trace.size
    return _counted(totals)


def tasks() -> Counter[tuple[str, Stack]]:
    """Count all trio tasks by name and current await stack."""
    return Counter((task.name, _await_stack(task)) for task in _descendants(trio.lowlevel.current_root_task()))


def _await_stack(task: trio.lowlevel.Task) -> Stack:
    frames = [(frame.f_code.co_qualname, frame.f_code.co_filename, line) for frame, line in task.iter_await_frames()]
    return tuple(reversed(frames))


def _descendants(task: trio.lowlevel.Task | None) -> Iterator[trio.lowlevel.Task]:
    if task is not None:
        yield task
        for nursery in task.child_nurseries:
            for child in nursery.child_tasks:
                yield from _descendants(child)
