"""The daemon's HTTP/1.1 client: requests over a trio stream that the caller has connected and verified.

`client.py` adds TLS, proxies and redirects for servers outside the cluster.

Rejected: httpx, which needed more than twice the CPU time. Rejected: httpcore, whose public interface can neither bound
the cost of parsing a hostile response nor wait for `100 Continue`, as a forwarded request must.
"""

from collections.abc import AsyncIterator, Mapping
from dataclasses import dataclass
from typing import Any, TypeVar

import h11
import msgspec
import trio

from lxdnode.drivers.errors import with_remedy
from lxdnode.node.errors import Invalid, NodeError
from lxdnode.node.http import h11_limits

T = TypeVar("T")
_READ_SIZE = 256 * 1024
MAX_RESPONSE_BYTES = 64 << 20
"""Maximum size in bytes of a buffered response from a member. Enough for the state of many thousands of instances."""


@dataclass(frozen=True)
class HttpResponse:
    """A complete HTTP response. Header names are lowercase."""

    status: int
    headers: Mapping[str, str]
    body: bytes

    def decode(self, kind: type[T]) -> T:
        """Decode the JSON response body as type `kind`.

        Raises:
            NodeError: The body is not valid JSON of that type.
        """
        try:
            return msgspec.json.decode(self.body or b"null", type=kind)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            # Do not quote the body: the client may have named a server that it cannot read itself.
            raise NodeError(f"unexpected response with status {self.status}: {error}") from None

    def metadata(self) -> Any:
        """Return the `metadata` field of an LXD API response.

        Raises:
            NodeError: The response is an error. The server's message is used.
        """
        envelope = self.decode(dict[str, Any])
        if self.status >= 400:
            message = str(envelope.get("error", f"HTTP status {self.status}"))
            raise NodeError(with_remedy(message, str(envelope.get("remedy", ""))))
        return envelope.get("metadata")


class ConnectionBroken(NodeError):
    """The connection was lost before the response was complete, or the response is malformed."""


class ClientConnection:
    """The client side of HTTP/1.1 on a stream, in h11's events. Methods raise ConnectionBroken."""

    def __init__(self, stream: trio.abc.Stream) -> None:
        self.stream = stream
        self.connection = h11_limits.Connection(h11.CLIENT)

    async def send(self, *events: h11.Event) -> None:
        """Send events of the request in one write."""
        try:
            if data := b"".join(self.connection.send(event) or b"" for event in events):
                await self.stream.send_all(data)
        except (trio.BrokenResourceError, trio.ClosedResourceError) as error:
            raise ConnectionBroken(f"the connection to the server broke: {error}") from error

    async def next(self) -> Any:
        """Return the next event of the response."""
        await trio.lowlevel.checkpoint()  # One read may contain thousands of events.
        try:
            while (event := self.connection.next_event()) is h11.NEED_DATA:
                data = bytes(await self.stream.receive_some(_READ_SIZE))
                if not data and self.connection.their_state is h11.SEND_RESPONSE:
                    raise ConnectionBroken("the connection to the server broke: it was closed without a response")
                self.connection.receive_data(data)
        except (h11.RemoteProtocolError, trio.BrokenResourceError, trio.ClosedResourceError) as error:
            raise ConnectionBroken(f"the connection to the server broke: {error}") from error
        if isinstance(event, h11.ConnectionClosed):
            raise ConnectionBroken("the server closed the connection before its response was complete")
        return event

    async def response(self) -> h11.Response:
        """Return the status and headers of the response, skipping informational ones."""
        while not isinstance(event := await self.next(), h11.Response):
            pass
        return event


class Exchange:
    """One HTTP request on a stream, whose response body is read in chunks. Header names are lowercase."""

    def __init__(self, stream: trio.abc.Stream) -> None:
        self._connection = ClientConnection(stream)
        self.status = 0
        self.headers: dict[str, str] = {}

    async def send(
        self, method: str, path: str, headers: Mapping[str, str], body: bytes | AsyncIterator[bytes]
    ) -> None:
        """Send the request, and read the response's status line and headers into `status` and `headers`.

        For a streamed body, `headers` must include `content-length`.

        Raises:
            Invalid: A header cannot be sent. Its value may come from a client.
            ConnectionBroken: The connection was lost, or the response is malformed.
        """
        length = {"content-length": str(len(body))} if isinstance(body, bytes) else {}
        fields = {"host": "lxd-node", **length, **headers}
        try:
            head = h11.Request(method=method, target=path, headers=list(fields.items()))
        except (h11.LocalProtocolError, UnicodeError):  # Their messages quote the value, which may be a secret.
            raise Invalid("Cannot send the request: a secret or header has characters that HTTP forbids") from None
        if isinstance(body, bytes):
            await self._connection.send(head, h11.Data(data=body), h11.EndOfMessage())
        else:
            await self._connection.send(head)
            async for chunk in body:
                await self._connection.send(h11.Data(data=chunk))
            await self._connection.send(h11.EndOfMessage())
        event = await self._connection.response()
        self.status = event.status_code
        self.headers = {name.decode(): value.decode("latin-1") for name, value in event.headers}

    def chunks(self) -> AsyncIterator[bytes]:
        """Iterate over the response body as it arrives.

        Raises:
            NodeError: The connection broke before the end of the body.
        """
        return _Chunks(self._connection)


class _Chunks(AsyncIterator[bytes]):
    """Iterator over a response body. Unlike an async generator, it need not be closed when abandoned."""

    def __init__(self, client: ClientConnection) -> None:
        self._client = client

    async def __anext__(self) -> bytes:
        while self._client.connection.their_state is h11.SEND_BODY:
            if isinstance(event := await self._client.next(), h11.Data):
                return bytes(event.data)
        raise StopAsyncIteration


async def request(
    stream: trio.abc.Stream,
    method: str,
    path: str,
    body: object = None,
    headers: Mapping[str, str] | None = None,
    *,
    limit: int = MAX_RESPONSE_BYTES,
) -> HttpResponse:
    """Send one HTTP request with an optional JSON body, and read the complete response.

    Raises:
        NodeError: The connection broke, or the response exceeds `limit` bytes.
    """
    exchange = Exchange(stream)
    data = b"" if body is None else msgspec.json.encode(body)
    await exchange.send(method, path, {"content-type": "application/json", **(headers or {})}, data)
    return await read_response("the server", exchange, limit)


async def read_response(who: str, exchange: Exchange, limit: float) -> HttpResponse:
    """Read the rest of a response into memory.

    Raises:
        NodeError: The body exceeds `limit` bytes. The message names the server as `who`.
    """
    body = bytearray()
    async for chunk in exchange.chunks():
        body += chunk
        if len(body) > limit:
            raise NodeError(f"the response from {who} is larger than {limit} bytes")
    return HttpResponse(exchange.status, exchange.headers, bytes(body))
