"""HTTP/1.1 in the task of its connection, without a task, a channel or a timer per request.

Owns requests, answers and the hot path (api/DESIGN.md, "Connections"); refuses to know routes and trust.
hypercorn's TCPServer and HTTPStream are left out: the idle timer task, the feeding task and three sends a request
were two thirds of the cost of a GET. Its H11Protocol stays, and its websockets."""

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
from lxdnode.api.access import is_embedded, is_of_another_site
from lxdnode.api.app import App
from lxdnode.api.forward import tunnel, websocket_owner
from lxdnode.api.listener import DRAIN_SECONDS, Connection
from lxdnode.api.request import STRAY, Body, headers_of
from lxdnode.api.websockets import Pieces
from lxdnode.node.errors import Invalid, cause
from lxdnode.node.members.callers import Caller
from lxdnode.node.wire import heads

logger = structlog.get_logger(__name__)

_MESSAGE_LIMIT = 4 * 2**20
"""Bytes of a message that comes as one: the headers of a migration, with all its snapshots, are the largest."""
HEAD_LIMIT = 64 * 2**10
DRAIN_BYTES = 256 * 2**10
"""What is read of a body that the handler did not want, before the connection is given up."""
_TOGETHER = 256
"""Chunks of a body that are handed on as one: each costs the loop some microseconds, and one read may bring 40,000."""
_SMALL = 16 * 2**10
"""Bytes that such a part counts at least when it is read for nothing."""
_HOST = (b"host", b"lxd-node")
_IGNORED = frozenset({b"sec-websocket-extensions", b"sec-websocket-protocol"})
_NO_HANDSHAKE = (
    "A websocket is asked for with Connection: Upgrade, a Sec-WebSocket-Key, Sec-WebSocket-Version: 13, and no body"
)


def _configure() -> Config:
    """hypercorn's settings for all connections."""
    config = Config()
    config.include_server_header = False
    config.keep_alive_max_requests = 2**62
    config.max_app_queue_size = 4
    config.websocket_max_message_size = _MESSAGE_LIMIT
    config.errorlog = None
    return config


_CONFIG = _configure()


async def serve(connection: Connection, app: App, context: WorkerContext) -> None:
    """Reads and answers until the end of a connection; never raises but Cancelled."""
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
        if not isinstance(cause(error), trio.BrokenResourceError | trio.ClosedResourceError):
            logger.exception("connection failed", address=connection.peer.address)
    finally:
        await connection.close()


