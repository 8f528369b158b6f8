"""The application: every route on one Quart app, and what happens to each request before and after its handler.

Owns dispatch, CORS, the slots for requests in work, and JSON errors on every path (spec/rest.md 1.1); refuses to know
connections (`api/protocol.py`)."""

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
from lxdnode.api.access import Slots, admit, identify
from lxdnode.api.forward import Elsewhere, Forward, forward, relay
from lxdnode.api.links import Links
from lxdnode.api.request import Body, Call, form
from lxdnode.api.route import Route
from lxdnode.api.websockets import Socket, WebsocketConnection
from lxdnode.node.errors import Forbidden, Invalid, NodeError, cause, words_of
from lxdnode.node.parts import Parts
from lxdnode.node.wire.waiting import ungrouped, unless

logger = structlog.get_logger(__name__)
T = TypeVar("T")
METHODS = ("GET", "PUT", "POST", "DELETE", "PATCH")
ANY = "ANY"
_FORM = "application/x-www-form-urlencoded"
_FORM_SIZES = range(1, 64 * 2**10)
"""Larger ones are files: curl calls every body a form."""
_CORS = (
    ("Access-Control-Allow-Origin", "core.https_allowed_origin"),
    ("Access-Control-Allow-Methods", "core.https_allowed_methods"),
    ("Access-Control-Allow-Headers", "core.https_allowed_headers"),
)


class HTTPRequest(TrioASGIHTTPConnection):
    """One request, run in the task of its connection: its body is pulled by the handler, so there is no task that
    feeds Quart's, and a client that sends faster than the handler reads is held back by TCP."""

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
            app.allow_origin(scope["path"], headers, response)
            await self._send_response(send, response)

    async def _send_response(self, send: Any, response: Any) -> None:
        """A body that is in memory goes in one piece."""
        if isinstance(response.response, DataBody):
            headers = encode_headers(response.headers)
            await send({"type": "http.response.start", "status": response.status_code, "headers": headers})
            await send({"type": "http.response.body", "body": response.response.data})
        else:
            await super()._send_response(send, response)

    async def _dispatch(self, app: "App", scope: dict[str, Any], receive: Any, send: Any) -> Any:
        """The response, or None when a member has answered the client through the tunnel. A member that is not the
        owner refuses; after a barrier the handler looks once more (api/DESIGN.md, "Requests for other members")."""
        response = await app.answer(scope)
        for last in (False, True):
            if not isinstance(response, Forward):
                return response
            relaying = partial(relay, app.links, response, scope, send, last)
            try:
                # A client that only looks may go; what changes something is carried on without it.
                looking = scope["method"] == "GET"
                if looking and not scope["lxdnode.body"].is_empty:
                    # Ansible sends a body with each request. Only one task at a time can read the connection.
                    await response.call.body(response.call.limit)
                if await (app.while_connected(relaying, receive) if looking else relaying()) is not False:
                    return None
            except NodeError as error:
                return responses.failure(error, response.call.request)
            await app.node.store.barrier()
            response = await app.answer(scope)
        return response


