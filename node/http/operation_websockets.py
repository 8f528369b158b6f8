"""The websockets of an operation, each protected by a secret.

Also has helpers that copy data between websockets and byte streams.
"""

import json
import secrets
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Iterable
from typing import Any, Protocol

import trio

from lxdnode.drivers.linux.timeouts import scaled_timeout
from lxdnode.node.errors import NodeError

CHUNK = 64 * 2**10
"""Default maximum size in bytes of an outgoing binary message."""
CONTROL = "control"
"""Name of an operation's control websocket, which carries protocol messages. The others carry byte streams."""
NO_SECRET = "missing secret"
END = ""
"""Empty text message that signals end of stream in one direction."""
_CONNECT_TIMEOUT = 10.0
"""Seconds for a client to connect the required websockets. LXD allows 5, which is too short on a busy host."""
_MAX_USES = 3
"""Maximum connections per secret. Each is kept, with its unread messages, until the operation ends."""
_MAX_CONTROL_MESSAGE = 64 << 10
MALFORMED_MESSAGE_ERRORS = (ValueError, TypeError, AttributeError, KeyError, OverflowError, RecursionError)
"""Exceptions that parsing a malformed control message can raise. Such messages are ignored."""


class Socket(Protocol):
    """Interface of an accepted websocket.

    `receive` raises trio.EndOfChannel after the client's last message, and `send` raises trio.BrokenResourceError once
    the client has disconnected. `is_broken` is true if it did so without a close frame.
    """

    @property
    def is_broken(self) -> bool: ...
    async def receive(self) -> str | bytes: ...
    async def send(self, message: str | bytes) -> None: ...
    async def close(self, code: int = 1000, reason: str = "") -> None: ...
    async def wait_disconnected(self) -> None: ...


def new_secret() -> str:
    """Generate a secret of 32 random bytes, as 64 hex digits."""
    return secrets.token_hex(32)


class OperationWebsockets:
    """The named websockets of one operation, such as `0`, `control` or `fs`."""

    def __init__(self, names: Iterable[str], max_uses: int = _MAX_USES) -> None:
        self.secrets = {name: new_secret() for name in names}
        """Secret for each websocket name, as published in the operation's metadata."""
        self._connected: dict[str, list[Socket]] = defaultdict(list)
        self._max_uses = max_uses
        self._uses = Counter[str]()
        self._changed = trio.Event()
        self._released = trio.Event()

    async def get(self, name: str, number: int = -1) -> Socket:
        """Wait, without a timeout, until a client connects the named websocket, and return it.

        Args:
            number: Which of the connections with its secret, from 0. The default is the latest.
        """
        while len(self._connected[name]) <= max(number, 0):
            await self._changed.wait()
        return self._connected[name][number]

    async def join(self, *names: str) -> list[Socket]:
        """Wait until a client has connected all the named websockets, and return them.

        Raises:
            NodeError: The client did not connect them in time.
        """
        with trio.move_on_after(scaled_timeout(_CONNECT_TIMEOUT)):
            return [await self.get(name) for name in names]
        raise NodeError("Timed out waiting for websockets to connect")

    def find(self, name: str) -> Socket | None:
        """Return the named websocket if it is connected, otherwise None."""
        return next(reversed(self._connected[name]), None)

    def check(self, secret: str) -> str:
        """Return the name of the websocket that a secret belongs to.

        Raises:
            NodeError: The secret is missing or wrong.
        """
        if not secret:
            raise NodeError(NO_SECRET)
        for name, known in self.secrets.items():
            if secrets.compare_digest(known.encode(), secret.encode()):
                return name
        raise NodeError("permission denied")

    def count_use(self, name: str) -> None:
        """Count a connection attempt to the named websocket before accepting it.

        Raises:
            NodeError: The websocket's secret has been used too often.
        """
        self._uses[name] += 1
        if self._uses[name] > self._max_uses:
            raise NodeError(
                f"The secret of this websocket was used {self._max_uses} times already. Start a new operation"
            )

    async def attach(self, secret: str, socket: Socket) -> None:
        """Attach a client's websocket to the operation, and wait until the operation releases it.

        A second connection with the same secret replaces the first.
        """
        name = self.check(secret)
        self._connected[name].append(socket)
        self._changed.set()
        self._changed = trio.Event()
        await self._released.wait()

    def release(self) -> None:
        """Release all attached websockets because the operation has finished."""
        self._released.set()


async def receive_into(socket: Socket, write: Callable[[bytes], Awaitable[None]]) -> None:
    """Copy a websocket client's messages to `write` until the client ends the stream or the destination closes.

    A slow `write` applies backpressure to the client.
    """
    try:
        while (message := await socket.receive()) != END:
            await write(message.encode() if isinstance(message, str) else message)
    except (trio.EndOfChannel, trio.BrokenResourceError):
        return


async def send_from(read: Callable[[int], Awaitable[bytes | bytearray]], socket: Socket, size: int = CHUNK) -> None:
    """Copy data from `read` to a websocket client, then send the end-of-stream message.

    A broken source counts as EOF, because that is how a PTY reports that its last user has closed it.

    Raises:
        trio.BrokenResourceError: The client has disconnected.
    """
    while True:
        try:
            data = await read(size)
        except trio.BrokenResourceError:
            data = b""
        if not data:
            break
        await socket.send(bytes(data))
    await socket.send(END)


def parse_control_message(text: str | bytes) -> Any:
    """Parse a JSON control message. Raises one of `MALFORMED_MESSAGE_ERRORS` if it is malformed or too long."""
    if len(text) > _MAX_CONTROL_MESSAGE:
        raise ValueError("the control message is too long")
    return json.loads(text)
