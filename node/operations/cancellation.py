"""Deferred cancellation of operations: a client's request takes effect only where the work can be rolled back.

A cancelled operation fails with an ordinary exception, so that it is cleaned up like any other failure. Cancelling the
whole task was rejected: cleanup code takes `trio.Cancelled` for a daemon shutdown and leaves the rest to the next
daemon, and a transaction that is cancelled has an unknown outcome.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

import trio

from lxdnode.node.errors import NodeError

CANCELLED_MESSAGE = "Operation cancelled by a client"


class OperationCancelled(NodeError):
    """A client has cancelled the operation that this work belongs to."""

    def __init__(self, message: str = CANCELLED_MESSAGE) -> None:
        super().__init__(message)


class Cancellation:
    """The cancellation state of one operation."""

    def __init__(self, allowed: bool) -> None:
        self.allowed = allowed
        self.requested = False
        self.is_postponed = False
        self.scopes: set[trio.CancelScope] = set()
        self.step: Cancellation | None = None

    def request(self) -> None:
        """Interrupt the `interruptible` blocks that are running, and make the next cancellation point fail."""
        self.requested = True
        for scope in self.scopes:
            scope.cancel()
        if self.step and self.step.allowed:
            self.step.request()

    def postpone(self) -> None:
        """Interrupt the work as `request` does, when the daemon itself stops the work to begin it again later."""
        self.is_postponed = True
        self.request()


current: ContextVar[Cancellation | None] = ContextVar("cancellation", default=None)
"""Cancellation state of the operation that the current task works for, if any."""


@contextmanager
def interruptible() -> Iterator[None]:
    """Let a client's cancellation interrupt the block. Outside an operation this has no effect.

    The caller must be able to roll back a partly executed block, so the block should not commit transactions.

    Raises:
        OperationCancelled: The operation was cancelled before the block, or the block was interrupted.
    """
    state = current.get()
    if state is None:
        yield
        return
    if state.requested:
        raise OperationCancelled
    with trio.CancelScope() as scope:
        state.scopes.add(scope)
        try:
            yield
        finally:
            state.scopes.remove(scope)
    if scope.cancelled_caught:
        raise OperationCancelled


def point_of_no_return() -> None:
    """Refuse cancellation from now on. Call this just before the result is committed.

    Raises:
        OperationCancelled: The operation has already been cancelled.
    """
    if (state := current.get()) is not None:
        if state.requested:
            raise OperationCancelled
        state.allowed = False


@contextmanager
def step() -> Iterator[Cancellation]:
    """Run the block as one step of an operation, so that a `point_of_no_return` applies only until the block ends.

    A client may still cancel the operation afterwards, which prevents the next step.

    Raises:
        OperationCancelled: The operation was cancelled before the block.
    """
    state = current.get() or Cancellation(allowed=False)
    if state.requested:
        raise OperationCancelled
    state.step = Cancellation(allowed=True)
    token = current.set(state.step)
    try:
        yield state.step
    finally:
        current.reset(token)
        state.step = None


@contextmanager
def shielded() -> Iterator[None]:
    """Ignore a client's cancellation during the block. Use this for a block that undoes earlier work."""
    token = current.set(None)
    try:
        yield
    finally:
        current.reset(token)
