"""Transfers of containers between servers, or members, that are under way, so that a deletion or a forced stop can end
them."""

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager

import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.node.errors import NodeError

_SENDER_EXIT_TIMEOUT = 10.0
"""Seconds to wait for the sending process to exit after the receiver has failed."""


class Sender:
    """The source side of a move. When it fails, the target member sees only a truncated stream, not the cause."""

    def __init__(self) -> None:
        self._error = ""
        self._idle = trio.Event()
        self._idle.set()

    @contextmanager
    def sending(self) -> Iterator[None]:
        """Record the error of a block that sends data."""
        self._idle = idle = trio.Event()
        try:
            yield
        except DriverError as error:
            self._error = str(error)
            raise
        finally:
            idle.set()

    async def failure(self) -> str:
        """Wait until sending has stopped, and return its error message, or "" if there is none."""
        with trio.move_on_after(_SENDER_EXIT_TIMEOUT):
            await self._idle.wait()
        return self._error


class Transfers:
    """By the ids of the containers."""

    def __init__(self) -> None:
        self._coming: dict[str, trio.CancelScope] = {}
        self._leaving: dict[str, trio.CancelScope] = {}
        self._written: set[str] = set()
        self._senders: dict[str, Sender] = {}

    @contextmanager
    def coming(self, id: str) -> Iterator[None]:
        """While the data of a container come. NodeError when it was deleted meanwhile."""
        with _known(self._coming, id) as scope:
            yield
        if scope.cancelled_caught:
            raise NodeError("The container was deleted before its data came")

    @contextmanager
    def leaving(self, id: str) -> Iterator[trio.CancelScope]:
        """While the files of a container are sent; the scope tells whether that was broken off."""
        with _known(self._leaving, id) as scope:
            yield scope

    @contextmanager
    def writing(self, id: str) -> Iterator[None]:
        """While CRIU writes the processes of a container, which can hold it up: their end is the end of that."""
        self._written.add(id)
        try:
            yield
        finally:
            self._written.discard(id)

    @contextmanager
    def sender(self, id: str) -> Iterator[Sender]:
        """Collect the errors of `sending` while the target member of a move fetches a container."""
        self._senders[id] = sender = Sender()
        try:
            yield sender
        finally:
            del self._senders[id]

    def sending(self, id: str) -> AbstractContextManager[None]:
        """Report the error of a block that sends a container's data to the move that waits for them, if any."""
        return self._senders.get(id, Sender()).sending()

    def refuse(self, id: str) -> bool:
        """Ends the coming of a container, which takes it back, unless it has just come; False when none comes."""
        return _cancel(self._coming, id)

    def leaves(self, id: str) -> bool:
        """Whether a container is being sent, or written for that."""
        return id in self._leaving or id in self._written

    def break_off(self, id: str) -> None:
        """Ends the sending of a container, if it is being sent."""
        _cancel(self._leaving, id)


@contextmanager
def _known(scopes: dict[str, trio.CancelScope], id: str) -> Iterator[trio.CancelScope]:
    scope = scopes[id] = trio.CancelScope()
    try:
        with scope:
            yield scope
    finally:
        del scopes[id]


def _cancel(scopes: dict[str, trio.CancelScope], id: str) -> bool:
    if id not in scopes:
        return False
    scopes[id].cancel()
    return True
