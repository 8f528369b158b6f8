"""HTTP/1.1 server loop that handles requests in the connection's own task, with a fast path for simple GETs.

It uses hypercorn's H11Protocol and websockets, but not its TCPServer and HTTPStream, whose extra tasks and sends
accounted for two thirds of the cost of a GET.
"""

import http.client
from collections.abc import Mapping
from functools import partial
from time import time
from typing import Any, cast
from urllib.parse import unquote
from wsgiref.handlers import format_date_time

import h11
import structlog
import trio
import wsproto
from hypercorn.app_wrappers import ASGIWrapper
from hypercorn.config import Config
from hypercorn.events import Closed, RawData
from hypercorn.protocol.events import Event as StreamEvent
from hypercorn.protocol.events import Response as StreamResponse
from hypercorn.protocol.events import StreamClosed
from hypercorn.protocol.h11 import H11Protocol, H11WSConnection
from hypercorn.protocol.ws_stream import ASGIWebsocketState, Handshake, WSStream
from hypercorn.trio.task_group import TaskGroup
from hypercorn.trio.worker_context import WorkerContext
from hypercorn.typing import ConnectionState, H11SendableEvent
from quart.wrappers import Response
from quart.wrappers.response import DataBody

from lxdnode.api import responses
from lxdnode.api.app import App
from lxdnode.api.auth import is_cross_site, is_embedded
from lxdnode.api.forward import tunnel, websocket_owner
from lxdnode.api.request import BAD_PERCENT_ESCAPE, Body, headers_of
from lxdnode.api.server.listener import DRAIN_SECONDS, Connection
from lxdnode.api.server.websockets import MessageSplitter
from lxdnode.node.auth.identity import Caller
from lxdnode.node.errors import Invalid, first_exception
from lxdnode.node.http import h11_limits

logger = structlog.get_logger(__name__)

_MESSAGE_LIMIT = 4 * 2**20
"""Maximum size in bytes of a websocket message. The largest are migration headers that list all snapshots."""
HEAD_LIMIT = 64 * 2**10
DRAIN_BYTES = 256 * 2**10
"""Maximum bytes of an unread request body to discard before closing the connection instead."""
_MAX_MERGED_CHUNKS = 256
"""Maximum body chunks merged into one message. Each costs microseconds, and one read may contain 40,000."""
_MIN_DRAIN_COST = 16 * 2**10
"""Minimum size counted for each discarded body message."""
_HOST = (b"host", b"lxd-node")
_IGNORED = frozenset({b"sec-websocket-extensions", b"sec-websocket-protocol"})
_NO_HANDSHAKE = (
    "A websocket request needs Connection: Upgrade, a Sec-WebSocket-Key, Sec-WebSocket-Version: 13, and no body"
)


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


async def serve(connection: Connection, app: App, context: WorkerContext) -> None:
    """Serve HTTP on a connection until it closes. Only trio.Cancelled propagates."""
    try:
        async with TaskGroup() as group:
            protocol = Protocol(connection, app, context, group)
            while not connection.closing:
                data = await connection.read()
                await protocol.handle(RawData(data))
                if not data:
                    break
            await protocol.handle(Closed())
            protocol.discarding.cancel()
    except Exception as error:
        if not isinstance(first_exception(error), trio.BrokenResourceError | trio.ClosedResourceError):
            logger.exception("connection failed", address=connection.peer.address)
    finally:
        await connection.close()


