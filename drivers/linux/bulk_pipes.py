"""Move bulk data through pipes in large blocks. A step of the event loop costs more than copying 64 KiB does."""

import fcntl
from collections.abc import AsyncIterator
from contextlib import suppress

import trio

BULK_SIZE = 512 << 10
"""Bytes in a block. It is below the size from which malloc maps new pages for each allocation."""


def enlarge(pipe: int, size: int = 2 * BULK_SIZE) -> None:
    """Let a pipe that no container has yet hold `size` bytes, if the host allows that."""
    with suppress(OSError):
        fcntl.fcntl(pipe, fcntl.F_SETPIPE_SZ, size)


class Blocks(AsyncIterator[bytes | bytearray]):
    """Iterates over the data in an enlarged pipe. Rejected: pausing so that the pipe fills, which saved no CPU time."""

    def __init__(self, pipe: trio.abc.ReceiveStream) -> None:
        self._pipe = pipe

    async def __anext__(self) -> bytes | bytearray:
        if block := await self._pipe.receive_some(BULK_SIZE):
            return block
        raise StopAsyncIteration
