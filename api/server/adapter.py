"""Adapter between this daemon's HTTP server and the internals of hypercorn and Quart.

No other module imports hypercorn or uses private parts of Quart. hypercorn cannot serve a connection that was accepted
elsewhere, so its websocket protocol is driven from here. Quart's ASGI handlers are subclassed, because they buffer
request bodies without limit and cancel a handler whose client leaves. tests/unit/api/test_adapter.py fails when the
library code that this module relies on changes.
"""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Protocol, cast

import h11
import structlog
import trio
import wsproto
from hypercorn.app_wrappers import ASGIWrapper
from hypercorn.config import Config
from hypercorn.events import Closed, Event, RawData
from hypercorn.protocol.events import Event as StreamEvent
from hypercorn.protocol.events import Response as StreamResponse
from hypercorn.protocol.events import StreamClosed
from hypercorn.protocol.h11 import H11Protocol
from hypercorn.protocol.ws_stream import ASGIWebsocketState, Handshake, WSStream
from hypercorn.trio.task_group import TaskGroup
from hypercorn.trio.worker_context import WorkerContext
from hypercorn.typing import ConnectionState
from quart.routing import QuartRule
from quart.utils import encode_headers
from quart.wrappers import Request
from quart.wrappers.response import DataBody
from quart_trio.asgi import TrioASGIHTTPConnection, TrioASGIWebsocketConnection  # noqa: TID251

from lxdnode.api.request import SCOPE_KEY, Body, body_length, headers_of
from lxdnode.api.responses import FileBody
from lxdnode.api.server.websockets import ABNORMAL_CLOSURE, MessageSplitter
from lxdnode.node.auth.identity import Peer

logger = structlog.get_logger(__name__)

ASGIApp = Callable[[Any, Any, Any], Awaitable[None]]
_MESSAGE_LIMIT = 4 * 2**20
"""Maximum size in bytes of a websocket message. The largest are migration headers that list all snapshots."""


# Quart.


class HTTPConnection(TrioASGIHTTPConnection):
    """Quart ASGI handler for one HTTP request that reads the request body only on demand.

    Quart's own handler reads the body ahead in a separate task. Without that task, TCP applies backpressure, and the
    route handler is not cancelled if the client disconnects.
    """

    async def __call__(self, receive: Any, send: Any) -> None:
        scope = cast(dict[str, Any], self.scope)
        scope["lxdnode.body"] = Body(receive, body_length(scope["lxdnode.headers"]))
        request = self._create_request_from_scope(send)
        request.body = scope["lxdnode.body"]
        try:
            if (response := await self.respond(request, send)) is not None:
                await self._send_response(send, response)
        finally:
            # Tasks that the view has started inherit Quart's context, and may live as long as an instance does. They
            # must not keep the connection and the body in memory.
            del request.scope, request.body, request._send_push_promise
            request.routing_exception = None

    async def respond(self, request: Request, send: Any) -> Any:
        """Return the response to a request, or None if it has already been sent through `send`."""
        return await self.app.handle_request(request)

    async def _send_response(self, send: Any, response: Any) -> None:
        """Send a response, in one step if the body is in memory or the server can send it from a file."""
        body, scope = response.response, cast(dict[str, Any], self.scope)
        start = {"type": "http.response.start", "status": response.status_code}
        if isinstance(body, DataBody):
            await send(start | {"headers": encode_headers(response.headers)})
            await send({"type": "http.response.body", "body": body.data})
        elif isinstance(body, FileBody) and "lxdnode.send_file" in scope:
            async with body:
                await send(start | {"headers": encode_headers(response.headers)})
                await scope["lxdnode.send_file"](body)
        else:
            await super()._send_response(send, response)


class WebsocketConnection(TrioASGIWebsocketConnection):
    """Quart websocket handler that lets the route handler keep running after the client disconnects.

    The message queue is closed instead, so the route handler can still read the messages that were sent before the
    close.
    """

    async def __call__(self, receive: Any, send: Any) -> None:
        scope = cast(dict[str, Any], self.scope)
        scope["lxdnode.headers"] = headers_of(scope["headers"])
        scope["lxdnode.body"] = Body(receive, 0)
        scope["lxdnode.gone"] = trio.Event()
        try:
            await super().__call__(receive, send)
        finally:
            scope.pop(SCOPE_KEY, None)  # The request refers back to the scope through its socket.

    async def handle_messages(self, nursery: trio.Nursery, receive: Any) -> None:  # type: ignore[override]
        scope = cast(dict[str, Any], self.scope)
        async with self.send_channel:
            while (message := await receive())["type"] != "websocket.disconnect":
                if message["type"] == "websocket.receive":
                    text = message.get("text")
                    await self.send_channel.send(message["bytes"] if text is None else text)
            scope["lxdnode.code"] = message.get("code", ABNORMAL_CLOSURE)
        scope["lxdnode.gone"].set()
        self._closed = True


# hypercorn.


class Client(Protocol):
    """Interface of the accepted connection that a websocket runs on."""

    peer: Peer
    closing: bool
    has_unread_request: bool

    async def read(self) -> bytes: ...
    async def write(self, data: bytes) -> None: ...
    def end(self) -> None: ...


def _configure() -> Config:
    """Return the hypercorn configuration shared by all connections."""
    config = Config()
    config.include_server_header = False
    config.keep_alive_max_requests = 2**62
    config.max_app_queue_size = 4
    config.websocket_max_message_size = _MESSAGE_LIMIT
    config.errorlog = None
    return config


