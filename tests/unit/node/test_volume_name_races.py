"""When two operations race for a custom volume or its name, the loser must not delete the winner's data.

The Ceph commands are faked, but the driver code shared with LVM and ZFS is real.
"""

from collections import defaultdict
from collections.abc import Awaitable, Callable
from contextlib import nullcontext, suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage.base import Kind
from lxdnode.drivers.storage.base import Volume as HostVolume
from lxdnode.drivers.storage.ceph.driver import Ceph
from lxdnode.node.errors import NodeError, Unavailable
from lxdnode.node.machinery.local_state import LocalState
from lxdnode.node.machinery.locks import Action, Locks
from lxdnode.node.machinery.tasks import TaskRunner
from lxdnode.node.machinery.work_queue import WorkQueue
from lxdnode.node.records.deletions import Moved
from lxdnode.node.records.schema import SCHEMA
from lxdnode.node.records.storage import KIND, POOLS, VOLUMES, Pool, Volume
from lxdnode.node.storage import transfer, volumes_db
from lxdnode.node.storage.deletions import Requested
from lxdnode.node.storage.disk_limits import DiskLimit
from lxdnode.node.storage.retirement import Retirement
from lxdnode.node.storage.shared_pools import SharedPools
from lxdnode.node.storage.volume_copies import CopySource, CopyTarget, VolumeCopies
from lxdnode.node.storage.volumes import Volumes
from lxdnode.node.store.applied_index import WatermarkWriter
from lxdnode.node.store.deletion_retries import DeletionRetries
from lxdnode.node.store.store import Store
from lxdnode.node.store.tables import Tx
from tests.harness.raft.cluster import Cluster, within

pytestmark = pytest.mark.slow


class FakeCeph(Ceph):
    """A fake Ceph driver. `images` maps names to content, and a command waits while `held` has an event for it."""

    images: dict[str, str]
    held: defaultdict[str, list[trio.Event]]

    async def _tool(self, tool: str, new: HostVolume) -> None:
        if self.held[tool]:
            await self.held[tool].pop().wait()
        if new.name in self.images:
            raise DriverError("rbd: File exists")

    async def _list_volumes(self) -> list[HostVolume]:
        return [HostVolume(Kind.CUSTOM, name) for name in self.images]

    async def _make(self, volume: HostVolume) -> None:
        await self._tool("make", volume)
        self.images[volume.name] = ""

    async def _rename(self, volume: HostVolume, renamed: HostVolume) -> None:
        await self._tool("rename", renamed)
        self.images[renamed.name] = self.images.pop(volume.name)
        for waits in self.held.pop("renamed", []):
            await waits.wait()

    async def _destroy(self, volume: HostVolume) -> None:
        self.images.pop(volume.name, None)

    async def _nothing(self, *arguments: object) -> None:
        """Do nothing: there is no file system."""

    # One function replaces three different signatures.
    _mount = _unmount = set_quota = _nothing  # type: ignore[assignment]


