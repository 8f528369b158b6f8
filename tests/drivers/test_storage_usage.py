"""The disk usage of volumes without a size, and what takes the space in a pool, on btrfs and ZFS."""

import fcntl
import os
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path

import pytest

from lxdnode.drivers.command import run
from lxdnode.drivers.storage.base import Driver, Kind, Volume
from lxdnode.drivers.storage.btrfs import space, subvolumes
from lxdnode.drivers.storage.registry import find
from lxdnode.drivers.storage.usage import Category, Usage
from lxdnode.node.storage.pool_contents import categorize
from tests.harness.pool_pairs import replicas, replicate, replicating_pools
from tests.harness.sample_volumes import C1, C2, CUSTOM, SNAPSHOT

MIB = 1 << 20
FICLONE = 0x40049409
TRASHED = Volume(Kind.CONTAINER, "trash-1")
DIVERGED = Volume(Kind.CONTAINER, "db-diverged-20270101-120000")


@pytest.fixture(params=["btrfs", pytest.param("zfs", marks=pytest.mark.lab)])
async def pools(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[list[Driver]]:
    async with replicating_pools(request.param, tmp_path) as created:
        yield created


@pytest.fixture
async def btrfs(tmp_path: Path) -> AsyncIterator[Driver]:
    pool = find("btrfs")(tmp_path, "p1", await find("btrfs")(tmp_path, "p1", {"size": "256MiB"}).create())
    yield pool
    await pool.delete()


def write(file: Path, mebibytes: int) -> None:
    file.write_bytes(os.urandom(mebibytes * MIB))


async def contents(pool: Driver) -> dict[Category, int]:
    """Return the whole MiB in each category that has any."""
    await replicas(pool).flush()
    sizes = await pool.space_by_category(lambda volume: categorize(volume, set(), {TRASHED}))
    assert sizes is not None
    return {category: size // MIB for category, size in sizes.items() if size >= MIB}


async def estimate(pool: Driver, volume: Volume, previous: Usage | None = None) -> Usage:
    await replicas(pool).flush()
    usage = await pool.estimate_usage(volume, previous)
    assert usage is not None
    return usage


async def test_each_byte_of_a_pool_counts_for_one_category(pools: list[Driver]) -> None:
    here, there = pools
    path = await here.create_volume(C1)
    write(path / "kept", 8)
    write(path / "deleted", 5)
    await here.copy_volume(C1, SNAPSHOT)
    write(path / "deleted later", 2)
    await here.copy_volume(C1, Volume(Kind.SNAPSHOT, "c1/second"))
    (path / "deleted").unlink()
    (path / "deleted later").unlink()
    await here.copy_volume(C1, C2)
    for volume, size in ((CUSTOM, 3), (TRASHED, 4), (DIVERGED, 6)):
        write(await here.create_volume(volume) / "file", size)
    await replicate(pools, C1, "a", "")
    await replicate(pools, C1, "b", "a")
    assert await contents(here) == {
        Category.INSTANCES: 8,
        Category.SNAPSHOTS: 7,
        Category.VOLUMES: 3,
        Category.TRASH: 4,
        Category.DIVERGED_DATA: 6,
    }
    assert (await estimate(here, TRASHED)).used // MIB == 4
    assert await contents(there) == {Category.REPLICAS: 8}
    await replicas(there).promote("in", "b", C1)
    assert await contents(there) == {Category.INSTANCES: 8}


async def test_estimate_is_what_a_hostile_volume_takes_on_disk(btrfs: Driver) -> None:
    write(await btrfs.create_volume(C2) / "foreign", 16)
    path = await btrfs.create_volume(C1)
    write(path / "original", 4)
    with (path / "original").open("rb") as original:
        for number in range(5000):
            with (path / f"clone-{number}").open("wb") as clone:
                fcntl.ioctl(clone, FICLONE, original.fileno())
    write(path / "truncated", 8)
    subvolumes.sync(path)
    os.truncate(path / "truncated", 4096)
    (path / "compressed").touch()
    await run("chattr", "+c", path / "compressed")
    (path / "compressed").write_bytes(bytes(32 * MIB))  # Each 128 KiB takes one block, which makes 1 MiB.
    (path / "sparse").touch()
    os.truncate(path / "sparse", 1 << 60)
    (path / "link").symlink_to(btrfs.path(C2))
    os.mkfifo(path / "fifo")
    subvolumes.create(path / "nested")
    subvolumes.create(path / "nested/inner")
    write(path / "nested/inner/file", 2)
    assert (await estimate(btrfs, C1)).used // MIB == 4 + 8 + 1 + 2
    assert await btrfs.usage(C1) is None, "quotas are still off"


async def test_data_that_only_the_second_of_two_snapshots_keeps_is_counted(btrfs: Driver) -> None:
    path = await btrfs.create_volume(C1)
    subvolumes.create(path / "source")
    for number in range(300):  # Enough for tree blocks that no later change rewrites.
        (path / f"source/{number}").write_bytes(os.urandom(MIB // 32))
    subvolumes.snapshot(path / "source", path / "first")
    subvolumes.snapshot(path / "source", path / "second")
    for file in (*(path / "source").iterdir(), *(path / "first").iterdir()):
        file.unlink()
    assert (await estimate(btrfs, C1)).used == 300 * MIB // 32


async def test_only_a_volume_that_has_changed_is_read_again(btrfs: Driver, monkeypatch: pytest.MonkeyPatch) -> None:
    path = await btrfs.create_volume(C1)
    subvolumes.create(path / "nested")
    write(path / "file", 1)
    first = await estimate(btrfs, C1)
    await btrfs.copy_volume(C1, SNAPSHOT)
    with monkeypatch.context() as patch:
        patch.delattr(space, "_count")
        second = await estimate(btrfs, C1, first)
    assert second.used == first.used == MIB and second.measured_at > first.measured_at

    usage: Usage | None = second
    for size in (2, 3):  # Both writes are usually in one transaction.
        with (path / f"nested/{size}").open("wb") as file:
            file.write(os.urandom(MIB))
            os.fsync(file.fileno())
        usage = await btrfs.estimate_usage(C1, usage)
        assert usage and usage.used == size * MIB


async def test_full_pool_is_measured_without_a_write(btrfs: Driver) -> None:
    path = await btrfs.create_volume(C1)
    with suppress(OSError):
        write(path / "filler", 256)
    subvolumes.sync(path)
    assert (await btrfs.gauges())[0].fraction > 0.98
    size = (path / "filler").stat().st_size // MIB
    await run("mount", "-o", "remount,ro", btrfs.mount_point)
    assert (await estimate(btrfs, C1)).used // MIB == size
    assert await contents(btrfs) == {Category.INSTANCES: size}
