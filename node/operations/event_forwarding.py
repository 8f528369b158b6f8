"""Relay the events and operations of other cluster members to this member's clients.

A websocket to each peer's /1.0/events (a feed) is kept open only while local clients are listening.
"""

import math
from collections.abc import Iterable
from contextlib import suppress
from typing import Any

import msgspec
import structlog
import trio
from trio_websocket import ConnectionClosed, HandshakeError, WebSocketConnection

from lxdnode.node.errors import NodeError
from lxdnode.node.http.websocket_client import upgrade
from lxdnode.node.members.db import find_member, members, name_of
from lxdnode.node.members.peers import Peers
from lxdnode.node.operations.events import Events
from lxdnode.node.operations.operations import SUCCESS, lost_operation, parse_id
from lxdnode.node.records.members import MEMBERS
from lxdnode.node.settings.settings import Settings
from lxdnode.node.store.store import Store
from lxdnode.node.store.tables import DEFAULT_PROJECT
from lxdnode.raft.node import RaftNode

logger = structlog.get_logger(__name__)

LINGER = 60.0
"""Seconds to stay subscribed to the other members' events after the last client disconnects.

Another `lxc` command often follows, and can then reuse the connections.
"""
READY_LIMIT = 5.0
"""Maximum seconds that a forwarded 202 response waits for the event feed from its member."""
_ACCEPT_LIMIT = 4.0
"""Seconds for a member to accept a feed. A member that has just started may take three."""
_PING_EVERY, _PONG_LIMIT = 5.0, 10.0
_FIRST_DELAY, _LAST_DELAY = 0.2, 3.0
_TYPES = "operation,logging,lifecycle"
_FEED_ERRORS = (NodeError, ConnectionClosed, HandshakeError, trio.BrokenResourceError, trio.TooSlowError)


class _Message(msgspec.Struct):
    type: str
    timestamp: str
    metadata: dict[str, Any]
    project: str = DEFAULT_PROJECT
    author: str = ""


class _Feed:
    """State of one peer's event feed: whether it is connected, and its running operations' projects by ID."""

    def __init__(self) -> None:
        self.live = trio.Event()
        self.running: dict[str, str] = {}


