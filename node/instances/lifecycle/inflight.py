"""Track instance migrations and moves in progress, so that a deletion or forced stop can abort them."""

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager

import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.node.errors import NodeError, error_message
from lxdnode.node.http.connection import HttpResponse

_SENDER_EXIT_TIMEOUT = 10.0
"""Seconds to wait for the sending process to exit after the receiver has failed."""


class Sender:
    """Records a failure on the source side of a move. The target sees only a truncated stream, not the cause."""

    def __init__(self) -> None:
        self._error = ""
        self._idle = trio.Event()
        self._idle.set()

    @contextmanager
    def sending(self) -> Iterator[None]:
        """Mark the `with` block as sending a move's data, and save the message of its error for `check`."""
        self._idle = idle = trio.Event()
        try:
            yield
        except (DriverError, OSError) as error:
            self._error = error_message(error)
            raise
        finally:
            idle.set()

    async def check(self, response: HttpResponse) -> None:
        """Raise the error in the target member's response to a move, if there is one.

        If sending failed on this member too, the message begins with that failure.
        """
        try:
            response.metadata()
        except NodeError as error:
            with trio.move_on_after(_SENDER_EXIT_TIMEOUT):
                await self._idle.wait()
            if self._error:
                raise NodeError(f"On the source member: {self._error}\nOn the target member: {error}") from None
            raise


class Transfers:
    """Registry of the instance transfers in progress on this member, by instance ID."""

    def __init__(self) -> None:
        self._incoming: dict[str, trio.CancelScope] = {}
        self._outgoing: dict[str, trio.CancelScope] = {}
        self._checkpointing: set[str] = set()
        self._senders: dict[str, Sender] = {}
        self.delivered: set[str] = set()
        """IDs of the instances that another server has received, while their transfer is still being cleaned up."""

    @contextmanager
    def incoming(self, id: str) -> Iterator[None]:
        """Register an incoming transfer for the duration of the block.

        Raises:
            NodeError: The instance was deleted during the transfer.
        """
        with _registered_scope(self._incoming, id) as scope:
            yield
        if scope.cancelled_caught:
            raise NodeError("The instance was deleted while its data was being received")

    @contextmanager
    def outgoing(self, id: str) -> Iterator[trio.CancelScope]:
        """Register an outgoing transfer for the block. The yielded cancel scope shows whether it was aborted."""
        try:
            with _registered_scope(self._outgoing, id) as scope:
                yield scope
        finally:
            self.delivered.discard(id)

    @contextmanager
    def checkpointing(self, id: str) -> Iterator[None]:
        """Register a CRIU dump for the duration of the block. The instance can stall the dump until it is killed."""
        self._checkpointing.add(id)
        try:
            yield
        finally:
            self._checkpointing.discard(id)

    @contextmanager
    def sender(self, id: str) -> Iterator[Sender]:
        """Register and yield a `Sender`, which records source-side errors while an instance is being moved."""
        self._senders[id] = sender = Sender()
        try:
            yield sender
        finally:
            del self._senders[id]

    def sending(self, id: str) -> AbstractContextManager[None]:
        """Return a context manager that reports errors in sending an instance's data to its move, if any."""
        return self._senders.get(id, Sender()).sending()

    def cancel_incoming(self, id: str) -> bool:
        """Cancel an instance's incoming transfer, and return whether there was one.

        The creation is rolled back unless the transfer has just completed.
        """
        return _cancel(self._incoming, id)

    def is_outgoing(self, id: str) -> bool:
        """Return whether an instance is being sent, or checkpointed in order to be sent."""
        return id in self._outgoing or id in self._checkpointing

    def cancel_outgoing(self, id: str) -> None:
        """Cancel an instance's outgoing transfer, if there is one."""
        _cancel(self._outgoing, id)


@contextmanager
def _registered_scope(scopes: dict[str, trio.CancelScope], id: str) -> Iterator[trio.CancelScope]:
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
