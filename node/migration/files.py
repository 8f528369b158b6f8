"""The socket of a migration over which volumes go.

Owns the progress that clients see, and how long the other side may be silent; refuses to know what the bytes are."""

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
BROKEN_OFF = "The other server broke off the transfer"
_BETWEEN_REPORTS = 1.0


class Files:
    """The socket of the files as rsync wants it; counts what goes over it. `silence`: seconds without a byte either way
    that end it."""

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
        """All that comes until the other side ends its direction."""
        while data := await self.receive():
            yield data

    async def send(self, data: bytes) -> None:
        try:
            await self._heard(partial(self._socket.send, data))
        except trio.BrokenResourceError:
            raise NodeError(BROKEN_OFF) from None
        self._counted(len(data))

    async def send_all(self, stream: AsyncGenerator[bytes, None]) -> None:
        """Sends a stream, and ends this direction."""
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
        """Does something that waits for the other side, until this has been silent for too long."""
        with trio.CancelScope() as scope:
            self._waiting.add(scope)
            self._be_patient()
            try:
                return await work()
            finally:
                self._waiting.discard(scope)
        raise NodeError(f"The other server has been silent for {self._silence:g} s")

    def _be_patient(self) -> None:
        for scope in self._waiting:
            scope.deadline = trio.current_time() + self._silence

    def _counted(self, size: int) -> None:
        self._be_patient()
        self._count += size
        if time.monotonic() - self._reported >= _BETWEEN_REPORTS:
            self._tell()

    def _tell(self) -> None:
        """Now and then, and at the end: what is small is through before the first report."""
        self._reported = time.monotonic()
        speed = int(self._count / max(self._reported - self._since, 0.001))
        self._report(f"{self._name}: {show_size(self._count)} ({show_size(speed)}/s)")