class SharedPoolCluster:
    """Three members that share the pool `p`."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.images: dict[str, str] = {}
        self.held = defaultdict[str, list[trio.Event]](list)
        self.one, self.two = (self.daemon(number) for number in (1, 2))

    def daemon(self, number: int) -> Volumes:
        log, directory = self.cluster.logs[number], self.cluster.directory / f"state{number}"
        driver = FakeCeph(directory, "p", {})
        driver.images, driver.held = self.images, self.held
        driver.mount_point.mkdir(parents=True, exist_ok=True)
        node: Any = SimpleNamespace(
            store=Store(log, number, SCHEMA), log=log, member=number, local_state=LocalState(directory / "notes")
        )
        node.watermark = WatermarkWriter(directory, node.store)
        node.locks, node.deletion_retries, node.wait_until_ready = Locks(), DeletionRetries(), trio.lowlevel.checkpoint
        pools: Any = SimpleNamespace(driver=lambda name: driver, mount_lock=lambda name: nullcontext())
        pools.driver_of = lambda pool: driver
        pools.disk_limit = lambda name, project: DiskLimit(node.store.view(), project, driver)
        node.jobs = WorkQueue(TaskRunner(), "instances")
        return Volumes(node, pools, Retirement(node, pools))

    async def make(self, member: Volumes, name: str) -> str:
        """Create a volume with data and return its ID."""
        await member.create("p", Volume(name=name, member=0), "test")
        self.images["default_" + name] = f"data of {name}"
        return volumes_db.ids_by_member(member._node.store.view(), "id", "default", name)[member._node.member]

    async def begin(self, tool: str, work: Callable[[], Awaitable[object]]) -> Callable[[], Awaitable[None]]:
        """Start `work` and pause it at the command `tool`, unless it fails first.

        Return a function that finishes it.
        """
        goes_on, ended = trio.Event(), trio.Event()

        async def run() -> None:
            with suppress(NodeError, DriverError):
                await work()
            ended.set()

        async def end() -> None:
            goes_on.set()
            await ended.wait()

        self.held[tool].append(goes_on)
        self.cluster.nursery.start_soon(run)
        await within(5, lambda: ended.is_set() or not self.held[tool])
        self.held[tool].clear()
        return end


@pytest.fixture
async def place(tmp_path: Path, nursery: trio.Nursery) -> SharedPoolCluster:
    def write(draft: Tx) -> None:
        draft.register_name(KIND, "p", "id")
        draft.put(POOLS, "id", Pool(name="p", driver="ceph", phase="created"))

    cluster = Cluster(tmp_path, nursery)
    await cluster.bootstrap(3)
    await Store(cluster.logs[1], 1, SCHEMA).transact(write, requestor="test", request="create")
    await within(5, lambda: all(Store(log, 1, SCHEMA).view().find(KIND, "p") for log in cluster.logs.values()))
    return SharedPoolCluster(cluster)


async def test_concurrent_creation_on_two_members_is_rejected(place: SharedPoolCluster) -> None:
    end = await place.begin("make", lambda: place.make(place.one, "x"))
    with pytest.raises(NodeError, match="already exist"):
        await place.make(place.two, "x")
    await end()
    assert place.images == {"default_x": "data of x"}


@pytest.mark.parametrize("other", ["one", "two"])
async def test_creation_does_not_delete_volume_being_renamed_to_its_name(place: SharedPoolCluster, other: str) -> None:
    id = await place.make(place.one, "a")
    end_rename = await place.begin("rename", lambda: place.one.rename("p", id, "a", "x", "test"))
    end_creation = await place.begin("make", lambda: place.make(getattr(place, other), "x"))
    place.held["renamed"].append(later := trio.Event())
    async with trio.open_nursery() as ending:
        ending.start_soon(end_rename)
        await within(5, lambda: "default_x" in place.images)
        await end_creation()
        later.set()
    assert place.images == {"default_x": "data of a"}


async def test_name_is_released_after_failure_or_crash(place: SharedPoolCluster) -> None:
    id = await place.make(place.one, "a")
    place.images["default_x"] = "unknown"
    with pytest.raises(DriverError, match="already exists"):
        await place.one.rename("p", id, "a", "x", "test")
    del place.images["default_x"]
    await place.make(place.two, "x")
    place.held["rename"].append(trio.Event())
    async with trio.open_nursery() as dying:
        dying.start_soon(place.one.rename, "p", id, "a", "y", "test")
        await within(5, lambda: not place.held["rename"])
        dying.cancel_scope.cancel()
    await place.daemon(1).recover()
    await place.make(place.two, "y")
    assert sorted(place.images.values()) == ["data of a", "data of x", "data of y"]


async def test_partitioned_member_does_not_repeat_deletion(place: SharedPoolCluster) -> None:
    """It missed the end of the deletion, and another member has since created a volume with that name."""
    late, other = (place.two, place.one) if place.cluster.logs[1].is_leader else (place.one, place.two)
    id = await place.make(late, "x")
    await late._transact(
        "test", "delete", lambda draft: volumes_db.mark_deleting(draft, draft.get_by_name(POOLS, "p"), id, Requested())
    )
    place.images.clear()
    place.cluster.cut(late._node.member)
    await other._transact("test", "forget", lambda draft: volumes_db.delete_records(draft, "id", id))
    await place.make(other, "x")
    assert late._node.store.view().get(VOLUMES, id, "id")
    with pytest.raises(Unavailable):
        await late.reconciler().reconcile(id)
    assert place.images == {"default_x": "data of x"}


async def test_waiting_reconciler_does_not_repeat_deletion_after_partition(place: SharedPoolCluster) -> None:
    """Each deletion wakes the reconciler, which gets the volume's lock before the member sees the final commit."""
    late, other = (place.two, place.one) if place.cluster.logs[1].is_leader else (place.one, place.two)
    id, locks = await place.make(late, "x"), late._node.locks

    async def reconcile() -> None:
        with suppress(Unavailable):
            await late.reconciler().reconcile(id)

    async with trio.open_nursery() as waiting, locks.hold(id, Action.DELETE):
        await late._transact(
            "test",
            "delete",
            lambda draft: volumes_db.mark_deleting(draft, draft.get_by_name(POOLS, "p"), id, Requested()),
        )
        waiting.start_soon(reconcile)
        await within(5, lambda: locks.is_awaited(id))
        place.images.clear()
        place.cluster.cut(late._node.member)
        await other._transact("test", "forget", lambda draft: volumes_db.delete_records(draft, "id", id))
        await place.make(other, "x")
    assert place.images == {"default_x": "data of x"}


