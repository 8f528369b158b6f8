"""The filesystem channel of a migration, with progress reporting and an idle timeout."""

import math
import time
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import aclosing
from functools import partial
from typing import TypeVar

import trio

from lxdnode.drivers.config import show_size
from lxdnode.node.errors import NodeError
from lxdnode.node.wire.sockets import END, Socket

T = TypeVar("T")
BROKEN_OFF = "The other server aborted the transfer"
_BETWEEN_REPORTS = 1.0


class Files:
    """Adapts a migration's `fs` websocket to the byte stream that rsync needs, and reports progress.

    Args:
        silence: Idle timeout. The transfer fails after this many seconds without data in either direction.
    """

    def __init__(
        self,
        socket: Socket,
        name: str = "",
        report: Callable[[str], None] = lambda text: None,
        silence: float = math.inf,
    ) -> None:
        self._socket = socket
        self._silence = silence
        self._name = name
        self._report = report
        self._count = 0
        self._waiting = set[trio.CancelScope]()
        self._since = self._reported = time.monotonic()

    async def receive(self) -> bytes:
        try:
            message = await self._heard(self._socket.receive)
        except trio.EndOfChannel:
            raise NodeError(BROKEN_OFF) from None
        if message == END:
            self._tell()
            return b""
        data = message.encode() if isinstance(message, str) else message
        self._counted(len(data))
        return data

    async def chunks(self) -> AsyncIterator[bytes]:
        """Yield received data until the other side signals the end of its stream."""
        while data := await self.receive():
            yield data

    async def send(self, data: bytes) -> None:
        try:
            await self._heard(partial(self._socket.send, data))
        except trio.BrokenResourceError:
            raise NodeError(BROKEN_OFF) from None
        self._counted(len(data))

    async def send_all(self, stream: AsyncGenerator[bytes, None]) -> None:
        """Send a whole stream, then signal the end of the stream."""
        async with aclosing(stream):
            async for data in stream:
                await self.send(data)
        await self.finish()

    async def finish(self) -> None:
        try:
            await self._socket.send(END)
        except trio.BrokenResourceError:
            raise NodeError(BROKEN_OFF) from None

    async def _heard(self, work: Callable[[], Awaitable[T]]) -> T:
        """Await a socket operation, raising NodeError if the idle timeout expires first."""
        with trio.CancelScope() as scope:
            self._waiting.add(scope)
            self._be_patient()
            try:
                return await work()
            finally:
                self._waiting.discard(scope)
        raise NodeError(f"Transfer timed out: the other server has been silent for {self._silence:g} s")

    def _be_patient(self) -> None:
        for scope in self._waiting:
            scope.deadline = trio.current_time() + self._silence

    def _counted(self, size: int) -> None:
        self._be_patient()
        self._count += size
        if time.monotonic() - self._reported >= _BETWEEN_REPORTS:
            self._tell()

    def _tell(self) -> None:
        """Report the transfer progress. This is also called at the end, since small transfers finish before any report."""
        self._reported = time.monotonic()
        speed = int(self._count / max(self._reported - self._since, 0.001))
        self._report(f"{self._name}: {show_size(self._count)} ({show_size(speed)}/s)")
