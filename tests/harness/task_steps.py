"""Measure the longest trio task step, and provide websocket input for flooding a server."""

import gc
import math
import time
from collections.abc import Iterator
from contextlib import contextmanager

import trio

UPGRADE_REQUEST = (
    b"GET /1.0/events HTTP/1.1\r\nHost: l\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
    b"Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Version: 13\r\n\r\n"
)
"""A websocket upgrade request."""
EMPTY_FRAME_TAIL = b"\x80\0\0\0\0"
"""The bytes after the first one of an empty masked websocket frame."""


class StepTimer(trio.abc.Instrument):
    """A trio instrument. `longest` is the CPU time in seconds of the longest task step so far."""

    longest = 0.0
    _begun = math.inf  # The instrument is created in the middle of a step.

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        self._begun = time.thread_time()

    def after_task_step(self, task: trio.lowlevel.Task) -> None:
        self.longest = max(self.longest, time.thread_time() - self._begun)


@contextmanager
def measure_steps() -> Iterator[StepTimer]:
    """Measure task steps during the block."""
    steps = StepTimer()
    trio.lowlevel.add_instrument(steps)
    gc.freeze()  # As the daemon does. Unfreezing would expose later tests to scans of pytest's heap.
    try:
        yield steps
    finally:
        trio.lowlevel.remove_instrument(steps)
