"""Minimal asyncio client for LXD's REST API.

httpx uses about 1 ms of CPU per request, which on a small machine would be attributed to the daemon. This client uses
about a tenth of that; the `calibrate` suite measures its overhead.
"""

import asyncio
import base64
import http.client
import json
import os
import socket
import ssl
from collections.abc import AsyncIterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from wsproto.connection import Connection, ConnectionType
from wsproto.events import Ping, TextMessage

Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]


class ApiError(Exception):
    """The server returned an error, or an operation failed."""

    def __init__(self, request: str, status: int, text: object) -> None:
        super().__init__(f"{request}: {status} {text}")
        self.status = status


REQUEST_ERRORS = (ApiError, OSError, EOFError, ValueError, KeyError)
"""Exceptions that count as a failed request."""


@dataclass(frozen=True)
class Endpoint:
    """A Unix socket, or a TLS port on 127.0.0.1."""

    path: Path | None = None
    port: int = 0
    tls: ssl.SSLContext | None = None

    @property
    def transport(self) -> str:
        """Name of the transport in the names of measurements."""
        return "unix" if self.path else "https"

    def connect_blocking(self) -> http.client.HTTPConnection:
        """Open a blocking connection for bulk transfers."""
        if self.path is None:
            return http.client.HTTPSConnection("127.0.0.1", self.port, context=self.tls, timeout=120)
        connection = http.client.HTTPConnection("lxd")
        connection.sock = socket.socket(socket.AF_UNIX)
        connection.sock.settimeout(120)
        connection.sock.connect(str(self.path))
        return connection


@dataclass(frozen=True)
class Response:
    """An HTTP response. Header names are in lower case."""

    status: int
    headers: dict[str, str]
    body: bytes

    def json(self) -> Any:
        return json.loads(self.body)


class Client:
    """Pool of keep-alive connections to one endpoint."""

    def __init__(self, endpoint: Endpoint, *, keepalive: bool = True) -> None:
        self.endpoint = endpoint
        self._keepalive = keepalive
        self._idle: list[Streams] = []

    def __enter__(self) -> "Client":
        return self

    def __exit__(self, *_: object) -> None:
        while self._idle:
            self._idle.pop()[1].close()

    async def _connect(self) -> Streams:
        while self._idle:
            reader, writer = self._idle.pop()
            if not reader.at_eof():
                return reader, writer
            writer.close()
        if self.endpoint.path:
            return await asyncio.open_unix_connection(self.endpoint.path)
        return await asyncio.open_connection("127.0.0.1", self.endpoint.port, ssl=self.endpoint.tls)

    async def request(
        self, method: str, path: str, body: object = None, headers: Mapping[str, str] = {}, timeout: float = 60
    ) -> Response:
        """Send a request. A body that is not `bytes` is encoded as JSON.

        Raises:
            ApiError: The status is 400 or higher.
        """
        if body is not None:
            headers = {"Content-Type": "application/json", **headers}
        data = body if isinstance(body, bytes) else b"" if body is None else json.dumps(body).encode()
        async with asyncio.timeout(timeout):
            reader, writer = await self._connect()
            try:
                writer.write(_encode_request(method, path, headers, data))
                response = await _read_response(reader)
            except BaseException:
                writer.transport.abort()
                raise
        if self._keepalive and response.headers.get("connection") != "close":
            self._idle.append((reader, writer))
        else:
            writer.close()
        if response.status >= 400:
            raise ApiError(f"{method} {path}", response.status, response.body[:300])
        return response

    async def call(
        self, method: str, path: str, body: object = None, headers: Mapping[str, str] = {}, timeout: float = 120
    ) -> Any:
        """Send a request, wait for its operation if it starts one, and return the metadata."""
        response = await self.request(method, path, body, headers, timeout)
        envelope = response.json()
        return await self.wait(envelope["operation"]) if response.status == 202 else envelope.get("metadata")

    async def wait(self, url: str) -> Any:
        """Wait for an operation to succeed and return it."""
        operation = await self.call("GET", f"{url.partition('?')[0]}/wait?timeout=120", timeout=130)
        if operation["status_code"] != 200:
            raise ApiError(url, operation["status_code"], operation["err"] or operation["status"])
        return operation

    async def websocket(self, path: str) -> AsyncIterator[str]:
        """Open a websocket and return an iterator over its text messages."""
        reader, writer = await self._connect()
        headers = {
            "Upgrade": "websocket",
            "Connection": "Upgrade",
            "Sec-WebSocket-Key": base64.b64encode(os.urandom(16)).decode(),
            "Sec-WebSocket-Version": "13",
        }
        writer.write(_encode_request("GET", path, headers, b""))
        response = await _read_response(reader)
        if response.status != 101:
            raise ApiError(f"websocket {path}", response.status, response.body[:300])
        return _read_messages(reader, writer)


def _encode_request(method: str, path: str, headers: Mapping[str, str], body: bytes) -> bytes:
    lines = [f"{method} {path} HTTP/1.1", "Host: lxd", *(f"{name}: {value}" for name, value in headers.items())]
    if body or method in ("POST", "PUT", "PATCH"):
        lines.append(f"Content-Length: {len(body)}")
    return "\r\n".join((*lines, "", "")).encode() + body


async def _read_response(reader: asyncio.StreamReader) -> Response:
    first, *lines = (await reader.readuntil(b"\r\n\r\n")).decode("latin-1").split("\r\n")[:-2]
    headers = {name.lower(): value.strip() for name, _, value in (line.partition(":") for line in lines)}
    if headers.get("transfer-encoding") == "chunked":
        chunks = []
        while size := int(await reader.readline(), 16):
            chunks.append((await reader.readexactly(size + 2))[:-2])
        await reader.readline()
        body = b"".join(chunks)
    else:
        body = await reader.readexactly(int(headers.get("content-length", 0)))
    return Response(int(first.split()[1]), headers, body)


async def _read_messages(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> AsyncIterator[str]:
    connection, message = Connection(ConnectionType.CLIENT), ""
    try:
        while data := await reader.read(65536):
            connection.receive_data(data)
            for event in connection.events():
                if isinstance(event, Ping):
                    writer.write(connection.send(event.response()))
                elif isinstance(event, TextMessage):
                    message += event.data
                    if event.message_finished:
                        yield message
                        message = ""
    finally:
        writer.close()
