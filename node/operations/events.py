"""Publish logging, operation and lifecycle events to the listeners on /1.0/events.

Publishing never blocks: a listener that falls too far behind is disconnected.
"""

import json
import re
import sys
from collections.abc import Callable, Hashable, Iterator, MutableMapping
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from typing import Any, Self
from urllib.parse import unquote

import msgspec
import structlog
import trio

from lxdnode.node.auth.identity import Caller
from lxdnode.node.history.history import Gap, History
from lxdnode.node.machinery import budgets
from lxdnode.node.operations.operations import Operation
from lxdnode.node.operations.visibility import redact_event
from lxdnode.node.records.members import STANDALONE
from lxdnode.node.records.projects import project_of_url
from lxdnode.node.store.tables import DEFAULT_PROJECT, View
from lxdnode.raft.fsm.transaction import Event
from lxdnode.raft.fsm.watch import Change
from lxdnode.raft.node import RaftNode

logger = structlog.get_logger(__name__)

TYPES = ("logging", "operation", "lifecycle")
QUEUE_LIMIT = 16384
"""Maximum queued messages per listener.

A listener with a full queue is disconnected, so that it never silently misses an operation's end. `lxc stop --all`
produces about ten messages per instance at once. Listeners share the message strings.
"""
_MIN_BACKLOG = 64 << 10
"""Bytes that a listener may always queue, so that it is not disconnected because another of its account is slow."""
_MAX_RELAYED_SIZE = 256 << 10
"""Bytes above which an event is abbreviated for other members. A much longer message would break their connection."""
_LEVELS = {"debug": "dbug", "info": "info", "warning": "warn", "error": "eror", "exception": "eror", "critical": "crit"}
_INSTANCE_SOURCE = re.compile(r"/1\.0/instances/([^/?]+)(?:/(?:snapshots|backups)/([^/?]+))?")
_encoder = msgspec.json.Encoder()


class Listener:
    """An event subscriber. Iterating yields JSON messages, and ends if the subscriber falls too far behind."""

    def __init__(
        self,
        ledger: budgets.Ledger,
        types: frozenset[str],
        local: bool,
        project: str | None = None,
        caller: Caller | None = None,
        view: Callable[[], View | None] = lambda: None,
    ) -> None:
        self._view = view
        self.types = types
        self._restricted = None if caller is None or caller.is_admin else caller
        self.project = project
        self.local = local
        self.audience = (local, project, self._restricted and (self._restricted.author, self._restricted.grants))
        """Equal for listeners that get the same messages."""
        self._send, self._receive = trio.open_memory_channel[str](QUEUE_LIMIT)
        self._ledger = ledger
        self._charge = budgets.Charge(ledger, (caller and caller.account()) or object())

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> str:
        message = await anext(self._receive)
        self._charge.add(-self._cost(message))
        return message

    @property
    def is_idle(self) -> bool:
        """Whether the subscriber has handled all its messages, and waits for the next."""
        return bool(self._receive.statistics().tasks_waiting_receive)

    def _cost(self, message: str) -> int:
        return sys.getsizeof(message) + self._ledger.budget.overhead

    def close(self) -> None:
        """Discard the queued messages, and end the iteration."""
        self._send.close()
        self._charge.release()
        with suppress(trio.EndOfChannel):
            while True:
                self._receive.receive_nowait()

    def select(self, message: dict[str, Any], author: str = "") -> dict[str, Any] | None:
        """Return an event in the form that this listener may see, or None if the event is hidden from the listener.

        Log messages and notices of missing events have no project, so the listener's project filter does not hide them.

        Args:
            author: The creator of the operation, for an operation event. Other members need it for their own listeners.
        """
        if self.project is not None and message.get("project", self.project) != self.project:
            return None
        if self._restricted is not None:
            return redact_event(message, author, self._restricted, self._view())
        return message | {"author": author} if self.local and author else message

    def render(self, message: dict[str, Any], author: str) -> str:
        """Return the JSON of an event for this listener, or "" if `select` hides it."""
        if (selected := self.select(message, author)) is None:
            return ""
        text = encode(selected)
        if self.local and len(text) > _MAX_RELAYED_SIZE:
            return encode(budgets.abbreviate(selected, _MAX_RELAYED_SIZE))
        return text

    def offer(self, message: str) -> bool:
        """Queue a message for this listener. If its queue is full, close the listener and return False."""
        if self._charge.size < _MIN_BACKLOG or not self._ledger.is_full(self._charge.account):
            with suppress(trio.WouldBlock, trio.ClosedResourceError):
                self._send.send_nowait(message)
                self._charge.add(self._cost(message))
                return True
        self.close()
        return False


