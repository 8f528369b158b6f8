"""Server-side websockets for route handlers, with backpressure and no loss of messages sent before a close."""

from collections.abc import Iterator, Mapping
from dataclasses import replace
from itertools import groupby, islice
from typing import Any, cast

import trio
from wsproto.connection import Connection, ConnectionState
from wsproto.events import BytesMessage, Event, Message

from lxdnode.node.auth.identity import Caller
from lxdnode.node.errors import OverBudget
from lxdnode.node.http import websocket_frames
from lxdnode.node.machinery.budgets import Charge

ABNORMAL_CLOSURE = 1006
"""Websocket close code for a connection lost without a close frame (RFC 6455, 7.4.1)."""


SPLIT_SIZE = 64 * 2**10
"""Size in bytes at which an incomplete websocket message is delivered as a separate part."""
_EVENTS_PER_STEP = 256
"""Frames can be six bytes, and parsing them blocks the event loop."""
_MIN_JOINED_SIZE = 1024
_WHOLE = "lxdnode.whole"
_CHARGE = "lxdnode.charge"


class MessageSplitter:
    """Wrapper for a wsproto connection that splits long messages, so that an endless one cannot exhaust memory.

    Most websockets carry byte streams without message boundaries. A flag in `scope` disables splitting for the others.
    """

    def __init__(self, connection: Connection, scope: Mapping[str, Any]) -> None:
        websocket_frames.use_native_masking()
        websocket_frames.join_fragments(connection)
        self.receive_data = connection.receive_data
        self.send = connection.send
        self.has_more = False
        """Whether `events` must be called again for the data that has been received."""
        self._connection = connection
        self._scope = scope
        self._length = 0
        self._is_split = False

    @property
    def state(self) -> ConnectionState:
        """The websocket's connection state, such as open or closing."""
        return self._connection.state

    def events(self) -> Iterator[Event]:
        """Yield the received websocket events, splitting long messages unless that is disabled."""
        events = list(islice(self._connection.events(), _EVENTS_PER_STEP))
        self.has_more = len(events) == _EVENTS_PER_STEP
        received = events if self._scope.get(_WHOLE) else _join_bulk_data(events)
        for event in received:
            if isinstance(event, Message) and (charge := self._scope.get(_CHARGE)):
                _count(charge, len(event.data))
            part = self._cut(event) if isinstance(event, Message) and not self._scope.get(_WHOLE) else event
            if part is not None:
                yield part

    def _cut(self, event: Message[Any]) -> Event | None:
        self._length += len(event.data)
        if event.message_finished:
            is_over = self._is_split and not self._length  # An empty message would signal end of stream.
            self._length, self._is_split = 0, False
            return None if is_over else event
        if self._length < SPLIT_SIZE:
            return event
        self._length, self._is_split = 0, True
        return replace(event, message_finished=True)


def _join_bulk_data(events: list[Event]) -> Iterator[Event]:
    """Join consecutive large parts of a byte stream, because each message takes several steps of the event loop."""
    for is_bulk, group in groupby(
        events, lambda event: isinstance(event, BytesMessage) and len(event.data) >= _MIN_JOINED_SIZE
    ):
        if is_bulk:
            parts = cast(list[BytesMessage], list(group))
            yield replace(parts[-1], data=b"".join(part.data for part in parts))
        else:
            yield from group


def _count(charge: Charge, size: int) -> None:
    """Count received data, and break the connection if it has a backlog while the budget is used up."""
    try:
        (charge.grow if charge.size > SPLIT_SIZE else charge.add)(size)
    except OverBudget as error:
        raise trio.BrokenResourceError(str(error)) from None


class Socket:
    """A server-side websocket as seen by a route handler."""

    def __init__(self, websocket: Any) -> None:
        self._websocket = websocket
        self._disconnected: trio.Event = websocket.scope["lxdnode.gone"]
        self.accepted = False

    def require_trust(self, caller: Caller) -> None:
        """Close this websocket when `caller` is no longer trusted, even if its client is someone else."""
        self._websocket.scope["state"]["connection"].require_trust(caller)

    async def accept(self, *, whole: bool = False, charge: Charge | None = None) -> None:
        """Accept the websocket upgrade with status 101. Until then, the handler may still return an error.

        Args:
            whole: Preserve message boundaries. By default, long messages are split.
            charge: Counts the messages that have not been read yet.
        """
        self._websocket.scope[_CHARGE] = charge
        self._websocket.scope[_WHOLE] = whole
        await self._websocket.accept(subprotocol=next(iter(self._websocket.requested_subprotocols), None))
        self.accepted = True

    async def receive(self) -> str | bytes:
        """Return the next text or binary websocket message.

        Raises:
            trio.EndOfChannel: The client has closed the websocket.
        """
        message: str | bytes = await self._websocket.receive()
        if charge := self._websocket.scope.get(_CHARGE):
            charge.add(-len(message))
        return message

    async def send(self, message: str | bytes) -> None:
        """Send a text or binary websocket message.

        Raises:
            trio.BrokenResourceError: The client has disconnected.
        """
        if self._disconnected.is_set():
            raise trio.BrokenResourceError("the websocket was closed by the client")
        await self._websocket.send(message)

    @property
    def is_broken(self) -> bool:
        """Whether the connection was lost without a close frame from the client."""
        return bool(self._websocket.scope.get("lxdnode.code") == ABNORMAL_CLOSURE)

    async def wait_disconnected(self) -> None:
        """Wait until the client closes the websocket or the connection is lost."""
        await self._disconnected.wait()

    async def close(self, code: int = 1000, reason: str = "") -> None:
        """Close the websocket with a status code, unless the client has already closed it."""
        if not self._disconnected.is_set():
            await self._websocket.close(code, reason)
