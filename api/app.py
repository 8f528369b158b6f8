"""The Quart application: blueprints, the authorization hook, error handlers, CORS and request logging."""

from collections.abc import Iterable, Mapping
from functools import partial
from typing import Any, cast

import quart
import structlog
import trio
from quart.globals import request_ctx, websocket_ctx
from quart.sessions import NullSession, SessionInterface
from quart.wrappers import BaseRequestWebsocket, Request, Response
from quart_trio import QuartTrio
from quart_trio.wrappers import TrioResponse
from werkzeug.exceptions import HTTPException, InternalServerError, MethodNotAllowed, NotFound
from werkzeug.routing import MapAdapter, PathConverter, WebsocketMismatch

from lxdnode.api import audit, permissions, responses, routes
from lxdnode.api.auth import RequestLimiter, authorize
from lxdnode.api.forward import Forward, OnOtherMember, forward, relay, relay_upgrade
from lxdnode.api.member_connections import ConnectionPool
from lxdnode.api.request import SCOPE_KEY, ApiRequest, body_length, form
from lxdnode.api.route import ANY, METHODS, ApiBlueprint, Route
from lxdnode.api.routes.monitoring import METRICS_ADDRESS_PATHS, PROBE_PATHS
from lxdnode.api.server.adapter import HTTPConnection, MatchOnlyRule, WebsocketConnection
from lxdnode.api.server.websockets import Socket
from lxdnode.drivers import cpu_work
from lxdnode.node.auth import safeguards
from lxdnode.node.errors import Forbidden, Invalid, NodeError, Unavailable, error_message, first_exception
from lxdnode.node.machinery import budgets
from lxdnode.node.services import Services
from lxdnode.node.settings.settings import Settings

logger = structlog.get_logger(__name__)
_REQUESTS_PER_PASS = 4
"""Requests that start in one iteration of the event loop. Each takes about a millisecond before it first waits."""
_FORM = "application/x-www-form-urlencoded"
_FORM_SIZES = range(1, 64 * 2**10)
"""Body sizes that are parsed as a form. Larger ones are files: curl labels every body as a form."""
_CORS = (
    ("Access-Control-Allow-Origin", "core.https_allowed_origin"),
    ("Access-Control-Allow-Methods", "core.https_allowed_methods"),
    ("Access-Control-Allow-Headers", "core.https_allowed_headers"),
)


class _ForwardingConnection(HTTPConnection):
    """ASGI handler that proxies a request to another cluster member when its route returns `Forward`."""

    async def respond(self, request: Request, send: Any) -> Any:
        """Dispatch a request, forwarding it to another cluster member if the route returns `Forward`.

        If that member no longer owns the object, wait for the local database to catch up and dispatch the request
        again.
        """
        app = cast(App, self.app)
        response = await app.handle_request(request)
        try:
            for last in (False, True):
                if not isinstance(response, Forward):
                    break
                if await self._relay(app, response, send, last):
                    return None
                await app.node.store.barrier()
                response = await app.handle_request(request)
            if isinstance(response, responses.Upgrade):
                await response.serve(cast(dict[str, Any], self.scope)["lxdnode.upgrade"])
                return None
        except NodeError as error:
            async with app.request_context(request):
                return await app.finalize_request(await app.handle_user_exception(error))
        return response

    async def _relay(self, app: "App", response: Forward, send: Any, last: bool) -> bool:
        """Proxy a request to another cluster member. Return False if it must be dispatched again locally.

        A GET is cancelled when its client disconnects. Other methods run to completion.
        """
        request, scope = response.request, cast(dict[str, Any], self.scope)
        if "lxdnode.upgrade" in scope:
            return await relay_upgrade(app.links, response, scope, send, last)
        relaying = partial(relay, app.links, response, scope, send, last)
        if request.method != "GET":
            return await relaying()
        try:
            return await request.while_connected(relaying) is not False
        except Unavailable:
            if last or not response.wait_for_retry or not await request.while_connected(response.wait_for_retry):
                raise
            return False


