"""The websockets of an operation on another server, dialled by us: who answers is known by its certificate alone.

Owns the dialling and the socket as `node/wire/sockets.py` describes it; refuses to know what goes over it."""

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
"""Seconds to connect to an address (spec/migration.md 8)."""
_GOODBYE_LIMIT = 1.0


class DialledSocket:
    """One websocket to another server; a `Socket` of `node/wire/sockets.py`."""

    def __init__(self, connection: WebSocketConnection) -> None:
        self._connection = connection

    @property
    def is_broken(self) -> bool:
        """Whether it ended without a goodbye."""
        closed = self._connection.closed
        return closed is not None and closed.code == 1006

    async def receive(self) -> str | bytes:
        """The next message. trio.EndOfChannel when the other side has gone."""
        try:
            return await self._connection.get_message()
        except ConnectionClosed:
            raise trio.EndOfChannel from None

    async def send(self, message: str | bytes) -> None:
        """Sends a message. trio.BrokenResourceError when the other side has gone."""
        try:
            await self._connection.send_message(message)
        except ConnectionClosed as error:
            raise trio.BrokenResourceError("the websocket was closed by the other server") from error

    async def close(self, code: int = 1000, reason: str = "") -> None:
        """Says goodbye, and waits a moment for the other's: a server that is sending files does not listen."""
        with trio.move_on_after(_GOODBYE_LIMIT), suppress(ConnectionClosed):
            await self._connection.aclose(code, reason)

    async def wait_gone(self) -> None:
        """Never returns: who dials notices the end by what it receives."""
        await trio.sleep_forever()


class Dialled:
    """Sockets by name, as `Sockets.get` gives them."""

    def __init__(self, sockets: Mapping[str, DialledSocket]) -> None:
        self._sockets = sockets

    async def get(self, name: str) -> DialledSocket:
        """The socket of that name."""
        return self._sockets[name]


@asynccontextmanager
async def upgraded(stream: trio.abc.Stream, path: str) -> AsyncIterator[DialledSocket]:
    """A websocket over a stream to a member, while the block runs. NodeError with its words when it refuses."""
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
    """The sockets of an operation while the block runs, one per secret.

    `operation`: its URL, `https://ADDRESS/1.0/operations/ID`. `certificate`: PEM of the server's, "" to trust whom the
    system trusts. NodeError when the server cannot be reached, is another one, or refuses."""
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
    """As `dialled`, for the operation with an id at the member to which `connect` gives a stream."""
    async with AsyncExitStack() as opened:
        sockets = {}
        for name, secret in secrets.items():
            path = f"/1.0/operations/{operation}/websocket?secret={secret}"
            sockets[name] = await opened.enter_async_context(upgraded(await connect(), path))
        yield Dialled(sockets)


@contextmanager
def _refusing(url: str) -> Iterator[None]:
    """What the library raises in a task of its own, thus out of the nursery, in our words."""
    try:
        yield
    except ConnectionRejected as error:
        words = (error.body or b"").decode(errors="replace")
        raise NodeError(f"{url} refuses the websocket: {error.status_code} {words}") from error
    except HandshakeError as error:
        raise NodeError(f"{url} offers no websocket: {error}") from error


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
