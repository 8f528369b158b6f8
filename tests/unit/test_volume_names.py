"""Two pieces of work want one name for a custom volume. Who fails must not remove the data of the other. The tools of
Ceph are left out; what its driver has in common with those of LVM and ZFS is there."""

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
from lxdnode.node.durable import Notes
from lxdnode.node.errors import NodeError, Unavailable
from lxdnode.node.node import Locks
from lxdnode.node.storage import volume_rules
from lxdnode.node.storage.records import KIND, POOLS, PREFIX, VOLUMES, Pool, Volume
from lxdnode.node.storage.volumes import Volumes
from lxdnode.node.store.arrears import Arrears
from lxdnode.node.store.bookmark import Bookmarker
from lxdnode.node.store.documents import Draft
from lxdnode.node.store.store import Store
from tests.harness.logs import Cluster, within


class Played(Ceph):
    """`images`: what is in them, by name. A tool waits while `held` has an event for it."""

    images: dict[str, str]
    held: defaultdict[str, list[trio.Event]]

    async def _tool(self, tool: str, new: HostVolume) -> None:
        if self.held[tool]:
            await self.held[tool].pop().wait()
        if new.name in self.images:
            raise DriverError("rbd: File exists")

    async def _all(self) -> list[HostVolume]:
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
        """No file system is there."""

    # One function stands for three signatures.
    _mount = _unmount = set_quota = _nothing  # type: ignore[assignment]


