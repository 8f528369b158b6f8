"""HTTP client for the agent in a guest. The guest's root controls it, so every response is limited in size and time."""

import math
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from typing import Generic, TypeVar

import h11
import msgspec
import trio

from lxdnode.drivers.linux.timeouts import scaled_timeout
from lxdnode.drivers.qemu.vsock import Transport
from lxdnode.node.errors import NodeError
from lxdnode.node.http import connection
from lxdnode.node.instances.qemu.guest.credentials import AgentTLS

T = TypeVar("T")
NOT_RUNNING = "LXD VM agent isn't currently running"
TIMEOUT = 30.0
"""Seconds in which the agent must respond on an idle host."""
MAX_ERROR_LENGTH = 500
_PORT = 8443
_MAX_RESPONSE_BYTES = 1 << 20
_MAX_SILENCE = 60.0
"""Seconds without a sign of life after which an agent counts as absent. It writes its status every five seconds."""
_REPLUG_SECONDS = 10.0


class _Envelope(msgspec.Struct, Generic[T]):
    error: str = ""
    metadata: T | None = None


@contextmanager
def time_limit(seconds: float = TIMEOUT) -> Iterator[None]:
    """Raise NodeError if a block that waits for the agent takes too long."""
    with trio.move_on_after(scaled_timeout(seconds)) as scope:
        yield
    if scope.cancelled_caught:
        raise NodeError("The VM agent did not respond in time")


async def exchange(stream: trio.abc.Stream, method: str, path: str, body: object = None) -> connection.HttpResponse:
    """Send a request on a connection to the agent, which can then be used again. Raises NodeError."""
    try:
        with time_limit():
            return await connection.request(stream, method, path, body, limit=_MAX_RESPONSE_BYTES)
    except connection.ConnectionBroken:
        raise NodeError("The connection to the VM agent was lost") from None


def metadata(response: connection.HttpResponse, kind: type[T]) -> T:
    """Return the payload of a response from the agent, or raise NodeError if it is an error or malformed."""
    envelope: _Envelope[T] = response.decode(_Envelope[kind])  # type: ignore[valid-type]
    if response.status >= 400 or envelope.metadata is None:
        raise NodeError(f"The VM agent refused the request: {envelope.error[:MAX_ERROR_LENGTH]}")
    return envelope.metadata


class Agent:
    """Connects to the agent of one guest. Methods raise NodeError.

    Args:
        advice: Explains why the agent may be unreachable.
    """

    def __init__(self, transport: Transport, tls: AgentTLS, advice: str) -> None:
        self.transport = transport
        self.tls = tls
        self._advice = advice
        self._seen_at = -math.inf
        self._retry_until = -math.inf

    @property
    def is_present(self) -> bool:
        """Whether the agent has recently shown that it runs. Connecting to a guest without one can take seconds."""
        return trio.current_time() - self._seen_at < _MAX_SILENCE

    def mark_present(self) -> None:
        """Record that the agent has just shown that it is running."""
        self._seen_at = trio.current_time()

    def expect_replug(self) -> None:
        """Make new connections to the agent retry for a while, because the vsock device has been added again.

        No event signals when the guest has detected the device.
        """
        self._retry_until = trio.current_time() + scaled_timeout(_REPLUG_SECONDS)

    async def connect(self) -> trio.abc.Stream:
        """Open an authenticated connection to the guest's agent. The caller closes the connection."""
        with time_limit():
            while True:
                with suppress(OSError, trio.BrokenResourceError):
                    stream = await self.tls.secure(await self.transport.connect(_PORT), is_client=True)
                    self.mark_present()
                    return stream
                if trio.current_time() > self._retry_until:
                    raise NodeError(f"{NOT_RUNNING}: {self._advice}")
                await trio.sleep(0.1)

    async def request(self, method: str, path: str, body: object = None) -> connection.HttpResponse:
        """Send one HTTP request to the guest's agent, on a new connection."""
        async with await self.connect() as stream:
            return await exchange(stream, method, path, body)

    @asynccontextmanager
    async def open_sftp(self) -> AsyncIterator[trio.abc.Stream]:
        """Connect to the agent's SFTP server during the block."""
        headers = [("host", "agent"), ("connection", "Upgrade"), ("upgrade", "sftp")]
        async with await self.connect() as stream:
            client = connection.ClientConnection(stream)
            with time_limit():
                await client.send(h11.Request(method="GET", target="/1.0/sftp", headers=headers), h11.EndOfMessage())
                await client.next()
            if client.connection.their_state is not h11.SWITCHED_PROTOCOL:
                raise NodeError("The VM agent refused the SFTP session")
            yield stream
