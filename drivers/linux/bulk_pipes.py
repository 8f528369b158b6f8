"""Move bulk data through pipes in large blocks. A step of the event loop costs more than copying 64 KiB does."""

import fcntl
from collections.abc import AsyncIterator
from contextlib import suppress

import trio

BULK_SIZE = 512 << 10
"""Bytes in a block. It is below the size from which malloc maps new pages for each allocation."""
_PARTIAL_BLOCK = range(8 << 10, BULK_SIZE // 2)
"""Sizes of reads from a streaming writer that is slower than the reader. Smaller ones may be waiting for a reply."""
_FILL_SECONDS = 0.001


def enlarge(pipe: int) -> None:
    """Let a pipe that no container has yet hold `BULK_SIZE` bytes, if the host allows that."""
    with suppress(OSError):
        fcntl.fcntl(pipe, fcntl.F_SETPIPE_SZ, BULK_SIZE)


class Blocks(AsyncIterator[bytes | bytearray]):
    """Iterates over the data in an enlarged pipe.

    After a partial block, the pipe is left to fill while its writer keeps running. Otherwise each write would become a
    message of its own, on this server and on the receiving one.
    """

    def __init__(self, pipe: trio.abc.ReceiveStream) -> None:
        self._pipe = pipe
        self._next_read = 0.0

    async def __anext__(self) -> bytes | bytearray:
        if self._next_read > trio.current_time():
            await trio.sleep_until(self._next_read)
        if not (block := await self._pipe.receive_some(BULK_SIZE)):
            raise StopAsyncIteration
        if len(block) in _PARTIAL_BLOCK:
            self._next_read = trio.current_time() + _FILL_SECONDS
        return block