class _NoSessions(SessionInterface):
    """Gives all requests the same read-only session. The API uses no cookies."""

    _SESSION = NullSession()

    async def open_session(self, app: quart.Quart, request: BaseRequestWebsocket) -> NullSession:
        return self._SESSION


class _TextConverter(PathConverter):
    """Matches `<text:name>` in a route. Unlike a path, it may begin with a slash."""

    regex = ".+"
    part_isolating = False


class App(QuartTrio):
    """The REST API application of one member."""

    asgi_http_class = _ForwardingConnection
    asgi_websocket_class = WebsocketConnection
    url_rule_class = MatchOnlyRule  # type: ignore[assignment]  # As for the QuartRule that it replaces.
    session_interface = _NoSessions()  # type: ignore[assignment]  # Quart infers the type of its cookie sessions.

    def __init__(self, services: Services, blueprints: Iterable[ApiBlueprint]) -> None:
        super().__init__("lxdnode.api", static_folder=None)
        self.services = services
        self.node = services.node
        self.limiter = RequestLimiter()
        self.denials = audit.DenialLog()
        self.links = ConnectionPool(services.node, self.limiter)
        self.shutting_down = trio.Event()
        """Set at daemon shutdown, to cancel long-running requests."""
        self.untrusted_turn = trio.Lock()
        """Lock that untrusted clients acquire before each request.

        It changes hands once per event loop iteration, which spreads a burst of requests over many iterations.
        """
        self.request_turns = trio.Semaphore(_REQUESTS_PER_PASS)
        """The same for the start of every request, but with several turns per iteration.

        A commit answers many clients at once, so their next requests arrive together, and Raft would wait for them all.
        """
        self.routes: dict[str, Route] = {}
        """Route declarations by endpoint name."""
        self.url_map.merge_slashes = False
        self.url_map.converters["text"] = _TextConverter
        self.config.update(MAX_CONTENT_LENGTH=None, BODY_TIMEOUT=None, RESPONSE_TIMEOUT=None)
        for blueprint in blueprints:
            self.register_blueprint(blueprint)
            self.routes |= blueprint.routes

        self.before_request(_before_request)
        self.before_websocket(_before_websocket)
        self.after_request(_after_request)
        self.register_error_handler(OnOtherMember, _forward_to_owner)
        self.register_error_handler(MethodNotAllowed, _handle_unsupported_method)
        self.register_error_handler(HTTPException, _handle_http_error)
        self.register_error_handler(Exception, _handle_error)

    def create_url_adapter(self, request: BaseRequestWebsocket | None) -> MapAdapter | None:
        """Bind the routes to a request. Quart would parse and encode the Host header, on which no route depends."""
        if request is None:
            return None
        query = request.query_string.decode()
        return MapAdapter(self.url_map, "lxd-node", "/", "", request.scheme, request.path, request.method, query)


def create_app(services: Services) -> App:
    """Create the API application with all routes, backed by the daemon's services."""
    return App(services, routes.BLUEPRINTS)


def _scope() -> dict[str, Any]:
    """Return the ASGI scope of the HTTP request or websocket that is being dispatched."""
    return cast(dict[str, Any], quart.websocket.scope if quart.has_websocket_context() else quart.request.scope)


# Before the handler.


async def _before_request() -> Response | None:
    incoming = request_ctx.request
    if incoming.method == "OPTIONS":
        return _preflight_response()
    return await _admit(cast(App, request_ctx.app), incoming)


async def _before_websocket() -> Response | None:
    return await _admit(cast(App, websocket_ctx.app), websocket_ctx.websocket)


def _preflight_response() -> Response:
    """Return the response to an OPTIONS request for any path. Browsers send these without credentials."""
    response = TrioResponse(b"", 200)
    del response.headers["Content-Type"]
    return response


