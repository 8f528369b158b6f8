"""The filesystem channel of a migration, with progress reporting and an idle timeout."""

import math
import time
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import aclosing
from functools import partial
from typing import TypeVar

import trio

from lxdnode.drivers.config import format_size
from lxdnode.node.errors import NodeError
from lxdnode.node.http.operation_websockets import END, Socket

T = TypeVar("T")
TRANSFER_ABORTED = "The other server aborted the transfer"
_REPORT_INTERVAL = 1.0


class FilesystemChannel:
    """Adapts a migration's `fs` websocket to the byte stream that rsync needs, and reports progress.

    Args:
        idle_timeout: The transfer fails after this many seconds without data in either direction.
    """

    def __init__(
        self,
        socket: Socket,
        name: str = "",
        report: Callable[[str], None] = lambda text: None,
        idle_timeout: float = math.inf,
    ) -> None:
        self._socket = socket
        self._idle_timeout = idle_timeout
        self._name = name
        self._report = report
        self._count = 0
        self._waiting = set[trio.CancelScope]()
        self._since = self._reported = time.monotonic()

    async def receive(self) -> bytes:
        try:
            message = await self._with_idle_timeout(self._socket.receive)
        except trio.EndOfChannel:
            raise NodeError(TRANSFER_ABORTED) from None
        if message == END:
            self._report_progress()
            return b""
        data = message.encode() if isinstance(message, str) else message
        self._add_bytes(len(data))
        return data

    async def chunks(self) -> AsyncIterator[bytes]:
        """Yield received data until the other side signals the end of its stream."""
        while data := await self.receive():
            yield data

    async def send(self, data: bytes) -> None:
        try:
            await self._with_idle_timeout(partial(self._socket.send, data))
        except trio.BrokenResourceError:
            raise NodeError(TRANSFER_ABORTED) from None
        self._add_bytes(len(data))

    async def send_all(self, stream: AsyncGenerator[bytes, None]) -> None:
        """Send a whole stream, then signal the end of the stream."""
        async with aclosing(stream):
            async for data in stream:
                await self.send(data)
        await self.send_eof()

    async def send_eof(self) -> None:
        try:
            await self._socket.send(END)
        except trio.BrokenResourceError:
            raise NodeError(TRANSFER_ABORTED) from None

    async def _with_idle_timeout(self, work: Callable[[], Awaitable[T]]) -> T:
        """Await a socket operation, raising NodeError if the idle timeout expires first."""
        with trio.CancelScope() as scope:
            self._waiting.add(scope)
            self._reset_deadlines()
            try:
                return await work()
            finally:
                self._waiting.discard(scope)
        raise NodeError(f"Transfer timed out: the other server has been silent for {self._idle_timeout:g} s")

    def _reset_deadlines(self) -> None:
        for scope in self._waiting:
            scope.deadline = trio.current_time() + self._idle_timeout

    def _add_bytes(self, size: int) -> None:
        self._reset_deadlines()
        self._count += size
        if time.monotonic() - self._reported >= _REPORT_INTERVAL:
            self._report_progress()

    def _report_progress(self) -> None:
        """Report the transfer progress.

        This is also called at the end, since small transfers finish before any report.
        """
        self._reported = time.monotonic()
        speed = int(self._count / max(self._reported - self._since, 0.001))
        self._report(f"{self._name}: {format_size(self._count)} ({format_size(speed)}/s)")