async def _fail(*arguments: object) -> None:
    raise DriverError("rbd: timed out")


async def test_rename_is_rolled_back_if_mount_fails(place: SharedPoolCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    id = await place.make(place.one, "a")
    monkeypatch.setattr(FakeCeph, "_mount", _fail)
    with pytest.raises(DriverError):
        await place.one.rename("p", id, "a", "x", "test")
    assert place.images == {"default_a": "data of a"}


@pytest.mark.parametrize("then", ["restart", "rename"])
async def test_failed_rename_rollback_is_finished_later(
    place: SharedPoolCluster, monkeypatch: pytest.MonkeyPatch, then: str
) -> None:
    id = await place.make(place.one, "a")

    async def fall_silent(*arguments: object) -> None:
        monkeypatch.setattr(FakeCeph, "_list_volumes", _fail)
        await _fail()

    monkeypatch.setattr(FakeCeph, "_mount", fall_silent)
    with pytest.raises(DriverError):
        await place.one.rename("p", id, "a", "x", "test")
    monkeypatch.undo()
    await (place.daemon(1).recover() if then == "restart" else place.one.rename("p", id, "a", "y", "test"))
    assert place.images == {"default_a" if then == "restart" else "default_y": "data of a"}
    await place.make(place.two, "x")


async def test_rename_fails_if_volume_has_moved_to_another_member(place: SharedPoolCluster) -> None:
    """The volume moved while the request was waiting for it."""
    id = await place.make(place.one, "a")
    await place.one._transact("test", "move", lambda draft: volumes_db.change_member(draft, "id", id, 2))
    with pytest.raises(NodeError, match="is no longer on this member"):
        await place.one.rename("p", id, "a", "x", "test")
    assert place.images == {"default_a": "data of a"}


async def test_rename_waits_for_startup_recovery(place: SharedPoolCluster) -> None:
    """It could otherwise overwrite the previous daemon's intent record, or evaluate it against stale records."""
    id = await place.make(place.one, "a")
    # This node is a SimpleNamespace, despite its declared type.
    place.one._node.wait_until_ready = _fail  # type: ignore[method-assign]
    with pytest.raises(DriverError):
        await place.one.rename("p", id, "a", "x", "test")
    assert place.images == {"default_a": "data of a"}


async def take_over(member: Volumes, name: str) -> None:
    """Acquire a volume, as the start of an instance does on a member that cannot reach the volume's owner."""
    node: Any = member._node
    node.members = SimpleNamespace(reachable=set)
    disk = {"type": "disk", "pool": "p", "source": name}
    await within(30, lambda: bool(volumes_db.ids_for_disk(node.store.view(), "default", disk)))
    await SharedPools(node, member._pools).acquire_custom_volumes("default", {"data": disk})


@pytest.mark.parametrize("to_member", [False, True])
async def test_move_fails_if_another_member_took_the_volume_meanwhile(
    place: SharedPoolCluster, monkeypatch: pytest.MonkeyPatch, to_member: bool
) -> None:
    async def copy(*_: object, **_options: object) -> None:
        place.images["default_b"] = place.images["default_a"]
        await take_over(place.two, "a")
        place.images["default_a"] = "newer"

    monkeypatch.setattr(transfer, "copy", copy)
    monkeypatch.setattr(FakeCeph, "activate", FakeCeph._nothing)
    id = await place.make(place.one, "a")
    copies = VolumeCopies(place.one._node, place.one._pools, place.one)
    revision = place.one._node.store.view().revision(VOLUMES, id, "id")
    new = Volume(name="b", member=0)
    with pytest.raises(NodeError, match="(?i)repeat the"):
        if to_member:
            await copies.copy(CopySource(id), CopyTarget("p", new, "test", replaces=id, replaced_revision=revision))
        else:
            await copies.move(id, "a", "p", "default", "b", "test")
    assert place.images == {"default_a": "newer"}


async def test_moving_or_moved_volume_is_not_handed_to_another_member(
    place: SharedPoolCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def finish_move(*_: object) -> None:
        await node.store.transact(
            lambda tx: volumes_db.mark_deleting(tx, tx.get_by_name(POOLS, "p"), id, Moved("copy")),
            requestor="test",
            request="move",
        )

    monkeypatch.setattr(FakeCeph, "activate", finish_move)
    monkeypatch.setattr(FakeCeph, "release", FakeCeph._nothing)
    node = place.one._node
    id = await place.make(place.one, "a")
    with pytest.raises(NodeError, match="has been moved"):
        await take_over(place.two, "a")
    async with node.locks.hold(id, Action.MOVE_TO_POOL):
        with pytest.raises(NodeError, match="is being moved"):
            await SharedPools(node, place.one._pools).release_custom_volume(id)


async def test_former_owner_releases_only_the_volume_that_was_taken_over(place: SharedPoolCluster) -> None:
    node = place.one._node
    taken = await place.make(place.one, "taken")
    kept = await place.make(place.one, "kept")
    await node.store.transact(lambda tx: volumes_db.change_member(tx, "id", taken, 2), requestor="test", request="take")
    reconciler = SharedPools(node, place.one._pools).reconciler()
    assert (list(reconciler.ids()), reconciler.concerns(kept)) == ([taken], False)
    for id in (taken, kept):
        await reconciler.reconcile(id)
    assert [path.name for path in (place.one._pools.driver("p").mount_point / "custom").iterdir()] == ["default_kept"]
    assert set(place.images) == {"default_taken", "default_kept"}


async def test_former_owner_keeps_a_volume_that_it_is_taking_back(place: SharedPoolCluster) -> None:
    node = place.one._node
    id = await place.make(place.one, "a")
    await node.store.transact(lambda tx: volumes_db.change_member(tx, "id", id, 2), requestor="test", request="take")
    async with trio.open_nursery() as nursery, node.locks.hold(id, Action.MOVE):
        nursery.start_soon(SharedPools(node, place.one._pools).reconciler().reconcile, id)
        await node.store.transact(
            lambda tx: volumes_db.change_member(tx, "id", id, 1), requestor="test", request="take"
        )
    assert place.one._pools.driver("p").path(HostVolume(Kind.CUSTOM, "default_a")).exists()


async def test_move_is_refused_if_its_volume_was_renamed_while_it_waited(place: SharedPoolCluster) -> None:
    id = await place.make(place.one, "a")
    await place.one.rename("p", id, "a", "renamed", "test")
    copies = VolumeCopies(place.one._node, place.one._pools, place.one)
    with pytest.raises(NodeError, match="has just been renamed to 'renamed'"):
        await copies.move(id, "a", "p", "default", "b", "test")
    assert place.images == {"default_renamed": "data of a"}
