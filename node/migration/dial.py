"""Connect to the websockets of an operation on another server or cluster member.

The server is authenticated only by its certificate.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress
from functools import partial
from urllib.parse import urlsplit

import trio
from trio_websocket import ConnectionClosed, ConnectionRejected, HandshakeError, WebSocketConnection

from lxdnode.node.errors import NodeError
from lxdnode.node.wire import web
from lxdnode.node.wire.waiting import ungrouped
from lxdnode.node.wire.websocket import upgrade

_DIAL_LIMIT = 10.0
"""Connection timeout in seconds."""
_GOODBYE_LIMIT = 1.0


class DialledSocket:
    """An outgoing websocket connection that implements the `Socket` protocol."""

    def __init__(self, connection: WebSocketConnection) -> None:
        self._connection = connection

    @property
    def is_broken(self) -> bool:
        """Whether the connection ended without a close frame."""
        closed = self._connection.closed
        return closed is not None and closed.code == 1006

    async def receive(self) -> str | bytes:
        """Return the next message, or raise `trio.EndOfChannel` if the connection is closed."""
        try:
            return await self._connection.get_message()
        except ConnectionClosed:
            raise trio.EndOfChannel from None

    async def send(self, message: str | bytes) -> None:
        """Send a message, or raise `trio.BrokenResourceError` if the connection is closed."""
        try:
            await self._connection.send_message(message)
        except ConnectionClosed as error:
            raise trio.BrokenResourceError("the websocket was closed by the other server") from error

    async def close(self, code: int = 1000, reason: str = "") -> None:
        """Send a close frame and wait briefly for the reply. A server that is sending files may never read it."""
        with trio.move_on_after(_GOODBYE_LIMIT), suppress(ConnectionClosed):
            await self._connection.aclose(code, reason)

    async def wait_gone(self) -> None:
        """Block forever. The connecting side detects a closed connection when it receives."""
        await trio.sleep_forever()


class Dialled:
    """The connected websockets of a remote operation, by name."""

    def __init__(self, sockets: Mapping[str, DialledSocket]) -> None:
        self._sockets = sockets

    async def get(self, name: str) -> DialledSocket:
        """Return the websocket with the given name."""
        return self._sockets[name]


@asynccontextmanager
async def upgraded(stream: trio.abc.Stream, path: str) -> AsyncIterator[DialledSocket]:
    """Upgrade a connection to another member to a websocket for the duration of the block.

    Raises:
        NodeError: The member rejected the upgrade.
    """
    try:
        with _refusing(path.partition("?")[0]), ungrouped():
            async with trio.open_nursery() as nursery:
                socket = DialledSocket(await upgrade(nursery, stream, "lxd-node", path))
                yield socket
                await socket.close()
                nursery.cancel_scope.cancel()
    finally:
        await trio.aclose_forcefully(stream)


@asynccontextmanager
async def dialled(operation: str, secrets: Mapping[str, str], certificate: str) -> AsyncIterator[Dialled]:
    """Connect to a remote operation's websockets, one per secret, for the duration of the block.

    Args:
        operation: URL of the form `https://ADDRESS/1.0/operations/ID`.
        certificate: The server's certificate in PEM format, or "" to use the system trust store.

    Raises:
        NodeError: The server is unreachable, has a different certificate, or rejects the connection.
    """
    pin = web.pin(certificate)
    with _refusing(operation), ungrouped():
        async with trio.open_nursery() as nursery:
            connect = partial(_connect, nursery, operation, pin=pin)
            sockets = {name: DialledSocket(await connect(secret)) for name, secret in secrets.items()}
            yield Dialled(sockets)
            for socket in sockets.values():
                await socket.close()
            nursery.cancel_scope.cancel()


@asynccontextmanager
async def dialled_member(
    connect: Callable[[], Awaitable[trio.abc.Stream]], operation: str, secrets: Mapping[str, str]
) -> AsyncIterator[Dialled]:
    """Connect to the websockets of an operation, given by ID, on the cluster member that `connect` connects to."""
    async with AsyncExitStack() as opened:
        sockets = {}
        for name, secret in secrets.items():
            path = f"/1.0/operations/{operation}/websocket?secret={secret}"
            sockets[name] = await opened.enter_async_context(upgraded(await connect(), path))
        yield Dialled(sockets)


@contextmanager
def _refusing(url: str) -> Iterator[None]:
    """Convert websocket handshake errors to NodeError. The library raises them in its own task, through the nursery."""
    try:
        yield
    except ConnectionRejected as error:
        words = (error.body or b"").decode(errors="replace")
        raise NodeError(f"{url} rejected the websocket connection: {error.status_code} {words}") from error
    except HandshakeError as error:
        raise NodeError(f"Websocket handshake with {url} failed: {error}") from error


async def _connect(nursery: trio.Nursery, operation: str, secret: str, pin: str) -> WebSocketConnection:
    url = urlsplit(operation)
    if url.scheme not in ("https", "wss") or url.hostname is None:
        raise NodeError(f"Invalid operation '{operation}': it must be https://ADDRESS/1.0/operations/ID")
    try:
        with trio.fail_after(_DIAL_LIMIT):
            stream = await web.connect_tls(url.hostname, url.port or 443, pin)
            resource = f"{url.path}/websocket?secret={secret}"
            return await upgrade(nursery, stream, url.netloc, resource)
    except (OSError, trio.TooSlowError, trio.BrokenResourceError) as error:
        raise NodeError(f"Unable to connect to: {url.netloc}: {web.reason(error)}") from error
