"""One HTTP/1.1 request through httpcore, on a stream that the caller has connected and verified.

httpcore's connection pool is not used, because it offers no way to bound the cost of parsing a hostile response. This
is the only module that uses private parts of httpcore; tests/unit/node/test_http_client.py fails when they change.
"""

from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager
from typing import Any

import h11
import httpcore
import trio

from lxdnode.node.errors import NodeError
from lxdnode.node.http import h11_limits

_ORIGIN = httpcore.Origin(b"http", b"server", 80)
"""Placeholder by which httpcore matches the request to the connection. It is never sent."""


class _NetworkStream(httpcore.AsyncNetworkStream):
    """Adapter that lets httpcore read from and write to a trio stream.

    It never closes the stream, because the stream's owner may go on to use it as a proxy tunnel.
    """

    def __init__(self, stream: trio.abc.Stream, read_timeout: float) -> None:
        self._stream = stream
        self._read_timeout = read_timeout

    async def read(self, max_bytes: int, timeout: float | None = None) -> bytes:
        with trio.move_on_after(self._read_timeout):
            return bytes(await self._stream.receive_some(max_bytes))
        raise httpcore.ReadTimeout(f"no data received for {self._read_timeout:g} s")

    async def write(self, buffer: bytes, timeout: float | None = None) -> None:
        if buffer:
            await self._stream.send_all(buffer)

    async def aclose(self) -> None:
        pass


class _Connection(httpcore.AsyncHTTP11Connection):
    """httpcore connection whose response parsing cannot block the event loop."""

    READ_NUM_BYTES = 256 * 2**10

    def __init__(self, stream: httpcore.AsyncNetworkStream) -> None:
        super().__init__(_ORIGIN, stream)
        self._h11_state = h11_limits.Connection(h11.CLIENT)

    async def _receive_event(self, timeout: float | None = None) -> Any:
        await trio.lowlevel.checkpoint()  # One read may contain thousands of events.
        return await super()._receive_event(timeout)


@contextmanager
def _translate_errors() -> Iterator[None]:
    try:
        yield
    except (httpcore.RemoteProtocolError, httpcore.ReadTimeout, trio.BrokenResourceError) as error:
        raise NodeError(f"the connection to the server broke: {error}") from error


class Response:
    """A response whose body is read on demand. Header names are lowercase."""

    def __init__(self, response: httpcore.Response) -> None:
        self.status = response.status
        self.headers = {name.decode().lower(): value.decode("latin-1") for name, value in response.headers}
        self._body = response.aiter_stream()

    def chunks(self) -> AsyncIterator[bytes]:
        """Iterate over the response body as it arrives.

        Raises:
            NodeError: The connection broke before the end of the body.
        """
        return self

    def __aiter__(self) -> AsyncIterator[bytes]:
        return self

    async def __anext__(self) -> bytes:
        with _translate_errors():
            return await anext(self._body)

    async def aclose(self) -> None:
        """Abandon the rest of the body.

        httpcore nests three async generators, and `aclose` would end only the outermost. A cancelled read ends all.
        """
        with trio.CancelScope() as scope:
            scope.cancel()
            await anext(self._body, None)


@asynccontextmanager
async def send(
    stream: trio.abc.Stream,
    method: str,
    target: str,
    headers: Mapping[str, str],
    body: bytes | AsyncIterator[bytes],
    read_timeout: float,
) -> AsyncIterator[Response]:
    """Send a request and yield its response. `headers` must include `host`, and `content-length` for a streamed body.

    Raises:
        NodeError: The connection broke, the response is invalid, or no data arrived for `read_timeout` seconds.
    """
    length = {"content-length": str(len(body))} if isinstance(body, bytes) else {}
    url = httpcore.URL(scheme=_ORIGIN.scheme, host=_ORIGIN.host, port=_ORIGIN.port, target=target)
    request = httpcore.Request(method, url, headers=list({**length, **headers}.items()), content=body)
    with _translate_errors():
        response = Response(await _Connection(_NetworkStream(stream, read_timeout)).handle_async_request(request))
    try:
        yield response
    finally:
        await response.aclose()
