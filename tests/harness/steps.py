"""How long the loop is held: the longest step of any of its tasks, and what makes a server take many at once."""

import math
import time
from collections.abc import Iterator
from contextlib import contextmanager

import trio

from tests.harness.loops import heap_apart

WISH = (
    b"GET /1.0/events HTTP/1.1\r\nHost: l\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
    b"Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Version: 13\r\n\r\n"
)
"""A request for a websocket."""
EMPTY = b"\x80\0\0\0\0"
"""What follows the first byte of a frame without data, masked."""


class Steps(trio.abc.Instrument):
    """`longest`: the CPU time, in seconds, of the longest step so far."""

    longest = 0.0
    _begun = math.inf  # It is made within a step.

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        self._begun = time.thread_time()

    def after_task_step(self, task: trio.lowlevel.Task) -> None:
        self.longest = max(self.longest, time.thread_time() - self._begun)


@contextmanager
def measured() -> Iterator[Steps]:
    """The steps of the loop while the block runs."""
    steps = Steps()
    trio.lowlevel.add_instrument(steps)
    try:
        with heap_apart():
            yield steps
    finally:
        trio.lowlevel.remove_instrument(steps)
