"""The client's end of a websocket, at a server that may be hostile.

Owns what such a server can have this side keep and compute; refuses to dial, and to know how long it may take."""

from contextlib import suppress
from typing import Any

import h11
import trio
from trio_websocket import HandshakeError, WebSocketConnection
from wsproto import ConnectionType, WSConnection
from wsproto.connection import ConnectionState
from wsproto.events import BytesMessage, CloseConnection, Ping, Pong, RejectData, TextMessage
from wsproto.utilities import LocalProtocolError

from lxdnode.node.wire import heads

_LARGEST = 16 << 20
"""Bytes of one message: LXD's streams have up to 4 MiB."""
_READ = 256 * 1024
_SMALL = 256
"""Bytes that a part of a message counts at least: each is kept until the last one has come."""
_LONGEST_REFUSAL = 4096
"""Bytes that are read of why a server refuses."""


class _Connection(WebSocketConnection):
    """trio-websocket's, for a server that may be hostile. That one goes through all frames of a read in one turn of the
    loop, also through thousands of empty ones, and keeps any number of them, and of a refusal."""

    async def begin(self, nursery: trio.Nursery) -> None:
        """Asks for the websocket, and has it read in the nursery."""
        nursery.start_soon(self._read)
        await self._open_handshake.wait()

    async def _read(self) -> None:
        try:
            await self._reader_task()
        except h11.LocalProtocolError as error:  # The library wants to refuse a bad answer, as only a server can.
            raise HandshakeError("its answer is malformed") from error
        if not self._open_handshake.is_set():
            raise HandshakeError("the connection has ended before it was accepted")

    async def _handle_message_event(self, event: BytesMessage | TextMessage) -> None:
        if len(event.data) < _SMALL and not event.message_finished:
            self._message_size += _SMALL - len(event.data)
            await trio.lowlevel.checkpoint()
        await super()._handle_message_event(event)

    async def _handle_ping_event(self, event: Ping) -> None:
        await trio.lowlevel.checkpoint()
        with suppress(LocalProtocolError):  # We have said goodbye, and may send nothing more.
            await super()._handle_ping_event(event)

    async def _handle_pong_event(self, event: Pong) -> None:
        await trio.lowlevel.checkpoint()
        await super()._handle_pong_event(event)

    async def _handle_close_connection_event(self, event: CloseConnection) -> None:
        await super()._handle_close_connection_event(event)
        if self._wsproto.state is not ConnectionState.CLOSED:  # No frame has come, and all that follows would be kept.
            self._reader_running = False

    async def _handle_reject_data_event(self, event: RejectData) -> None:
        data = event.data[: _LONGEST_REFUSAL - len(self._reject_body)]
        await super()._handle_reject_data_event(RejectData(data, event.body_finished or data != event.data))


async def upgrade(nursery: trio.Nursery, stream: Any, host: str, resource: str) -> WebSocketConnection:
    """A websocket over a stream, which is read in the nursery. Out of that comes HandshakeError when there is none."""
    client = WSConnection(ConnectionType.CLIENT)
    client.handshake._h11_connection = heads.Connection(h11.CLIENT)
    connection = _Connection(
        stream, client, host=host, path=resource, max_message_size=_LARGEST, receive_buffer_size=_READ
    )
    await connection.begin(nursery)
    return connection
