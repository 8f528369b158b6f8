"""What a tool writes to its standard error.

Owns that this takes little memory: an archive or another server can have a tool talk without end. Rejected: a file of
limited size, since tar fails when it cannot write a warning."""

import os
from contextlib import suppress
from typing import Self

import trio

_KEPT = 64 << 10
"""Bytes of the beginning, and as many of the end."""
_PIPE = 1 << 20
"""Most bytes that a pipe holds."""


class Complaints:
    """Listens during a block to the tool that is given `descriptor`."""

    def __enter__(self) -> Self:
        self._reading, self.descriptor = os.pipe()
        os.set_blocking(self._reading, False)
        self._kept, self._scope = bytearray(), trio.CancelScope()
        trio.lowlevel.spawn_system_task(self._listen)  # No nursery: the block may be in a generator.
        return self

    def __exit__(self, *_: object) -> None:
        self._scope.cancel()
        trio.lowlevel.notify_closing(self._reading)
        os.close(self._reading)
        os.close(self.descriptor)

    def heard(self) -> bytes:
        """What it has written so far, without the middle if that is much."""
        with suppress(BlockingIOError):
            self._kept += os.read(self._reading, _PIPE)
        del self._kept[_KEPT:-_KEPT]
        return bytes(self._kept)

    async def _listen(self) -> None:
        with self._scope:
            while not self._scope.cancel_called:  # The number of the descriptor may be another file's by then.
                self.heard()
                await trio.lowlevel.wait_readable(self._reading)
