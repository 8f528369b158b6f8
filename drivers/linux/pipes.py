"""The host's ends of the pipes and PTYs of commands that run in containers.

All I/O runs in the container's worker threads. A container process can write from memory backed by its own FUSE file
system and so hold the pipe's lock indefinitely. Reading or closing the other end then blocks uninterruptibly.
"""

import errno
import os
from collections.abc import Callable, Hashable
from contextlib import suppress
from threading import Lock
from typing import TypeVar

import trio

from lxdnode.drivers.linux import terminal
from lxdnode.drivers.linux.blocking_io import run_blocking, run_cleanup

T = TypeVar("T")


class _SharedDescriptor:
    """A reference-counted descriptor. It stays open while abandoned threads use it, so its number cannot be reused."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._lock = Lock()
        self._users = 1  # The owner's reference.

    def use(self, work: Callable[..., T], *arguments: object) -> T:
        """Call `work` with the descriptor, or raise `OSError` if it is closed."""
        with self._lock:
            if not self._users:
                raise OSError(errno.EBADF, os.strerror(errno.EBADF))
            self._users += 1
        try:
            return work(self._descriptor, *arguments)
        finally:
            self.close()

    def close(self) -> None:
        """Release one reference, and close the descriptor with the last."""
        with self._lock:
            self._users -= 1
            is_last = not self._users
        if is_last:
            os.close(self._descriptor)


class HostEnd:
    """The host's end of a command's pipe or PTY. Use as an async context manager.

    After `finish`, reads return the buffered data and then EOF, so that a background process that keeps the pipe open
    does not block the client. Methods raise `DriverError` if a container process blocks them.
    """

    def __init__(self, container: Hashable, descriptor: int) -> None:
        os.set_blocking(descriptor, False)
        self._container = container
        self._descriptor = descriptor
        self._held = _SharedDescriptor(descriptor)
        self._finished = False
        self._waiting: trio.CancelScope | None = None

    def finish(self) -> None:
        """Signal that the command has exited, so that reads no longer wait for more data."""
        self._finished = True
        if self._waiting is not None:
            self._waiting.cancel()

    async def receive_some(self, max_bytes: int = 65536) -> bytes:
        """Read up to `max_bytes` bytes, or b"" at EOF. EIO from a PTY whose other end is closed counts as EOF."""
        while True:
            if not self._finished:
                with trio.CancelScope() as self._waiting:
                    await trio.lowlevel.wait_readable(self._descriptor)
                self._waiting = None
            is_last = self._finished
            try:
                return await run_blocking(self._container, self._held.use, _read, max_bytes)
            except BlockingIOError:
                if is_last:
                    return b""
            except OSError:
                return b""

    async def send_all(self, data: bytes) -> None:
        """Write all of `data`, or raise `trio.BrokenResourceError` if the reader has closed its end."""
        left = memoryview(data)
        while left:
            await trio.lowlevel.wait_writable(self._descriptor)
            with suppress(BlockingIOError):
                try:
                    left = left[await run_blocking(self._container, self._held.use, os.write, left) :]
                except BrokenPipeError as error:
                    raise trio.BrokenResourceError(str(error)) from error

    async def resize(self, width: int, height: int) -> None:
        """Set the PTY's window size."""
        await run_blocking(self._container, self._held.use, terminal.resize, width, height)

    async def aclose(self) -> None:
        """Close the descriptor if it is still open."""
        descriptor, self._descriptor = self._descriptor, -1
        if descriptor >= 0:
            trio.lowlevel.notify_closing(descriptor)
            await run_cleanup(self._container, self._held.close)

    async def __aenter__(self) -> "HostEnd":
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()


def _read(descriptor: int, max_bytes: int) -> bytes:
    """Read all available data, up to `max_bytes` bytes.

    A PTY returns 4 KiB per read, less than a thread hop is worth.
    """
    parts = [os.read(descriptor, max_bytes)]
    with suppress(OSError):  # No more data, or EOF. The next read reports which.
        while (max_bytes := max_bytes - len(parts[-1])) and (more := os.read(descriptor, max_bytes)):
            parts.append(more)
    return b"".join(parts)
