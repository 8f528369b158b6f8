"""Subvolumes nested in a btrfs volume stay subvolumes, keep their read-only flag and count toward the quota."""

import os
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import trio

from lxdnode.drivers.linux.idmap import Range
from lxdnode.drivers.linux.idmap_shift import shift
from lxdnode.drivers.storage.base import Kind, Volume
from lxdnode.drivers.storage.btrfs import backing_filesystem, nesting, quotas, subvolumes
from lxdnode.drivers.storage.btrfs.driver import Btrfs
from lxdnode.node.storage import transfer
from lxdnode.node.storage.usage_monitor import UsageMonitor
from tests.harness.block import mounted_btrfs
from tests.harness.btrfs_subvolumes import NESTED, create_nested_subvolumes, subvolume_layout

C1, C2 = Volume(Kind.CONTAINER, "c1"), Volume(Kind.CONTAINER, "c2")
OLD = Volume(Kind.SNAPSHOT, "c1/old")


async def _pool(state: Path, name: str, **config: str) -> Btrfs:
    return Btrfs(state, name, await Btrfs(state, name, config or {"size": "512MiB"}).create())


@pytest.fixture
async def pool(tmp_path: Path) -> AsyncIterator[Btrfs]:
    """A pool with the volume `C1`, which has nested subvolumes."""
    created = await _pool(tmp_path, "p1")
    try:
        (await created.create_volume(C1) / "rootfs").mkdir()
        create_nested_subvolumes(created.path(C1))
        yield created
    finally:
        with trio.CancelScope(shield=True):
            await created.delete()


async def test_subvolumes_survive_snapshot_copy_and_restore(pool: Btrfs) -> None:
    os.utime(pool.path(C1) / "rootfs", (5, 5))
    await pool.copy_volume(C1, OLD)
    (pool.path(C1) / "rootfs/a/file").write_text("later")
    subvolumes.delete(pool.path(C1) / "rootfs/a/x-y/b")
    await pool.restore_volume(OLD, C1)
    await pool.copy_volume(C1, C2)
    for volume in (OLD, C1, C2):
        assert subvolume_layout(pool.path(volume)) == NESTED
        assert (pool.path(volume) / "rootfs").stat().st_mtime == 5


async def test_subvolumes_survive_copy_to_pool_on_same_file_system(tmp_path: Path) -> None:
    with mounted_btrfs(tmp_path) as top:
        one, other = [await _pool(top / "state", name, source=str(top / name)) for name in ("p1", "p2")]
        try:
            (await one.create_volume(C1) / "rootfs").mkdir()
            create_nested_subvolumes(one.path(C1))
            await transfer.copy(other, one, [C1], [C2])
            assert subvolume_layout(other.path(C2)) == NESTED
        finally:
            await one.delete()
            await other.delete()


