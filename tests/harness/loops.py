"""Whether the loop runs while something is done that somebody else has made dear."""

import gc
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager

import trio
import trio.lowlevel


@contextmanager
def heap_apart() -> Iterator[None]:
    """The collector of garbage leaves alone what was there before the block, as in a daemon. A search through all that
    pytest holds would count as the work."""
    gc.freeze()
    try:
        yield
    finally:
        gc.unfreeze()


@asynccontextmanager
async def loop_runs(held: float = 0.5) -> AsyncIterator[None]:
    """Fails when the loop stands still while this process works for longer than `held` seconds, within the block. By
    the processor's clock: on a busy machine everything stands still now and then."""
    worst = 0.0

    async def tick() -> None:
        nonlocal worst
        while True:
            before = time.process_time()
            await trio.sleep(0.001)
            worst = max(worst, time.process_time() - before)

    with heap_apart():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(tick)
            await trio.lowlevel.checkpoint()
            yield
            await trio.sleep(0.002)
            nursery.cancel_scope.cancel()
    assert worst < held, f"the loop was held for {worst:.2f} s"
