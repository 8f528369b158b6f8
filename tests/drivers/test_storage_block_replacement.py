"""A shrink or a restore of a volume on LVM or Ceph either succeeds with the right size, or changes nothing."""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from lxdnode.drivers.errors import DriverError, InvalidSetting, RestoreRefused
from lxdnode.drivers.rollback import Rollback
from lxdnode.drivers.storage import base_mounted, block_volume_files
from lxdnode.drivers.storage.base import Kind, Volume
from lxdnode.drivers.storage.base_recoverable import RecoverableDriver
from lxdnode.drivers.storage.ceph.driver import Ceph
from lxdnode.node.instances.volumes.root_volume import RootVolumes
from lxdnode.node.records.instances import Expanded, Instance, Status
from tests.harness import ceph
from tests.harness.lvm import lvm_pool
from tests.harness.namespaces import run
from tests.harness.random_files import write_at
from tests.harness.requirements import require_ceph

pytestmark = pytest.mark.lab
MIB = 1 << 20
SNAPSHOT = Volume(Kind.CUSTOM_SNAPSHOT, "before")
PLAIN = {"lvm.use_thinpool": "false"}


def data_volume(mib: int, filesystem: str = "ext4") -> Volume:
    config = {"size": f"{mib}MiB", "block.filesystem": filesystem, "block.mount_options": "noatime"}
    return Volume(Kind.CUSTOM, "data", config)


@asynccontextmanager
async def block_pool(kind: str, directory: Path) -> AsyncIterator[RecoverableDriver]:
    """Yield a pool with plenty of room, of the kind "thin", "plain" or "ceph"."""
    if kind != "ceph":
        async with lvm_pool(directory, {"size": "4GiB"} | (PLAIN if kind == "plain" else {})) as pool:
            yield pool
        return
    require_ceph()
    (directory / "ceph").mkdir()
    with ceph.running(directory / "ceph") as cluster, pytest.MonkeyPatch.context() as patch:
        for name, value in cluster.environment.items():
            patch.setenv(name, value)
        shared = Ceph(directory, "p1", await Ceph(directory, "p1", {"ceph.osd.pg_num": "1"}).create())
        try:
            yield shared
        finally:
            await shared.unmount()


def contents(path: Path) -> dict[str, bytes | None]:
    return {str(file.relative_to(path)): file.read_bytes() if file.is_file() else None for file in path.rglob("*")}


def device_size(path: Path) -> int:
    device = run("findmnt", "--noheadings", "--output", "SOURCE", str(path)).strip()
    return int(run("blockdev", "--getsize64", device))


def record_ext4_error(path: Path) -> None:
    number = path.stat().st_dev
    name = Path(f"/sys/dev/block/{os.major(number)}:{os.minor(number)}").resolve().name
    Path("/sys/fs/ext4", name, "trigger_fs_error").write_text("test")


def write_files(path: Path, count: int) -> None:
    """Write files of 4 MiB, each in its own directory."""
    for number in range(count):
        (path / str(number)).mkdir()
        (path / str(number) / "file").write_bytes(os.urandom(4 * MIB))
    run("sync", "--file-system", str(path))


def write_spread_files(path: Path) -> None:
    """Write 120 MiB all over a file system of 1 GiB, so that a shrink has to move most of it.

    Files that are only allocated take no space in a thin pool.
    """
    files = [path / str(number) for number in range(210)]
    for file in files:
        with file.open("wb") as placeholder:
            os.posix_fallocate(placeholder.fileno(), 0, 4 * MIB)
    for number, file in enumerate(files):
        if number % 7:
            file.unlink()
        else:
            write_at(file, 0, os.urandom(4 * MIB))
    run("sync", "--file-system", str(path))


async def assert_on_disk(pool: RecoverableDriver, volume: Volume, mib: int, files: dict[str, bytes | None]) -> None:
    """Assert a volume's size, files and mount options after a remount, and that no temporary volume is left."""
    await pool.release(volume)
    await pool.activate(volume)
    path = pool.path(volume)
    assert device_size(path) == mib * MIB
    found = contents(path)
    assert sorted(found) == sorted(files)
    assert [name for name in files if found[name] != files[name]] == []
    assert "noatime" in run("findmnt", "--noheadings", "--output", "OPTIONS", str(path))
    assert set(await pool._list_volumes()) <= {volume, SNAPSHOT}


async def test_shrink_in_a_thin_pool_that_fills_changes_nothing(tmp_path: Path) -> None:
    volume = data_volume(1024)
    async with lvm_pool(tmp_path, {"size": "200MiB"}) as pool:
        path = await pool.create_volume(volume)
        write_spread_files(path)
        files = contents(path)
        with pytest.raises(DriverError, match="has used 100% of its space"):
            await pool.set_quota(volume, 200 * MIB)
        await assert_on_disk(pool, volume, 1024, files)