_CONFIG = _configure()


def is_handshake(headers: list[tuple[bytes, bytes]], version: str) -> bool:
    """Return whether a request is a valid websocket handshake. The headers are untrusted and may hold any bytes.

    A body is rejected because it could not be forwarded to another member. HTTP/1.1 is required because hypercorn
    checks no key for later versions.
    """
    if any(name == b"transfer-encoding" or (name == b"content-length" and int(value)) for name, value in headers):
        return False
    try:
        return version == "1.1" and Handshake(headers, version).is_valid()
    except UnicodeDecodeError:
        return False


async def serve_websocket(app: ASGIApp, client: Client, http: h11.Connection, request: h11.Request) -> None:
    """Serve a websocket until its connection closes. `http` is the h11 state from which `request` was read."""
    discarding = trio.CancelScope()
    async with TaskGroup() as group:
        protocol = _WebsocketProtocol(partial(_run_websocket, app, group, discarding), client, http, group)
        await protocol.upgrade(request)
        while not client.closing:
            data = await client.read()
            await protocol.handle(RawData(data))
            if not data:
                break
        await protocol.handle(Closed())
        discarding.cancel()


class _WebsocketProtocol(H11Protocol):
    """hypercorn's HTTP/1.1 protocol, used only from a websocket upgrade request onwards."""

    connection: Any  # h11.Connection, or H11WSConnection after the upgrade.

    def __init__(self, app: ASGIApp, client: Client, http: h11.Connection, group: TaskGroup) -> None:
        super().__init__(
            ASGIWrapper(app),
            _CONFIG,
            WorkerContext(None),
            group,
            ConnectionState(cast(Any, {"peer": client.peer, "connection": client})),
            client.peer.kind == "tls",
            (client.peer.address, 0),
            None,
            partial(_send, client),
        )
        self.connection = http
        self._client = client
        self._handshake_done = trio.Event()  # Set once the websocket is accepted or its rejection is sent.

    async def upgrade(self, request: h11.Request) -> None:
        """Start the application on an upgrade request, and process the data that arrived along with it."""
        await self._create_stream(request)
        await self._handle_events()

    async def _handle_events(self) -> None:
        """Process incoming websocket data, after the upgrade has been accepted or rejected.

        Messages sent along with the upgrade request wait until then. Nothing is read while a rejection is being sent.
        """
        if self._client.closing:
            return
        stream = cast(WSStream, self.stream)
        if not self._handshake_done.is_set():
            await self._handshake_done.wait()
        if stream is None or not stream.handshake.accepted:  # Otherwise all further data would be buffered.
            self._client.end()
            return
        if not isinstance(stream.connection, MessageSplitter):
            stream.connection = cast(Any, MessageSplitter(stream.connection, cast(dict[str, Any], stream.scope)))
        try:
            await super()._handle_events()
            while (
                cast(Any, stream.connection).has_more and not stream.closed and stream.buffer.length <= _MESSAGE_LIMIT
            ):
                await trio.lowlevel.checkpoint()
                await stream._handle_events()
        except wsproto.utilities.RemoteProtocolError as error:
            address = self._client.peer.address
            logger.info("client sent an invalid websocket message", address=address, reason=str(error))
            self._client.end()
        # hypercorn has rejected the message but would buffer all further data.
        if stream.buffer.length > _MESSAGE_LIMIT:
            self._client.has_unread_request = True
            self._client.end()

    async def stream_send(self, event: StreamEvent) -> None:
        """Send a websocket stream event, working around two hypercorn problems.

        hypercorn reports a clean close by the client as abnormal, and sends a second response after an interrupted
        rejection.
        """
        if isinstance(event, StreamResponse) and self.connection.h11_connection.our_state is not h11.SEND_RESPONSE:
            raise trio.BrokenResourceError("the client disconnected during the response")
        if isinstance(event, StreamClosed) or (isinstance(event, StreamResponse) and event.status_code == 101):
            self._handshake_done.set()
        if isinstance(event, StreamClosed) and isinstance(self.stream, WSStream):
            self.stream.state = ASGIWebsocketState.CLOSED
        await super().stream_send(event)


async def _send(client: Client, event: Event) -> None:
    """Handle a write or close event from hypercorn's protocol."""
    if isinstance(event, RawData):
        await client.write(event.data)
    elif isinstance(event, Closed):
        client.end()


async def _run_websocket(
    app: ASGIApp, group: TaskGroup, discarding: trio.CancelScope, scope: Any, receive: Any, send: Any
) -> None:
    """Run a websocket handler, then discard its unread messages.

    hypercorn would otherwise block on its full queue and never close the connection. This is not a method, because that
    would put each protocol object in a reference cycle.
    """

    async def discard() -> None:
        with discarding:
            while True:
                await receive()

    try:
        await app(scope, receive, send)
    finally:
        group.spawn(discard)


class MatchOnlyRule(QuartRule):
    """A route for which `url_for` does not work. Compiling Werkzeug's URL builders would slow down every start."""

    def _compile_builder(self, append_unknown: bool = True) -> Callable[..., tuple[str, str]]:
        return _refuse_to_build


def _refuse_to_build(rule: MatchOnlyRule, **_values: object) -> tuple[str, str]:
    raise TypeError(f"Cannot build a URL for {rule.rule}: routes only match requests. Format the URL instead")