class Protocol(H11Protocol):
    """HTTP/1.1 of one connection. hypercorn's `handle` takes what has come, and calls `_handle_events`: requests run
    within that, websockets in a task of their own."""

    connection: Any  # h11.Connection, and H11WSConnection once it is a websocket

    def __init__(self, connection: Connection, app: App, context: WorkerContext, group: TaskGroup) -> None:
        self._accepted = connection
        self._app = app
        self._held = b""
        self._ahead: Any = None  # what follows the part of the body that was handed out last
        self._bodiless = False
        self._answered = trio.Event()  # whether a websocket is accepted, or its refusal is sent
        self.discarding = trio.CancelScope()  # cancelled once nothing more is read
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
        self.connection = heads.Connection(h11.SERVER, HEAD_LIMIT)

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
        if self._accepted.is_strangers:
            async with self._app.turn:
                pass

    async def _handle_messages(self) -> None:
        """What a websocket brings. A client may send messages along with its request: they wait for the answer.
        Nothing is read while a refusal waits for its client: nobody would take it."""
        stream = cast(WSStream, self.stream)
        if not self._answered.is_set():
            await self._answered.wait()
        if stream is None or not stream.handshake.accepted:  # Whatever the reason: all that follows would be kept.
            self._accepted.end()
            return
        if not isinstance(stream.connection, Pieces):
            stream.connection = cast(Any, Pieces(stream.connection, cast(dict[str, Any], stream.scope)))
        try:
            await super()._handle_events()
        except wsproto.utilities.RemoteProtocolError as error:
            address = self._accepted.peer.address
            logger.info("a client sent what is no websocket message", address=address, why=str(error))
            self._accepted.end()
        if stream.buffer.length > _MESSAGE_LIMIT:  # hypercorn has refused it, and would keep all that follows.
            self._accepted.cut_short = True
            self._accepted.end()

    async def _run_request(self, request: h11.Request) -> None:
        """Runs one request to its end."""
        if not request.target.startswith((b"/", b"*")) or STRAY.search(request.target):
            await self._send_error_response(400)
            self._accepted.end()
            return
        scope = self._scope(request)
        headers: Mapping[str, str] = scope["lxdnode.headers"]
        logs_in = self._app.node.logins.decide(headers)
        if logs_in:
            await self._app.node.logins.prepare()
        if headers.get("upgrade", "").lower() == "websocket" and scope["method"] == "GET":
            await self._create_websocket(request, scope)
            return
        # With a target another member may have to answer, which takes a tunnel; for a login the identity server.
        looks_here = scope["method"] == "GET" and b"target=" not in scope["query_string"] and not logs_in
        route = self._app.hot.get(scope["raw_path"]) if looks_here else None
        if route is not None and "content-length" not in headers and "transfer-encoding" not in headers:
            await self._send_whole(self._app.answer_hot(route, scope))
        else:
            self._bodiless = scope["method"] == "HEAD"
            # Quart runs it as an `HTTPRequest` (`api/app.py`), which calls `App.answer`.
            await self._app(cast(Any, scope), cast(Any, self._receive), cast(Any, self._respond))
        if self._accepted.is_strangers and "transfer-encoding" in headers:
            await self._recycle(0)  # Chunks and trailers are dear, and would be read out of turn.
        else:
            await self._recycle(DRAIN_BYTES)

    async def _create_websocket(self, request: h11.Request, scope: dict[str, Any]) -> None:
        """Answers a request for a websocket, here or on the member that has what it is about. Nobody needs compression
        or protocols inside of it, so that hypercorn never reads what clients say of them."""
        wanted = [(name, value) for name, value in scope["headers"] if name not in _IGNORED]
        if not _is_handshake(wanted, scope["http_version"]):
            await self._send_whole(responses.error(400, _NO_HANDSHAKE))
            self._accepted.end()
            return
        if trusted := self._app.node.trust.judge(self._accepted.peer, scope["lxdnode.headers"]):
            self._accepted.need(trusted)
        if found := websocket_owner(self._app.node, scope):
            await self._tunnel(*found, scope)
        else:
            self._accepted.is_websocket = True
            await self._create_stream(h11.Request(method=b"GET", headers=wanted, target=request.target))

    async def stream_send(self, event: StreamEvent) -> None:
        """A websocket says here that it ended in order, and not that its connection broke: hypercorn calls both
        abnormal when the client was first. It also follows a refusal that was broken off with a second answer."""
        if isinstance(event, StreamResponse) and self.connection.h11_connection.our_state is not h11.SEND_RESPONSE:
            raise trio.BrokenResourceError("the client has gone during the answer")
        if isinstance(event, StreamClosed) or (isinstance(event, StreamResponse) and event.status_code == 101):
            self._answered.set()
        if isinstance(event, StreamClosed) and isinstance(self.stream, WSStream):
            self.stream.state = ASGIWebsocketState.CLOSED
        await super().stream_send(event)

    async def _tunnel(self, member: int, caller: Caller, scope: dict[str, Any]) -> None:
        try:
            await tunnel(self._app.links, member, caller, scope, self._accepted, self.connection)
        except Exception as error:
            logger.info("websocket to another member ended", member=member, error=str(cause(error)))
            if self.connection.our_state in (h11.IDLE, h11.SEND_RESPONSE):
                await self._send_whole(responses.failure(error, f"GET {scope['path']}"))
            self._accepted.end()

    def _scope(self, request: h11.Request) -> dict[str, Any]:
        path, _, query = bytes(request.target).partition(b"?")
        # Routes are found by a name that can be one: a client's may hold anything, and nobody asks for it.
        sent = dict(request.headers)
        left_out = (b"host",) if is_of_another_site(sent) else (b"host", b"origin")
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
        """The next part of the body, read from the connection now: nothing is buffered ahead of the handler. After
        its end it waits until the client goes, as ASGI wants it."""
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
                return {"type": "http.request", "body": self._with_more(event), "more_body": True}
            elif isinstance(event, h11.EndOfMessage):
                if self.connection.our_state is not h11.DONE:
                    await self._take_turn()  # The body is decoded now, and its client has chosen the moment.
                return {"type": "http.request", "body": b"", "more_body": False}
            elif event is h11.PAUSED:
                # The next request has come already: its client is there, and reading on would only fill memory.
                await trio.sleep_forever()
            else:
                return {"type": "http.disconnect"}

    def _with_more(self, first: h11.Data) -> bytes:
        """All of the body that was read: who sends it in many small chunks has them handled, and passed on, as one."""
        parts = [first.data]
        while isinstance(event := self._next_event(), h11.Data) and len(parts) < _TOGETHER:
            parts.append(event.data)
        self._ahead = event
        return b"".join(parts)

    def _next_event(self) -> Any:
        try:
            return self.connection.next_event()
        except h11.RemoteProtocolError as error:
            raise Invalid(f"malformed body: {error}") from error

    async def _respond(self, message: Mapping[str, Any]) -> None:
        """Sends what the app answers: the head together with the first part of the body."""
        if message["type"] == "http.response.start":
            headers = [*message["headers"], date()]
            code = message["status"]
            self._held = self._encode(h11.Response(status_code=code, reason=reason(code), headers=headers))
            return
        data, self._held = self._held, b""
        if message.get("body") and not self._bodiless:
            data += self._encode(h11.Data(data=message["body"]))
        if not message.get("more_body", False):
            data += self._encode(h11.EndOfMessage())
        if data:
            await self._accepted.write(data)

    async def _send_whole(self, response: Response) -> None:
        """Sends a response whose body is in memory, at once."""
        headers = [(name.encode(), value.encode("latin1")) for name, value in response.headers]
        code = response.status_code
        head = self._encode(h11.Response(status_code=code, reason=reason(code), headers=[*headers, date()]))
        body = self._encode(h11.Data(data=cast(DataBody, response.response).data))
        await self._accepted.write(head + body + self._encode(h11.EndOfMessage()))

    async def _send_error_response(self, status_code: int) -> None:
        """The answer to what is no HTTP, in JSON like every other."""
        if self.connection.our_state in (h11.IDLE, h11.SEND_RESPONSE):
            self._accepted.cut_short = True
            response = responses.error(status_code, "malformed HTTP request")
            response.headers["Connection"] = "close"  # Else a member would keep it for the request of another client.
            await self._send_whole(response)

    async def _recycle(self, left: int) -> None:
        """Makes the connection ready for the next request, or ends it. `left`: as for `_drain`."""
        try:
            if await self._drain(left):
                self.connection.start_next_cycle()
                self._ahead = None
                self._accepted.end_request()
                return
        except (h11.ProtocolError, Invalid):
            pass
        self._accepted.cut_short = self.connection.their_state is h11.SEND_BODY
        self._accepted.end()

    async def _drain(self, left: int) -> bool:
        """Reads what the handler left of a body, up to so many bytes; whether both sides are done."""
        if self.connection.our_state is not h11.DONE or self.connection.they_are_waiting_for_100_continue:
            return False
        with trio.move_on_after(DRAIN_SECONDS):
            while self.connection.their_state is h11.SEND_BODY and left > 0:
                message = await self._receive()
                if message["type"] != "http.request":
                    return False
                left -= max(len(message["body"]), _SMALL)
        return self.connection.their_state is h11.DONE

    def _encode(self, event: H11SendableEvent) -> bytes:
        return self.connection.send(event) or b""