async def _admit(app: App, incoming: BaseRequestWebsocket) -> Response | None:
    """Authenticate, authorize and validate an HTTP request or websocket. No handler runs without this step.

    Returns:
        A response to send instead of running the handler, or None to proceed.

    Raises:
        Forbidden: The caller is not authorized.
        Invalid: The request uses a header that is not allowed for this caller or route.
        NotFound: The request is for an unknown project.
    """
    scope = cast(dict[str, Any], incoming.scope)
    request = ApiRequest(app.services, scope, incoming.view_args or {}, app.limiter, app.shutting_down)
    scope[SCOPE_KEY] = request
    path = scope["raw_path"].decode("latin1")  # Percent-encoded, and without the secrets in a query.
    is_update = request.method in ("PUT", "PATCH")
    cpu_work.origin.set(
        cpu_work.Origin(
            request.caller.author, f"{request.method} {path}", account=request.caller.account(), is_update=is_update
        )
    )
    if incoming.endpoint is None:
        return None  # Quart raises the routing error next.
    route = app.routes[incoming.endpoint]
    if request.caller.peer.metrics_only and route.path not in METRICS_ADDRESS_PATHS:
        raise NotFound
    if route.method != ANY and (response := await _check_access(route, request)):
        return response
    if request.headers.get("content-type", "").startswith(_FORM) and body_length(request.headers) in _FORM_SIZES:
        request.form = form(await request.body()) or {}
    await permissions.confirm_forwarded(request)
    if request.caller.is_admin and request.caller.member is None and route.path.startswith("/internal/"):
        safeguards.require_fresh_code(app.node.store.view(), request.caller)  # A backup has all of the cluster's keys.
    if request.caller.trusted and not request.caller.is_admin:
        await permissions.check_restricted(route.permission, request)
    elif route.needs_project:
        await request.check_project()
    if route.websocket:
        request.socket = Socket(websocket_ctx.websocket)
        if trusted := request.node.trust.authenticate(request.caller.peer, request.headers):
            request.socket.require_trust(trusted)  # The client may have become trusted since it connected.
    return None


async def _check_access(route: Route, request: ApiRequest) -> Response | None:
    """Check a request's authorization, method and headers. Return an early response, or None to proceed."""
    # The secret alone opens an operation's websocket, also if the token has expired since the operation began.
    if not (request.caller.trusted or request.caller.peer.metrics_only or (route.websocket and route.allow_untrusted)):
        request.node.trust.oidc.check(request.headers)
    is_known = request.caller.trusted or route.allow_if(request)
    try:
        authorize(request.caller, request.headers, route.allow_untrusted or is_known)
    except Forbidden:
        if route.websocket or not request.node.logins.applies_to(request.headers):
            raise
        return responses.login(*await request.node.logins.challenge(request.headers))
    if request.method == "HEAD" and route.method != "HEAD" and route.path not in PROBE_PATHS:
        return _unknown_method("HEAD")
    if not is_known and "transfer-encoding" in request.headers:
        raise Invalid("Chunked request bodies are accepted only from trusted clients: send a Content-Length header")
    return None


# After the handler.


async def _after_request(response: Response) -> Response:
    """Count and log a request, and add the headers that do not depend on its route.

    This is a single hook, because Quart inspects each hook again for every request.
    """
    app, incoming = cast(App, request_ctx.app), request_ctx.request
    scope = cast(dict[str, Any], incoming.scope)
    request: ApiRequest | None = scope.get(SCOPE_KEY)
    if request is not None and not isinstance(response, Forward):  # The other member reports a forwarded request.
        route, status = app.routes.get(incoming.endpoint or ""), response.status_code
        seconds = trio.current_time() - request.started_at
        _count_request(request, route, status, seconds)
        if audit.is_denial(request, status):
            app.denials.add(request, scope["raw_path"].decode("ascii"), status)
        elif route is not None:
            _log_request(request, scope["raw_path"].decode("ascii"), status, seconds)
    # Only a refused write rests on the stale read. Raft has validated one that succeeded, and a 5xx may have committed.
    is_refused = 400 <= response.status_code < 500
    if request is not None and request.stale is not None and (request.method == "GET" or is_refused):
        responses.mark_stale(response, request.stale)
    if not incoming.path.startswith("/internal"):
        _add_cors_headers(app.node.settings, scope["lxdnode.headers"], response)
    return response