class Events:
    """This member's event listeners. `changed` is set and replaced whenever a listener subscribes or unsubscribes."""

    def __init__(self) -> None:
        self._listeners: set[Listener] = set()
        self._ledger = budgets.Ledger(budgets.EVENTS)
        self._loop: trio.lowlevel.TrioToken
        self.changed = trio.Event()
        self.location: Callable[[], str] = lambda: STANDALONE
        """Returns this member's name. The daemon sets it when the database is open."""

    @property
    def has_listeners(self) -> bool:
        """Whether any client or member is listening for events."""
        return bool(self._listeners)

    @property
    def has_clients(self) -> bool:
        """Whether any client, as opposed to another member, is listening for events."""
        return any(not listener.local for listener in self._listeners)

    @contextmanager
    def listen(
        self,
        types: frozenset[str],
        local: bool = False,
        project: str | None = None,
        caller: Caller | None = None,
        view: Callable[[], View | None] = lambda: None,
    ) -> Iterator[Listener]:
        """Subscribe to the given event types for the duration of the block.

        `local` is used by other members. It omits relayed events, and the lifecycle events of transactions, which every
        member emits itself. `project` selects one project, and None all of them. A restricted `caller` gets only what
        it may see, for which `view` returns the current database.
        """
        self._loop = trio.lowlevel.current_trio_token()
        listener = Listener(self._ledger, types, local, project, caller, view)
        self._listeners.add(listener)
        self._notify_changed()
        try:
            yield listener
        finally:
            listener.close()
            self._listeners.discard(listener)
            self._notify_changed()

    async def flush(self) -> None:
        """Wait until the listeners have sent their queued events."""
        # Only a shutdown waits for this. An event would have to be set after every message.
        while not all(listener.is_idle for listener in self._listeners):  # noqa: ASYNC110
            await trio.sleep(0.01)

    def _notify_changed(self) -> None:
        self.changed.set()
        self.changed = trio.Event()

    def operation(self, operation: Operation) -> None:
        """Publish an event for a local operation that was created, updated or finished."""
        if self._listeners:
            self._publish("operation", operation.render(), operation.project, operation.author)

    def request_served(self, event: Event) -> None:
        """Publish a lifecycle event that is not part of a transaction. It has no ID."""
        self._publish("lifecycle", _metadata(event), project_of_url(event.source))

    def logging(self, _logger: object, method: str, record: MutableMapping[str, Any]) -> MutableMapping[str, Any]:
        """structlog processor that publishes every log record as an event, regardless of the log level.

        Records from other threads are handed to the event loop first.
        """
        if self._listeners:
            hidden = ("event", "level", "timestamp", "exc_info")
            context = {key: _text(value) for key, value in record.items() if key not in hidden}
            metadata = {"message": _text(record.get("event", "")), "level": _LEVELS.get(method, "info")}
            if trio.lowlevel.in_trio_run():
                self._publish("logging", metadata | {"context": context})
            else:
                self._loop.run_sync_soon(self._publish, "logging", metadata | {"context": context})
        return record

    def relay(
        self, member: int, location: str, type: str, timestamp: str, metadata: Any, project: str, author: str
    ) -> None:
        """Relay an event received from another member to this member's clients."""
        message = _message(type, timestamp, metadata, location, project)
        self._broadcast(type, message | {"node": member}, clients_only=True, author=author)

    def message(self, type: str, metadata: Any) -> dict[str, Any]:
        """Return an event of this member that is meant for a single listener."""
        return _message(type, datetime.now(UTC), metadata, self.location(), "")

    def _publish(self, type: str, metadata: Any, project: str = DEFAULT_PROJECT, author: str = "") -> None:
        self._broadcast(type, _message(type, datetime.now(UTC), metadata, self.location(), project), author=author)

    def _broadcast(self, type: str, message: dict[str, Any], clients_only: bool = False, author: str = "") -> None:
        """Send an event to all listeners that have subscribed to its type."""
        listeners = [
            listener for listener in self._listeners if type in listener.types and not (clients_only and listener.local)
        ]
        texts: dict[Hashable, str] = {}  # A client can have thousands of listeners, which share one string.
        for listener in listeners:
            if listener.audience not in texts:
                texts[listener.audience] = listener.render(message, author)
            if (text := texts[listener.audience]) and not listener.offer(text):
                self._listeners.discard(listener)

    async def follow(self, history: History, log: RaftNode) -> None:
        """Publish the lifecycle events of each transaction as it is applied, until cancelled."""
        async for item in history.replay(log, log.state.index):
            if self._listeners:
                for message in lifecycle(item):
                    self._broadcast("lifecycle", message, clients_only=True)


def lifecycle(item: Change | Gap) -> Iterator[dict[str, Any]]:
    """Yield the lifecycle event messages of a change.

    Event IDs have the form INDEX.NUMBER and are the same on every member. Missing history is reported as one `gap`
    message, in which `from` and `to` are the first and last missing index.
    """
    if isinstance(item, Gap):
        reason = "these changes are no longer in the history of any reachable member"
        metadata = {"from": item.after + 1, "to": item.index, "reason": reason}
        yield {"type": "gap", "timestamp": datetime.now(UTC), "metadata": metadata}
        return
    for number, event in enumerate(item.events):
        at = datetime.fromtimestamp(item.at, UTC)
        message = _message("lifecycle", at, _metadata(event), event.location, project_of_url(event.source))
        yield message | {"id": f"{item.index}.{number}"}


def _message(type: str, timestamp: datetime | str, metadata: Any, location: str, project: str) -> dict[str, Any]:
    message = {"type": type, "timestamp": timestamp, "metadata": metadata, "location": location}
    return message if type == "logging" else message | {"project": project}


def _metadata(event: Event) -> dict[str, Any]:
    optional: dict[str, Any] = {"context": event.context, "requestor": event.requestor}
    if match := _INSTANCE_SOURCE.match(event.source):
        optional |= {"name": unquote("/".join(filter(None, match.groups()))), "project": project_of_url(event.source)}
    return {"action": event.action, "source": event.source} | {key: value for key, value in optional.items() if value}


def encode(message: dict[str, Any]) -> str:
    """Encode an event as JSON, replacing undecodable bytes in names with `?` instead of failing."""
    try:
        return _encoder.encode(message).decode()
    except UnicodeEncodeError:
        return _text(json.dumps(msgspec.to_builtins(message), ensure_ascii=False))


def _text(value: object) -> str:
    """Convert a value to a JSON-safe string, replacing undecodable bytes (as in file names) with `?`."""
    return str(value).encode(errors="replace").decode()
