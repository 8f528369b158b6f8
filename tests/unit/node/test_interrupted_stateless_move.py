"""When a restarted daemon may start a container that it had stopped for a move."""

from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest
import trio
import trio.testing

from lxdnode.drivers.linux.idmap import Range
from lxdnode.node.errors import NodeError
from lxdnode.node.evacuation.db import set_stopped_for
from lxdnode.node.evacuation.manager import Evacuations, Job
from lxdnode.node.evacuation.steps import EvacuationSteps
from lxdnode.node.instances import db as instance_db
from lxdnode.node.instances.running.status_writer import StatusReport
from lxdnode.node.machinery.locks import Locks
from lxdnode.node.machinery.tasks import TaskRunner
from lxdnode.node.machinery.work_queue import WorkQueue
from lxdnode.node.profiles import db as profile_db
from lxdnode.node.records.instances import INSTANCES, STOPPED, expand
from lxdnode.node.records.profiles import Profile
from lxdnode.node.records.storage import KIND, POOLS, Pool
from lxdnode.node.store.tables import Tx
from lxdnode.raft.fsm.state import State
from lxdnode.raft.fsm.watch import Watch


def stopped_for_a_move() -> tuple[Tx, Any]:
    """Return a database in which member 1 has stopped its instance `c`, and the node of that member."""
    tx = Tx(State())
    tx.put(POOLS, "p", Pool(name="default", driver="dir"))
    tx.register_name(KIND, "default", "p")
    profile_db.create(tx, Profile(name="default", devices={"root": {"type": "disk", "path": "/", "pool": "default"}}))
    instance_db.reserve(tx, "c", instance_db.InstanceSpec(name="c"), instance_db.Host(1, 7, Range(65536, 65536)), "op")
    instance_db.mark_created(tx, "c")
    set_stopped_for(tx, "c", 1)
    node: Any = SimpleNamespace(
        member=1, peers=None, locks=Locks(), shutdown=trio.Event(), wait_until_ready=AsyncMock()
    )
    node.store = SimpleNamespace(view=lambda: tx, confirm=AsyncMock())
    node.log = SimpleNamespace(watch=lambda *_: Watch(set(), frozenset()))
    return tx, node


@pytest.mark.parametrize("obstacle", ["none", "stop without quorum", "host shutdown"])
async def test_start_yields_to_a_later_stop(obstacle: str, autojump_clock: trio.testing.MockClock) -> None:
    tx, node = stopped_for_a_move()
    pending = {"c": StatusReport(STOPPED)} if obstacle == "stop without quorum" else {}
    runner = Mock(live=lambda _id: None, start=AsyncMock())
    steps = EvacuationSteps(node, Mock(runner=runner), Mock(), Mock(pending_report=pending.get))
    if obstacle == "host shutdown":
        node.shutdown.set()
    evacuations = Evacuations(node, steps)
    assert evacuations.interrupted_moves(leaving=()) == ["c"]
    async with trio.open_nursery() as nursery:
        node.jobs = WorkQueue(TaskRunner(), "instances")
        nursery.start_soon(node.jobs.run)
        evacuations.finish_move("c")
        await trio.sleep(1)
        if pending.pop("c", None):
            instance_db.transition(tx, "c", STOPPED, last_state__power="STOPPED")
        await trio.sleep(60)
        assert not node.jobs.errors
        nursery.cancel_scope.cancel()
    assert runner.start.await_count == (obstacle == "none")


async def test_move_does_not_undo_a_second_one_that_came_before_its_start(monkeypatch: pytest.MonkeyPatch) -> None:
    tx, node = stopped_for_a_move()
    calls = []

    async def on_owner(_self: Evacuations, id: str, step: str, *_arguments: object) -> None:
        record = expand(tx, id).record
        calls.append((step, record.member))
        if record.member < 3:
            tx.put(INSTANCES, id, msgspec.structs.replace(record, member=record.member + 1))
        if record.member == 2:
            raise NodeError("It has just moved to another member")

    monkeypatch.setattr(Evacuations, "_on_owner", on_owner)
    monkeypatch.setattr(Evacuations, "_check_reachable", AsyncMock())
    await Evacuations(node, Mock()).move_with_restart(Job("client", lambda _text: None), "c", 2, "c")
    assert calls == [("relocate", 1), ("resume", 2), ("resume", 3)]
