"""Blocking HTTP and websocket clients for a daemon's Unix socket."""

import base64
import contextlib
import http.client
import json
import os
import socket
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from wsproto.connection import Connection, ConnectionState, ConnectionType
from wsproto.events import BytesMessage, CloseConnection, Message, Ping, TextMessage

TRANSPORT_ERRORS = (OSError, http.client.HTTPException)


@dataclass
class Reply:
    """An HTTP response. Status 0 means that there was none.

    Attributes:
        headers: Response headers, with names in lower case.
        final: The finished operation, if the request started one and it was waited for.
    """

    status: int = 0
    headers: dict[str, str] = field(default_factory=dict)
    body: bytes = b""
    final: Any = None

    @property
    def envelope(self) -> dict[str, Any]:
        """The JSON object in the body, or an empty one if the body is anything else."""
        try:
            decoded = json.loads(self.body)
        except ValueError:
            return {}
        return decoded if isinstance(decoded, dict) else {}

    @property
    def meta(self) -> Any:
        """The `metadata` field of the envelope."""
        return self.envelope.get("metadata")

    @property
    def etag(self) -> str:
        return self.headers.get("etag", "")

    @property
    def operation_url(self) -> str:
        return str(self.envelope.get("operation", ""))


def _connect(path: Path, timeout: float) -> socket.socket:
    connection = socket.socket(socket.AF_UNIX)
    connection.settimeout(timeout)
    try:
        connection.connect(str(path))
    except OSError:
        connection.close()
        raise
    return connection


def request(path: Path, method: str, url: str, data: bytes | None = None, headers: Mapping[str, str] = {}) -> Reply:
    """Send one request on a new connection to the Unix socket at `path`."""
    with contextlib.closing(http.client.HTTPConnection("lxd")) as connection:
        connection.sock = _connect(path, 60)
        connection.request(method, url, data, headers)
        response = connection.getresponse()
        return Reply(response.status, {name.lower(): value for name, value in response.getheaders()}, response.read())


class WebSocket:
    """A websocket client.

    Attributes:
        status: HTTP status of the handshake: 101 if it succeeded.
        error: The error envelope, if the server refused the handshake.
    """

    def __init__(self, path: Path, url: str) -> None:
        self._socket = _connect(path, 20)
        self._connection = Connection(ConnectionType.CLIENT)
        self._socket.sendall(
            f"GET {url} HTTP/1.1\r\nHost: lxd\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
            f"Sec-WebSocket-Key: {base64.b64encode(os.urandom(16)).decode()}\r\n"
            "Sec-WebSocket-Version: 13\r\n\r\n".encode()
        )
        self.error: dict[str, Any] = {}
        with self._socket.makefile("rb", buffering=0) as stream:  # Unbuffered, so that no frame is consumed.
            line = stream.readline()
            self.status = int(line.split()[1]) if line else 0
            length = int(http.client.parse_headers(stream).get("Content-Length", 0))
        if self.status != 101:
            with self._socket, self._socket.makefile("rb") as body:
                self.error = Reply(body=body.read(length)).envelope

    def send(self, data: str | bytes) -> None:
        """Send a text or binary message, unless the server has closed the websocket."""
        if self._connection.state is ConnectionState.OPEN:
            message = TextMessage(data) if isinstance(data, str) else BytesMessage(data)
            self._socket.sendall(self._connection.send(message))

    def receive_stream(self) -> tuple[bytes, str]:
        """Collect binary messages until the stream ends.

        Returns:
            The data, and "timeout" or "end". LXD ends a stream with a text message, a close frame or EOF.
        """
        received = bytearray()
        try:
            while data := self._socket.recv(65536):
                self._connection.receive_data(data)
                for event in self._connection.events():
                    if isinstance(event, BytesMessage):
                        received += event.data
                    elif isinstance(event, Ping):
                        self._socket.sendall(self._connection.send(event.response()))
                    elif isinstance(event, Message | CloseConnection):
                        return bytes(received), "end"
        except TimeoutError:
            return bytes(received), "timeout"
        except OSError:
            pass
        return bytes(received), "end"

    def close(self) -> None:
        """Send a close frame and close the socket."""
        with contextlib.suppress(OSError), self._socket:
            if self._connection.state in (ConnectionState.OPEN, ConnectionState.REMOTE_CLOSING):
                self._socket.sendall(self._connection.send(CloseConnection(1000)))
