"""Build a cluster database in memory, without Raft."""

from collections.abc import Callable

from lxdnode.node.store.tables import Tx
from lxdnode.raft.fsm.state import State, apply


def committed(write: Callable[[Tx], object]) -> State:
    """Return a new database that has the records which a transaction function writes."""
    tx = Tx(State())
    write(tx)
    return apply(tx.state, 1, [tx.transaction("test", "test", 1)]).state
