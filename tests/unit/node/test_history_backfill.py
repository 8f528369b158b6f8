"""When a member scans its history for gaps to backfill."""

from types import SimpleNamespace
from typing import Any, cast

import trio
import trio.testing

from lxdnode.node.errors import Unavailable
from lxdnode.node.history.history import BACKFILL_RETRY, History
from lxdnode.node.members.peers import Peers
from lxdnode.node.records.members import MEMBERS, Member
from lxdnode.node.store.store import Store
from lxdnode.node.store.tables import Tx
from lxdnode.raft.fsm.state import State
from lxdnode.raft.fsm.watch import Watch
from lxdnode.raft.node import RaftNode


class Others:
    """A fake of member 1's history service and of its connection to the unreachable member 2."""

    def __init__(self) -> None:
        self.age = 0.0
        self.looks = 0

    read_error = None

    async def request(self, *_arguments: Any) -> None:
        raise Unavailable("it is off")

    async def gaps(self) -> list[tuple[int, int]]:
        self.looks += 1
        return [(1, 9)]

    async def prune(self, _before: float) -> None: ...


async def test_gaps_are_rescanned_only_when_offline_member_returns(
    autojump_clock: trio.testing.MockClock,
) -> None:
    tx, two = Tx(State()), Others()
    for number in (1, 2):
        tx.put(MEMBERS, str(number), Member(number=number))
    store = cast(Store, SimpleNamespace(view=lambda: tx, member=1))
    own = SimpleNamespace(
        history=two, watch=lambda *tables: Watch(set(), frozenset(tables)), liveness=lambda: {2: two.age}
    )
    async with trio.open_nursery() as nursery:
        nursery.start_soon(History(store, cast(Peers, two)).maintain, cast(RaftNode, own))
        await trio.sleep(BACKFILL_RETRY / 2)
        two.age, looks = 1000.0, two.looks
        assert looks > 0
        await trio.sleep(100 * BACKFILL_RETRY)
        assert two.looks == looks
        two.age = 1.0
        await trio.sleep(BACKFILL_RETRY)
        assert two.looks > looks
        nursery.cancel_scope.cancel()
