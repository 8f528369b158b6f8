"""A copy is deleted in favour of another only with proof, also when a custom volume has moved to another member."""

from collections.abc import Callable, Mapping
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trio

from lxdnode.drivers.storage.base import Driver, Kind
from lxdnode.drivers.storage.base import Volume as HostVolume
from lxdnode.drivers.storage.dir.driver import Dir
from lxdnode.node.errors import NodeError, Unavailable
from lxdnode.node.machinery.local_state import LocalState
from lxdnode.node.machinery.locks import Locks
from lxdnode.node.machinery.tasks import TaskRunner
from lxdnode.node.machinery.work_queue import WorkQueue
from lxdnode.node.records.failover import VolumeRef
from lxdnode.node.records.schema import SCHEMA
from lxdnode.node.records.storage import KIND, POOLS, VOLUMES, Pool, Volume
from lxdnode.node.storage import volumes_db
from lxdnode.node.storage.disk_limits import DiskLimit
from lxdnode.node.storage.retirement import NoOriginal, Retirement
from lxdnode.node.storage.volume_copies import CopyTarget, VolumeContent, VolumeCopies
from lxdnode.node.storage.volumes import Volumes
from lxdnode.node.store.applied_index import WatermarkWriter
from lxdnode.node.store.store import Store
from lxdnode.node.store.tables import Tx
from tests.harness.raft.cluster import Cluster

DATA = HostVolume(Kind.CUSTOM, "default_data")


class Member:
    """The storage services of a member with the `dir` pool `p`. No reconciler runs by itself."""

    def __init__(self, site: "Site", number: int) -> None:
        directory = site.cluster.directory / f"state{number}"
        self.driver = Dir(directory, "p", {})
        self.driver.mount_point.mkdir(parents=True)
        self.store = Store(site.cluster.logs[number], number, SCHEMA)
        node: Any = SimpleNamespace(
            store=self.store,
            member=number,
            directory=directory,
            local_state=LocalState(directory / "notes"),
            watermark=WatermarkWriter(directory, self.store),
            locks=Locks(),
            jobs=WorkQueue(TaskRunner(), "instances"),
            wait_until_ready=trio.lowlevel.checkpoint,
            members=SimpleNamespace(reachable=lambda: site.online),
            peers=site,
        )
        pools: Any = SimpleNamespace(
            driver=lambda name: self.driver,
            mount_lock=lambda name: nullcontext(),
            disk_limit=lambda name, project: DiskLimit(self.store.view(), project, self.driver),
        )
        self.retirement = Retirement(node, pools)
        self.volumes = Volumes(node, pools, self.retirement)
        self.copies = VolumeCopies(node, pools, self.volumes)

    async def commit(self, func: Callable[[Tx], object]) -> None:
        await self.store.transact(func, requestor="test", request="test")

    async def receive(self, id: str, replaces: str = "") -> None:
        """Create the volume `data` with an ID, as the end of a move of the volume `replaces` if that is given."""

        async def fill(driver: Driver, _snapshots: Mapping[str, HostVolume], volume: HostVolume) -> None:
            await driver.create_volume(volume)

        await self.store.confirm()
        revision = self.store.view().revision(VOLUMES, replaces, "pool") if replaces else 0
        target = CopyTarget(
            "p", Volume(name="data", member=0), "test", replaces=replaces, replaced_revision=revision, id=id
        )
        await self.copies.create(target, VolumeContent((), fill))

    async def reconcile(self, id: str) -> None:
        await self.store.confirm()
        await self.volumes.reconcile(id)

    async def has(self, id: str) -> tuple[bool, bool]:
        """Return whether a volume has a record, and whether this member has the data."""
        return self.store.view().get(VOLUMES, id, "pool") is not None, await self.driver.has_volume(DATA)


class Site:
    """Three members, and the requests between them. `meanwhile` is committed just after a holder has answered."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.online = {1, 2, 3}
        self.members = {number: Member(self, number) for number in self.online}
        self.meanwhile: Callable[[Tx], object] = lambda tx: None

    async def query(self, member: int, _path: str, volumes: list[VolumeRef]) -> object:
        await self.members[member].retirement.confirm(volumes)
        await self.members[member].commit(self.meanwhile)
        return SimpleNamespace(metadata=dict)


@pytest.fixture
async def site(tmp_path: Path, nursery: trio.Nursery) -> Site:
    """The volume `old` of member 1 has just moved to member 2, where its ID is `new`."""

    def add_pool(tx: Tx) -> None:
        tx.register_name(KIND, "p", "pool")
        tx.put(POOLS, "pool", Pool(name="p", phase="created"))

    cluster = Cluster(tmp_path, nursery)
    await cluster.bootstrap(3)
    site = Site(cluster)
    await site.members[1].commit(add_pool)
    await site.members[1].receive("old")
    await site.members[2].receive("new", replaces="old")
    return site


def never(_tx: Tx) -> None:
    raise AssertionError("the copy was retired")


async def test_confirmed_original_retires_the_copy(site: Site) -> None:
    member = site.members[1]
    reason = await member.retirement.retire(["new"], lambda tx: tx.register_name("test", "retired", "x"), "retire")
    assert len(reason.holders) == 1
    assert member.store.view().find("test", "retired")


async def test_holder_that_lacks_its_volume_gives_no_proof(site: Site) -> None:
    await site.members[2].driver.delete_volume(DATA)
    with pytest.raises(NodeError, match="it is missing"):
        await site.members[1].retirement.retire(["new"], never, "retire")


async def test_volume_that_is_being_deleted_is_no_original(site: Site) -> None:
    with pytest.raises(NoOriginal):
        await site.members[2].retirement.retire(["old"], never, "retire")


async def test_proof_is_void_if_the_original_changes_its_member(site: Site) -> None:
    """Both members would otherwise delete their copy."""
    site.meanwhile = lambda tx: volumes_db.change_member(tx, "pool", "new", 3)
    with pytest.raises(Unavailable, match="has just moved again"):
        await site.members[1].retirement.retire(["new"], lambda tx: None, "retire")


async def test_there_is_no_proof_without_quorum(site: Site) -> None:
    site.cluster.cut(1)
    with pytest.raises(Unavailable):
        await site.members[1].retirement.retire(["new"], never, "retire")


async def test_moved_volume_waits_for_its_new_member(site: Site) -> None:
    source = site.members[1]
    site.online.remove(2)
    with pytest.raises(Unavailable, match="is offline"):
        await source.reconcile("old")
    assert await source.has("old") == (True, True)
    site.online.add(2)
    await source.reconcile("old")
    assert await source.has("old") == (False, False)


async def test_moved_volume_becomes_an_orphan_if_its_new_member_is_removed(site: Site) -> None:
    source = site.members[1]
    await source.commit(lambda tx: volumes_db.delete_records(tx, "pool", "new"))
    await source.reconcile("old")
    assert await source.has("old") == (False, True)


async def test_deletion_of_the_new_copy_includes_the_old_one(site: Site) -> None:
    await site.members[2].volumes.delete("p", "new", "alice")
    await site.members[1].reconcile("old")
    assert await site.members[1].has("old") == (False, False)


async def test_old_copy_follows_a_second_move(site: Site) -> None:
    source = site.members[1]
    await site.members[3].receive("newest", replaces="new")
    await site.members[2].reconcile("new")
    site.online.remove(3)
    with pytest.raises(Unavailable, match="is offline"):
        await source.reconcile("old")
    site.online.add(3)
    await source.reconcile("old")
    assert await source.has("old") == (False, False)
