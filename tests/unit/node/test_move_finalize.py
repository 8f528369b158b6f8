"""Finalizing a takeover whose initial transaction has an unknown outcome, without a real Ceph pool."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, MagicMock

import trio

from lxdnode.node.instances.intents import MOVES, MoveIntent
from lxdnode.node.machinery.local_state import LocalState
from lxdnode.node.machinery.locks import Locks
from lxdnode.node.moves import db as move_db
from lxdnode.node.moves.recovery import MoveRecovery
from lxdnode.node.records.instances import INSTANCES, Instance
from lxdnode.node.records.schema import SCHEMA
from lxdnode.node.store.store import Store
from lxdnode.node.store.tables import Tx
from lxdnode.raft.node import RaftNode
from tests.harness.raft.cluster import change
from tests.harness.raft.transactions import member_put


async def test_late_takeover_commit_does_not_leave_container_busy(tmp_path: Path, nursery: trio.Nursery) -> None:
    log = RaftNode.create(tmp_path / "raft", cluster="c", initial=change(None, member_put(1, voter=True)))
    await nursery.start(log.run)
    store, abandoned = Store(log, 1, SCHEMA), Instance(name="c", member=2, pool="ceph")
    await store.transact(lambda draft: draft.put(INSTANCES, "id", abandoned), requestor="test", request="create")
    node: Any = SimpleNamespace(
        store=store, member=1, local_state=LocalState(tmp_path), locks=Locks(), directory=tmp_path
    )
    await node.local_state.put(MOVES, "id", MoveIntent("take", "ceph", "c", []))
    move_db.begin(late := Tx(log.state), "id", "c", "operation", is_abandoned=True)

    await MoveRecovery(node, MagicMock(), AsyncMock(), AsyncMock()).recover()
    assert not node.local_state.names(MOVES)
    await log.commit(late.transaction("test", "begin", 1))
    assert store.view().get(INSTANCES, "id") == abandoned
