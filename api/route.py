"""The blueprint class whose `api_route` decorator declares an API endpoint's method, path and access rules."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, TypedDict, TypeVar, Unpack

from quart import Blueprint
from quart.wrappers import Response

from lxdnode.api import audit, request_events, responses
from lxdnode.api.permissions import Permission, is_list_hidden
from lxdnode.api.request import CONTAINERS_URL, INSTANCES_URL, VIRTUAL_MACHINES_URL, ApiRequest, current_request
from lxdnode.node.machinery.trio_util import unwrap_exception_groups
from lxdnode.node.records.lifecycle_events import attribute_to
from lxdnode.node.store import follow_ups
from lxdnode.node.store.store import reverting

METHODS = ("GET", "PUT", "POST", "DELETE", "PATCH")
ANY = "ANY"
"""Pseudo-method of a route that serves every method to every client."""

Handler = Callable[[ApiRequest], Awaitable[Response | None]]
"""A route handler. Only websocket handlers may return None."""
H = TypeVar("H", bound=Handler)


@dataclass(frozen=True)
class Route:
    """Declaration of one API endpoint: an HTTP method, a path and its handler.

    Attributes:
        path: URL pattern with variables as `<name>`, or `<path:name>` if they may contain slashes.
        permission: Which trusted clients may call it. Without one, only administrators may.
        allow_untrusted: Untrusted clients may call it. The handler must check `request.caller.trusted`.
        allow_if: Returns whether an untrusted client may call it anyway, because it presents a valid secret.
        websocket: The handler gets a websocket in `request.socket`.
        long_running: The handler may wait indefinitely. It takes no concurrency slot and is cancelled on disconnect.
        needs_slot: The request counts against the concurrency limit. Disable this only if the handler never waits, or
            if it makes subrequests.
        target: Supports `?target=MEMBER`.
        query: The common query parameters that it supports beyond those that `api/openapi.py` can infer.
        needs_project: The project in `?project` must exist. Clients send it with every request.
        extension: The LXD API extension that introduced it.
        body: Type of the JSON request body, for the OpenAPI description.
        response: Type of the response's `metadata`, for the OpenAPI description.
    """

    method: str
    path: str
    handler: Handler
    permission: Permission | None = None
    allow_untrusted: bool = False
    allow_if: Callable[[ApiRequest], bool] = lambda request: False
    websocket: bool = False
    long_running: bool = False
    needs_slot: bool = True
    target: bool = False
    query: tuple[str, ...] = ()
    needs_project: bool = True
    extension: str | None = None
    body: type | None = None
    response: Any = None


class Options(TypedDict, total=False):
    """Optional keyword arguments of `ApiBlueprint.api_route`. See `Route` for their meaning."""

    permission: Permission
    allow_untrusted: bool
    allow_if: Callable[[ApiRequest], bool]
    websocket: bool
    long_running: bool
    needs_slot: bool
    target: bool
    query: tuple[str, ...]
    needs_project: bool
    extension: str
    body: type
    response: Any


class ApiBlueprint(Blueprint):
    """The routes of one API resource. `routes` maps Quart's endpoint names to their declarations.

    Args:
        needs_project: The default of `Route.needs_project`. Resources that belong to no project ignore `?project`.
    """

    def __init__(self, name: str, import_name: str, *, needs_project: bool = True) -> None:
        super().__init__(name, import_name)
        self._needs_project = needs_project
        self.routes: dict[str, Route] = {}

    def api_route(self, method: str, path: str, **options: Unpack[Options]) -> Callable[[H], H]:
        """Declare the decorated function as the handler for an HTTP method and path.

        A path under /1.0/instances is also served under its aliases /1.0/containers and /1.0/virtual-machines.
        """

        options.setdefault("needs_project", self._needs_project)

        def declare(handler: H) -> H:
            self._add(Route(method, path, handler, **options), path)
            if path.startswith(INSTANCES_URL):
                for alias in (CONTAINERS_URL, VIRTUAL_MACHINES_URL):
                    self._add(Route(method, alias + path.removeprefix(INSTANCES_URL), handler, **options), path)
            return handler

        return declare

    def _add(self, route: Route, declared_path: str) -> None:
        event = request_events.REQUEST_EVENTS.get((route.method, declared_path))

        async def view(**_arguments: str) -> Any:
            with unwrap_exception_groups():
                request = current_request(websocket=route.websocket)
                attribute_to(request.caller.author, audit.requestor(request))
                reverting.set((request.caller.author, request.reverts))
                follow_ups.begin()
                response = await _run_handler(route, request)
                if response is not None and response.status_code in (200, 201):  # After 202, the operation does it.
                    await follow_ups.run()
                if event is not None and response is not None and response.status_code < 400:
                    await request_events.publish(event, request)
                return response

        endpoint = f"{route.method} {route.path}".replace(".", "_")  # Quart reserves dots for blueprint names.
        self.routes[f"{self.name}.{endpoint}"] = route
        self.add_url_rule(
            route.path,
            endpoint,
            view,
            methods=METHODS if route.method == ANY else [route.method],
            websocket=route.websocket,
            provide_automatic_options=False,
        )


async def _run_handler(route: Route, request: ApiRequest) -> Response | None:
    if is_list_hidden(route.permission, request):
        return responses.sync([])
    if route.long_running:
        response = await request.while_connected(partial(route.handler, request))
        return response or responses.error(503, "the daemon is shutting down")
    if route.websocket or not route.needs_slot:
        return await route.handler(request)
    async with request.concurrency_slot():
        return await route.handler(request)
