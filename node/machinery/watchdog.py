"""Log the stack of the event loop's thread when the loop stalls."""

import sys
import threading
import time
import traceback
from collections.abc import Iterator
from contextlib import contextmanager

import structlog
import trio

from lxdnode.drivers.cpu_work import BACKGROUND, Origin, origin

logger = structlog.get_logger(__name__)

INTERVAL = 0.5
"""Seconds between two checks."""
MISSED_CHECKS = 4
"""Consecutive checks without a response that count as a stall. Counting checks instead of seconds avoids a false report
when the whole process was suspended."""


@contextmanager
def watch_event_loop() -> Iterator[None]:
    """Watch the running event loop from a thread for the duration of the block.

    Each stall is logged once with the loop's stack and the request and client that it works for, and again with its
    duration when it ends. A C call that blocks while it holds the interpreter lock also stops the watchdog and is
    not reported.
    """
    stop = threading.Event()
    root = trio.lowlevel.current_root_task()
    arguments = (trio.lowlevel.current_trio_token(), threading.get_ident(), root, stop)
    thread = threading.Thread(target=_watch, args=arguments, name="watchdog", daemon=True)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


def _watch(loop: trio.lowlevel.TrioToken, loop_thread: int, root: trio.lowlevel.Task, stop: threading.Event) -> None:
    while True:
        responded, began, missed = threading.Event(), time.monotonic(), 0
        loop.run_sync_soon(responded.set)
        while True:
            if stop.wait(INTERVAL):
                return
            if responded.is_set():
                break
            missed += 1
            if missed == MISSED_CHECKS:
                stack = "".join(traceback.format_stack(sys._current_frames()[loop_thread]))
                cause = _running_origin(root)
                logger.warning(
                    "event loop is stalled",
                    seconds=round(time.monotonic() - began, 1),
                    request=cause.request,
                    client=cause.client,
                    stack=stack,
                )
        if missed >= MISSED_CHECKS:
            logger.warning("event loop has resumed", seconds=round(time.monotonic() - began, 1))


def _running_origin(root: trio.lowlevel.Task) -> Origin:
    """Return what the running task works for. An instrument that remembered the task would slow down every step."""
    tasks = [root]
    while tasks:
        task = tasks.pop()
        if task.coro.cr_running:
            return task.context.get(origin, BACKGROUND)
        tasks += (child for nursery in task.child_nurseries for child in nursery.child_tasks)
    return BACKGROUND
