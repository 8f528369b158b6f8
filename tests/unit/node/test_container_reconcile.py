"""Reconciliation of local containers with their records, on a fake shared pool."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import Mock

import pytest
import trio

from lxdnode.node.instances.intents import MOVES, MoveIntent
from lxdnode.node.instances.lifecycle.reconcile import InstanceReconciler
from lxdnode.node.machinery.local_state import LocalState
from lxdnode.node.machinery.locks import Locks
from lxdnode.node.records.instances import INSTANCES, KIND, Instance
from lxdnode.node.store.tables import Tx
from tests.harness.fakes.db import FakeDatabase


class Host:
    """Fakes for member 1's running containers and for its use of a shared pool."""

    def __init__(self, directory: Path) -> None:
        self.documents, self.notes, self.done = FakeDatabase(), LocalState(directory), list[tuple[str, str]]()
        store = SimpleNamespace(view=lambda: self.documents.view)
        node = SimpleNamespace(member=1, store=store, local_state=self.notes, locks=Locks())
        result = trio.Event()
        result.set()
        runner = SimpleNamespace(discovered=result, apply=self._note("apply"), kill_by_name=self._note("end"))
        data = SimpleNamespace(release_shared=self._note("leave"))
        shared = SimpleNamespace(
            active_instances=lambda: [("ceph", "c")], snapshots=lambda pool, name: [], is_taken_over=_no
        )
        storage = SimpleNamespace(shared=shared)
        containers = SimpleNamespace(runner=runner, root_volumes=data, removals=Mock())
        self.changes = InstanceReconciler(cast(Any, node), cast(Any, storage), cast(Any, containers))

    def _note(self, what: str) -> Any:
        async def note(one: str | Instance, *_: object) -> None:
            self.done.append((what, one if isinstance(one, str) else one.name))

        return note

    def has(self, member: int) -> None:
        """Record `member` as the location of the container."""

        def write(draft: Tx) -> None:
            if draft.find(KIND, "c") is None:
                draft.register_name(KIND, "c", "id")
            draft.put(INSTANCES, "id", Instance(name="c", member=member, pool="ceph"))

        self.documents.transact(write)


async def _no(pool: str, name: str) -> bool:
    return False


@pytest.fixture
def host(tmp_path: Path) -> Host:
    return Host(tmp_path)


async def test_local_container_is_reconciled(host: Host) -> None:
    host.has(member=1)
    await host.changes.apply("id")
    assert host.done == [("apply", "id")]


async def test_container_taken_over_by_another_member_is_stopped(host: Host) -> None:
    host.has(member=2)
    await host.changes.apply("id")
    assert host.done == [("end", "c"), ("leave", "c")]


async def test_startup_detects_earlier_takeover(host: Host) -> None:
    host.has(member=2)
    for id in host.changes.reconciler().ids():
        await host.changes.apply(id)
    assert host.done == [("end", "c"), ("leave", "c")]


async def test_container_being_moved_is_left_alone(host: Host) -> None:
    await host.notes.put(MOVES, "id", MoveIntent("send", "ceph", "c", []))
    host.has(member=2)
    await host.changes.apply("id")
    assert host.done == []


async def test_container_without_record_keeps_running(host: Host) -> None:
    await host.changes.apply("id")
    assert host.done == []
