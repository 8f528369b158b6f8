"""An instance that should run is started, although a start fails or other work comes between."""

from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
import trio

from lxdnode.drivers.errors import DriverError, InvalidSetting
from lxdnode.drivers.linux.idmap import Range
from lxdnode.node.errors import NotFound
from lxdnode.node.evacuation.db import set_stopped_for
from lxdnode.node.instances import db as instance_db
from lxdnode.node.instances import snapshot_db
from lxdnode.node.instances.failover_policy import should_run
from lxdnode.node.instances.fencing.lease import NoLease
from lxdnode.node.instances.lifecycle.autostart import Autostart
from lxdnode.node.instances.lifecycle.lifecycle import Lifecycle
from lxdnode.node.instances.running.autorestart import AutoRestarts
from lxdnode.node.machinery.locks import Locks
from lxdnode.node.machinery.tasks import TaskRunner
from lxdnode.node.machinery.work_queue import WorkQueue
from lxdnode.node.profiles import db as profile_db
from lxdnode.node.records.instances import FAILURES, RUNNING, STOPPED, Failure, expand
from lxdnode.node.records.members import MEMBER_SETTINGS, MemberSettings
from lxdnode.node.records.profiles import Profile
from lxdnode.node.records.storage import KIND, POOLS, Pool
from lxdnode.node.store.tables import Tx
from lxdnode.raft.fsm.state import State, apply

HOST = instance_db.Host(1, 7, Range(65536, 65536))
IO_ERROR = DriverError("I/O error")


@dataclass
class Member:
    """Member 1 after its boot, with the stopped instance `c`, which should run."""

    tx: Tx
    node: Any
    reports: Mock
    restarts: AutoRestarts
    start: AsyncMock
    autostart: Autostart


@pytest.fixture
def member() -> Member:
    tx = Tx(State())
    tx.put(POOLS, "p", Pool(name="default", driver="dir"))
    tx.register_name(KIND, "default", "p")
    profile_db.create(tx, Profile(name="default", devices={"root": {"type": "disk", "path": "/", "pool": "default"}}))
    instance_db.reserve(tx, "c", instance_db.InstanceSpec(name="c"), HOST, "op")
    instance_db.mark_created(tx, "c")
    instance_db.transition(tx, "c", STOPPED, last_state__power="RUNNING")
    node: Any = SimpleNamespace(member=1, locks=Locks(), shutdown=trio.Event(), ready=trio.Event())
    node.ready.set()
    node.store = SimpleNamespace(view=lambda: tx)
    node.jobs = WorkQueue(TaskRunner(), "instances")
    reports = Mock(expand_with_pending=lambda id: expand(tx, id), failure=lambda id: tx.get(FAILURES, id))
    reports.report_failure = AsyncMock(side_effect=lambda id, failure: instance_db.set_failure(tx, id, failure))
    start = AsyncMock()
    runner = Mock(live=lambda _id: None, start=start)
    restarts = AutoRestarts(node, runner, reports, Mock(), AsyncMock())
    lifecycle = Mock(runner=runner, restarts=restarts, start=start)
    return Member(tx, node, reports, restarts, start, Autostart(node, lifecycle, reports, Mock()))


@pytest.mark.parametrize(
    ("results", "is_stopped_meanwhile", "attempts"),
    [
        pytest.param([IO_ERROR, None, None], False, 2, id="storage fails once"),
        pytest.param([IO_ERROR] * 9, False, 3, id="storage keeps failing"),
        pytest.param([IO_ERROR] * 9, True, 1, id="client stops it"),
        pytest.param([NotFound("no volume")] * 9, False, 1, id="missing volume"),
        pytest.param([InvalidSetting("no path")] * 9, False, 1, id="missing path"),
        pytest.param([NoLease("no lease")] * 9, False, 1, id="no lease"),
    ],
)
async def test_autostart_is_repeated_after_an_error_of_the_host(
    member: Member, results: list[Exception | None], is_stopped_meanwhile: bool, attempts: int, autojump_clock: object
) -> None:
    member.start.side_effect = results
    async with trio.open_nursery() as nursery:
        nursery.start_soon(member.node.jobs.run)
        await member.autostart.start_instances(lambda _id: True)
        assert (member.tx.get(FAILURES, "c") is None) == isinstance(results[0], NoLease)
        if is_stopped_meanwhile:
            instance_db.set_failure(member.tx, "c", None)
        await trio.sleep(3600)
        nursery.cancel_scope.cancel()
    assert member.start.await_count == attempts


@pytest.mark.parametrize(
    ("situation", "expected"),
    [
        ("nothing starts it", False),
        ("booting", True),
        ("booting, but evacuated", False),
        ("exit not handled yet", True),
        ("waits for a restart", True),
        ("down", False),
        ("stopped for a move", True),
    ],
)
def test_instance_without_processes_may_be_about_to_run(member: Member, situation: str, expected: bool) -> None:
    tx = member.tx
    if situation.startswith("booting"):
        member.node.ready = trio.Event()
    match situation:
        case "booting, but evacuated":
            tx.put(MEMBER_SETTINGS, "1", MemberSettings(evacuated=True))
        case "exit not handled yet":
            instance_db.transition(tx, "c", RUNNING)
        case "waits for a restart":
            instance_db.set_failure(tx, "c", Failure(restarted_by=1))
        case "down":
            instance_db.set_failure(tx, "c", Failure(is_failed_start=True))
        case "stopped for a move":
            set_stopped_for(tx, "c", 1)
    assert member.autostart.runs_or_will_run("c") == expected


@pytest.mark.parametrize("stateful", [False, True])
def test_stopped_instance_should_run_only_after_a_stateful_restore(member: Member, stateful: bool) -> None:
    tx = member.tx
    snapshot_db.reserve(tx, "c", "s", "old")
    snapshot_db.mark_created(tx, "c", "s")
    instance_db.transition(tx, "c", STOPPED, last_state__power="STOPPED")
    tx = Tx(apply(tx.state, 1, [tx.transaction("test", "test", 1)]).state)
    instance_db.restore_snapshot(tx, "c", "s", HOST, stateful=stateful)
    assert should_run(expand(tx, "c")) == stateful


@pytest.mark.parametrize("is_partly_restored", [False, True])
async def test_failed_restore_starts_the_instance_unless_it_gives_up(member: Member, is_partly_restored: bool) -> None:
    tx = member.tx

    def report(id: str, state: str, failure: Failure) -> None:
        instance_db.transition(tx, id, state, last_state__power="STOPPED")
        instance_db.set_failure(tx, id, failure)

    member.reports.report = AsyncMock(side_effect=report)
    lifecycle: Any = object.__new__(Lifecycle)
    vars(lifecycle).update(_node=member.node, _reports=member.reports, restarts=member.restarts)
    vars(lifecycle).update(runner=Mock(start=member.start), stop_temporarily=AsyncMock())
    with pytest.raises(DriverError):
        async with lifecycle.stopped("c"):
            if is_partly_restored:
                await member.restarts.give_up("c", "it may be partly restored")
            raise IO_ERROR
    assert member.start.called != is_partly_restored
    assert bool(tx.get(FAILURES, "c")) == is_partly_restored