class App(QuartTrio):
    """The API of one node. `hot` has the routes that the connection may answer without a task."""

    asgi_http_class = HTTPRequest
    asgi_websocket_class = WebsocketConnection

    def __init__(self, parts: Parts, declarations: list[Route]) -> None:
        super().__init__("lxdnode.api", static_folder=None)
        self.parts = parts
        self.node = parts.node
        self._slots = Slots()
        self.links = Links(parts.node, self._slots)
        self.ending = trio.Event()
        """Set when the daemon ends: who waits for something is sent home."""
        self.declarations = declarations
        self.hot = {one.path.encode(): one for one in declarations if one.hot}
        self.turn = trio.Lock()
        """Strangers wait for it before each request. It is handed on once in each round of the loop, so that hundreds
        who ask at the same moment are not all answered in one."""
        self.url_map.merge_slashes = False
        self.config.update(MAX_CONTENT_LENGTH=None, BODY_TIMEOUT=None, RESPONSE_TIMEOUT=None)
        for one in declarations:
            self._register(one)
        self._paths = self.url_map.bind("")
        self.register_error_handler(HTTPException, self._refuse_socket)

    def _register(self, route: Route) -> None:
        methods = [*METHODS, "HEAD"] if route.method == ANY else [route.method]
        view: Any = partial(self._socket if route.websocket else self._answer, route)
        self.add_url_rule(
            route.path,
            f"{route.method} {route.path}",
            view,
            methods=None if route.websocket else methods,
            websocket=route.websocket,
            provide_automatic_options=False,
        )

    def call(self, scope: Mapping[str, Any], arguments: Mapping[str, str]) -> Call:
        """The request of an ASGI scope as handlers see it, with its caller judged."""
        headers: Mapping[str, str] = scope["lxdnode.headers"]
        caller = identify(self.node.trust, scope["state"]["peer"], headers)
        return Call(
            self.parts,
            caller,
            scope.get("method", "GET"),
            scope["path"],
            scope["query_string"],
            headers,
            scope["lxdnode.body"],
            arguments,
        )

    def answer_hot(self, route: Route, scope: dict[str, Any]) -> Response:
        """The answer of a hot route, at once."""
        call = self.call(scope, {})
        try:
            admit(call.caller, call.headers, route.guest)
            response = cast(Response, route.handler(call))
        except Exception as error:
            response = responses.failure(error, call.request)
        logger.debug("request answered", request=call.request, author=call.caller.author, status=response.status_code)
        self.allow_origin(call.path, call.headers, response)
        return response

    async def answer(self, scope: dict[str, Any]) -> Response:
        """The answer to a request that is no websocket. Quart's request, contexts and signals are left out: no handler
        uses them."""
        try:
            with ungrouped():
                endpoint, arguments = self._paths.match(scope["path"], scope["method"])
                view = cast(Callable[..., Awaitable[Response]], self.view_functions[endpoint])
                return await view(scope, arguments)
        except HTTPException as error:
            return self._refuse(scope, error)
        except Exception as error:
            return responses.failure(error, f"{scope['method']} {scope['path']}")

    async def _answer(self, route: Route, scope: dict[str, Any], arguments: Mapping[str, str]) -> Response:
        """Runs a handler: trust first, then the method, then a slot, then the handler (spec/rest.md 1.1)."""
        call, begun, why = self.call(scope, arguments), trio.current_time(), ""
        scope["lxdnode.body"].is_welcome = partial(self.node.trust.may_send, call.caller)
        try:
            if route.method != ANY and (refused := await self._refused(route, call)):
                return refused
            if call.headers.get("content-type", "").startswith(_FORM) and _length(call.headers) in _FORM_SIZES:
                call.form = form(await call.body()) or {}
            call.check_project()
            response = await self._run(route, call, scope["lxdnode.receive"])
        except Elsewhere as elsewhere:
            response = forward(call, elsewhere.member)
        except Exception as error:
            response, why = responses.failure(error, call.request), words_of(cause(error))
        if not isinstance(response, Forward):  # Who answers it has the line.
            _tell(call, scope["raw_path"].decode("ascii"), response, trio.current_time() - begun, why)
        if call.stale is None or (route.method != "GET" and response.status_code < 400):
            return response  # what was read, or: the log has checked what the change was based on
        return responses.mark_stale(response, call.stale)

    async def _refused(self, route: Route, call: Call) -> Response | None:
        """The answer to who may not ask this, if it is no error; None for all others."""
        is_known = call.caller.trusted or route.invited(call)
        try:
            admit(call.caller, call.headers, route.guest or is_known)
        except Forbidden:
            if not self.node.logins.decide(call.headers):
                raise
            return responses.login(*await self.node.logins.ask(call.headers))
        if call.method == "HEAD":
            return _unknown_method("HEAD")
        if not is_known and "transfer-encoding" in call.headers:
            raise Invalid("A body in chunks is taken from trusted clients only: send its Content-Length")
        if call.method != "GET" and not route.once and call.transaction:
            raise Invalid(
                f"Nothing was changed now: {call.request} takes no X-LXD-Node-Transaction, and would be done again. "
                "Look whether it was done before, and ask without the header if not"
            )
        return None

    async def _run(self, route: Route, call: Call, receive: Any) -> Response:
        if route.hot:
            return cast(Response, route.handler(call))
        if route.long:
            response = await self.while_connected(partial(route.handler, call), receive)
            return response or responses.error(503, "the daemon is shutting down")
        async with self._slots.take(call.caller) as slot:
            if not self.node.trust.may_send(call.caller):  # It may have waited for long.
                raise Forbidden
            call.work_in(slot)
            return cast(Response, await route.handler(call))

    async def while_connected(self, function: Callable[[], Awaitable[T]], receive: Any) -> T | None:
        """What `function` returns; None when its client has gone, or the daemon ends, before that."""

        async def gone() -> None:
            while (await receive())["type"] != "http.disconnect":
                pass

        return await unless(function, gone, self.ending.wait)

    async def _socket(self, route: Route, **arguments: str) -> Response | None:
        """Runs the handler of a websocket route; until it has accepted the socket it may still answer with an error."""
        call = self.call(cast(dict[str, Any], websocket.scope), arguments)
        try:
            admit(call.caller, call.headers, route.guest)
            call.socket = Socket(websocket._get_current_object())  # type: ignore[attr-defined]
            if trusted := self.node.trust.judge(call.caller.peer, call.headers):
                call.socket.need(trusted)  # It may have been a stranger a moment ago, when its connection looked.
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
        """The answer where no handler was found: 404 on unknown paths, 501 for a method that a known path lacks."""
        method = scope.get("method", "GET")
        if not isinstance(error, MethodNotAllowed):
            if error.code == 404:
                return responses.error(404, "not found")
            return responses.error(error.code or 500, error.description or error.name)
        call = self.call(scope, {})
        if not call.caller.trusted:
            return responses.error(403, "not authorized")
        return responses.error(501, "not implemented") if method in METHODS else _unknown_method(method)

    async def handle_exception(self, error: Exception) -> Response:
        """A fault outside of any handler."""
        return responses.failure(error, "request")

    def allow_origin(self, path: str, headers: Mapping[str, str], response: Any) -> None:
        """Adds the CORS headers that the settings ask for, on every path but the members' own (spec/security.md 7)."""
        if path.startswith("/internal"):
            return
        settings = self.node.settings
        if "origin" in headers and settings.get("core.https_allowed_origin"):
            for name, key in _CORS:
                if value := settings.get(key):
                    response.headers[name] = value
        if settings.flag("core.https_allowed_credentials"):
            response.headers["Access-Control-Allow-Credentials"] = "true"


def _tell(call: Call, path: str, response: Response, seconds: float, why: str) -> None:
    """A line of the daemon's log: for each change and each refusal of one with `--verbose`, all else with `--debug`.
    What an operation does is told at its end. `path` is as it was sent, without characters that a terminal would
    obey."""
    summary = {"author": call.caller.author, "request": f"{call.method} {path}", "seconds": round(seconds, 3)}
    status = response.status_code
    if call.method in ("GET", "HEAD") or status == 202 or path.startswith("/internal/"):
        logger.debug("request answered", status=status, **summary)
    elif status < 400:
        logger.info("request done", **summary)
    else:
        tell = logger.warning if status == 500 else logger.info
        tell("request refused", **summary, status=status, why=why)


def create_app(parts: Parts) -> App:
    """The app with all routes of `api/routes`. `parts` is what `node/daemon.py` builds."""
    return App(parts, routes.declarations())


def _unknown_method(method: str) -> Response:
    return responses.error(404, f"Method '{method}' not found")


def _length(headers: Mapping[str, str]) -> int | None:
    """The length of the body; 0 when there is none, None when it comes in chunks. h11 has checked the numbers."""
    return None if "transfer-encoding" in headers else int(headers.get("content-length", 0))
