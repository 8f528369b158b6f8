"""trio helpers for racing tasks, unwrapping exception groups and wrapping streams."""

from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import TypeVar

import trio

from lxdnode.node.errors import first_exception

T = TypeVar("T")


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
