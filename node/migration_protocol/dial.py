"""Connect to the websockets of an operation on another server or cluster member.

The server is authenticated only by its certificate.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress
from functools import partial
from urllib.parse import quote, urlsplit

import trio
from trio_websocket import ConnectionClosed, ConnectionRejected, HandshakeError, WebSocketConnection

from lxdnode.node.errors import NodeError
from lxdnode.node.http import client as http_client
from lxdnode.node.http.destinations import DestinationFilter
from lxdnode.node.http.websocket_client import upgrade
from lxdnode.node.machinery.trio_util import unwrap_exception_groups

_CONNECT_TIMEOUT = 10.0
"""Connection timeout in seconds."""
_CLOSE_TIMEOUT = 1.0


class ClientWebsocket:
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
        with trio.move_on_after(_CLOSE_TIMEOUT), suppress(ConnectionClosed):
            await self._connection.aclose(code, reason)

    async def wait_disconnected(self) -> None:
        """Block forever. The connecting side detects a closed connection when it receives."""
        await trio.sleep_forever()


class ClientWebsockets:
    """The connected websockets of a remote operation, by name."""

    def __init__(self, sockets: Mapping[str, ClientWebsocket]) -> None:
        self._sockets = sockets

    async def get(self, name: str) -> ClientWebsocket:
        """Return the websocket with the given name."""
        return self._sockets[name]


@asynccontextmanager
async def open_member_websocket(stream: trio.abc.Stream, path: str) -> AsyncIterator[ClientWebsocket]:
    """Upgrade a connection to another member to a websocket for the duration of the block.

    Raises:
        NodeError: The member rejected the upgrade.
    """
    try:
        with _translate_handshake_errors(path.partition("?")[0]), unwrap_exception_groups():
            async with trio.open_nursery() as nursery:
                socket = ClientWebsocket(await upgrade(nursery, stream, "lxd-node", path))
                yield socket
                await socket.close()
                nursery.cancel_scope.cancel()
    finally:
        await trio.aclose_forcefully(stream)


@asynccontextmanager
async def connect_operation(
    operation: str, secrets: Mapping[str, str], certificate: str, destinations: DestinationFilter | None = None
) -> AsyncIterator[ClientWebsockets]:
    """Connect to a remote operation's websockets, one per secret, for the duration of the block.

    Args:
        operation: URL of the form `https://ADDRESS/1.0/operations/ID`.
        certificate: The server's certificate in PEM format, or "" to use the system trust store.
        destinations: Limits the server's address.

    Raises:
        NodeError: The server is unreachable, has a different certificate, or rejects the connection.
    """
    pin = http_client.pin(certificate)
    with _translate_handshake_errors(operation), unwrap_exception_groups():
        async with AsyncExitStack() as streams, trio.open_nursery() as nursery:
            connect = partial(_connect, nursery, streams, operation, pin=pin, destinations=destinations)
            sockets = {name: ClientWebsocket(await connect(secret)) for name, secret in secrets.items()}
            yield ClientWebsockets(sockets)
            for socket in sockets.values():
                await socket.close()
            nursery.cancel_scope.cancel()


@asynccontextmanager
async def connect_member_operation(
    connect: Callable[[], Awaitable[trio.abc.Stream]], operation: str, secrets: Mapping[str, str]
) -> AsyncIterator[ClientWebsockets]:
    """Connect to the websockets of an operation on another cluster member for the duration of the block.

    Args:
        connect: Opens a connection to that member.
        operation: ID of the operation.
        secrets: The secret of each websocket, by name.
    """
    async with AsyncExitStack() as opened:
        sockets = {}
        for name, secret in secrets.items():
            path = f"/1.0/operations/{operation}/websocket?secret={quote(secret, safe='')}"
            sockets[name] = await opened.enter_async_context(open_member_websocket(await connect(), path))
        yield ClientWebsockets(sockets)


@contextmanager
def _translate_handshake_errors(url: str) -> Iterator[None]:
    """Convert websocket handshake errors to NodeError. The library raises them in its own task, through the nursery."""
    try:
        yield
    except ConnectionRejected as error:
        message = (error.body or b"").decode(errors="replace")
        raise NodeError(f"{url} rejected the websocket connection: {error.status_code} {message}") from error
    except HandshakeError as error:
        raise NodeError(f"Websocket handshake with {url} failed: {error}") from error


async def _connect(
    nursery: trio.Nursery,
    streams: AsyncExitStack,
    operation: str,
    secret: str,
    pin: str,
    destinations: DestinationFilter | None,
) -> WebSocketConnection:
    url = urlsplit(operation)
    if url.scheme not in ("https", "wss") or url.hostname is None:
        raise NodeError(f"Invalid operation '{operation}': it must be https://ADDRESS/1.0/operations/ID")
    try:
        with trio.fail_after(_CONNECT_TIMEOUT):
            stream = await http_client.connect_tls(url.hostname, url.port or 443, pin, destinations)
            streams.push_async_callback(trio.aclose_forcefully, stream)  # So that the peer notices a failure at once.
            resource = f"{url.path}/websocket?secret={secret}"
            return await upgrade(nursery, stream, url.netloc, resource)
    except (OSError, trio.TooSlowError, trio.BrokenResourceError) as error:
        raise NodeError(f"Unable to connect to: {url.netloc}: {http_client.failure_reason(error)}") from error
