"""The `route` decorator, which declares an API endpoint's method, path and access rules."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from types import ModuleType
from typing import Any, TypedDict, TypeVar, Unpack

from quart.wrappers import Response

from lxdnode.api.request import ApiRequest

Handler = Callable[[ApiRequest], Awaitable[Response] | Awaitable[None] | Response]
"""A route handler. Most are async and return a response; websocket handlers may return None, and fast-path ones are
sync.
"""
H = TypeVar("H", bound=Handler)


@dataclass(frozen=True)
class Route:
    """Declaration of one API endpoint: an HTTP method, a path and its handler.

    Attributes:
        path: URL pattern with variables as `<name>`, or `<path:name>` if they may contain slashes.
        guest: Untrusted clients may call it. The handler must check `call.caller.trusted`.
        invited: Returns whether an untrusted client may call it anyway, because it presents a valid secret.
        hot: Fast path: the handler is synchronous and runs in the connection's task. The path must have no variables.
        websocket: The handler gets a websocket in `call.socket`.
        long: The handler may wait indefinitely. It takes no concurrency slot and is cancelled on disconnect.
        target: Supports `?target=MEMBER`.
        once: Supports the X-LXD-Node-Transaction header, which makes retries idempotent.
        extension: The LXD API extension that introduced it.
        body: Type of the JSON request body, for the OpenAPI description.
        answer: Type of the response's `metadata`, for the OpenAPI description.
    """

    method: str
    path: str
    handler: Callable[[ApiRequest], Any]
    guest: bool = False
    invited: Callable[[ApiRequest], bool] = lambda call: False
    hot: bool = False
    websocket: bool = False
    long: bool = False
    target: bool = False
    once: bool = False
    extension: str | None = None
    body: type | None = None
    answer: Any = None

    def __post_init__(self) -> None:
        if self.hot and ("<" in self.path or self.method != "GET"):
            raise ValueError(f"{self.method} {self.path}: only a GET route without path variables can be hot")


class Options(TypedDict, total=False):
    """Optional keyword arguments of the `route` decorator. See `Route` for their meaning."""

    guest: bool
    invited: Callable[[ApiRequest], bool]
    hot: bool
    websocket: bool
    long: bool
    target: bool
    once: bool
    extension: str
    body: type
    answer: Any


def route(method: str, path: str, **options: Unpack[Options]) -> Callable[[H], H]:
    """Declare the decorated function as the handler for an HTTP method and path."""

    def declare(handler: H) -> H:
        vars(handler).setdefault("routes", []).append(Route(method, path, handler, **options))
        return handler

    return declare


def declared(module: ModuleType) -> list[Route]:
    """Return the routes declared by a module's functions, in source order."""
    own = (value for value in vars(module).values() if getattr(value, "__module__", None) == module.__name__)
    return [one for value in own for one in getattr(value, "routes", [])]
