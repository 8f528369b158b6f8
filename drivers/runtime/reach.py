"""Work with what a running container has a hand in, and may never let go of: its root can mount a file system that does
not answer.

Owns the threads that wait for them, a few for each container, so that one cannot take those of the others and of the
daemon; refuses to open anything (`files.py` does)."""

import os
from collections.abc import Callable, Hashable, Sequence
from concurrent.futures import Future, InvalidStateError
from contextlib import suppress
from functools import partial
from typing import TypeVar

import trio

from lxdnode.drivers.errors import DriverError

_MOST = 8
"""Threads for one container."""
_PATIENCE = 30.0
"""Seconds."""
_threads: dict[Hashable, trio.CapacityLimiter] = {}
T = TypeVar("T")


def threads(container: Hashable) -> trio.CapacityLimiter:
    """Those of one container, whatever names it."""
    for idle in [other for other, limiter in _threads.items() if not limiter.borrowed_tokens and other != container]:
        del _threads[idle]
    return _threads.setdefault(container, trio.CapacityLimiter(_MOST))


async def reach(container: Hashable, work: Callable[..., T], *arguments: object) -> T:
    """Does `work` in one of them. DriverError when it has not ended in half a minute: then it goes on alone, so it must
    not use what the caller closes."""
    with trio.move_on_after(_PATIENCE):
        return await trio.to_thread.run_sync(work, *arguments, abandon_on_cancel=True, limiter=threads(container))
    raise DriverError(f"The container has not answered in {_PATIENCE:g} seconds")


async def open_files(container: Hashable, work: Callable[[], T], descriptors: Callable[[T], Sequence[int]]) -> T:
    """As `reach`, for `work` whose result has new `descriptors`. They are closed when nobody waits any more."""
    opened: Future[T] = Future()

    def hand_over() -> None:
        result = work()
        try:
            opened.set_result(result)
        except InvalidStateError:  # It was cancelled.
            _close_all(descriptors(result))

    try:
        await reach(container, hand_over)
    except BaseException:
        if not opened.cancel():
            await close(container, *descriptors(opened.result()))
        raise
    return opened.result()


async def close(container: Hashable, *descriptors: int) -> None:
    """Closes files, pipes or terminals that it has a hand in, see `let_go`."""
    await let_go(container, partial(_close_all, descriptors))


def _close_all(descriptors: Sequence[int]) -> None:
    for descriptor in descriptors:
        os.close(descriptor)


async def let_go(container: Hashable, work: Callable[[], None]) -> None:
    """Does `work`, which closes something, in one of them, also for who is cancelled. The kernel may wait for the
    container's answer: nobody waits for longer than half a minute, but it is done once a thread is free."""
    done = trio.Event()

    async def wait() -> None:
        with suppress(OSError):  # It is closed all the same.
            await trio.to_thread.run_sync(work, abandon_on_cancel=True, limiter=threads(container))
        done.set()

    trio.lowlevel.spawn_system_task(wait)
    with trio.CancelScope(shield=True), trio.move_on_after(_PATIENCE):
        await done.wait()
