"""The target of a move does not wait for the locks that a failover to the same member holds."""

from unittest.mock import MagicMock

import pytest
import trio

from lxdnode.node.errors import NodeError
from lxdnode.node.machinery.locks import Action, Locks
from lxdnode.node.moves.target import MoveTarget
from lxdnode.node.records.failover import HANDOVERS, Handover
from lxdnode.node.records.instances import INSTANCES, Instance
from tests.harness.fakes.db import FakeDatabase

HERE = 2
ELSEWHERE = 3


@pytest.mark.parametrize(("standby", "outcome"), [(HERE, "refused"), (ELSEWHERE, "locked")])
async def test_failover_that_is_requested_during_the_wait(standby: int, outcome: str, autojump_clock: object) -> None:
    database = FakeDatabase()
    database.transact(lambda tx: tx.put(INSTANCES, "db", Instance(name="db", member=1, pool="default")))
    locks = Locks()
    target = object.__new__(MoveTarget)
    target._node = MagicMock(member=HERE, locks=locks, store=MagicMock(view=lambda: database.view))
    outcomes = []

    async def move() -> None:
        try:
            async with target._locked("db", ()):
                outcomes.append("locked")
        except NodeError as error:
            assert "is failing over to the same member" in str(error)
            outcomes.append("refused")

    async with trio.open_nursery() as nursery, locks.hold("db", Action.MOVE):
        nursery.start_soon(move)
        await trio.sleep(1)
        database.transact(lambda tx: tx.put(HANDOVERS, "db", Handover("token", 1, standby, "a test asks for it")))
        await trio.sleep(60)

    assert outcomes == [outcome]
