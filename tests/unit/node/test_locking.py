"""The lock of an instance or volume comes with its record as it is after the wait."""

import re
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, MagicMock

import pytest
import trio
from msgspec.structs import replace
from trio.testing import wait_all_tasks_blocked

from lxdnode.drivers.storage.base import Kind
from lxdnode.node.errors import NodeError
from lxdnode.node.instances import locking as instance_locking
from lxdnode.node.instances.running.runner import Runner
from lxdnode.node.instances.volumes import root_volume
from lxdnode.node.machinery.locks import Action, Locks
from lxdnode.node.records.failover import TAKEOVERS, Takeover, VolumeRef
from lxdnode.node.records.instances import INSTANCES, Instance
from lxdnode.node.records.storage import POOLS, VOLUMES, Pool, Volume
from lxdnode.node.storage import locking as volume_locking
from lxdnode.node.store.tables import Tx, View
from tests.harness.records import committed

WEB = Instance(name="web", member=1)
DATA = Volume(name="data", member=1)
TAKEOVER = Takeover(member=1, source=2, instances=("i",), volumes=(VolumeRef("v", "fast", Kind.CUSTOM, "data"),))


def database(instance: Instance = WEB, volume: Volume = DATA, takeover: Takeover | None = None) -> View:
    def write(tx: Tx) -> None:
        tx.put(POOLS, "pool", Pool(name="fast", driver="btrfs"))
        tx.put(INSTANCES, "i", instance)
        tx.put(VOLUMES, "v", volume, "pool")
        if takeover:
            tx.put(TAKEOVERS, "t", takeover)

    return View(committed(write))


def node_with(view: View) -> Any:
    return SimpleNamespace(member=1, locks=Locks(), store=SimpleNamespace(view=lambda: view))


async def after_waiting(lock: Callable[[Any], AbstractAsyncContextManager[object]], changed: View) -> object:
    """Return the record or the error message that a lock gives, after its previous holder has changed the database."""
    results: list[object] = []

    async def wait() -> None:
        try:
            async with lock(node) as record:
                results.append(record)
        except NodeError as error:
            results.append(str(error))

    node = node_with(database())
    async with trio.open_nursery() as nursery, node.locks.hold_together(["i"], ["v"], Action.UPDATE):
        nursery.start_soon(wait)
        await wait_all_tasks_blocked()
        node.store.view = lambda: changed
    return results[0]


@pytest.mark.parametrize(
    ("fields", "action", "error"),
    [
        ({"description": "edited"}, Action.START, ""),
        ({"member": 2}, Action.MOVE, "has just moved to another member"),
        ({"name": "new"}, Action.DELETE, "has just been renamed to 'new'"),
        ({"phase": "moving"}, Action.SNAPSHOT, 'busy running a "move"'),
        ({"phase": "pending"}, Action.START, 'busy running a "create"'),
        ({"phase": "deleting"}, Action.START, 'busy running a "delete"'),
        ({"phase": "deleting"}, Action.DELETE, ""),
    ],
)
@pytest.mark.parametrize("patience", [None, 10])
async def test_instance_is_read_again(fields: dict[str, Any], action: Action, error: str, patience: int | None) -> None:
    changed = replace(WEB, **fields)
    result = await after_waiting(
        lambda node: instance_locking.locked(node, "i", action, name="web", patience=patience), database(changed)
    )
    assert error in str(result) if error else result == changed


@pytest.mark.parametrize(
    ("fields", "takeover", "error"),
    [
        ({"description": "edited"}, None, ""),
        ({"member": 2}, None, "no longer on this member"),
        ({"name": "new"}, None, "has just been renamed to 'new'"),
        ({"phase": "deleting"}, None, "has been moved or deleted"),
        ({}, TAKEOVER, "is failing over"),
    ],
)
async def test_volume_is_read_again(fields: dict[str, Any], takeover: Takeover | None, error: str) -> None:
    changed = replace(DATA, **fields)
    result = await after_waiting(
        lambda node: volume_locking.locked(node, "v", Action.RENAME, name="data"), database(WEB, changed, takeover)
    )
    assert error in str(result) if error else result == changed


async def test_instance_that_is_being_deleted_does_not_start_by_any_path() -> None:
    runner = MagicMock(_node=node_with(database(replace(WEB, phase="deleting"))))
    with pytest.raises(NodeError, match='busy running a "delete"'):
        await Runner.start(runner, "i", is_reboot=True)


async def test_resize_for_a_profile_waits_for_an_instance_that_has_stopped_meanwhile(
    monkeypatch: pytest.MonkeyPatch, nursery: trio.Nursery
) -> None:
    node = node_with(database())
    runner = MagicMock()
    volumes = root_volume.RootVolumes(node, MagicMock(), runner)
    monkeypatch.setattr(root_volume, "has_fixed_sizes", lambda driver: True)
    monkeypatch.setattr(volumes, "resize", resize := AsyncMock())
    async with node.locks.hold("i", Action.MOVE):
        async with node.locks.hold_briefly("size:i"):
            nursery.start_soon(volumes.resize_for_profile, "i")
            await wait_all_tasks_blocked()
            runner.live.return_value = None
        await wait_all_tasks_blocked()
        resize.assert_not_called()
    await wait_all_tasks_blocked()
    resize.assert_called_once()


_UNCHECKED = {
    "application_updates/updater.py": "resumes an update after a crash",
    "cluster_admin/recovery.py": "reattaches instances after the restore of a database",
    "failover": "works on instances that arrive or have left",
    "instance_manager.py": "crash recovery",
    "instances/lifecycle/autostart.py": "only waits for a start",
    "instances/lifecycle/lifecycle.py": "creates instances, and ends their processes wherever they belong",
    "instances/lifecycle/reconcile.py": "stops instances that have left",
    "instances/lifecycle/removals.py": "finishes a deletion",
    "instances/lifecycle/undelete.py": "creates the record",
    "instances/qemu/failed_writes.py": "resumes a process",
    "instances/running": "follows the processes",
    "instances/volumes/root_volume.py": "finishes a deletion",
    "machinery": "knows no records",
    "moves": "works on instances that arrive or have left",
    "offsite_backups/capture.py": "may lock no instance at all, and calls check_lockable",
    "offsite_backups/restore.py": "creates some of the records, and makes its plan again",
    "snapshots/scheduler.py": "skips an instance that has left",
}
"""The modules that lock an instance or volume by its ID alone, and why `locked` does not suit them."""


def test_other_modules_lock_objects_only_with_their_records() -> None:
    root = Path(instance_locking.__file__).parents[1]
    sources = (path for path in root.rglob("*.py") if path.name != "locking.py")
    found = (path for path in sources if re.search(r"locks\.hold(_together|_unless_busy)?\(", path.read_text()))
    assert [path for path in found if not any(path.is_relative_to(root / allowed) for allowed in _UNCHECKED)] == []