class EventForwarder:
    """Relays the events of all other cluster members to this member's clients."""

    def __init__(self, store: Store, peers: Peers, events: Events) -> None:
        self._store = store
        self._peers = peers
        self._events = events
        self._settings = Settings(store)
        self._feeds: dict[int, _Feed] = {}

    async def wait_until_ready(self, number: int) -> None:
        """Wait until a member's events are being relayed, unless no client is listening.

        Call this before forwarding a 202 response. Otherwise `lxc` could miss the operation's final event and hang.
        """
        if self._events.has_clients:
            with trio.move_on_after(READY_LIMIT):
                await self._feed(number).live.wait()

    async def operations(self, query: str = "") -> list[dict[str, Any]]:
        """Return the operations of all other reachable members, as API objects with `project` and `author` fields.

        Args:
            query: More parameters for the members' lists, each preceded by `&`.
        """
        operations: list[dict[str, Any]] = []

        async def ask(number: int) -> None:
            try:
                operations.extend(await self._operations_of(number, query))
            except NodeError as error:
                logger.info("failed to list the operations of a member", member=number, error=str(error))

        async with trio.open_nursery() as nursery:
            for number in self._others():
                nursery.start_soon(ask, number)
        return operations

    async def run(self, raft: RaftNode) -> None:
        """Keep an events websocket open to every other member while local clients listen, until cancelled."""
        self._feeds.clear()
        while True:
            while not self._events.has_clients:
                await self._events.changed.wait()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._follow_members, raft)
                await self._until_unused()
                nursery.cancel_scope.cancel()
            self._feeds.clear()

    async def _until_unused(self) -> None:
        while True:
            while self._events.has_clients:
                await self._events.changed.wait()
            with trio.move_on_after(LINGER):
                while not self._events.has_clients:
                    await self._events.changed.wait()
            if not self._events.has_clients:
                return

    async def _follow_members(self, raft: RaftNode) -> None:
        """Start an event feed for each current member and for each member that joins later."""
        started: set[int] = set()
        async with trio.open_nursery() as nursery, raft.watch(MEMBERS.name) as changes:
            while True:
                for number in set(self._others()) - started:
                    nursery.start_soon(self._follow, number)
                    started.add(number)
                await anext(changes)

    def _others(self) -> Iterable[int]:
        raft = self._store.member
        return [member.number for member in members(self._store.view()) if member.number != raft]

    def _feed(self, number: int) -> _Feed:
        return self._feeds.setdefault(number, _Feed())

    async def _follow(self, number: int) -> None:
        """Keep one member's event feed connected, with exponential backoff, until that member is removed."""
        feed, delay, logged = self._feed(number), _FIRST_DELAY, False
        while not await self._fail_lost(number, feed):
            try:
                await self._read(number, feed)
                delay = _FIRST_DELAY
            except* _FEED_ERRORS as errors:
                if feed.live.is_set() or not logged:  # Log once per outage.
                    broken = isinstance(errors.exceptions[0], ConnectionClosed)
                    reason = "the connection was closed" if broken else str(errors.exceptions[0])
                    logger.info(
                        "cannot receive events from a member", member=name_of(self._store.view(), number), reason=reason
                    )
                logged = True
            if feed.live.is_set():
                feed.live, delay = trio.Event(), _FIRST_DELAY
            await trio.sleep(delay)
            delay = min(delay * 2, _LAST_DELAY)

    async def _read(self, number: int, feed: _Feed) -> None:
        """Connect to a member's event stream, catch up on missed operations, and relay events until it disconnects."""
        async with self._peers.connected(number) as stream, trio.open_nursery() as nursery:
            with trio.fail_after(_ACCEPT_LIMIT):
                socket = await upgrade(nursery, stream, "lxd-node", f"/1.0/events?type={_TYPES}")
            nursery.start_soon(_keep_alive, socket)
            await self._resync_operations(number, feed)
            feed.live.set()
            while True:
                self._relay(number, feed, msgspec.json.decode(await socket.get_message(), type=_Message))

    def _relay(self, number: int, feed: _Feed, message: _Message) -> None:
        if message.type == "operation":
            self._track_operation(feed, message.metadata, message.project)
        self._publish(number, message.type, message.timestamp, message.metadata, message.project, message.author)

    def _publish(
        self, number: int, type: str, timestamp: str, metadata: dict[str, Any], project: str, author: str = ""
    ) -> None:
        self._events.relay(number, name_of(self._store.view(), number), type, timestamp, metadata, project, author)

    def _track_operation(self, feed: _Feed, operation: dict[str, Any], project: str) -> None:
        if operation["status_code"] >= SUCCESS:
            feed.running.pop(operation["id"], None)
        else:
            feed.running[operation["id"]] = project

    async def _resync_operations(self, number: int, feed: _Feed) -> None:
        """Publish the current state of a member's operations after connecting to it.

        Operations that were running and that the member no longer lists get their recorded outcome, or fail.
        """
        current = await self._operations_of(number)
        ids = {operation["id"] for operation in current}
        await self._report_outcomes(number, feed, feed.running.keys() - ids)
        for id in feed.running.keys() - ids:
            self._report_lost(
                number, feed, id, "the operation finished while its member was unreachable: its outcome is unknown"
            )
        for operation in current:
            project, author = operation.pop("project"), operation.pop("author")
            self._track_operation(feed, operation, project)
            self._publish(number, "operation", operation["updated_at"], operation, project, author)

    async def _report_outcomes(self, number: int, feed: _Feed, ids: Iterable[str]) -> None:
        """Publish the final events that a feed has missed, as far as the member responds and knows them."""
        for id in ids:
            try:
                response = await self._peers.query(number, f"/1.0/operations/{id}")
            except NodeError:
                return
            with suppress(NodeError):
                if (operation := response.metadata())["status_code"] >= SUCCESS:
                    self._publish(number, "operation", operation["updated_at"], operation, feed.running.pop(id))

    async def _fail_lost(self, number: int, feed: _Feed) -> bool:
        """Report the end of operations if their member has restarted, gone offline or been removed.

        Returns whether the member has left the cluster.
        """
        member = find_member(self._store.view(), number)
        if member is None or member.phase == "removed":
            incarnation = math.inf
        else:
            incarnation = math.inf if self._is_offline(number) else member.incarnation
        ended = {id for id in feed.running if (parsed := parse_id(id)) and parsed[1] < incarnation}
        if incarnation < math.inf:
            await self._report_outcomes(number, feed, ended)
        for id in ended & feed.running.keys():
            self._report_lost(number, feed, id, f"member {member.name if member else number} restarted or went offline")
        return member is None or member.phase == "removed"

    def _is_offline(self, number: int) -> bool:
        age = self._store.log.liveness().get(number, 0.0)
        return age > self._settings.number("cluster.offline_threshold")

    def _report_lost(self, number: int, feed: _Feed, id: str, message: str) -> None:
        project = feed.running.pop(id)
        operation = lost_operation(id, message)
        self._publish(number, "operation", operation["updated_at"].isoformat(), operation, project)

    async def _operations_of(self, number: int, query: str = "") -> list[dict[str, Any]]:
        response = await self._peers.query(number, f"/1.0/operations?recursion=1{query}")
        return [operation for of_status in response.metadata().values() for operation in of_status]


async def _keep_alive(socket: WebSocketConnection) -> None:
    """Ping a peer's websocket periodically, and raise trio.TooSlowError if it does not respond."""
    while True:
        await trio.sleep(_PING_EVERY)
        with trio.fail_after(_PONG_LIMIT):
            await socket.ping()
