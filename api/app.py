"""The Quart application: routing, authorization, concurrency limits, CORS and JSON error responses."""

from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Any, TypeVar, cast

import structlog
import trio
from quart import websocket
from quart.utils import encode_headers
from quart.wrappers import Response
from quart.wrappers.response import DataBody
from quart_trio import QuartTrio
from quart_trio.asgi import TrioASGIHTTPConnection
from quart_trio.wrappers import TrioResponse
from werkzeug.exceptions import HTTPException, MethodNotAllowed

from lxdnode.api import responses, routes
from lxdnode.api.auth import RequestLimiter, authorize, identify
from lxdnode.api.forward import Forward, OnOtherMember, forward, relay
from lxdnode.api.member_connections import ConnectionPool
from lxdnode.api.request import ApiRequest, Body, form
from lxdnode.api.route import Route
from lxdnode.api.server.websockets import Socket, WebsocketConnection
from lxdnode.node.errors import Forbidden, Invalid, NodeError, error_message, first_exception
from lxdnode.node.services import Services
from lxdnode.node.trio_util import run_until, unwrap_exception_groups

logger = structlog.get_logger(__name__)
T = TypeVar("T")
METHODS = ("GET", "PUT", "POST", "DELETE", "PATCH")
ANY = "ANY"
_FORM = "application/x-www-form-urlencoded"
_FORM_SIZES = range(1, 64 * 2**10)
"""Body sizes that are parsed as a form. Larger ones are files: curl labels every body as a form."""
_CORS = (
    ("Access-Control-Allow-Origin", "core.https_allowed_origin"),
    ("Access-Control-Allow-Methods", "core.https_allowed_methods"),
    ("Access-Control-Allow-Headers", "core.https_allowed_headers"),
)


class HTTPRequest(TrioASGIHTTPConnection):
    """Handles one HTTP request in its connection's task.

    The handler reads the body on demand, so no feeder task is needed and TCP applies backpressure to fast clients.
    """

    async def __call__(self, receive: Any, send: Any) -> None:
        app = cast(App, self.app)
        scope = cast(dict[str, Any], self.scope)
        headers = scope["lxdnode.headers"]
        scope["lxdnode.body"] = Body(receive, _length(headers))
        scope["lxdnode.receive"] = receive
        if scope["method"] == "OPTIONS":
            response: Any = TrioResponse(b"", 200)
            del response.headers["Content-Type"]
        else:
            response = await self._dispatch(app, scope, receive, send)
        if response is not None:
            app.add_cors_headers(scope["path"], headers, response)
            await self._send_response(send, response)

    async def _send_response(self, send: Any, response: Any) -> None:
        """Send a response, using a single body message if the body is already in memory."""
        if isinstance(response.response, DataBody):
            headers = encode_headers(response.headers)
            await send({"type": "http.response.start", "status": response.status_code, "headers": headers})
            await send({"type": "http.response.body", "body": response.response.data})
        else:
            await super()._send_response(send, response)

    async def _dispatch(self, app: "App", scope: dict[str, Any], receive: Any, send: Any) -> Any:
        """Handle a request locally or forward it. Return the response, or None if another member's was relayed.

        If the target member replies that it does not own the object, the handler is run again after a read barrier.
        """
        response = await app.handle(scope)
        for last in (False, True):
            if not isinstance(response, Forward):
                return response
            relaying = partial(relay, app.links, response, scope, send, last)
            try:
                # A GET is cancelled if its client disconnects. Other requests run to completion.
                is_read = scope["method"] == "GET"
                if is_read and not scope["lxdnode.body"].is_empty:
                    # Ansible sends a body with every request, and only one task at a time can read the connection.
                    await response.call.body(response.call.limit)
                if await (app.while_connected(relaying, receive) if is_read else relaying()) is not False:
                    return None
            except NodeError as error:
                return responses.failure(error, response.call.request)
            await app.node.store.barrier()
            response = await app.handle(scope)
        return response