@pytest.mark.parametrize("kind", ["thin", "plain", "ceph"])
async def test_shrunk_volume_takes_only_snapshots_that_fit(kind: str, tmp_path: Path) -> None:
    large, small = data_volume(256), data_volume(48)
    async with block_pool(kind, tmp_path) as pool:
        write_files(path := await pool.create_volume(large), 14)
        await pool.describe(large, b"description")
        before = contents(path)
        await pool.copy_volume(large, SNAPSHOT)
        with pytest.raises(InvalidSetting, match="does not fit"):
            await pool.set_quota(large, 48 * MIB)
        for number in range(2, 14):
            (path / str(number) / "file").unlink()
        after = contents(path)
        await pool.set_quota(Volume(large.kind, large.name), 48 * MIB)
        assert await pool.descriptions([small]) == {small: b"description"}

        with pytest.raises(RestoreRefused, match="does not fit|No space"):
            await pool.restore_volume(SNAPSHOT, small)
        await assert_on_disk(pool, small, 48, after)
        await pool.restore_volume(SNAPSHOT, data_volume(192))
        await assert_on_disk(pool, small, 192, before)
        assert await pool.descriptions([small]) == {small: b"description"}


@pytest.mark.parametrize("filesystem", ["xfs", "btrfs"])
async def test_restore_by_files_is_complete_or_refused(filesystem: str, tmp_path: Path) -> None:
    """The snapshot is larger than the volume, and has another file system, as those of an instance can."""
    volume = data_volume(320, filesystem)
    async with lvm_pool(tmp_path, {"size": "260MiB" if filesystem == "xfs" else "140MiB"}) as pool:
        await pool.create_volume(replace(SNAPSHOT, config={"size": "400MiB", "block.filesystem": "ext4"}))
        async with pool.mounted(SNAPSHOT) as path:
            write_files(path, 19 if filesystem == "xfs" else 15)
            before = contents(path)
        path = await pool.create_volume(volume)
        (path / "later").write_bytes(os.urandom(8 * MIB))
        run("sync", "--file-system", str(path))
        after = contents(path)
        with pytest.raises(RestoreRefused, match="has used 100% of its space"):
            await pool.restore_volume(SNAPSHOT, volume)
        await assert_on_disk(pool, volume, 320, after)
        await type(pool)(tmp_path, pool.pool, pool.config | {"size": "1GiB"}).grow()
        await pool.restore_volume(SNAPSHOT, volume)
        await assert_on_disk(pool, volume, 320, before)
        assert run("findmnt", "--noheadings", "--output", "FSTYPE", str(path)).strip() == filesystem


async def test_shrink_of_a_plain_volume_keeps_files_that_only_its_journal_lists(tmp_path: Path) -> None:
    volume = data_volume(64)
    async with lvm_pool(tmp_path, PLAIN | {"size": "160MiB"}) as pool:
        path = await pool.create_volume(volume)
        data = os.urandom(4 * MIB)
        write_at(path / "committed", 0, data)
        # Undo what the unmount writes, as if the disk had failed.
        disk = pool.config["source"]
        run("cp", disk, f"{disk}.before")
        await pool.release(volume)
        run("dd", f"if={disk}.before", f"of={disk}", "bs=1M", "conv=notrunc")
        await pool.set_quota(volume, 32 * MIB)
        await assert_on_disk(pool, volume, 32, {"committed": data})


async def test_shrink_returns_the_blocks_beyond_the_new_end_to_the_thin_pool(tmp_path: Path) -> None:
    volume = data_volume(1024)
    async with block_pool("thin", tmp_path) as pool:
        write_spread_files(await pool.create_volume(volume))
        await pool.set_quota(volume, 200 * MIB)
        assert (await pool.resources()).used <= 200 * MIB


@pytest.mark.parametrize("kind", ["thin", "plain", "ceph"])
async def test_volume_grows_although_ext4_has_recorded_an_error(kind: str, tmp_path: Path) -> None:
    """A full thin pool leaves such a record, and the kernel then refuses to resize the file system."""
    volume = data_volume(32)
    async with block_pool(kind, tmp_path) as pool:
        path = await pool.create_volume(volume)
        write_at(path / "note", 0, b"kept")
        record_ext4_error(path)
        await pool.release(volume)
        await pool.activate(volume)
        await pool.set_quota(volume, 64 * MIB)
        await assert_on_disk(pool, volume, 64, {"note": b"kept"})
        assert os.statvfs(path).f_blocks * os.statvfs(path).f_frsize > 40 * MIB


async def test_failed_file_system_keeps_the_size_of_its_device(tmp_path: Path) -> None:
    volume = data_volume(320, "xfs")
    async with block_pool("thin", tmp_path) as pool:
        path = await pool.create_volume(volume)
        run("xfs_io", "-x", "-c", "shutdown", str(path))
        with pytest.raises(DriverError, match="restart the instances"):
            await pool.set_quota(volume, 400 * MIB)
        await assert_on_disk(pool, volume, 320, {})


