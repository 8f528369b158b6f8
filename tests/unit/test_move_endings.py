"""Finalizing a takeover whose initial transaction has an unknown outcome, without a real Ceph pool."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import trio

from lxdnode.node.containers.intents import MOVES, Move
from lxdnode.node.containers.moves import rules
from lxdnode.node.containers.moves.endings import Endings
from lxdnode.node.containers.records import CONTAINERS, Container
from lxdnode.node.durable import Notes
from lxdnode.node.node import Locks
from lxdnode.node.store.documents import Draft
from lxdnode.node.store.store import Store
from lxdnode.raft.log import Log
from tests.harness.changes import member_put
from tests.harness.logs import change


async def test_late_takeover_commit_does_not_leave_container_busy(tmp_path: Path, nursery: trio.Nursery) -> None:
    log = Log.create(tmp_path / "raft", cluster="c", initial=change(None, member_put(1, voter=True)))
    await nursery.start(log.run)
    store, abandoned = Store(log, 1), Container(name="c", member=2, pool="ceph")
    await store.transact(lambda draft: draft.put(CONTAINERS, "id", abandoned), author="test", request="create")
    node: Any = SimpleNamespace(store=store, member=1, notes=Notes(tmp_path), locks=Locks(), directory=tmp_path)
    node.notes.put(MOVES, "id", Move("take", "ceph", "c", []))
    rules.begin(late := Draft(log.state), "id", "c", "operation", is_abandoned=True)

    await Endings(node, AsyncMock(), AsyncMock()).finish(nursery)
    assert not node.notes.names(MOVES)
    await log.commit(late.transaction("test", "begin", 1))
    assert store.view().get(CONTAINERS, "id") == abandoned
