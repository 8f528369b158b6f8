"""trio helpers for racing tasks and unwrapping exception groups."""

from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import TypeVar

import trio

from lxdnode.node.errors import cause

T = TypeVar("T")


@contextmanager
def ungrouped() -> Iterator[None]:
    """Re-raise the first exception of any exception group raised in the block, without the group."""
    try:
        yield
    except BaseExceptionGroup as group:
        raise cause(group) from None


async def unless(function: Callable[[], Awaitable[T]], *ends: Callable[[], Awaitable[object]]) -> T | None:
    """Run `function` and return its result, or cancel it and return None if one of `ends` finishes first."""
    results: list[T] = []

    async def wait(end: Callable[[], Awaitable[object]], scope: trio.CancelScope) -> None:
        await end()
        scope.cancel()

    with ungrouped():
        async with trio.open_nursery() as nursery:
            for end in ends:
                nursery.start_soon(wait, end, nursery.cancel_scope)
            results.append(await function())
            nursery.cancel_scope.cancel()
    return results[0] if results else None