class App(QuartTrio):
    """The REST API application of one member. `fast_routes` holds the fast-path routes, which need no task of their
    own.
    """

    asgi_http_class = HTTPRequest
    asgi_websocket_class = WebsocketConnection

    def __init__(self, parts: Services, declarations: list[Route]) -> None:
        super().__init__("lxdnode.api", static_folder=None)
        self.parts = parts
        self.node = parts.node
        self._slots = RequestLimiter()
        self.links = ConnectionPool(parts.node, self._slots)
        self.shutting_down = trio.Event()
        """Set at daemon shutdown, to cancel long-running requests."""
        self.declarations = declarations
        self.fast_routes = {one.path.encode(): one for one in declarations if one.hot}
        self.untrusted_turn = trio.Lock()
        """Lock that untrusted clients acquire before each request.

        It changes hands once per event loop iteration, which spreads a burst of requests over many iterations.
        """
        self.url_map.merge_slashes = False
        self.config.update(MAX_CONTENT_LENGTH=None, BODY_TIMEOUT=None, RESPONSE_TIMEOUT=None)
        for one in declarations:
            self._register(one)
        self._paths = self.url_map.bind("")
        self.register_error_handler(HTTPException, self._refuse_socket)

    def _register(self, route: Route) -> None:
        methods = [*METHODS, "HEAD"] if route.method == ANY else [route.method]
        view: Any = partial(self._socket if route.websocket else self._handle_route, route)
        self.add_url_rule(
            route.path,
            f"{route.method} {route.path}",
            view,
            methods=None if route.websocket else methods,
            websocket=route.websocket,
            provide_automatic_options=False,
        )

    def make_request(self, scope: Mapping[str, Any], arguments: Mapping[str, str]) -> ApiRequest:
        """Authenticate the request in an ASGI scope, and return the request object for its handler."""
        headers: Mapping[str, str] = scope["lxdnode.headers"]
        caller = identify(self.node.trust, scope["state"]["peer"], headers)
        return ApiRequest(
            self.parts,
            caller,
            scope.get("method", "GET"),
            scope["path"],
            scope["query_string"],
            headers,
            scope["lxdnode.body"],
            arguments,
        )

    def handle_fast(self, route: Route, scope: dict[str, Any]) -> Response:
        """Handle a request for a fast-path route synchronously."""
        call = self.make_request(scope, {})
        try:
            authorize(call.caller, call.headers, route.guest)
            response = cast(Response, route.handler(call))
        except Exception as error:
            response = responses.failure(error, call.request)
        logger.debug("request answered", request=call.request, author=call.caller.author, status=response.status_code)
        self.add_cors_headers(call.path, call.headers, response)
        return response

    async def handle(self, scope: dict[str, Any]) -> Response:
        """Route and handle a non-websocket request, bypassing Quart's request contexts and signals."""
        try:
            with unwrap_exception_groups():
                endpoint, arguments = self._paths.match(scope["path"], scope["method"])
                view = cast(Callable[..., Awaitable[Response]], self.view_functions[endpoint])
                return await view(scope, arguments)
        except HTTPException as error:
            return self._refuse(scope, error)
        except Exception as error:
            return responses.failure(error, f"{scope['method']} {scope['path']}")

    async def _handle_route(self, route: Route, scope: dict[str, Any], arguments: Mapping[str, str]) -> Response:
        """Authorize a request, validate it, and run its handler, converting exceptions to error responses."""
        call, begun, why = self.make_request(scope, arguments), trio.current_time(), ""
        scope["lxdnode.body"].is_authorized = partial(self.node.trust.may_proceed, call.caller)
        try:
            if route.method != ANY and (refused := await self._precheck(route, call)):
                return refused
            if call.headers.get("content-type", "").startswith(_FORM) and _length(call.headers) in _FORM_SIZES:
                call.form = form(await call.body()) or {}
            call.check_project()
            response = await self._run(route, call, scope["lxdnode.receive"])
        except OnOtherMember as elsewhere:
            response = forward(call, elsewhere.member)
        except Exception as error:
            response, why = responses.failure(error, call.request), error_message(first_exception(error))
        if not isinstance(response, Forward):  # A forwarded request is logged by the member that handles it.
            _log_request(call, scope["raw_path"].decode("ascii"), response, trio.current_time() - begun, why)
        if call.stale is None or (route.method != "GET" and response.status_code < 400):
            return response  # The read was confirmed, or Raft validated the write's preconditions.
        return responses.mark_stale(response, call.stale)

    async def _precheck(self, route: Route, call: ApiRequest) -> Response | None:
        """Check a request's authorization, method and headers. Return an early response, or None to proceed.

        Raises:
            Forbidden: The caller is not authorized.
            Invalid: The request uses a header that is not allowed for this caller or route.
        """
        is_known = call.caller.trusted or route.invited(call)
        try:
            authorize(call.caller, call.headers, route.guest or is_known)
        except Forbidden:
            if not self.node.logins.applies_to(call.headers):
                raise
            return responses.login(*await self.node.logins.challenge(call.headers))
        if call.method == "HEAD":
            return _unknown_method("HEAD")
        if not is_known and "transfer-encoding" in call.headers:
            raise Invalid("Chunked request bodies are accepted only from trusted clients: send a Content-Length header")
        if call.method != "GET" and not route.once and call.transaction:
            raise Invalid(
                f"Nothing was changed now: {call.request} does not support X-LXD-Node-Transaction and would "
                "be executed again. Check whether it already took effect, and if not, retry without the "
                "header"
            )
        return None

    async def _run(self, route: Route, call: ApiRequest, receive: Any) -> Response:
        if route.hot:
            return cast(Response, route.handler(call))
        if route.long:
            response = await self.while_connected(partial(route.handler, call), receive)
            return response or responses.error(503, "the daemon is shutting down")
        async with self._slots.acquire(call.caller) as slot:
            if not self.node.trust.may_proceed(call.caller):  # Trust may have been revoked while waiting.
                raise Forbidden
            call.attach_slot(slot)
            return cast(Response, await route.handler(call))

    async def while_connected(self, function: Callable[[], Awaitable[T]], receive: Any) -> T | None:
        """Run `function` and return its result, or return None if the client disconnects or the daemon stops first."""

        async def gone() -> None:
            while (await receive())["type"] != "http.disconnect":
                pass

        return await run_until(function, gone, self.shutting_down.wait)

    async def _socket(self, route: Route, **arguments: str) -> Response | None:
        """Run a websocket route's handler. Errors become HTTP responses until the websocket has been accepted."""
        call = self.make_request(cast(dict[str, Any], websocket.scope), arguments)
        try:
            authorize(call.caller, call.headers, route.guest)
            call.socket = Socket(websocket._get_current_object())  # type: ignore[attr-defined]
            if trusted := self.node.trust.authenticate(call.caller.peer, call.headers):
                call.socket.require_trust(trusted)  # The client may have become trusted since it connected.
            return cast(Response | None, await route.handler(call))
        except Exception as error:
            response = responses.failure(error, call.request)
            if call.socket is not None and call.socket.accepted:
                await call.socket.close(1011)
                return None
            return response

    async def _refuse_socket(self, error: HTTPException) -> Response:
        return self._refuse(cast(dict[str, Any], websocket.scope), error)

    def _refuse(self, scope: dict[str, Any], error: HTTPException) -> Response:
        """Return the error for a request without a handler: 404 for an unknown path, 501 for an unsupported method."""
        method = scope.get("method", "GET")
        if not isinstance(error, MethodNotAllowed):
            if error.code == 404:
                return responses.error(404, "not found")
            return responses.error(error.code or 500, error.description or error.name)
        call = self.make_request(scope, {})
        if not call.caller.trusted:
            return responses.error(403, "not authorized")
        return responses.error(501, "not implemented") if method in METHODS else _unknown_method(method)

    async def handle_exception(self, error: Exception) -> Response:
        """Return an error response for an exception raised outside any handler."""
        return responses.failure(error, "request")

    def add_cors_headers(self, path: str, headers: Mapping[str, str], response: Any) -> None:
        """Add the configured CORS headers to a response, except on /internal paths."""
        if path.startswith("/internal"):
            return
        settings = self.node.settings
        if "origin" in headers and settings.get("core.https_allowed_origin"):
            for name, key in _CORS:
                if value := settings.get(key):
                    response.headers[name] = value
        if settings.flag("core.https_allowed_credentials"):
            response.headers["Access-Control-Allow-Credentials"] = "true"


def _log_request(call: ApiRequest, path: str, response: Response, seconds: float, why: str) -> None:
    """Log a finished request: changes at info level, status 500 as a warning, and everything else at debug level.

    Requests that start an operation are logged when the operation ends. `path` must still be percent-encoded, so that
    it has no control characters.
    """
    summary = {"author": call.caller.author, "request": f"{call.method} {path}", "seconds": round(seconds, 3)}
    status = response.status_code
    if call.method in ("GET", "HEAD") or status == 202 or path.startswith("/internal/"):
        logger.debug("request answered", status=status, **summary)
    elif status < 400:
        logger.info("request done", **summary)
    else:
        tell = logger.warning if status == 500 else logger.info
        tell("request refused", **summary, status=status, why=why)


def create_app(parts: Services) -> App:
    """Create the API application with all routes, backed by the daemon's services."""
    return App(parts, routes.declarations())


def _unknown_method(method: str) -> Response:
    return responses.error(404, f"Method '{method}' not found")


def _length(headers: Mapping[str, str]) -> int | None:
    """Return a request's body length: 0 if there is no body, or None if it is chunked. h11 has validated it."""
    return None if "transfer-encoding" in headers else int(headers.get("content-length", 0))
