"""HTTP/1.1 server loop that runs the ASGI application in the connection's own task.

Unlike hypercorn's TCPServer and HTTPStream, it reads a request body only on demand, and needs no task per request.
"""

import http.client
import re
from collections.abc import Mapping
from contextlib import nullcontext
from functools import lru_cache, partial
from time import time
from typing import Any, cast
from urllib.parse import unquote
from wsgiref.handlers import format_date_time

import h11
import structlog
import trio
from quart.wrappers import Response
from quart.wrappers.response import DataBody

from lxdnode.api import responses
from lxdnode.api.app import App
from lxdnode.api.auth import identify, is_cross_site, is_embedded, is_essential
from lxdnode.api.forward import splice, tunnel, websocket_owner
from lxdnode.api.request import BAD_PERCENT_ESCAPE, body_length, headers_of
from lxdnode.api.server import downloads
from lxdnode.api.server.adapter import is_handshake, serve_websocket
from lxdnode.api.server.listener import DRAIN_SECONDS, Connection
from lxdnode.api.server.sendfile import sendfile
from lxdnode.node.auth.downloads import Download
from lxdnode.node.auth.identity import Caller
from lxdnode.node.errors import Invalid, OverBudget, error_message, first_exception, is_internal_error
from lxdnode.node.http import h11_limits
from lxdnode.node.machinery import budgets

logger = structlog.get_logger(__name__)

HEAD_LIMIT = 64 * 2**10
DRAIN_BYTES = 256 * 2**10
"""Maximum bytes of an unread request body to discard before closing the connection instead."""
_MAX_COPIED_BODY = 1 << 20  # A larger response body is not copied just to share a write with its headers.
_MAX_MERGED_CHUNKS = 256
"""Maximum body chunks merged into one message. Each costs microseconds, and one read may contain 40,000."""
_MIN_DRAIN_COST = 16 * 2**10
"""Minimum size counted for each discarded body message."""
_HOST = (b"host", b"lxd-node")
_DOWNLOAD = (b"content-type", responses.BINARY.encode())
_PROTOCOL = b"sec-websocket-protocol"
_UI_PROTOCOL = (_PROTOCOL, b"lxd-node")
_LOGIN_OFFER = re.compile(rb"lxd-node, *bearer\.([\w.-]+)")
"""How a browser sends its login with a websocket request, where it cannot set headers."""
_INERT = (
    (b"x-content-type-options", b"nosniff"),
    (b"content-security-policy", b"sandbox; default-src 'none'; frame-ancestors 'none'"),
)
"""Default response headers. An instance's file that ran as a page or script could use the web UI's login."""
_IGNORED = frozenset({b"sec-websocket-extensions", b"sec-websocket-protocol"})
_NO_HANDSHAKE = (
    "A websocket request needs Connection: Upgrade, a Sec-WebSocket-Key, Sec-WebSocket-Version: 13, and no body"
)


async def serve(connection: Connection, app: App) -> None:
    """Serve HTTP on a connection until it closes. Only trio.Cancelled propagates."""
    try:
        await Protocol(connection, app).run()
    except Exception as error:
        cause = first_exception(error)
        if not is_internal_error(cause):  # A streamed body has failed after its status was sent.
            logger.warning("response aborted", address=connection.peer.address, error=error_message(cause))
        elif not isinstance(cause, trio.BrokenResourceError | trio.ClosedResourceError):
            logger.exception("connection failed", address=connection.peer.address)
    finally:
        await connection.close()


