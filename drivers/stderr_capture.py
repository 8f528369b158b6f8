"""Capture a subprocess's stderr in bounded memory.

A malicious archive or remote server can make a command print without limit. A size-limited file would not work, because
tar fails when it cannot write a warning.
"""

import os
from contextlib import suppress
from typing import Self

import trio

_KEEP_BYTES = 64 << 10
"""Bytes kept from the start of the output, and again from its end."""
_PIPE_CAPACITY = 1 << 20
"""Maximum capacity of a pipe in bytes."""


class StderrCapture:
    """Context manager that captures what a subprocess writes to the pipe `descriptor`."""

    def __enter__(self) -> Self:
        self._reading, self.descriptor = os.pipe()
        os.set_blocking(self._reading, False)
        self._kept, self._scope = bytearray(), trio.CancelScope()
        trio.lowlevel.spawn_system_task(self._drain)  # No nursery, because the `with` block may be in a generator.
        return self

    def __exit__(self, *_: object) -> None:
        self._scope.cancel()
        trio.lowlevel.notify_closing(self._reading)
        os.close(self._reading)
        os.close(self.descriptor)

    def output(self) -> bytes:
        """Return the output captured so far. The middle of long output is dropped."""
        with suppress(BlockingIOError):
            self._kept += os.read(self._reading, _PIPE_CAPACITY)
        del self._kept[_KEEP_BYTES:-_KEEP_BYTES]
        return bytes(self._kept)

    async def _drain(self) -> None:
        with self._scope:
            while not self._scope.cancel_called:  # After cancellation, the descriptor number may have been reused.
                self.output()
                await trio.lowlevel.wait_readable(self._reading)
