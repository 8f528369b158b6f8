"""Build API responses in LXD's format, compute ETags, and map exceptions to HTTP status codes."""

import hashlib
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping
from itertools import islice
from typing import Any, NamedTuple, Protocol, Self

import msgspec
import structlog
import trio
from quart.wrappers import Response
from quart.wrappers.response import DataBody, ResponseBody
from quart_trio.wrappers import TrioResponse

from lxdnode.drivers.errors import InvalidSetting
from lxdnode.node import errors
from lxdnode.node.images.http_bodies import blocks
from lxdnode.node.machinery.trio_util import next_slice, take_turn

logger = structlog.get_logger(__name__)

JSON = "application/json"
BINARY = "application/octet-stream"
_MIN_CHUNK_SIZE = 64 << 10
"""Bytes of a long list that are sent together. A write costs as much as encoding a slice of short items."""
_SYNC = {
    "type": "sync",
    "status": "Success",
    "status_code": 200,
    "operation": "",
    "error_code": 0,
    "error": "",
}
_CODES: tuple[tuple[type[BaseException], int], ...] = (
    (errors.Invalid, 400),
    (InvalidSetting, 400),
    (errors.Unauthorized, 401),
    (errors.Forbidden, 403),
    (errors.NotFound, 404),
    (errors.AlreadyExists, 409),
    (errors.PreconditionFailed, 412),
    (errors.TooLarge, 413),
    (errors.OverBudget, 429),
    (errors.NotImplementedHere, 501),
    (errors.Unavailable, 503),
    (errors.NoSpace, 507),
)
encoder = msgspec.json.Encoder()


class Rendered(Protocol):
    """Interface of an operation, as needed to build its 202 response."""

    @property
    def id(self) -> str: ...

    def render(self) -> Any: ...


def sync(metadata: Any, etag: str | None = None) -> Response:
    """Return a 200 synchronous response. `metadata` is anything that msgspec can encode, including `msgspec.Raw`."""
    response = TrioResponse(encoder.encode(_SYNC | {"metadata": metadata}), 200, content_type=JSON)
    if etag is not None:
        response.headers["ETag"] = f'"{etag}"'
    return response


def sync_list(items: Iterable[Any]) -> Response:
    """Return a 200 synchronous response whose metadata is a list that may be long.

    A long list is evaluated and encoded in slices while it is sent. Evaluating `items` must therefore not fail: after
    the first slice, an exception can only break the connection. An item may be a `WithList`.
    """
    return _streamed(_array(items))


class WithList(NamedTuple):
    """The JSON of a non-empty object, and one more field whose value is a list that may be long."""

    text: bytes
    field: str
    items: Iterable[Any]


def sync_with_list(metadata: WithList, etag: str) -> Response:
    """Return a 200 synchronous response for an object whose list is encoded as in `sync_list`."""
    response = _streamed(_object(metadata))
    response.headers["ETag"] = f'"{etag}"'
    return response


def _array(items: Iterable[Any], start: bytes = b"[", end: bytes = b"]") -> Iterator[bytes]:
    """Yield a JSON array in pieces, each with at most one item."""
    is_first = True
    for item in items:
        before = start if is_first else b","
        is_first = False
        if isinstance(item, WithList):
            yield from _object(item, before)
        else:
            yield before + encoder.encode(item)
    yield start + end if is_first else end


def _object(value: WithList, before: bytes = b"") -> Iterator[bytes]:
    return _array(value.items, b"%b%b,%b:[" % (before, value.text[:-1], encoder.encode(value.field)), b"]}")


def _streamed(pieces: Iterator[bytes]) -> Response:
    """Return a 200 synchronous response, given the JSON of its metadata in pieces."""
    first = next_slice(pieces)
    following = list(islice(pieces, 1))
    start = b"".join([encoder.encode(_SYNC)[:-1], b',"metadata":', *first, *following])
    return TrioResponse(_ListBody(start, pieces) if following else start + b"}", 200, content_type=JSON)


class _ListBody(ResponseBody):
    """Response body that consists of `start`, the remaining pieces of JSON, and `end`."""

    def __init__(self, start: bytes, pieces: Iterator[bytes]) -> None:
        self._start = start
        self._pieces = pieces
        self.end = b"}"

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        pass

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> bytes:
        if self._start:
            chunk, self._start = self._start, b""
            return chunk
        if not self.end:
            raise StopAsyncIteration
        chunk = b""
        while self.end and len(chunk) < _MIN_CHUNK_SIZE:
            await take_turn()
            if pieces := next_slice(self._pieces):
                chunk += b"".join(pieces)
            else:
                chunk += self.end
                self.end = b""
        return chunk