async def test_volume_that_is_mounted_read_only_can_be_shrunk_and_restored(tmp_path: Path) -> None:
    async with block_pool("plain", tmp_path) as pool:
        write_at(await pool.create_volume(data_volume(64)) / "note", 0, b"kept")
        await pool.copy_volume(data_volume(64), SNAPSHOT)
        volume = replace(data_volume(32), config={"size": "32MiB", "block.mount_options": "noatime,ro"})
        await pool.configure_volume(volume)
        await pool.set_quota(volume, 32 * MIB)
        await assert_on_disk(pool, volume, 32, {"note": b"kept"})
        await pool.restore_volume(SNAPSHOT, volume)
        await assert_on_disk(pool, volume, 32, {"note": b"kept"})
        assert os.statvfs(pool.path(volume)).f_flag & os.ST_RDONLY


async def test_empty_mount_point_is_not_copied_as_the_volume(tmp_path: Path) -> None:
    """The mount point is empty for a moment at the end of a shrink, which a profile can start at any time."""
    volume = data_volume(32)
    async with block_pool("plain", tmp_path) as pool:
        run("umount", str(await pool.create_volume(volume)))
        with pytest.raises(DriverError, match="is not mounted"):
            await pool.copy_volume(volume, SNAPSHOT)


async def test_restore_grows_a_smaller_snapshot(tmp_path: Path) -> None:
    async with block_pool("thin", tmp_path) as pool:
        path = await pool.create_volume(data_volume(32))
        await pool.copy_volume(data_volume(32), SNAPSHOT)
        await pool.restore_volume(SNAPSHOT, data_volume(64))
        await assert_on_disk(pool, data_volume(64), 64, {})
        assert os.statvfs(path).f_blocks * os.statvfs(path).f_frsize > 40 * MIB


async def test_plain_volume_group_without_room_refuses_restore_and_shrink(tmp_path: Path) -> None:
    volume = data_volume(64)
    async with lvm_pool(tmp_path, PLAIN | {"size": "160MiB"}) as pool:
        path = await pool.create_volume(volume)
        await pool.copy_volume(volume, SNAPSHOT)
        (path / "later").write_bytes(b"kept")
        with pytest.raises(RestoreRefused, match="extend its volume group"):
            await pool.restore_volume(SNAPSHOT, volume)
        with pytest.raises(DriverError, match="extend its volume group"):
            await pool.set_quota(volume, 32 * MIB)
        await assert_on_disk(pool, volume, 64, {"later": b"kept"})


@pytest.mark.parametrize(
    ("instance_type", "snapshot_size", "mib"), [("container", "48MiB", 32), ("virtual-machine", "512MiB", 452)]
)
async def test_root_volume_is_restored_with_its_final_size(
    instance_type: str, snapshot_size: str, mib: int, tmp_path: Path
) -> None:
    """A profile gives the root disk a smaller size than at the time of the snapshot. A disk cannot shrink."""
    files = Volume(Kind.SNAPSHOT, "c1/before", {"size": snapshot_size})
    record = Instance(name="c1", member=1, type=instance_type, volume={"size": "64MiB"})
    root = {"type": "disk", "path": "/", "pool": "default", "size": "32MiB"}
    instance = Expanded("id", record, Status(), {}, [], {}, {"root": root})
    async with block_pool("thin", tmp_path) as pool:
        path = await pool.create_volume(Volume(Kind.CONTAINER, "c1", {"size": "32MiB"}))
        await pool.create_volume(files)
        async with pool.mounted(files) as snapshot:
            await block_volume_files.grow(snapshot, 64 * MIB)
        root_volumes = RootVolumes(Mock(), Mock(driver=lambda _name: pool), Mock())
        await pool.restore_volume(files, await root_volumes.sized_for_restore(record, instance, files))
        assert device_size(path) == mib * MIB


class Killed(BaseException):
    """Simulates a daemon crash, in which nothing is rolled back."""


@pytest.mark.parametrize(("step", "mib"), [("_resize", 64), ("_rename", 64), ("_destroy", 32)])
async def test_interrupted_shrink_leaves_the_old_or_the_new_volume(step: str, mib: int, tmp_path: Path) -> None:
    volume = data_volume(64)
    async with block_pool("thin", tmp_path) as pool:
        (await pool.create_volume(volume) / "note").write_bytes(b"kept")
        await pool.describe(volume, b"description")
        original = getattr(pool, step)

        async def crash(first: Volume, *arguments: object) -> None:
            if step != "_rename" or volume in arguments:
                raise Killed
            await original(first, *arguments)

        async def no_rollback(*_: object) -> None:
            """Do nothing, like a dead process."""

        with pytest.MonkeyPatch.context() as patch, pytest.raises(Killed):
            patch.setattr(Rollback, "__aexit__", no_rollback)
            patch.setattr(pool, step, crash)
            await pool.set_quota(volume, 32 * MIB)
        base_mounted._initialized_pools.clear()
        await pool.mount()
        await assert_on_disk(pool, volume, mib, {"note": b"kept"})
        assert await pool.descriptions([volume]) == {volume: b"description"}
