"""Log the stack of the event loop's thread when the loop stalls."""

import sys
import threading
import time
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import Context

import structlog
import trio

from lxdnode.drivers.cpu_work import BACKGROUND, origin

logger = structlog.get_logger(__name__)

INTERVAL = 0.5
"""Seconds between two checks."""
MISSED_CHECKS = 4
"""Consecutive checks without a response that count as a stall. Counting checks instead of seconds avoids a false report
when the whole process was suspended."""


class _RunningTask(trio.abc.Instrument):
    """Remembers the context of the running task, which another thread cannot otherwise find."""

    context = Context()

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        self.context = task.context


@contextmanager
def watch_event_loop() -> Iterator[None]:
    """Watch the running event loop from a thread for the duration of the block.

    Each stall is logged once with the loop's stack and the request and client that it works for, and again with its
    duration when it ends. A C call that blocks while it holds the interpreter lock also stops the watchdog and is
    not reported.
    """
    stop = threading.Event()
    running = _RunningTask()
    trio.lowlevel.add_instrument(running)
    arguments = (trio.lowlevel.current_trio_token(), threading.get_ident(), running, stop)
    thread = threading.Thread(target=_watch, args=arguments, name="watchdog", daemon=True)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()
        trio.lowlevel.remove_instrument(running)


def _watch(loop: trio.lowlevel.TrioToken, loop_thread: int, running: _RunningTask, stop: threading.Event) -> None:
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
                cause = running.context.get(origin, BACKGROUND)
                logger.warning(
                    "event loop is stalled",
                    seconds=round(time.monotonic() - began, 1),
                    request=cause.request,
                    client=cause.client,
                    stack=stack,
                )
        if missed >= MISSED_CHECKS:
            logger.warning("event loop has resumed", seconds=round(time.monotonic() - began, 1))