class Protocol(H11Protocol):
    """HTTP/1.1 protocol handler for one connection.

    Requests run inline in `_handle_events`, which hypercorn calls for received data. Websockets get their own task.
    """

    connection: Any  # h11.Connection, or H11WSConnection after a websocket upgrade.

    def __init__(self, connection: Connection, app: App, context: WorkerContext, group: TaskGroup) -> None:
        self._accepted = connection
        self._app = app
        self._pending_head = b""
        self._ahead: Any = None  # Look-ahead event after the last body message.
        self._bodiless = False
        self._answered = trio.Event()  # Set once a websocket is accepted or its rejection is sent.
        self.discarding = trio.CancelScope()  # Cancelled when reading ends.
        super().__init__(
            ASGIWrapper(partial(_run_websocket, app, group, self.discarding)),
            _CONFIG,
            context,
            group,
            ConnectionState(cast(Any, {"peer": connection.peer, "connection": connection})),
            connection.peer.kind == "tls",
            (connection.peer.address, 0),
            None,
            connection.send,
        )
        self.connection = h11_limits.Connection(h11.SERVER, HEAD_LIMIT)

    async def _handle_events(self) -> None:
        while not isinstance(self.connection, H11WSConnection) and not self._accepted.closing:
            await self._take_turn()
            try:
                event = self.connection.next_event()
            except h11.RemoteProtocolError as error:
                await self._send_error_response(error.error_status_hint)
                self._accepted.end()
                return
            if not isinstance(event, h11.Request):
                return
            self._accepted.begin_request()
            await self._run_request(event)
        if not self._accepted.closing:
            await self._handle_messages()

    async def _take_turn(self) -> None:
        if self._accepted.is_untrusted:
            async with self._app.untrusted_turn:
                pass

    async def _handle_messages(self) -> None:
        """Process incoming websocket data, after the upgrade has been accepted or rejected.

        Messages sent along with the upgrade request wait until then. Nothing is read while a rejection is being sent.
        """
        stream = cast(WSStream, self.stream)
        if not self._answered.is_set():
            await self._answered.wait()
        if stream is None or not stream.handshake.accepted:  # Otherwise all further data would be buffered.
            self._accepted.end()
            return
        if not isinstance(stream.connection, MessageSplitter):
            stream.connection = cast(Any, MessageSplitter(stream.connection, cast(dict[str, Any], stream.scope)))
        try:
            await super()._handle_events()
        except wsproto.utilities.RemoteProtocolError as error:
            address = self._accepted.peer.address
            logger.info("client sent an invalid websocket message", address=address, why=str(error))
            self._accepted.end()
        # hypercorn has rejected the message but would buffer all further data.
        if stream.buffer.length > _MESSAGE_LIMIT:
            self._accepted.has_unread_request = True
            self._accepted.end()

    async def _run_request(self, request: h11.Request) -> None:
        """Handle one HTTP request completely, then prepare the connection for the next one."""
        if not request.target.startswith((b"/", b"*")) or BAD_PERCENT_ESCAPE.search(request.target):
            await self._send_error_response(400)
            self._accepted.end()
            return
        scope = self._scope(request)
        headers: Mapping[str, str] = scope["lxdnode.headers"]
        logs_in = self._app.node.logins.applies_to(headers)
        if logs_in:
            await self._app.node.logins.prepare()
        if headers.get("upgrade", "").lower() == "websocket" and scope["method"] == "GET":
            await self._create_websocket(request, scope)
            return
        # No fast path with a target (which may be forwarded) or a login (which may contact the identity server).
        is_local_get = scope["method"] == "GET" and b"target=" not in scope["query_string"] and not logs_in
        route = self._app.fast_routes.get(scope["raw_path"]) if is_local_get else None
        if route is not None and "content-length" not in headers and "transfer-encoding" not in headers:
            await self._send_buffered(self._app.handle_fast(route, scope))
        else:
            self._bodiless = scope["method"] == "HEAD"
            # Quart runs this as an `HTTPRequest`, which calls `App.handle`.
            await self._app(cast(Any, scope), cast(Any, self._receive), cast(Any, self._respond))
        if self._accepted.is_untrusted and "transfer-encoding" in headers:
            await self._recycle(0)  # Do not drain: chunks and trailers are expensive and would bypass the rate limit.
        else:
            await self._recycle(DRAIN_BYTES)

    async def _create_websocket(self, request: h11.Request, scope: dict[str, Any]) -> None:
        """Handle a websocket upgrade locally, or tunnel it to the member that owns the operation.

        Extension and subprotocol headers are not needed, and are stripped so that hypercorn never parses them.
        """
        wanted = [(name, value) for name, value in scope["headers"] if name not in _IGNORED]
        if not _is_handshake(wanted, scope["http_version"]):
            await self._send_buffered(responses.error(400, _NO_HANDSHAKE))
            self._accepted.end()
            return
        if trusted := self._app.node.trust.authenticate(self._accepted.peer, scope["lxdnode.headers"]):
            self._accepted.require_trust(trusted)
        if found := websocket_owner(self._app.node, scope):
            await self._tunnel(*found, scope)
        else:
            self._accepted.is_websocket = True
            await self._create_stream(h11.Request(method=b"GET", headers=wanted, target=request.target))

    async def stream_send(self, event: StreamEvent) -> None:
        """Send a websocket stream event, working around two hypercorn problems.

        hypercorn reports a clean close by the client as abnormal, and sends a second response after an interrupted
        rejection.
        """
        if isinstance(event, StreamResponse) and self.connection.h11_connection.our_state is not h11.SEND_RESPONSE:
            raise trio.BrokenResourceError("the client disconnected during the response")
        if isinstance(event, StreamClosed) or (isinstance(event, StreamResponse) and event.status_code == 101):
            self._answered.set()
        if isinstance(event, StreamClosed) and isinstance(self.stream, WSStream):
            self.stream.state = ASGIWebsocketState.CLOSED
        await super().stream_send(event)

    async def _tunnel(self, member: int, caller: Caller, scope: dict[str, Any]) -> None:
        try:
            await tunnel(self._app.links, member, caller, scope, self._accepted, self.connection)
        except Exception as error:
            logger.info("websocket to another member ended", member=member, error=str(first_exception(error)))
            if self.connection.our_state in (h11.IDLE, h11.SEND_RESPONSE):
                await self._send_buffered(responses.failure(error, f"GET {scope['path']}"))
            self._accepted.end()

    def _scope(self, request: h11.Request) -> dict[str, Any]:
        path, _, query = bytes(request.target).partition(b"?")
        # Replace the untrusted, unused Host header with a valid one, because routing parses it.
        sent = dict(request.headers)
        left_out = (b"host",) if is_cross_site(sent) else (b"host", b"origin")
        raw = [_HOST, *(header for header in request.headers if header[0] not in left_out)]
        if is_embedded(sent):
            raw.append((b"origin", b"null"))
        state = self.connection_state
        return {
            "type": "http",
            "http_version": request.http_version.decode(),
            "asgi": {"spec_version": "2.1", "version": "3.0"},
            "method": request.method.decode("ascii"),
            "scheme": "https" if self.ssl else "http",
            "path": unquote(path.decode("ascii")),
            "raw_path": path,
            "query_string": query,
            "root_path": "",
            "headers": raw,
            "client": self.client,
            "server": None,
            "state": state,
            "extensions": {},
            "lxdnode.headers": headers_of(raw),
            "lxdnode.body": NO_BODY,
        }

    async def _receive(self) -> dict[str, Any]:
        """ASGI `receive`: read the next part of the request body on demand, without buffering ahead.

        After the end of the body, it waits for the client to disconnect, as ASGI requires.
        """
        while True:
            if self._ahead is not None:
                await trio.lowlevel.checkpoint()
            event, self._ahead = self._ahead or self._next_event(), None
            if event is h11.NEED_DATA:
                if self.connection.they_are_waiting_for_100_continue:
                    await self._accepted.write(
                        self.connection.send(h11.InformationalResponse(status_code=100, headers=[])) or b""
                    )
                data = await self._accepted.read()
                if not data:
                    return {"type": "http.disconnect"}
                self.connection.receive_data(data)
            elif isinstance(event, h11.Data):
                return {"type": "http.request", "body": self._merge_chunks(event), "more_body": True}
            elif isinstance(event, h11.EndOfMessage):
                if self.connection.our_state is not h11.DONE:
                    await self._take_turn()  # The body is decoded next, at a time that the client controls.
                return {"type": "http.request", "body": b"", "more_body": False}
            elif event is h11.PAUSED:
                # A pipelined request has arrived, so the client is connected. Reading on would only fill memory.
                await trio.sleep_forever()
            else:
                return {"type": "http.disconnect"}

    def _merge_chunks(self, first: h11.Data) -> bytes:
        """Merge the body chunks that have already been received, so that many small ones are handled as one."""
        parts = [first.data]
        while isinstance(event := self._next_event(), h11.Data) and len(parts) < _MAX_MERGED_CHUNKS:
            parts.append(event.data)
        self._ahead = event
        return b"".join(parts)

    def _next_event(self) -> Any:
        try:
            return self.connection.next_event()
        except h11.RemoteProtocolError as error:
            raise Invalid(f"malformed body: {error}") from error

    async def _respond(self, message: Mapping[str, Any]) -> None:
        """ASGI `send`: write the response, sending its headers together with the first part of the body."""
        if message["type"] == "http.response.start":
            headers = [*message["headers"], date()]
            code = message["status"]
            self._pending_head = self._encode(h11.Response(status_code=code, reason=reason(code), headers=headers))
            return
        data, self._pending_head = self._pending_head, b""
        if message.get("body") and not self._bodiless:
            data += self._encode(h11.Data(data=message["body"]))
        if not message.get("more_body", False):
            data += self._encode(h11.EndOfMessage())
        if data:
            await self._accepted.write(data)

    async def _send_buffered(self, response: Response) -> None:
        """Send an in-memory response in a single write."""
        headers = [(name.encode(), value.encode("latin1")) for name, value in response.headers]
        code = response.status_code
        head = self._encode(h11.Response(status_code=code, reason=reason(code), headers=[*headers, date()]))
        body = self._encode(h11.Data(data=cast(DataBody, response.response).data))
        await self._accepted.write(head + body + self._encode(h11.EndOfMessage()))

    async def _send_error_response(self, status_code: int) -> None:
        """Send a JSON error response to a malformed HTTP request."""
        if self.connection.our_state in (h11.IDLE, h11.SEND_RESPONSE):
            self._accepted.has_unread_request = True
            response = responses.error(status_code, "malformed HTTP request")
            # Otherwise a forwarding member would reuse the connection for another client.
            response.headers["Connection"] = "close"
            await self._send_buffered(response)

    async def _recycle(self, left: int) -> None:
        """Prepare the connection for the next request, or close it. Discards up to `left` bytes of unread body."""
        try:
            if await self._drain(left):
                self.connection.start_next_cycle()
                self._ahead = None
                self._accepted.end_request()
                return
        except (h11.ProtocolError, Invalid):
            pass
        self._accepted.has_unread_request = self.connection.their_state is h11.SEND_BODY
        self._accepted.end()

    async def _drain(self, left: int) -> bool:
        """Discard up to `left` bytes of unread request body, and return whether the connection can be reused."""
        if self.connection.our_state is not h11.DONE or self.connection.they_are_waiting_for_100_continue:
            return False
        with trio.move_on_after(DRAIN_SECONDS):
            while self.connection.their_state is h11.SEND_BODY and left > 0:
                message = await self._receive()
                if message["type"] != "http.request":
                    return False
                left -= max(len(message["body"]), _MIN_DRAIN_COST)
        return self.connection.their_state is h11.DONE

    def _encode(self, event: H11SendableEvent) -> bytes:
        return self.connection.send(event) or b""


async def _run_websocket(
    app: App, group: TaskGroup, discarding: trio.CancelScope, scope: Any, receive: Any, send: Any
) -> None:
    """Run a websocket handler, then discard its unread messages.

    hypercorn would otherwise block on its full queue and never close the connection. This is not a method, because that
    would put each `Protocol` in a reference cycle.
    """

    async def discard() -> None:
        with discarding:
            while True:
                await receive()

    try:
        await app(scope, receive, send)
    finally:
        group.spawn(discard)


def reason(code: int) -> bytes:
    """Return the HTTP reason phrase for a status code."""
    return http.client.responses.get(code, "").encode()


def date() -> tuple[bytes, bytes]:
    """Return the Date header for a response."""
    return (b"date", format_date_time(time()).encode("ascii"))


NO_BODY = Body(cast(Any, None), 0)


def _is_handshake(headers: list[tuple[bytes, bytes]], version: str) -> bool:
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