async def _run_websocket(
    app: App, group: TaskGroup, discarding: trio.CancelScope, scope: Any, receive: Any, send: Any
) -> None:
    """What the handler has left unread is thrown away: hypercorn would wait for ever for room in its queue, and keep
    the connection. As a method it would put each `Protocol` into a cycle, which only the collector frees."""

    async def discard() -> None:
        with discarding:
            while True:
                await receive()

    try:
        await app(scope, receive, send)
    finally:
        group.spawn(discard)


def reason(code: int) -> bytes:
    """The words beside a status code."""
    return http.client.responses.get(code, "").encode()


def date() -> tuple[bytes, bytes]:
    """The Date header of an answer."""
    return (b"date", format_date_time(time()).encode("ascii"))


NO_BODY = Body(cast(Any, None), 0)


def _is_handshake(headers: list[tuple[bytes, bytes]], version: str) -> bool:
    """Whether a request can become a websocket. A stranger's headers may hold any bytes. One with a body could not be
    passed on to another member: nobody reads the body. Of a later HTTP hypercorn asks for no key."""
    if any(name == b"transfer-encoding" or (name == b"content-length" and int(value)) for name, value in headers):
        return False
    try:
        return version == "1.1" and Handshake(headers, version).is_valid()
    except UnicodeDecodeError:
        return False
