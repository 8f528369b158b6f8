"""Refreshes with the native streams of btrfs and ZFS. `test_storage_safety.py` repeats one with other settings."""

import os
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from lxdnode.drivers.storage.base import BACKUP_YAML, Driver, Kind, Volume
from lxdnode.drivers.storage.btrfs import subvolumes
from lxdnode.node.storage import transfer
from lxdnode.node.storage.instance_snapshots import instance_volumes
from tests.harness.btrfs_subvolumes import NESTED, create_nested_subvolumes, subvolume_layout
from tests.harness.driver_pools import run
from tests.harness.pool_pairs import (
    SHARED_SIZE,
    assert_same_files,
    create_history,
    refresh,
    replicas,
    replicate,
    replicating_pools,
)
from tests.harness.sample_volumes import C1

pytestmark = pytest.mark.skipif(os.getuid() != 0, reason="needs root")

S0, S1, S2, _ = instance_volumes("c1", ("s0", "s1", "s2"))
SMALL = SHARED_SIZE // 8
only_btrfs = pytest.mark.parametrize("pools", ["btrfs"], indirect=True)


@pytest.fixture(params=["btrfs", pytest.param("zfs", marks=pytest.mark.lab)])
async def pools(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[list[Driver]]:
    """Two pools, of which the first has c1 with two snapshots, and the second a copy."""
    async with replicating_pools(request.param, tmp_path) as (here, there):
        await create_history(here, [S0, S1, C1])
        await transfer.copy(there, here, [S0, S1, C1], [S0, S1, C1])
        yield [here, there]
        assert not [path for pool in (here, there) for path in pool.path(Volume(Kind.IMAGE, "")).glob(".streams-*")]


async def test_added_snapshot_is_the_base_of_the_next_refresh(pools: list[Driver]) -> None:
    here, there = pools
    (here.path(C1) / "large").write_bytes(os.urandom(SHARED_SIZE))
    await here.copy_volume(C1, S2)
    assert SHARED_SIZE < await refresh(here, there, ["s0", "s1", "s2"], ["s0", "s1"]) < SHARED_SIZE + SMALL
    for pool in pools:
        await pool.delete_volumes([S0, S1])
    for version in ("a", "b"):
        (here.path(C1) / "version").write_text(version)
        assert await refresh(here, there, ["s2"], ["s2"]) < SMALL
        await assert_same_files(here, [S2, C1], there, [S2, C1])


@pytest.mark.parametrize("history", ["source restored", "copy restored", "older added", "renamed", "validated"])
async def test_copy_equals_its_source(pools: list[Driver], history: str) -> None:
    """On ZFS, `older added` and `renamed` have no chain of snapshots, so the sender builds one."""
    here, there = pools
    snapshots, existing = ["s0", "s1"], ["s0", "s1"]
    if history == "source restored":
        await here.restore_volume(S0, C1)
    elif history == "copy restored":
        await there.restore_volume(S0, C1)
    elif history == "older added":
        await there.delete_volume(S0)
        existing = ["s1"]
    elif history == "renamed":
        await there.delete_volume(S0)
        await here.rename_volume(S1, S2.name)
        snapshots, existing = ["s0", "s2"], ["s1"]
    else:
        async with there.mounted(S1) as files:
            (files / BACKUP_YAML).unlink()
        (here.path(C1) / BACKUP_YAML).write_text("changed")
    (here.path(C1) / "new").write_text("new")
    assert await refresh(here, there, snapshots, existing) < SMALL
    parts = [C1] if history == "validated" else instance_volumes("c1", snapshots)
    await assert_same_files(here, parts, there, parts)


async def test_snapshot_that_is_replaced_under_its_name_has_another_id(pools: list[Driver]) -> None:
    here, there = pools
    before = await here.snapshot_ids([S0, S1])
    assert len(set(before.values())) == 2
    assert await there.snapshot_ids([S0, S1]) == before
    for pool in pools:
        await pool.delete_volume(S1)
        await pool.copy_volume(C1, S1)
    ids = [(await pool.snapshot_ids([S1]))[S1] for pool in pools]
    assert len({*ids, *before.values()}) == 4


async def test_refreshed_copy_is_still_replicated(pools: list[Driver]) -> None:
    here, there = pools
    replica = Volume(Kind.CONTAINER, "replica")
    await replicate([there, here], C1, "before", "")
    (here.path(C1) / "version").write_text("refreshed")
    await refresh(here, there, ["s0", "s1"], ["s0", "s1"])
    await replicate([there, here], C1, "after", "before")
    await replicas(here).promote("in", "after", replica)
    await assert_same_files(here, [C1], here, [replica])


@only_btrfs
async def test_immutable_file_of_the_original_is_replaced_in_a_refresh_back(pools: list[Driver]) -> None:
    here, there = pools
    run("chattr", "+i", here.path(C1) / "version")
    await here.copy_volume(C1, S2)
    await refresh(here, there, ["s0", "s1", "s2"], ["s0", "s1"])
    (there.path(C1) / "version").write_text("changed in the copy")
    assert await refresh(there, here, ["s2"], ["s2"]) < SMALL
    await assert_same_files(there, [C1], here, [C1])


@only_btrfs
async def test_base_that_is_over_its_quota_can_be_used_by_either_side(pools: list[Driver]) -> None:
    here, there = pools
    await here.set_quota(S1, SMALL)
    for origin, pool in (here, there), (there, here):
        (origin.path(C1) / "version").write_text(origin.pool)
        await refresh(origin, pool, ["s1"], ["s1"])
        await assert_same_files(origin, [C1], pool, [C1])


@only_btrfs
async def test_nested_subvolumes_are_kept_and_sent_incrementally(pools: list[Driver]) -> None:
    here, there = pools
    (here.path(C1) / "rootfs").mkdir()
    create_nested_subvolumes(here.path(C1))
    (here.path(C1) / "rootfs/a/large").write_bytes(os.urandom(SHARED_SIZE))
    await here.copy_volume(C1, S2)
    await refresh(here, there, ["s0", "s1", "s2"], ["s0", "s1"])
    (here.path(C1) / "rootfs/a/small").write_text("new")
    assert await refresh(here, there, ["s2"], ["s2"]) < SMALL
    assert subvolume_layout(there.path(C1)) == subvolume_layout(there.path(S2)) == NESTED
    await assert_same_files(here, [S2, C1], there, [S2, C1])


@only_btrfs
async def test_snapshot_that_has_lost_its_nested_subvolumes_is_no_base(pools: list[Driver]) -> None:
    here, there = pools
    subvolumes.create(here.path(S1) / "nested")
    (there.path(S1) / "nested").mkdir()
    assert await here.snapshot_ids([S1]) != await there.snapshot_ids([S1])


@only_btrfs
async def test_received_uuid_from_another_program_is_no_id(pools: list[Driver]) -> None:
    """In a pool from LXD, the snapshots of a received instance have all inherited its received UUID."""
    here, _there = pools
    subvolumes.mark_received(here.path(C1))
    for name in ("x", "y"):
        run("btrfs", "subvolume", "snapshot", "-r", here.path(C1), here.path(S0).with_name(name))
    ids = await here.snapshot_ids(instance_volumes("c1", ("x", "y"))[:-1])
    assert len(set(ids.values())) == 2