async def test_too_many_subvolumes_become_directories(pool: Btrfs, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(nesting, "MAX_NESTED", len(NESTED) - 1)
    assert subvolume_layout(await pool.copy_volume(C1, C2)) == dict.fromkeys(NESTED, "directory")


async def test_too_deep_subvolume_leaves_no_partial_snapshot(pool: Btrfs) -> None:
    script = "for i in $(seq 25); do mkdir $0; cd -P $0; done; btrfs -q subvolume create deep || true"
    await trio.run_process(["bash", "-ec", script, "x" * 160], cwd=pool.path(C1))
    assert len(nesting.subvolume_ids(pool.path(C1))) == len(NESTED) + 1
    assert not nesting.snapshot(pool.path(C1), pool.path(C2))
    assert not await pool.has_volume(C2)


async def test_copy_does_not_follow_swapped_symlink(pool: Btrfs, monkeypatch: pytest.MonkeyPatch) -> None:
    """The symlink appears after the subvolumes are listed and before the snapshot is taken."""
    victim, real = await pool.create_volume(Volume(Kind.CUSTOM, "victim")), subvolumes.snapshot
    (victim / "a").mkdir()

    def exchange(source: Path, target: Path) -> None:
        (source / "rootfs").rename(source / "moved")
        (source / "rootfs").symlink_to(victim)
        real(source, target)

    monkeypatch.setattr(subvolumes, "snapshot", exchange)
    copy = await pool.copy_volume(C1, C2)
    assert (copy / "moved/a/file").read_text() == "rootfs/a"
    assert not subvolumes.has_nested(victim) and list(victim.rglob("*")) == [victim / "a"]


async def test_subvolumes_count_toward_quota_until_it_is_removed(pool: Btrfs) -> None:
    (pool.path(C1) / "rootfs/a/before").write_bytes(os.urandom(10 << 20))
    copy = await pool.copy_volume(C1, C2)
    for _again in range(2):
        await pool.set_quota(C2, 20 << 20)
    assert 10 << 20 < (await pool.usage(C2) or 0) < 12 << 20
    with pytest.raises(OSError, match="quota exceeded"):
        (copy / "rootfs/a/x-y/b/c/more").write_bytes(os.urandom(15 << 20))
    await pool.set_quota(C2, 0)
    (copy / "rootfs/a/x-y/b/c/more").write_bytes(os.urandom(30 << 20))


@pytest.mark.parametrize("by_hand", [False, True], ids=["of ours", "by hand"])
async def test_snapshot_of_subvolumes_does_not_disable_quotas(pool: Btrfs, by_hand: bool) -> None:
    """Snapshotting a member of a qgroup stops quota accounting for the whole file system.

    If someone else took the snapshot, the daemon's next check of the pool detects this.
    """
    other = await pool.create_volume(C2)
    for volume in (C1, C2):
        await pool.set_quota(volume, 20 << 20)
    if by_hand:
        subvolumes.snapshot(pool.path(C1), pool.mount_point / "saved")
        await UsageMonitor(lambda: [pool]).check()
    else:
        await pool.copy_volume(C1, OLD)
    await trio.run_process(["btrfs", "quota", "rescan", "-W", pool.mount_point])
    for directory in (other, pool.path(C1) / "rootfs/a"):
        (directory / "first").write_bytes(os.urandom(15 << 20))
        subvolumes.sync(directory)
        with pytest.raises(OSError, match="quota exceeded"):
            (directory / "second").write_bytes(os.urandom(15 << 20))


async def test_volume_over_quota_can_be_restored_and_deleted(pool: Btrfs) -> None:
    """The kernel needs free quota even to delete a subvolume or to make it writable."""
    (pool.path(C1) / "rootfs/a/large").write_bytes(os.urandom(10 << 20))
    await pool.set_quota(C1, 5 << 20)
    await pool.copy_volume(C1, OLD)
    await pool.restore_volume(OLD, C1)
    await pool.set_quota(C1, 5 << 20)
    assert subvolume_layout(pool.path(C1)) == subvolume_layout(pool.path(OLD)) == NESTED
    await pool.delete_volumes([OLD, C1])
    assert nesting.subvolume_ids(pool.mount_point) == []


async def test_qgroup_is_removed_after_its_volume(pool: Btrfs) -> None:
    groups = backing_filesystem.SYSFS / subvolumes.file_system(pool.mount_point) / "qgroups"
    await pool.set_quota(C1, 20 << 20)
    await trio.run_process(["btrfs", "qgroup", "create", "1/100", pool.mount_point])
    quotas.delete_stale_qgroups(pool.mount_point)
    assert len(list(groups.glob("1_*"))) == 2
    own = groups / f"0_{subvolumes.identify(pool.path(C1)).number}"
    await pool.delete_volume(C1)
    subvolumes.sync(pool.mount_point)
    await trio.run_process(["btrfs", "-q", "subvolume", "sync", "-s", "1", pool.mount_point])
    subvolumes.sync(pool.mount_point)
    if own.exists():
        pytest.skip("this kernel keeps the qgroups of deleted subvolumes")
    quotas.delete_stale_qgroups(pool.mount_point)
    assert [one.name for one in groups.glob("1_*")] == ["1_100"]


async def test_shift_handles_equal_inode_numbers_in_two_subvolumes(pool: Btrfs) -> None:
    top = await pool.create_volume(C2)
    for name in "ab":
        subvolumes.create(top / name)
        (top / name / "file").touch()
        (top / name / "link").hardlink_to(top / name / "file")
    shift(top, (), Range(500_000, 65_536).full_map())
    assert [(top / name / "file").stat().st_uid for name in "ab"] == [500_000, 500_000]


async def test_subvolumes_are_streamed(pool: Btrfs, tmp_path: Path) -> None:
    await pool.copy_volume(C1, OLD)
    subvolumes.create(pool.path(C1) / os.fsdecode(b"rootfs/no\xff\ntext"))
    other = await _pool(tmp_path, "p2")
    try:
        await transfer.copy(other, pool, [OLD, C1], [OLD, C1])
        for volume in (OLD, C1):
            assert subvolume_layout(other.path(volume)) == NESTED
        assert len(nesting.subvolume_ids(other.mount_point)) == 9
    finally:
        await other.delete()
