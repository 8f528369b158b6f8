"""Websocket client that limits the memory and CPU time that a malicious server can make it use."""

from contextlib import suppress
from typing import Any

import h11
import trio
from trio_websocket import HandshakeError, WebSocketConnection
from wsproto import ConnectionType, WSConnection
from wsproto.connection import ConnectionState
from wsproto.events import BytesMessage, CloseConnection, Ping, Pong, RejectData, TextMessage
from wsproto.utilities import LocalProtocolError

from lxdnode.node.http import h11_limits, websocket_frames

_MAX_MESSAGE_BYTES = 16 << 20
"""Maximum message size in bytes. LXD sends messages of up to 4 MiB."""
_READ = 256 * 1024
_MIN_FRAGMENT_COST = 256
"""Minimum size counted for a message fragment, since each is buffered until the message is complete."""
_MAX_REJECTION_BYTES = 4096
"""Maximum bytes read from the body of a rejected handshake."""


class _Connection(WebSocketConnection):
    """trio-websocket connection hardened against a malicious server.

    The base class processes all frames of a read without yielding, even thousands of empty ones, and buffers fragments
    and rejection bodies without limit.
    """

    async def begin(self, nursery: trio.Nursery) -> None:
        """Start the reader task in `nursery`, and wait for the websocket handshake to complete."""
        nursery.start_soon(self._read)
        await self._open_handshake.wait()

    async def _read(self) -> None:
        try:
            await self._reader_task()
        # The library tries to reject a bad response, which only a server can do.
        except h11.LocalProtocolError as error:
            raise HandshakeError("the server's handshake response is malformed") from error
        if not self._open_handshake.is_set():
            raise HandshakeError("the connection was closed before the websocket was accepted")

    async def _handle_message_event(self, event: BytesMessage | TextMessage) -> None:
        if len(event.data) < _MIN_FRAGMENT_COST and not event.message_finished:
            self._message_size += _MIN_FRAGMENT_COST - len(event.data)
            await trio.lowlevel.checkpoint()
        await super()._handle_message_event(event)

    async def _handle_ping_event(self, event: Ping) -> None:
        await trio.lowlevel.checkpoint()
        with suppress(LocalProtocolError):  # We have sent a close frame and may send nothing more.
            await super()._handle_ping_event(event)

    async def _handle_pong_event(self, event: Pong) -> None:
        await trio.lowlevel.checkpoint()
        await super()._handle_pong_event(event)

    async def _handle_close_connection_event(self, event: CloseConnection) -> None:
        await super()._handle_close_connection_event(event)
        # No close frame was received, and all further data would be buffered.
        if self._wsproto.state is not ConnectionState.CLOSED:
            self._reader_running = False

    async def _handle_reject_data_event(self, event: RejectData) -> None:
        data = event.data[: _MAX_REJECTION_BYTES - len(self._reject_body)]
        await super()._handle_reject_data_event(RejectData(data, event.body_finished or data != event.data))


async def upgrade(
    nursery: trio.Nursery, stream: Any, host: str, resource: str, max_bytes: int = _MAX_MESSAGE_BYTES
) -> WebSocketConnection:
    """Open a client websocket over a stream, with its reader task running in `nursery`.

    If the handshake fails, HandshakeError is raised from the nursery.
    """
    websocket_frames.use_native_masking()
    client = WSConnection(ConnectionType.CLIENT)
    client.handshake._h11_connection = h11_limits.Connection(h11.CLIENT)
    connection = _Connection(
        stream, client, host=host, path=resource, max_message_size=max_bytes, receive_buffer_size=_READ
    )
    await connection.begin(nursery)
    return connection
