"""Routes, declared once: what each says of itself (path, method, who may call it).

Refuses to dispatch (`api/app.py` does)."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from types import ModuleType
from typing import Any, TypedDict, TypeVar, Unpack

from quart.wrappers import Response

from lxdnode.api.request import Call

Handler = Callable[[Call], Awaitable[Response] | Awaitable[None] | Response]
"""Most are asynchronous and answer; those of websockets may end without, hot ones are plain functions."""
H = TypeVar("H", bound=Handler)


@dataclass(frozen=True)
class Route:
    """One method of one path. `path` has its variable parts as `<name>`, or `<path:name>` where slashes belong to it.

    guest: untrusted clients may call it, and `call.caller.trusted` tells. invited: whether an untrusted client may call
    it all the same, since it has a secret for what it asks. hot: the handler is a plain function over the snapshot,
    answered by the connection, without a task; the path has no variable parts then. websocket: the handler gets
    `call.socket`. long: it may wait for as long as the client likes (it takes no slot, and ends when the client goes).
    target: `?target=MEMBER` says where it is done. once: it writes under `call.transaction`, so that a client may
    repeat it. extension: what brings it. `body` and `answer` are the types of the JSON body and of `metadata`, for the
    generated reference."""

    method: str
    path: str
    handler: Callable[[Call], Any]
    guest: bool = False
    invited: Callable[[Call], bool] = lambda call: False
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
            raise ValueError(f"{self.method} {self.path}: only GET of a path without variable parts can be hot")


class Options(TypedDict, total=False):
    """What a declaration may say beyond method and path (see `Route`)."""

    guest: bool
    invited: Callable[[Call], bool]
    hot: bool
    websocket: bool
    long: bool
    target: bool
    once: bool
    extension: str
    body: type
    answer: Any


def route(method: str, path: str, **options: Unpack[Options]) -> Callable[[H], H]:
    """Declares the decorated function as the handler of a method of a path."""

    def declare(handler: H) -> H:
        vars(handler).setdefault("routes", []).append(Route(method, path, handler, **options))
        return handler

    return declare


def declared(module: ModuleType) -> list[Route]:
    """The routes that the functions of a module declare, in the order of the file."""
    own = (value for value in vars(module).values() if getattr(value, "__module__", None) == module.__name__)
    return [one for value in own for one in getattr(value, "routes", [])]