class Protocol:
    """HTTP/1.1 protocol handler for one connection."""

    def __init__(self, connection: Connection, app: App) -> None:
        self._client = connection
        self._app = app
        self._pending_head = b""
        self._lookahead: Any = None  # Look-ahead event after the last body message.
        self._bodiless = False
        self._connection_charge: budgets.Charge | None = None
        self._is_body_empty = False  # Of the current request.
        self._h11 = h11_limits.Connection(h11.SERVER, HEAD_LIMIT)

    async def run(self) -> None:
        """Read and handle requests until the connection is closing."""
        try:
            self._count_connection(self._app.node.trust.authenticate(self._client.peer, {}))
            while not self._client.closing:
                data = await self._client.read()
                self._h11.receive_data(data)
                await self._handle_requests()
                if not data:
                    break
        except OverBudget as error:
            await self._send_error_response(429, str(error))
        finally:
            if self._connection_charge:
                self._connection_charge.release()

    def _count_connection(self, caller: Caller | None) -> None:
        """Charge the connection to its client once that is known to be restricted, or raise OverBudget."""
        if self._connection_charge is None and caller and (account := caller.account()):
            self._connection_charge = self._app.limiter.connections.admit(account)

    async def _handle_requests(self) -> None:
        while not self._client.closing:
            await self._take_turn()
            try:
                event = self._h11.next_event()
            except h11.RemoteProtocolError as error:
                await self._send_error_response(error.error_status_hint)
                self._client.end()
                return
            if not isinstance(event, h11.Request):
                return
            self._client.begin_request(event.method)
            async with self._app.request_turns:
                pass
            await self._run_request(event)

    async def _take_turn(self) -> None:
        if self._client.is_untrusted:
            async with self._app.untrusted_turn:
                pass

    async def _run_request(self, request: h11.Request) -> None:
        """Handle one HTTP request completely, then prepare the connection for the next one."""
        if not request.target.startswith((b"/", b"*")) or BAD_PERCENT_ESCAPE.search(request.target):
            await self._send_error_response(400)
            self._client.end()
            return
        request, link = downloads.resolve(self._app.node.trust.downloads, request, self._client.peer)
        try:
            await self._dispatch(request, link)
        finally:
            if link:
                link.has_responded.set()

    async def _dispatch(self, request: h11.Request, link: Download | None) -> None:
        """Handle a well-formed request. `link` is the download link that it has come from, if any."""
        scope = self._scope(request)
        headers: Mapping[str, str] = scope["lxdnode.headers"]
        if self._app.node.logins.applies_to(headers):
            await self._app.node.logins.prepare()
        is_remote = self._client.peer.kind == "tls" and not self._client.peer.metrics_only
        if is_remote and (token := self._app.node.trust.oidc.token_of(headers)):
            await self._app.node.trust.oidc.prepare(token, self._client.peer.address)
        known = self._client.client
        # A restricted client may have gained projects since its last request, and could lose them during this one.
        account = None
        if self._client.peer.kind == "tls" and not (known and known.is_admin and not known.uses_bearer):
            caller = self._app.node.trust.authenticate(self._client.peer, headers)
            self._client.client = caller if caller and caller.member is None else None
            if caller and caller.uses_bearer and self._client.is_untrusted:
                self._client.require_trust(caller)  # It has no certificate, but must not be evicted or slowed.
                self._client.is_untrusted = False
            self._count_connection(caller)
            if caller and caller.member is not None:
                caller = identify(self._app.node.trust, self._client.peer, headers)
            account = caller.account(is_essential=is_essential(scope["method"], scope["path"])) if caller else None
        budgets.request_charge.set(None)
        if headers.get("upgrade", "").lower() == "websocket" and scope["method"] == "GET":
            await self._create_websocket(request, scope)
            return
        self._is_body_empty = body_length(headers) == 0
        if headers.get("upgrade") == "sftp" and scope["method"] == "GET" and self._is_body_empty:
            scope["lxdnode.upgrade"] = self._upgrade
        self._bodiless = scope["method"] == "HEAD"
        if self._client.peer.kind == "unix" and not self._bodiless:
            scope["lxdnode.send_file"] = self._send_file
        with self._app.limiter.requests.admit(account) if account else nullcontext() as charge:
            budgets.request_charge.set(charge)
            send: downloads.Send = partial(self._respond_within, charge, scope["method"]) if charge else self._respond
            if link:
                send = partial(downloads.send_attachment, link, send)
            await self._app(cast(Any, scope), cast(Any, self._receive), cast(Any, send))
        if self._client.is_untrusted and "transfer-encoding" in headers:
            await self._recycle(0)  # Do not drain: chunks and trailers are expensive and would bypass the rate limit.
        else:
            await self._recycle(DRAIN_BYTES)

    async def _create_websocket(self, request: h11.Request, scope: dict[str, Any]) -> None:
        """Handle a websocket upgrade locally, or tunnel it to the member that owns the operation.

        Extensions and subprotocols other than the UI's are stripped, so that hypercorn never parses them.
        """
        headers = [header for header in scope["headers"] if header[0] not in _IGNORED or header == _UI_PROTOCOL]
        if not is_handshake(headers, scope["http_version"]):
            await self._send_buffered(responses.error(400, _NO_HANDSHAKE))
            self._client.end()
            return
        if trusted := self._app.node.trust.authenticate(self._client.peer, scope["lxdnode.headers"]):
            self._client.require_trust(trusted)
        if owner := websocket_owner(self._app.node, scope):
            await self._tunnel(*owner, scope)
        else:
            self._client.is_websocket = True
            upgrade = h11.Request(method=b"GET", headers=headers, target=request.target)
            await serve_websocket(self._app, self._client, self._h11, upgrade)
            self._client.end()

    async def _upgrade(self, stream: trio.abc.Stream) -> None:
        """Switch the connection to SFTP, and relay it to `stream`. This is the `Relay` of `responses.Upgrade`."""
        self._h11.next_event()  # The end of the request, which has no body.
        self._client.is_upgraded = True
        headers = [(b"connection", b"Upgrade"), (b"upgrade", b"sftp")]
        accepted = h11.InformationalResponse(status_code=101, reason=reason(101), headers=headers)
        await self._client.write(self._encode(accepted))
        await splice(self._client, stream, self._h11.trailing_data[0])

    async def _tunnel(self, member: int, caller: Caller, scope: dict[str, Any]) -> None:
        try:
            await tunnel(self._app.links, member, caller, scope, self._client, self._h11)
        except Exception as error:
            logger.info("websocket to another member ended", member=member, error=str(first_exception(error)))
            if self._h11.our_state in (h11.IDLE, h11.SEND_RESPONSE):
                await self._send_buffered(responses.failure(error, f"GET {scope['path']}"))
            self._client.end()

    def _scope(self, request: h11.Request) -> dict[str, Any]:
        path, _, query = bytes(request.target).partition(b"?")
        # Replace the untrusted, unused Host header with a valid one, because routing parses it.
        received = [(name.lower(), value) for name, value in request.headers.raw_items()]
        sent = dict(received)
        left_out = (b"host",) if is_cross_site(sent) else (b"host", b"origin")
        raw = [_HOST, *(header for header in received if header[0] not in left_out)]
        if is_embedded(sent):
            raw.append((b"origin", b"null"))
        if offer := _LOGIN_OFFER.fullmatch(sent.get(_PROTOCOL, b"")):
            raw = [header for header in raw if header[0] != _PROTOCOL]
            raw += [_UI_PROTOCOL, (b"authorization", b"Bearer " + offer[1])]
        peer = self._client.peer
        return {
            "type": "http",
            "http_version": request.http_version.decode(),
            "asgi": {"spec_version": "2.1", "version": "3.0"},
            "method": request.method.decode("ascii"),
            "scheme": "https" if peer.kind == "tls" else "http",
            "path": unquote(path.decode("ascii")),
            "raw_path": path,
            "query_string": query,
            "root_path": "",
            "headers": raw,
            "client": (peer.address, 0),
            "server": None,
            "state": {"peer": peer},
            "extensions": {},
            "lxdnode.headers": headers_of(raw),
            "lxdnode.update_client": self._client.update_client,
            "lxdnode.site": sent.get(b"origin") or b"https://" + sent.get(b"host", b""),
        }

    async def _receive(self) -> dict[str, Any]:
        """ASGI `receive`: read the next part of the request body on demand, without buffering ahead.

        After the end of the body, it waits for the client to disconnect, as ASGI requires.
        """
        while True:
            if self._lookahead is not None:
                await trio.lowlevel.checkpoint()
            event, self._lookahead = self._lookahead or self._next_event(), None
            if event is h11.NEED_DATA:
                if self._h11.they_are_waiting_for_100_continue:
                    try:
                        await self._client.write(self._encode(h11.InformationalResponse(status_code=100, headers=[])))
                    except (trio.BrokenResourceError, trio.ClosedResourceError):
                        return {"type": "http.disconnect"}
                data = await self._client.read()
                if not data:
                    return {"type": "http.disconnect"}
                self._h11.receive_data(data)
            elif isinstance(event, h11.Data | h11.EndOfMessage):
                return await self._body_message(event)
            elif event is h11.PAUSED:
                # A pipelined request has arrived, so the client is connected. Reading on would only fill memory.
                await trio.sleep_forever()
            else:
                return {"type": "http.disconnect"}

    async def _body_message(self, event: Any) -> dict[str, Any]:
        """Return one ASGI message for the body chunks that have been received, and for the body's end if it follows."""
        parts: list[bytes] = []
        while isinstance(event, h11.Data) and len(parts) < _MAX_MERGED_CHUNKS:
            parts.append(event.data)
            event = self._next_event()
        is_last = isinstance(event, h11.EndOfMessage)
        if not is_last:
            self._lookahead = event
        elif self._h11.our_state is not h11.DONE:
            await self._take_turn()  # The body is decoded next, at a time that the client controls.
        return {"type": "http.request", "body": b"".join(parts), "more_body": not is_last}

    def _next_event(self) -> Any:
        try:
            return self._h11.next_event()
        except h11.RemoteProtocolError as error:
            raise Invalid(f"malformed body: {error}") from error

    async def _respond(self, message: Mapping[str, Any]) -> None:
        """ASGI `send`: write the response, sending its headers together with the first part of the body."""
        if message["type"] == "http.response.start":
            headers = [*message["headers"], date()]
            if _DOWNLOAD in headers:
                self._client.begin_download()
            if self._client.peer.kind == "tls":
                present = {name for name, _value in headers}
                headers += [header for header in _INERT if header[0] not in present]
            code = message["status"]
            self._pending_head = self._encode(h11.Response(status_code=code, reason=reason(code), headers=headers))
            return
        data, self._pending_head = self._pending_head, b""
        body = b"" if self._bodiless else message.get("body", b"")
        if len(body) > _MAX_COPIED_BODY:
            for part in (data, *(self._h11.send_with_data_passthrough(h11.Data(data=body)) or ())):
                await self._client.write(part)
            data = b""
        elif body:
            data += self._encode(h11.Data(data=body))
        if not message.get("more_body", False):
            data += self._encode(h11.EndOfMessage())
        if data:
            await self._client.write(data)

    async def _respond_within(self, charge: budgets.Charge, method: str, message: Mapping[str, Any]) -> None:
        """Like `_respond`, but count the data until the client has read it. The result of a change is always sent.

        Raises:
            OverBudget: The client has left too much unread. The connection must be closed.
        """
        size = len(message.get("body", b""))
        if method == "GET" and size > budgets.REQUESTS.overhead:
            charge.grow(size)
        else:
            charge.add(size)
        await self._respond(message)
        charge.add(-size)

    async def _send_file(self, body: responses.FileBody) -> None:
        """Finish a response with a file as its body. The Content-Length must have been set."""
        head, self._pending_head = self._pending_head, b""
        self._h11.send_with_data_passthrough(h11.Data(data=cast(bytes, body)))
        await self._client.write(head)
        await sendfile(cast(trio.SocketStream, self._client.stream), body.file.fileno(), body.start, body.length)
        self._encode(h11.EndOfMessage())

    async def _send_buffered(self, response: Response) -> None:
        """Send an in-memory response in a single write."""
        headers = [(name.encode(), value.encode("latin1")) for name, value in response.headers]
        code = response.status_code
        head = self._encode(h11.Response(status_code=code, reason=reason(code), headers=[*headers, date()]))
        body = self._encode(h11.Data(data=cast(DataBody, response.response).data))
        await self._client.write(head + body + self._encode(h11.EndOfMessage()))

    async def _send_error_response(self, status_code: int, message: str = "malformed HTTP request") -> None:
        """Send a JSON error response before the connection is closed, unless a response has begun."""
        if self._h11.our_state in (h11.IDLE, h11.SEND_RESPONSE):
            self._client.has_unread_request = True
            response = responses.error(status_code, message)
            # Otherwise a forwarding member would reuse the connection for another client.
            response.headers["Connection"] = "close"
            await self._send_buffered(response)

    async def _recycle(self, left: int) -> None:
        """Prepare the connection for the next request, or close it. Discards up to `left` bytes of unread body."""
        try:
            if await self._drain(left):
                self._h11.start_next_cycle()
                self._lookahead = None
                self._client.end_request()
                return
        except (h11.ProtocolError, Invalid):
            pass
        self._client.has_unread_request = self._h11.their_state is h11.SEND_BODY
        self._client.end()

    async def _drain(self, left: int) -> bool:
        """Discard up to `left` bytes of unread request body, and return whether the connection can be reused."""
        if self._h11.our_state is not h11.DONE or self._h11.they_are_waiting_for_100_continue:
            return False
        if self._is_body_empty and self._h11.their_state is h11.SEND_BODY:
            self._h11.next_event()  # The end of the request.
        if self._h11.their_state is h11.DONE:
            return True
        with trio.move_on_after(DRAIN_SECONDS):
            while self._h11.their_state is h11.SEND_BODY and left > 0:
                message = await self._receive()
                if message["type"] != "http.request":
                    return False
                left -= max(len(message["body"]), _MIN_DRAIN_COST)
        return self._h11.their_state is h11.DONE

    def _encode(self, event: h11.Event) -> bytes:
        return self._h11.send(event) or b""


def reason(code: int) -> bytes:
    """Return the HTTP reason phrase for a status code."""
    return http.client.responses.get(code, "").encode()


def date() -> tuple[bytes, bytes]:
    """Return the Date header for a response."""
    return _date_at(int(time()))


@lru_cache(maxsize=1)
def _date_at(second: int) -> tuple[bytes, bytes]:
    return (b"date", format_date_time(second).encode("ascii"))
