"""An in-memory database for testing transaction functions without a Raft log."""

from collections.abc import Callable
from typing import TypeVar

from lxdnode.node.store.tables import Tx, View
from lxdnode.raft.fsm.state import State, apply

T = TypeVar("T")


class FakeDatabase:
    """An initially empty database."""

    def __init__(self) -> None:
        self.state = State()

    def transact(self, rule: Callable[[Tx], T]) -> T:
        """Run a transaction function, apply its writes and return its result."""
        tx = Tx(self.state)
        response = rule(tx)
        if not tx.is_empty:
            self.state = apply(self.state, self.state.index + 1, [tx.transaction("test", "TEST", 1)]).state
        return response

    @property
    def view(self) -> View:
        """A read snapshot of the current state."""
        return View(self.state)
