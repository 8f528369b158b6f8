"""Check that expensive input does not block the event loop."""

import gc
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import trio
import trio.lowlevel


@asynccontextmanager
async def assert_loop_responsive(held: float = 0.5) -> AsyncIterator[None]:
    """Fail if the event loop is blocked for more than `held` seconds during the block.

    CPU time is measured, because wall time is unreliable on a loaded machine.
    """
    worst = 0.0

    async def tick() -> None:
        nonlocal worst
        while True:
            before = time.process_time()
            await trio.sleep(0.001)
            worst = max(worst, time.process_time() - before)

    gc.freeze()  # As the daemon does. Unfreezing would expose later tests to scans of pytest's heap.
    async with trio.open_nursery() as nursery:
        nursery.start_soon(tick)
        await trio.lowlevel.checkpoint()
        yield
        await trio.sleep(0.002)
        nursery.cancel_scope.cancel()
    assert worst < held, f"the event loop was blocked for {worst:.2f} s"
