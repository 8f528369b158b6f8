"""A ZFS volume keeps its free space, no more and no less, whatever happens to it or to its origin."""

from collections.abc import AsyncIterator
from contextlib import aclosing
from pathlib import Path

import pytest

from lxdnode.drivers.errors import DriverError, RestoreRefused
from lxdnode.drivers.storage.base import ImageContent, Kind, Volume
from lxdnode.drivers.storage.zfs import quotas
from lxdnode.drivers.storage.zfs.driver import Zfs
from lxdnode.drivers.storage.zfs.replicas import ZfsReplicas
from lxdnode.node.storage.transfer import Receiver, TarballSource, copy
from tests.harness.requirements import require_zfs
from tests.harness.sample_volumes import C1, C2, CUSTOM, SNAPSHOT
from tests.harness.zfs import MIB, assert_room, fill, made, number, run

pytestmark = pytest.mark.lab

IMAGE = Volume(Kind.IMAGE, "f" * 64)
SIZE = 8 * MIB
DATASET = "lxdn-quota/containers/c1"


@pytest.fixture
async def pool(tmp_path: Path) -> AsyncIterator[Zfs]:
    """A pool in which C1 has written 3 of its 8 MiB. Its image is larger than that size."""

    async def unpack(path: Path) -> None:
        fill(path / "image", 9)

    require_zfs()
    async with made(tmp_path, "quota") as created:
        await created.create_volume(IMAGE, image=ImageContent(IMAGE.name, unpack))
        await created.copy_volume(IMAGE, C1)
        await created.set_quota(C1, SIZE)
        fill(created.path(C1) / "data", 3)
        yield created


async def test_quota_holds_after_origin_and_image_are_deleted(pool: Zfs) -> None:
    await pool.copy_volume(C1, C2)
    await pool.set_quota(C2, SIZE)
    fill(pool.path(C1) / "unshared", 4)
    await pool.delete_volumes([C1, IMAGE])
    assert await pool._list_volumes() == [C2]
    assert number("lxdn-quota/containers/c2", "quota") == SIZE
    assert number("lxdn-quota/images", "usedbychildren") < 13 * MIB
    assert 3 * MIB <= (await pool.usage(C2) or 0) < 4 * MIB
    assert_room(pool.path(C2), 5)
    await pool.delete_volume(C2)
    assert await pool.datasets.all() == []


@pytest.mark.parametrize("is_replicated", [False, True])
async def test_rounds_of_snapshot_and_restore_grant_nothing(pool: Zfs, is_replicated: bool) -> None:
    """A replica's snapshot is in the way of a rollback."""
    for name, room in (("a", 3), ("b", 1)):
        snapshot = Volume(Kind.SNAPSHOT, f"c1/{name}")
        fill(pool.path(C1) / name, 2)
        await pool.copy_volume(C1, snapshot)
        fill(pool.path(C1) / "discarded")
        if is_replicated:
            await ZfsReplicas(pool).capture("out", name, C1)
        await pool.restore_volume(snapshot, C1)
        (pool.path(C1) / name).unlink()  # The snapshot still counts.
        assert_room(pool.path(C1), room)
    await pool.delete_volumes([Volume(Kind.SNAPSHOT, f"c1/{name}") for name in "ab"])
    assert number(DATASET, "quota") == SIZE
    assert_room(pool.path(C1), 5)


async def test_snapshots_still_count_after_restoring_an_older_one(pool: Zfs) -> None:
    empty, full = (Volume(Kind.CUSTOM_SNAPSHOT, name) for name in ("empty", "full"))
    path = await pool.create_volume(CUSTOM)
    await pool.set_quota(CUSTOM, SIZE)
    await pool.copy_volume(CUSTOM, empty)
    fill(path / "data")
    await pool.copy_volume(CUSTOM, full)
    for snapshot in (empty, full):
        await pool.check_restore(snapshot, CUSTOM, SIZE, [])
        await pool.restore_volume(snapshot, CUSTOM)
        await pool.set_quota(CUSTOM, SIZE)
        assert (path / "data").exists() == (snapshot is full)
        assert_room(path, 0)
    await pool.delete_volume(full)
    (path / "data").unlink()
    run("zpool", "sync")
    await pool.reenable_quotas()
    assert_room(path, 8)


