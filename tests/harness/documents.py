"""An in-memory database for testing transaction functions without a Raft log."""

from collections.abc import Callable
from typing import TypeVar

from lxdnode.node.store.documents import Draft, View
from lxdnode.raft.state import State, apply

T = TypeVar("T")


class Documents:
    """An initially empty database."""

    def __init__(self) -> None:
        self.state = State()

    def do(self, rule: Callable[[Draft], T]) -> T:
        """Run a transaction function, apply its writes and return its result."""
        draft = Draft(self.state)
        answer = rule(draft)
        if not draft.is_empty:
            self.state = apply(self.state, self.state.index + 1, [draft.transaction("test", "TEST", 1)]).state
        return answer

    @property
    def view(self) -> View:
        """A read snapshot of the current state."""
        return View(self.state)
