"""Creation, activation and deletion of shared pools under quorum loss and races, with a fake Ceph driver."""

from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trio
import trio.testing

from lxdnode.drivers.storage.ceph.driver import Ceph
from lxdnode.node.errors import NodeError, Unavailable
from lxdnode.node.machinery.locks import Locks
from lxdnode.node.records.schema import SCHEMA
from lxdnode.node.records.storage import KIND, Pool
from lxdnode.node.storage import pools_db, volumes_db
from lxdnode.node.storage.pools import Pools
from lxdnode.node.storage.shared_pools import SharedPools
from lxdnode.node.store.store import Store
from tests.harness.raft.cluster import Cluster, within

POOL = Pool(name="p", driver="ceph")


@pytest.fixture
def removed(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The names of the storage pools whose OSD pools were deleted."""
    result: list[str] = []

    async def create(pool: Ceph) -> dict[str, str]:
        await trio.lowlevel.checkpoint()
        return pool.config

    async def delete(pool: Ceph) -> None:
        await trio.lowlevel.checkpoint()
        result.append(pool.pool)

    monkeypatch.setattr(Ceph, "create", create)
    monkeypatch.setattr(Ceph, "delete", delete)
    return result


async def test_osd_pool_is_kept_when_creation_outcome_is_unknown(
    tmp_path: Path, nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch, removed: list[str]
) -> None:
    cluster = Cluster(tmp_path, nursery)
    await cluster.bootstrap(3)
    leader = cluster.leader
    assert leader is not None
    me = leader.identity.member
    node: Any = SimpleNamespace(store=Store(leader, me, SCHEMA), log=leader, member=me, directory=tmp_path)
    shared = SharedPools(node, pools=None)  # type: ignore[arg-type]  # Not used when creating a pool.

    async def create(error: Exception | None = None) -> None:
        async with shared.creating(POOL) as created:
            if error:
                raise error
            await node.store.transact(
                lambda draft: pools_db.begin(draft, created, me), requestor="test", request="create"
            )

    with pytest.raises(NodeError, match="refused"):
        await create(NodeError("refused"))
    assert removed == ["p"]
    removed.clear()
    held: list[tuple[Any, Any, Any]] = []
    with monkeypatch.context() as patch, pytest.raises(Unavailable, match="outcome unknown"):
        for transport in (log._transport for number, log in cluster.logs.items() if number != me):
            late = partial(lambda receive, *message: held.append((receive, *message)), transport._receive)
            patch.setattr(transport, "_receive", late)
        await create()
    assert removed == []
    for receive, member, messages in held:
        receive(member, messages)
    await within(10, lambda: node.store.view().find(KIND, "p") is not None)


async def test_volume_activation_holds_pool_lock(
    tmp_path: Path, nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise a volume deleted in the background could be mounted, or have its directory recreated."""
    done: list[str] = []

    async def make_ready(pool: Ceph, volume: str) -> None:
        await trio.testing.wait_all_tasks_blocked()
        done.append("brought")

    monkeypatch.setattr(Ceph, "activate", make_ready)
    monkeypatch.setattr(volumes_db, "member_volumes", lambda *_: ["volume"])
    node: Any = SimpleNamespace(store=SimpleNamespace(view=dict), member=1, directory=tmp_path, locks=Locks())
    pools = Pools(node)
    nursery.start_soon(SharedPools(node, pools).activate_volumes, POOL)
    await trio.lowlevel.checkpoint()
    await trio.lowlevel.checkpoint()
    async with pools.mount_lock(POOL.name):
        assert done == ["brought"]


@pytest.mark.parametrize(("name", "place", "gone"), [("p", "p", []), ("p", "q", []), ("q", "p", []), ("q", "q", ["p"])])
async def test_late_deletion_spares_osd_pool_reused_by_new_pool(
    tmp_path: Path, nursery: trio.Nursery, removed: list[str], name: str, place: str, gone: list[str]
) -> None:
    """The member was partitioned before it learned of the commit, and the others have since created a pool."""
    cluster = Cluster(tmp_path, nursery)
    await cluster.bootstrap(1)
    assert cluster.leader is not None
    node: Any = SimpleNamespace(store=Store(cluster.leader, 1, SCHEMA), member=1, directory=tmp_path)
    old, new = (
        Pool(name=one, driver="ceph", config={"ceph.osd.pool_name": osd}) for one, osd in (("p", "p"), (name, place))
    )
    await node.store.transact(lambda draft: pools_db.begin(draft, new, 1), requestor="test", request="create")
    await SharedPools(node, Pools(node)).remove(old, [])
    assert removed == gone


async def shared_pools_with(config: dict[str, str], directory: Path, nursery: trio.Nursery) -> SharedPools:
    """Return the shared pools of a server that has the Ceph pool `q` with a configuration."""
    cluster = Cluster(directory, nursery)
    await cluster.bootstrap(1)
    assert cluster.leader is not None
    node: Any = SimpleNamespace(store=Store(cluster.leader, 1, SCHEMA), member=1, directory=directory)
    pool = Pool(name="q", driver="ceph", config=config)
    await node.store.transact(lambda draft: pools_db.begin(draft, pool, 1), requestor="test", request="create")
    return SharedPools(node, Pools(node))


@pytest.mark.parametrize(("data_pool", "gone"), [("p", []), ("bulk", ["p"])])
async def test_osd_pool_is_kept_while_it_is_the_data_pool_of_another_pool(
    tmp_path: Path, nursery: trio.Nursery, removed: list[str], data_pool: str, gone: list[str]
) -> None:
    config = {"ceph.osd.pool_name": "q", "ceph.osd.data_pool_name": data_pool}
    shared = await shared_pools_with(config, tmp_path, nursery)
    await shared.remove(POOL, [])
    assert removed == gone


@pytest.mark.usefixtures("removed")
async def test_osd_pools_of_different_ceph_clusters_need_different_names(tmp_path: Path, nursery: trio.Nursery) -> None:
    shared = await shared_pools_with({"ceph.osd.pool_name": "p", "ceph.cluster_name": "remote"}, tmp_path, nursery)
    with pytest.raises(NodeError, match='"q" uses an OSD pool named "p" in another Ceph cluster'):
        async with shared.creating(POOL):
            pass
    for config in ({"ceph.osd.pool_name": "other"}, {"ceph.cluster_name": "remote", "ceph.osd.force_reuse": "true"}):
        async with shared.creating(Pool(name="p", driver="ceph", config=config)):
            pass
