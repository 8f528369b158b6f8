"""Pool of HTTP/1.1 connections to other members, reused for forwarded requests."""

import os
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import h11
import trio

from lxdnode.api.auth import RequestLimiter
from lxdnode.node.auth.identity import Caller
from lxdnode.node.errors import Unavailable
from lxdnode.node.http.connection import ClientConnection
from lxdnode.node.members.db import find_member
from lxdnode.node.state import Node

WINDOW = 256 * 2**10
"""Maximum bytes buffered in each direction between the client's connection and the member's."""
_MAX_IDLE, _IDLE_TIMEOUT = 8, 60.0
_Key = tuple[int, str, str, str]
"""Pool key: the member's ID, address and key fingerprint, and this member's own key fingerprint."""


class MemberConnection(ClientConnection):
    """HTTP connection to another cluster member, used for one forwarded request.

    `reused` means that it came from the pool of idle connections, so the member may have just closed it.
    """

    def __init__(self, stream: trio.abc.Stream, name: str, reused: bool) -> None:
        super().__init__(stream)
        self.name = name
        self.reused = reused
        self.is_last = False
        """Whether the member will close the connection after this request without announcing it."""

    @property
    def is_done(self) -> bool:
        """Whether the request and response are both complete, so that the connection can be reused."""
        return self.connection.our_state is h11.DONE and self.connection.their_state is h11.DONE


class ConnectionPool:
    """Pool of idle HTTP connections to the other cluster members."""

    def __init__(self, node: Node, slots: RequestLimiter) -> None:
        self._node = node
        self._slots = slots
        self._closed = False
        self._idle: dict[_Key, list[tuple[float, trio.abc.Stream]]] = {}

    @asynccontextmanager
    async def open(self, number: int, caller: Caller, fresh: bool = False) -> AsyncIterator[MemberConnection]:
        """Yield a connection to a member for one request by `caller`, and return it to the pool if it ends cleanly.

        Args:
            fresh: Open a new connection instead of reusing one.

        Raises:
            Unavailable: The member is unreachable or not in the cluster.
        """
        member_record = find_member(self._node.store.view(), number)
        if member_record is None or member_record.phase == "removed":
            raise Unavailable(f"member {number} is not in the cluster")
        address = self._node.address_overrides.address_of(member_record)
        key = (number, address, member_record.fingerprint, self._node.client_keypair.fingerprint)
        kept = None if fresh else self._take(key)
        stream = kept or await self._dial(number, caller)
        link = MemberConnection(stream, member_record.name, kept is not None)
        try:
            yield link
        finally:
            if link.is_done and not link.is_last and not self._closed:
                self._put_back(key, link.stream)
            else:
                await trio.aclose_forcefully(link.stream)

    async def _dial(self, number: int, caller: Caller) -> trio.abc.Stream:
        """Open a new connection to the cluster member with ID `number`.

        An untrusted caller must first acquire a concurrency slot, so that its TLS handshakes cannot overload that
        member.
        """
        if caller.trusted:
            return await self._node.peers.connect(number)
        async with self._slots.acquire(caller):
            return await self._node.peers.connect(number)

    def close(self) -> None:
        """Close all pooled connections and stop pooling new ones."""
        self._closed = True
        for key in list(self._idle):
            self._close_idle(key)

    def _take(self, key: _Key) -> trio.abc.Stream | None:
        """Take the most recently used pooled connection that is still open, or return None."""
        kept = self._idle.get(key, [])
        while kept:
            since, stream = kept.pop()
            if trio.current_time() - since < _IDLE_TIMEOUT and not _is_closed(stream):
                return stream
            _socket(stream).close()
        return None

    def _put_back(self, key: _Key, stream: trio.abc.Stream) -> None:
        # Drop connections made before the member's address or a key changed.
        for other in [other for other in self._idle if other[0] == key[0] and other != key]:
            self._close_idle(other)
        kept = self._idle.setdefault(key, [])
        kept.append((trio.current_time(), stream))
        if len(kept) > _MAX_IDLE:
            _socket(kept.pop(0)[1]).close()

    def _close_idle(self, key: _Key) -> None:
        for _since, stream in self._idle.pop(key):
            _socket(stream).close()


def _socket(stream: Any) -> trio.socket.SocketType:
    """Return the socket underneath a stack of stream wrappers."""
    while not hasattr(stream, "socket"):
        stream = stream.transport_stream
    raw_socket: trio.socket.SocketType = stream.socket
    return raw_socket


def _is_closed(stream: trio.abc.Stream) -> bool:
    """Return whether the peer has closed an idle connection, which is the only reason for it to be readable."""
    try:
        with socket.socket(fileno=os.dup(_socket(stream).fileno())) as copy:
            return len(copy.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT)) >= 0
    except BlockingIOError:
        return False
    except OSError:
        return True
