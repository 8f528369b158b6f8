"""Make an API request from within a handler, as the same caller and without a connection."""

from collections.abc import Mapping
from typing import Any, cast
from urllib.parse import unquote

import msgspec
import quart
import trio
from quart.wrappers import Response
from quart_trio.wrappers import TrioResponse

from lxdnode.api.request import ApiRequest, headers_of

_DROPPED = frozenset({"content-length", "content-type", "transfer-encoding", "expect", "if-match", "user-agent"})


async def dispatch(
    request: ApiRequest, method: str, url: str, body: object = None, headers: Mapping[str, str] | None = None
) -> Response:
    """Authorize, route and if necessary forward a request with a JSON body, and return its buffered response.

    The calling route must be declared with `needs_slot=False`, because this request takes a concurrency slot.
    """
    data = b"" if body is None else msgspec.json.encode(body)
    sent = {name: value for name, value in request.headers.items() if name not in _DROPPED}
    sent |= {"content-length": str(len(data)), **(headers or {})}
    raw = [(name.encode("latin1"), value.encode("latin1")) for name, value in sent.items()]
    path, _, query = url.partition("?")
    scope = {
        **quart.request.scope,
        "method": method,
        "path": unquote(path),
        "raw_path": path.encode(),
        "query_string": query.encode(),
        "headers": raw,
        "lxdnode.headers": headers_of(raw),
    }
    unread = [{"type": "http.request", "body": data, "more_body": False}]
    messages: list[Mapping[str, Any]] = []

    async def receive() -> Mapping[str, Any]:
        if not unread:
            await trio.sleep_forever()
        return unread.pop()

    async def send(message: Mapping[str, Any]) -> None:
        messages.append(message)

    await cast(Any, quart.current_app).asgi_app(scope, receive, send)
    head, *parts = messages
    received = {name.decode("latin1"): value.decode("latin1") for name, value in head["headers"]}
    return TrioResponse(b"".join(part.get("body", b"") for part in parts), head["status"], received)