async def test_quota_holds_after_refresh_and_rebuild(pool: Zfs) -> None:
    for source, room in ((C1, 3), (IMAGE, 6)):
        await pool.copy_volume(source, SNAPSHOT)
        async with pool.mounted(SNAPSHOT) as stage:
            fill(stage / "new", 2)
        with pytest.raises(RestoreRefused, match="Increase the size first"):
            await pool.check_restore(SNAPSHOT, C1, MIB // 2, [])
        await pool.check_restore(SNAPSHOT, C1, SIZE, [])
        await pool.restore_volume(SNAPSHOT, C1)
        await pool.delete_volume(SNAPSHOT)
        assert number(DATASET, "quota") == SIZE
        assert_room(pool.path(C1), room)


async def test_quota_holds_after_move_and_takeover(pool: Zfs, tmp_path: Path) -> None:
    async with made(tmp_path, "standby") as other:
        await copy(other, pool, [C1], [C2])
        with pytest.raises(DriverError, match="Choose a larger size"):
            await other.set_quota(C2, MIB)
        await other.set_quota(C2, SIZE)
        assert_room(other.path(C2), 5)
        sender, receiver = map(ZfsReplicas, (pool, other))
        for name, parent in (("a", ""), ("b", "a")):
            fill(pool.path(C1) / name, 1)
            await sender.capture("out", name, C1)
            async with aclosing(sender.send("out", name, parent)) as stream:
                await receiver.receive("in", name, parent, stream)
        for _attempt in range(2):
            await other.delete_volume(C1)
            await receiver.promote("in", "b", C1)
            await other.set_quota(C1, SIZE)
        assert_room(other.path(C1), 3)
        await receiver.prune("in")
        assert_room(other.path(C1), 3)
        assert set(await other.datasets.all()) == {"containers/c1", "containers/c2"}


async def test_size_below_usage_is_refused_and_reservation_follows_size(pool: Zfs) -> None:
    with pytest.raises(DriverError, match="Choose a larger size"):
        await pool.set_quota(C1, 2 * MIB)
    assert number(DATASET, "quota") == SIZE
    for size in (2 * SIZE, SIZE, 3 * SIZE, 0):
        await pool.set_quota(Volume(C1.kind, C1.name, {"zfs.reserve_space": "true"}), size)
        assert number(DATASET, "quota") == number(DATASET, "reservation") == size


async def test_volume_that_outgrew_its_size_shrinks_back_to_it(pool: Zfs) -> None:
    run("zfs", "inherit", quotas.PROPERTY, DATASET)
    run("zfs", "set", "quota=80M", DATASET)
    fill(pool.path(C1) / "excess", 9)
    assert await pool.applied_sizes() == {}
    await pool.set_quota(C1, SIZE, force=True)
    assert_room(pool.path(C1), 0)
    (pool.path(C1) / "excess").unlink()
    run("zpool", "sync")
    await pool.reenable_quotas()
    assert await pool.applied_sizes() == {C1: SIZE}
    assert_room(pool.path(C1), 5)


async def test_received_snapshots_leave_the_whole_size_to_the_files(pool: Zfs) -> None:
    async def unpack(snapshot: str, path: Path) -> None:
        fill(path / "data", 5)

    parts = {name: Volume(Kind.SNAPSHOT, f"c2/{name}") for name in "ab"} | {"": C2}
    await Receiver(pool, TarballSource(unpack)).receive(parts)
    await pool.set_quota(C2, SIZE)
    assert_room(pool.path(C2), 3)
    assert 5 * MIB <= (await pool.usage(C2) or 0) < 6 * MIB
    await pool.restore_volume(parts["b"], C2)
    assert_room(pool.path(C2), 3)
