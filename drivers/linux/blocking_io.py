"""Run calls that a container can block indefinitely in per-container worker threads, with a timeout.

Container root can mount a file system that never responds. Each container has its own small thread limit, so that it
cannot starve other containers or the daemon.
"""

import os
from collections import deque
from collections.abc import Callable, Hashable, Mapping, Sequence
from concurrent.futures import Future, InvalidStateError
from contextlib import suppress
from functools import partial
from typing import TypeVar

import trio

from lxdnode.drivers.errors import DriverError

_MAX_THREADS = 8
"""Maximum worker threads per container."""
_TIMEOUT = 30.0
"""Seconds to wait for a blocking call."""
_limiters: dict[Hashable, trio.CapacityLimiter] = {}
_MAX_SHARED_THREADS = 4
"""Maximum threads that `run_until_blocked` uses, including those that containers keep blocked."""
_shared_limiter = trio.lowlevel.RunVar[trio.CapacityLimiter | None]("shared_limiter", default=None)
K = TypeVar("K")
T = TypeVar("T")


def thread_limiter(container: Hashable) -> trio.CapacityLimiter:
    """Return the thread limiter of a container, which may be identified by any hashable key."""
    for idle in [other for other, limiter in _limiters.items() if not limiter.borrowed_tokens and other != container]:
        del _limiters[idle]
    return _limiters.setdefault(container, trio.CapacityLimiter(_MAX_THREADS))


async def run_blocking(container: Hashable, work: Callable[..., T], *arguments: object) -> T:
    """Run a blocking call in a worker thread, limited per container, and return its result.

    Args:
        container: Key that selects the container's thread limiter.

    Raises:
        DriverError: The call took more than 30 seconds. Its thread keeps running, so `work` must not use descriptors
            that the caller closes.
    """
    with trio.move_on_after(_TIMEOUT):
        return await trio.to_thread.run_sync(
            work, *arguments, abandon_on_cancel=True, limiter=thread_limiter(container)
        )
    raise DriverError(f"The container did not respond within {_TIMEOUT:g} seconds")


async def run_until_blocked(calls: Mapping[K, Callable[[], T]], patience: float) -> dict[K, T]:
    """Run calls for many containers in one worker thread, which is much cheaper than a thread switch for each.

    The remaining calls are skipped once none has finished for `patience` seconds, and all are if no thread is free.

    Returns:
        The results by key. The caller repeats the calls that failed or were skipped, through `run_blocking`.
    """
    if (limiter := _shared_limiter.get()) is None:
        _shared_limiter.set(limiter := trio.CapacityLimiter(_MAX_SHARED_THREADS))
    pending, results = deque(calls.items()), dict[K, T]()

    def work() -> None:
        with suppress(IndexError):
            while True:
                key, call = pending.popleft()
                with suppress(OSError, DriverError):
                    results[key] = call()

    async def cancel_when_blocked(scope: trio.CancelScope) -> None:
        left = None
        while left != (left := len(pending)):  # noqa: ASYNC110 - an event for each call would cost the thread switch
            await trio.sleep(patience)
        scope.cancel()

    if pending and limiter.available_tokens:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cancel_when_blocked, nursery.cancel_scope)
            try:
                await trio.to_thread.run_sync(work, abandon_on_cancel=True, limiter=limiter)
            finally:
                pending.clear()
            nursery.cancel_scope.cancel()
    return results.copy()


async def open_files(container: Hashable, work: Callable[[], T], descriptors: Callable[[T], Sequence[int]]) -> T:
    """Run a blocking call that opens a container's files in a worker thread, and return its result.

    Args:
        container: Key that selects the container's thread limiter.
        descriptors: Extracts the file descriptors from the result, so that they can be closed if the caller times out
            or is cancelled.
    """
    opened: Future[T] = Future()

    def hand_over() -> None:
        result = work()
        try:
            opened.set_result(result)
        except InvalidStateError:  # The caller is no longer waiting.
            _close_all(descriptors(result))

    try:
        await run_blocking(container, hand_over)
    except BaseException:
        if not opened.cancel():
            await close(container, *descriptors(opened.result()))
        raise
    return opened.result()


async def close(container: Hashable, *descriptors: int) -> None:
    """Close descriptors in a container's worker thread, since the container can make `close` block."""
    await run_cleanup(container, partial(_close_all, descriptors))


def _close_all(descriptors: Sequence[int]) -> None:
    for descriptor in descriptors:
        os.close(descriptor)


async def run_cleanup(container: Hashable, work: Callable[[], None]) -> None:
    """Run a cleanup call in a container's worker thread, shielded from cancellation.

    The caller waits at most 30 seconds, but the call still runs once a thread is free.
    """
    done = trio.Event()

    async def wait() -> None:
        with suppress(OSError):  # The descriptor is closed even on error.
            await trio.to_thread.run_sync(work, abandon_on_cancel=True, limiter=thread_limiter(container))
        done.set()

    trio.lowlevel.spawn_system_task(wait)
    with trio.CancelScope(shield=True), trio.move_on_after(_TIMEOUT):
        await done.wait()
