"""The websockets of an operation: each is known by a secret, and comes when a client connects with it.

Owns secrets and the copying between a websocket and a stream of bytes; refuses to know HTTP (`api/websockets.py`)."""

import secrets
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from typing import Protocol

import trio

from lxdnode.drivers.host.load import scaled_timeout
from lxdnode.node.errors import NodeError

CHUNK = 64 * 2**10
"""Bytes of one binary message that is sent."""
CONTROL = "control"
"""The socket whose messages are words, in all operations that have one. The others are streams of bytes."""
NO_SECRET = "missing secret"
END = ""
"""The empty text message that ends a direction (spec/client.md)."""
_JOIN_LIMIT = 10.0
"""Seconds in which a client must connect what it talks through. LXD gives 5, which a busy host may need itself."""
_MOST_USES = 3
"""Of one secret. Each socket stays until its operation ends, with the messages that nobody has read."""
NONSENSE = (ValueError, TypeError, AttributeError, KeyError, OverflowError, RecursionError)
"""What comes of reading a control message that makes no sense, which is ignored."""


class Socket(Protocol):
    """One accepted websocket. `receive` raises trio.EndOfChannel after the client's last message, `send`
    trio.BrokenResourceError when the client has gone; `is_broken` then tells whether it went without a goodbye."""

    @property
    def is_broken(self) -> bool: ...
    async def receive(self) -> str | bytes: ...
    async def send(self, message: str | bytes) -> None: ...
    async def close(self, code: int = 1000, reason: str = "") -> None: ...
    async def wait_gone(self) -> None: ...


def new_secret() -> str:
    """64 hex digits (32 random bytes), spec/security.md 10."""
    return secrets.token_hex(32)


class Sockets:
    """The sockets that an operation waits for, by name (`0`, `control`, `fs` ...)."""

    def __init__(self, names: Iterable[str]) -> None:
        self.secrets = {name: new_secret() for name in names}
        """name -> secret, as `metadata` shows them."""
        self._connected: dict[str, Socket] = {}
        self._uses = Counter[str]()
        self._changed = trio.Event()
        self._over = trio.Event()

    async def get(self, name: str) -> Socket:
        """The socket of that name, once a client has connected it; there is no limit on the time."""
        while name not in self._connected:
            await self._changed.wait()
        return self._connected[name]

    async def join(self, *names: str) -> list[Socket]:
        """The sockets of those names, once a client has connected them all. NodeError with LXD's words when it leaves
        one out: nobody would ever end the operation."""
        with trio.move_on_after(scaled_timeout(_JOIN_LIMIT)):
            return [await self.get(name) for name in names]
        raise NodeError("Timed out waiting for websockets to connect")

    def find(self, name: str) -> Socket | None:
        """The socket of that name if it is connected now."""
        return self._connected.get(name)

    def check(self, secret: str) -> str:
        """The name of the socket with a secret. NodeError with LXD's words for a wrong one, which tells nothing."""
        if not secret:
            raise NodeError(NO_SECRET)
        for name, known in self.secrets.items():
            if secrets.compare_digest(known.encode(), secret.encode()):
                return name
        raise NodeError("permission denied")

    def count(self, name: str) -> None:
        """Before a socket of that name is accepted. NodeError when too many were."""
        self._uses[name] += 1
        if self._uses[name] > _MOST_USES:
            raise NodeError(f"This secret was used {_MOST_USES} times already")

    async def attach(self, secret: str, socket: Socket) -> None:
        """Hands a client's socket over, and returns when the operation needs it no more. A second one with the same
        secret takes the place of the first (spec/security.md 10)."""
        name = self.check(secret)
        self._connected[name] = socket
        self._changed.set()
        self._changed = trio.Event()
        await self._over.wait()

    def release(self) -> None:
        """Lets all sockets go: the operation has ended."""
        self._over.set()


async def receive_into(socket: Socket, write: Callable[[bytes], Awaitable[None]]) -> None:
    """Copies the client's messages to `write` (`stream.send_all`) until the client ends its direction; what `write`
    cannot take now stays with the client. Returns early when the reader behind `write` has gone."""
    try:
        while (message := await socket.receive()) != END:
            await write(message.encode() if isinstance(message, str) else message)
    except (trio.EndOfChannel, trio.BrokenResourceError):
        return


async def send_from(read: Callable[[int], Awaitable[bytes | bytearray]], socket: Socket) -> None:
    """Copies what `read` (`stream.receive_some`) gives to the client, then ends the direction. A terminal whose last
    user has gone ends with an error of its own. trio.BrokenResourceError when the client has gone."""
    while True:
        try:
            data = await read(CHUNK)
        except trio.BrokenResourceError:
            data = b""
        if not data:
            break
        await socket.send(bytes(data))
    await socket.send(END)
