"""trio helpers for racing tasks, slicing long loops, unwrapping exception groups and wrapping streams."""

import time
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager
from itertools import islice
from typing import Generic, Self, TypeVar

import trio
import trio.lowlevel

from lxdnode.node.errors import first_exception

T = TypeVar("T")

SLICE_SIZE = 100
"""Number of items that a `Sliced` loop processes before it yields to the event loop."""
_SLICE_SECONDS = 0.005
"""Time after which it yields earlier."""
_turns = trio.lowlevel.RunVar[trio.Lock | None]("turns", default=None)


@contextmanager
def unwrap_exception_groups() -> Iterator[None]:
    """Re-raise the first exception of any exception group raised in the block, without the group."""
    try:
        yield
    except BaseExceptionGroup as group:
        raise first_exception(group) from None


async def run_until(function: Callable[[], Awaitable[T]], *ends: Callable[[], Awaitable[object]]) -> T | None:
    """Run `function` and return its result, or cancel it and return None if one of `ends` finishes first."""
    results: list[T] = []

    async def wait(end: Callable[[], Awaitable[object]], scope: trio.CancelScope) -> None:
        await end()
        scope.cancel()

    with unwrap_exception_groups():
        async with trio.open_nursery() as nursery:
            for end in ends:
                nursery.start_soon(wait, end, nursery.cancel_scope)
            results.append(await function())
            nursery.cancel_scope.cancel()
    return results[0] if results else None


async def take_turn() -> None:
    """Yield to the event loop between two slices of a long computation.

    Only one of the tasks that wait here continues in each pass of the event loop. With plain checkpoints, all of them
    would run in each pass. Raft needs several passes to answer a message, and would wait for all their slices.
    """
    if (turns := _turns.get()) is None:
        _turns.set(turns := trio.Lock())
    async with turns:
        pass


def next_slice(items: Iterator[T]) -> list[T]:
    """Return the next `SLICE_SIZE` items, or fewer if producing them takes 5 ms. The list is empty only at the end."""
    result, started = [], time.perf_counter()
    for item in islice(items, SLICE_SIZE):
        result.append(item)
        if time.perf_counter() - started > _SLICE_SECONDS:
            break
    return result


class Sliced(Generic[T]):
    """Asynchronous iterator over `items` that calls `take_turn` after `SLICE_SIZE` of them, or 5 ms."""

    def __init__(self, items: Iterable[T]) -> None:
        self._items = iter(items)
        self._count, self._started = 0, time.perf_counter()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> T:
        self._count += 1
        if self._count >= SLICE_SIZE or time.perf_counter() - self._started > _SLICE_SECONDS:
            await take_turn()
            self._count, self._started = 0, time.perf_counter()
        try:
            return next(self._items)
        except StopIteration:
            raise StopAsyncIteration from None


class StreamWrapper(trio.abc.Stream):
    """Stream that delegates sending and closing to another stream. Subclasses implement `receive_some`."""

    def __init__(self, stream: trio.abc.Stream) -> None:
        self._stream = stream

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        await self._stream.send_all(data)

    async def wait_send_all_might_not_block(self) -> None:
        await self._stream.wait_send_all_might_not_block()

    async def aclose(self) -> None:
        await self._stream.aclose()
