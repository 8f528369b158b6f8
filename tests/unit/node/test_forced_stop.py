"""A forced stop that has succeeded is not undone by work that only meant to stop the instance for a while."""

from typing import Any
from unittest.mock import AsyncMock, MagicMock

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from lxdnode.node.errors import NodeError
from lxdnode.node.instances.lifecycle.lifecycle import Lifecycle
from lxdnode.node.machinery.locks import Action, Locks
from lxdnode.node.records.instances import INSTANCES, STATUS, Instance, Status, expand
from lxdnode.node.store.tables import Tx, View
from tests.harness.records import committed


class Host:
    """A member whose instance `web` is recorded as running, and ends when the test calls `exit`."""

    def __init__(self, nursery: trio.Nursery) -> None:
        def write(tx: Tx) -> None:
            tx.put(INSTANCES, "web", Instance(name="web", member=1))
            tx.put(STATUS, "web", Status(volatile={"volatile.last_state.power": "RUNNING"}))

        view = View(committed(write))
        self.locks = Locks()
        node = MagicMock(member=1, locks=self.locks, store=MagicMock(view=lambda: view))
        node.jobs.start = lambda _kind, _id, work, *arguments: nursery.start_soon(work, *arguments)
        self.live: Any = MagicMock(ended=trio.Event(), running=AsyncMock())
        self.reports = MagicMock(
            report=AsyncMock(), report_stays_stopped=AsyncMock(), expand_with_pending=lambda id: expand(view, id)
        )
        self.lease = MagicMock(is_handing_over=lambda _id: False)
        other = MagicMock()
        self.lifecycle = Lifecycle(node, other, other, other, other, self.reports, self.lease, other)
        self.lifecycle.runner = MagicMock(live=lambda _id: self.live, drivers={})
        self.lifecycle.restarts = AsyncMock(is_restarting=lambda *_: False, is_down=lambda _id: False)

    async def stop(self) -> None:
        await self.lifecycle.stop("web", force=True)

    def exit(self) -> None:
        self.live.ended.set()
        self.live = None


async def test_restore_that_gets_the_lock_during_the_kill_finds_a_stopped_instance(nursery: trio.Nursery) -> None:
    async def restore() -> None:
        async with host.locks.hold("web", Action.RESTORE):
            seen.append(host.live)

    host = Host(nursery)
    seen: list[object] = []
    async with host.locks.hold("web", Action.REPLICATE):
        nursery.start_soon(restore)
        nursery.start_soon(host.stop)
        await wait_all_tasks_blocked()
    await wait_all_tasks_blocked()
    host.exit()
    await wait_all_tasks_blocked()
    assert seen == [None]


async def test_stop_that_ends_the_shutdown_of_an_evacuation_is_recorded_last(nursery: trio.Nursery) -> None:
    host = Host(nursery)
    async with host.locks.hold("web", Action.STOP):
        nursery.start_soon(host.stop)
        await wait_all_tasks_blocked()
        host.exit()
    await wait_all_tasks_blocked()
    host.reports.report_stays_stopped.assert_awaited_once_with("web")


async def test_stop_fails_if_the_target_of_a_handover_would_not_learn_of_it(nursery: trio.Nursery) -> None:
    """The report is never committed here, as on a member with a full disk."""
    host = Host(nursery)
    host.lease.is_handing_over = lambda _id: True
    host.live.running.kill.side_effect = host.exit
    with pytest.raises(NodeError, match='busy running a "failover"'):
        await host.stop()


async def test_stop_between_the_release_and_the_takeover_is_refused_as_busy(nursery: trio.Nursery) -> None:
    """A client takes "already stopped" for a success, but the new member is about to start the instance."""
    host = Host(nursery)
    host.exit()
    host.lease.is_handing_over = lambda _id: True
    with pytest.raises(NodeError, match="busy"):
        await host.stop()