class Place:
    """Three members with the pool `p`."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.images: dict[str, str] = {}
        self.held = defaultdict[str, list[trio.Event]](list)
        self.one, self.two = (self.daemon(number) for number in (1, 2))

    def daemon(self, number: int) -> Volumes:
        log, folder = self.cluster.logs[number], self.cluster.folder / f"state{number}"
        driver = Played(folder, "p", {})
        driver.images, driver.held = self.images, self.held
        driver.mount_point.mkdir(parents=True, exist_ok=True)
        node: Any = SimpleNamespace(store=Store(log, number), log=log, member=number, notes=Notes(folder / "notes"))
        node.bookmark = Bookmarker(folder, node.store)
        node.locks, node.arrears, node.until_ready = Locks(), Arrears(), trio.lowlevel.checkpoint
        pools: Any = SimpleNamespace(driver=lambda name: driver, held=lambda name: nullcontext())
        return Volumes(node, pools)

    async def make(self, member: Volumes, name: str) -> str:
        """Makes a volume with data; returns its id."""
        await member.create("p", Volume(name=name, member=0, prefix=PREFIX), "test")
        self.images[PREFIX + name] = f"data of {name}"
        return volume_rules.holders(member._node.store.view(), "id", name)[member._node.member]

    async def begin(self, tool: str, work: Callable[[], Awaitable[object]]) -> Callable[[], Awaitable[None]]:
        """Begins work, which waits for a tool unless it is refused before; returns what ends it."""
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
async def place(tmp_path: Path, nursery: trio.Nursery) -> Place:
    def write(draft: Draft) -> None:
        draft.name(KIND, "p", "id")
        draft.put(POOLS, "id", Pool(name="p", driver="ceph", phase="created"))

    cluster = Cluster(tmp_path, nursery)
    await cluster.found(3)
    await Store(cluster.logs[1], 1).transact(write, author="test", request="create")
    await within(5, lambda: all(Store(log, 1).view().find(KIND, "p") for log in cluster.logs.values()))
    return Place(cluster)


async def test_two_members_do_not_make_one_volume(place: Place) -> None:
    end = await place.begin("make", lambda: place.make(place.one, "x"))
    with pytest.raises(NodeError, match="already exist"):
        await place.make(place.two, "x")
    await end()
    assert place.images == {"default_x": "data of x"}


@pytest.mark.parametrize("other", ["one", "two"])
async def test_a_creation_removes_no_volume_that_is_being_given_its_name(place: Place, other: str) -> None:
    id = await place.make(place.one, "a")
    end_rename = await place.begin("rename", lambda: place.one.rename("p", id, "x", "test"))
    end_creation = await place.begin("make", lambda: place.make(getattr(place, other), "x"))
    place.held["renamed"].append(later := trio.Event())
    async with trio.open_nursery() as ending:
        ending.start_soon(end_rename)
        await within(5, lambda: "default_x" in place.images)
        await end_creation()
        later.set()
    assert place.images == {"default_x": "data of a"}


async def test_the_name_is_free_again_after_a_failure_and_after_a_crash(place: Place) -> None:
    id = await place.make(place.one, "a")
    place.images["default_x"] = "unknown"
    with pytest.raises(DriverError, match="exists already"):
        await place.one.rename("p", id, "x", "test")
    del place.images["default_x"]
    await place.make(place.two, "x")
    place.held["rename"].append(trio.Event())
    async with trio.open_nursery() as dying:
        dying.start_soon(place.one.rename, "p", id, "y", "test")
        await within(5, lambda: not place.held["rename"])
        dying.cancel_scope.cancel()
    await place.daemon(1).finish()
    await place.make(place.two, "y")
    assert sorted(place.images.values()) == ["data of a", "data of x", "data of y"]


async def test_a_member_that_is_cut_off_does_not_repeat_a_deletion(place: Place) -> None:
    """It has not heard that the deletion has ended, and another member has made a volume of that name since."""
    late, other = (place.two, place.one) if place.cluster.logs[1].is_leader else (place.one, place.two)
    id = await place.make(late, "x")
    await late._write("test", "delete", lambda draft: volume_rules.condemn(draft, draft.named(POOLS, "p"), id))
    place.images.clear()
    place.cluster.cut(late._node.member)
    await other._write("test", "forget", lambda draft: volume_rules.forget(draft, "id", id))
    await place.make(other, "x")
    assert late._node.store.view().get(VOLUMES, id, "id")
    with pytest.raises(Unavailable):
        await late.reconciler().reconcile(id)
    assert place.images == {"default_x": "data of x"}


async def test_nor_does_one_that_is_cut_off_while_its_reconciler_waits_for_the_deletion(place: Place) -> None:
    """The reconciler is woken by each deletion, and gets the volume when that has not heard of its own end."""
    late, other = (place.two, place.one) if place.cluster.logs[1].is_leader else (place.one, place.two)
    id, locks = await place.make(late, "x"), late._node.locks

    async def reconcile() -> None:
        with suppress(Unavailable):
            await late.reconciler().reconcile(id)

    async with trio.open_nursery() as waiting, locks.hold(id, "delete"):
        await late._write("test", "delete", lambda draft: volume_rules.condemn(draft, draft.named(POOLS, "p"), id))
        waiting.start_soon(reconcile)
        await within(5, lambda: locks._locks[id].statistics().tasks_waiting > 0)
        place.images.clear()
        place.cluster.cut(late._node.member)
        await other._write("test", "forget", lambda draft: volume_rules.forget(draft, "id", id))
        await place.make(other, "x")
    assert place.images == {"default_x": "data of x"}


async def _fail(*arguments: object) -> None:
    raise DriverError("rbd: timed out")


async def test_a_volume_that_cannot_be_mounted_by_its_new_name_gets_the_old_one(
    place: Place, monkeypatch: pytest.MonkeyPatch
) -> None:
    id = await place.make(place.one, "a")
    monkeypatch.setattr(Played, "_mount", _fail)
    with pytest.raises(DriverError):
        await place.one.rename("p", id, "x", "test")
    assert place.images == {"default_a": "data of a"}


@pytest.mark.parametrize("then", ["restart", "rename"])
async def test_a_rename_that_cannot_be_taken_back_is_remembered(
    place: Place, monkeypatch: pytest.MonkeyPatch, then: str
) -> None:
    id = await place.make(place.one, "a")

    async def fall_silent(*arguments: object) -> None:
        monkeypatch.setattr(Played, "_all", _fail)
        await _fail()

    monkeypatch.setattr(Played, "_mount", fall_silent)
    with pytest.raises(DriverError):
        await place.one.rename("p", id, "x", "test")
    monkeypatch.undo()
    await (place.daemon(1).finish() if then == "restart" else place.one.rename("p", id, "y", "test"))
    assert place.images == {"default_a" if then == "restart" else "default_y": "data of a"}
    await place.make(place.two, "x")


async def test_a_volume_that_has_left_the_member_is_not_renamed_there(place: Place) -> None:
    """The request has waited for it meanwhile."""
    id = await place.make(place.one, "a")
    await place.one._write("test", "move", lambda draft: volume_rules.change_member(draft, "id", id, 2))
    with pytest.raises(NodeError, match="has left"):
        await place.one.rename("p", id, "x", "test")
    assert place.images == {"default_a": "data of a"}


async def test_a_rename_waits_for_what_the_daemon_before_has_left(place: Place) -> None:
    """It would take the place of that one's note, or judge it by old documents."""
    id = await place.make(place.one, "a")
    # This node is a plain namespace, whatever its type says.
    place.one._node.until_ready = _fail  # type: ignore[method-assign]
    with pytest.raises(DriverError):
        await place.one.rename("p", id, "x", "test")
    assert place.images == {"default_a": "data of a"}