def etag_of(value: Any) -> str:
    """Return a value's ETag: the hex SHA-256 of its compact JSON with sorted keys and a trailing newline, as in LXD."""
    return hashlib.sha256(msgspec.json.encode(value, order="deterministic") + b"\n").hexdigest()


def empty() -> Response:
    """Return a 200 synchronous response with empty metadata."""
    return sync({})


def created(location: str) -> Response:
    """Return a 201 response for a created or renamed object at `location`. The body's status_code is still 200."""
    response = TrioResponse(encoder.encode(_SYNC | {"metadata": None}), 201, content_type=JSON)
    response.headers["Location"] = location
    return response


def operation(op: Rendered) -> Response:
    """Return the 202 response for a background operation that was started."""
    url = f"/1.0/operations/{op.id}"
    body = {
        "type": "async",
        "status": "Operation created",
        "status_code": 100,
        "operation": url,
        "error_code": 0,
        "error": "",
        "metadata": op.render(),
    }
    response = TrioResponse(encoder.encode(body), 202, content_type=JSON)
    response.headers["Location"] = url
    return response


class FileBody(ResponseBody):
    """Response body that is a byte range of a file from `trio.open_file`. The file is closed after the response.

    The server sends it with sendfile(2) where it can, and otherwise iterates over it.
    """

    def __init__(self, file: Any, start: int, length: int) -> None:
        self.file, self.start, self.length = file, start, length
        self._blocks = blocks(file, start, length)

    def __len__(self) -> int:
        """Return the length in bytes, which h11 needs in place of the data."""
        return self.length

    async def __aenter__(self) -> AsyncIterator[bytes]:
        return self._blocks

    async def __aexit__(self, *_: object) -> None:
        async with self.file:
            await self._blocks.aclose()


def raw(
    body: bytes | AsyncIterable[bytes] | FileBody,
    headers: Mapping[str, str] | None = None,
    length: int | None = None,
    content_type: str = BINARY,
) -> Response:
    """Return a 200 response without the JSON envelope, such as a file or a log.

    A streamed body is sent with `length` as its Content-Length, or chunked if that is None.
    """
    response = TrioResponse(body, 200, headers=dict(headers or {}), content_type=content_type)
    if length is not None:
        response.headers["Content-Length"] = str(length)
    return response


def redirect(path: str) -> Response:
    """Return a 302 response that leads to a path on the same server. It does not depend on the Host header."""
    return TrioResponse(b"", 302, headers={"Location": path})


def error(code: int, message: str) -> Response:
    """Return an LXD error response with the given status and message.

    It includes the empty fields of LXD 5.0.2, because current clients decode every response into one struct.
    """
    body = {"type": "error", "status": "", "status_code": 0, "operation": "", "error_code": code}
    body |= errors.error_fields("error", message)
    response = TrioResponse(encoder.encode(body | {"metadata": None}), code, content_type=JSON)
    response.headers["X-Content-Type-Options"] = "nosniff"
    return response


Relay = Callable[[trio.abc.Stream], Awaitable[None]]
"""Sends status 101 to the client, then copies bytes between the client and the given stream until either closes."""


class Upgrade(TrioResponse):
    """Placeholder response that switches the connection to the protocol in the request's Upgrade header.

    Args:
        serve: Opens a stream to the other protocol's server and passes it to the relay. Until then, it may raise a
            NodeError, which becomes the response.
    """

    def __init__(self, serve: Callable[[Relay], Awaitable[None]]) -> None:
        super().__init__(b"", 101)
        self.serve = serve


def login(code: int, body: bytes, headers: Mapping[str, str]) -> Response:
    """Return the response that starts a Candid login. It does not use LXD's JSON envelope."""
    return TrioResponse(body, code, headers=dict(headers))


def mark_stale(response: Response, index: int) -> Response:
    """Flag a response as possibly out of date, with an X-LXD-Node-Stale header and a `stale` JSON field.

    Both contain `index`, the Raft log index of the local state that was read without confirmation from the leader.
    """
    response.headers["X-LXD-Node-Stale"] = str(index)
    body, field = response.response, b',"stale":%d}' % index
    if isinstance(body, _ListBody):
        body.end = body.end[:-1] + field
    elif isinstance(body, DataBody) and response.content_type == JSON and body.data.endswith(b"}"):
        response.set_data(body.data[:-1] + field)
    return response


def failure(exception: Exception, request: str) -> Response:
    """Convert a handler's exception to a response. Internal errors are also logged with their traceback."""
    cause = errors.first_exception(exception)
    if errors.is_internal_error(cause):
        logger.error("request failed", request=request, exc_info=exception)
    return error(code_of(cause), errors.error_message(cause))


def code_of(exception: BaseException) -> int:
    """Return the HTTP status code for an exception, defaulting to 500."""
    return next((code for kind, code in _CODES if isinstance(exception, kind)), 500)