def _add_cors_headers(settings: Settings, request_headers: Mapping[str, str], response: Response) -> None:
    """Add the configured CORS headers to a response."""
    if "origin" in request_headers and settings.get("core.https_allowed_origin"):
        for name, key in _CORS:
            if value := settings.get(key):
                response.headers[name] = value
    if settings.flag("core.https_allowed_credentials"):
        response.headers["Access-Control-Allow-Credentials"] = "true"


def _log_request(request: ApiRequest, path: str, status: int, seconds: float) -> None:
    """Log a routed request: changes at info level, status 500 as a warning, and everything else at debug level.

    A request that starts an operation is logged when the operation ends. `path` is still percent-encoded, so it has no
    control characters.
    """
    summary = {"author": request.caller.author, "request": f"{request.method} {path}", "seconds": round(seconds, 3)}
    if request.method in ("GET", "HEAD") or status in (202, 401) or path.startswith("/internal/"):
        logger.debug("request answered", status=status, **summary)
    elif status < 400:
        logger.info("request done", **summary | audit.client_fields(request))
    else:
        log = logger.warning if status == 500 else logger.info
        log("request refused", **summary | audit.client_fields(request), status=status, reason=request.error)


def _count_request(request: ApiRequest, route: Route | None, status: int, seconds: float) -> None:
    """Count a request in the metrics, by its route's pattern: clients choose the path and could invent methods."""
    method = request.method if request.method in METHODS else "other"
    duration = None if route is None or route.long_running else seconds
    request.services.metrics.count_request(method, route.path if route else "unknown", status, duration)


# Error handlers.


async def _forward_to_owner(error: OnOtherMember) -> Response:
    request: ApiRequest = _scope()[SCOPE_KEY]
    if request.socket is not None:  # Only an operation's websockets are tunneled, before they are dispatched.
        return cast(Response, await _handle_error(error))
    return forward(request, error.member)


async def _handle_unsupported_method(_error: MethodNotAllowed) -> Response:
    """Return LXD's error response for an HTTP method that the requested path does not support.

    An untrusted client gets 403. Otherwise a standard method gives 501, and an unknown method 404.
    """
    request: ApiRequest = _scope()[SCOPE_KEY]
    if not request.caller.trusted:
        return responses.error(403, "not authorized")
    return responses.error(501, "not implemented") if request.method in METHODS else _unknown_method(request.method)


async def _handle_http_error(error: HTTPException) -> Any:
    """Convert an error raised by Quart or Werkzeug to LXD's error format."""
    if isinstance(error, InternalServerError) and isinstance(error.original_exception, Exception):
        return await _handle_error(error.original_exception)
    if isinstance(error, WebsocketMismatch):
        return responses.error(400, "This endpoint requires a websocket")
    message = "not found" if isinstance(error, NotFound) else error.description or error.name
    return responses.error(error.code or 500, message)


async def _handle_error(error: Exception) -> Any:
    """Convert an exception to an error response, or close the websocket if it has already been accepted."""
    scope = _scope()
    response = responses.failure(error, f"{scope.get('method', 'GET')} {scope['path']}")
    request: ApiRequest | None = scope.get(SCOPE_KEY)
    if request is not None:
        request.error = budgets.abbreviate(error_message(first_exception(error)), budgets.LOGGED_SIZE)
        if response.status_code == 401:
            response.headers.update(request.node.trust.oidc.challenge())
        if quart.has_websocket_context() and audit.is_denial(request, response.status_code):  # No `_after_request`.
            cast(App, websocket_ctx.app).denials.add(request, scope["raw_path"].decode("ascii"), response.status_code)
        if request.socket is not None and request.socket.accepted:
            await request.socket.close(1011)
            return None
    return response


def _unknown_method(method: str) -> Response:
    return responses.error(404, f"Method '{method}' not found")
