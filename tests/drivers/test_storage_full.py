"""Full pools warn, report the cause of failures, lose no data and recover once space is freed."""

import fcntl
import itertools
import os
import struct
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
import trio
from structlog.testing import capture_logs

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage import base_mounted
from lxdnode.drivers.storage.base import Driver, Kind, Volume
from lxdnode.drivers.storage.lvm.driver import Lvm
from lxdnode.drivers.storage.registry import find
from lxdnode.node.storage.usage_monitor import UsageMonitor
from tests.harness.block import loop_device
from tests.harness.lvm import lvm_pool
from tests.harness.namespaces import run
from tests.harness.requirements import require_thin_pools
from tests.harness.sample_volumes import C1, C2, CUSTOM, SNAPSHOT

MIB = 1 << 20
FULL = '^Storage pool "small" has used 100% of its '


@asynccontextmanager
async def small(directory: Path, driver: str) -> AsyncIterator[Driver]:
    """Yield a small pool with an empty custom volume and `c1`, whose file reads "kept" ("before" in its snapshot)."""
    config = {"size": "128MiB", "volume.size": "1GiB"}
    pool = find(driver)(directory, "small", await find(driver)(directory, "small", config).create())
    try:
        await pool.create_volume(CUSTOM)
        write(await pool.create_volume(C1) / "note", b"before")
        await pool.copy_volume(C1, SNAPSHOT)
        write(pool.path(C1) / "note", b"kept")
        yield pool
    finally:
        await pool.delete()


def write(path: Path, content: bytes) -> None:
    with path.open("wb") as file:
        file.write(content)
        file.flush()
        os.fsync(file.fileno())


async def copy_too_much(pool: Driver, directory: Path) -> None:
    other, large = find("dir")(directory, "large", {}), Volume(Kind.CUSTOM, "large")
    await other.create()
    try:
        (await other.create_volume(large) / "file").write_bytes(b"x" * 130 * MIB)
        await pool.copy_volume(large, C2, origin=other)
    finally:
        await other.delete()


async def assert_recovers(pool: Driver) -> None:
    await pool.activate(C1)
    write(pool.path(C1) / "more", b"written")
    await pool.unmount()  # Make the following reads come from disk.
    await pool.mount()
    assert (await pool.copy_volume(C1, C2) / "note").read_text() == "kept"
    async with pool.mounted(SNAPSHOT) as path:
        assert (path / "note").read_text() == "before"


async def test_each_threshold_crossing_is_logged_once(tmp_path: Path) -> None:
    async with small(tmp_path, "btrfs") as pool:
        monitor, reported = UsageMonitor(lambda: [pool]), []
        for share in (0.87, 0.91, 0.95, 0.87, 0.91, 0.5, 0.91):
            await fill_to(pool, share)
            with capture_logs() as records:
                await monitor.check()
            reported.append(["has used" in record["event"] for record in records])
        assert reported == [[], [True], [], [], [], [False], [True]]


async def logged_warnings(pool: Driver) -> str:
    """Return the warnings that a new usage monitor logs for a pool, one per line."""
    with capture_logs() as records:
        await UsageMonitor(lambda: [pool]).check()
    return "\n".join(record["event"] for record in records if record["log_level"] == "warning")


async def fill_to(pool: Driver, share: float) -> None:
    file = pool.path(CUSTOM) / "filler"
    file.touch()
    space = os.statvfs(file)
    used = space.f_blocks - space.f_bfree
    size = file.stat().st_size + int((used + space.f_bavail) * share - used) * space.f_frsize
    write(file, b"")
    await trio.run_process(["btrfs", "filesystem", "sync", file.parent])
    write(file, bytes(size))
    await trio.run_process(["btrfs", "filesystem", "sync", file.parent])


async def test_full_btrfs_pool_loses_no_data(tmp_path: Path) -> None:
    async with small(tmp_path, "btrfs") as pool:
        with pytest.raises(OSError, match="No space left"):
            write(pool.path(CUSTOM) / "filler", bytes(130 * MIB))
        with pytest.raises(DriverError, match="No space left on device: free up disk space"):
            await copy_too_much(pool, tmp_path)
        await pool.delete_volume(CUSTOM)
        await assert_recovers(pool)


async def test_full_disk_under_loop_file_is_reported(tmp_path: Path) -> None:
    (state := tmp_path / "state").mkdir()
    run("mount", "-t", "tmpfs", "-o", "size=32M", "tmpfs", str(state))
    try:
        async with small(state, "btrfs") as pool:
            with pytest.raises(OSError, match="No space left"):
                write(state / "filler", bytes(32 * MIB))
            assert (
                f"100% of its space on the host: free up space in the file system that contains {state}/disks"
                in await logged_warnings(pool)
            )
            with suppress(OSError):  # Background writeback can make the file system read-only before the sync does.
                for number in range(3000):
                    (pool.path(CUSTOM) / str(number)).write_bytes(bytes(1000))
            run("btrfs", "filesystem", "sync", str(pool.mount_point), check=False)
            (state / "filler").unlink()
            assert "has become read-only" in await logged_warnings(pool)
            run("umount", str(pool.mount_point))
            await pool.mount()
            assert not await logged_warnings(pool)
            await assert_recovers(pool)
    finally:
        run("umount", "--lazy", str(state))


async def assert_refuses(pool: Driver, message: str) -> None:
    with pytest.raises(OSError):
        write(pool.path(C1) / "more", bytes(MIB))
    for work in (partial(pool.create_volume, C2), partial(pool.restore_volume, SNAPSHOT, C1)):
        with pytest.raises(DriverError, match=FULL + message):
            await work()
    [warning] = (await logged_warnings(pool)).splitlines()
    assert message in warning


@pytest.mark.lab
async def test_full_thin_pool_is_reported_and_loses_no_data(tmp_path: Path) -> None:
    require_thin_pools()
    async with small(tmp_path, "lvm") as pool:
        with pytest.raises(DriverError, match=FULL + "space: delete"):
            await copy_too_much(pool, tmp_path)
        with pytest.raises(OSError):
            write(pool.path(CUSTOM) / "filler", bytes(130 * MIB))
        await assert_refuses(pool, "space: delete")
        await pool.delete_volume(CUSTOM)
        await assert_recovers(pool)


@pytest.mark.lab
async def test_thin_pool_with_full_metadata_recovers_as_advised(tmp_path: Path) -> None:
    require_thin_pools()
    with loop_device(tmp_path) as device:
        async with small(tmp_path, "lvm") as pool:
            use_up_metadata(b"small-LXDThinPool-tpool")
            await assert_refuses(pool, "metadata space: extend its volume group")
            # Makes the file system abort its journal.
            await trio.run_process(["sync", "--file-system", pool.path(C1)], check=False)
            await trio.run_process(["vgextend", "small", device])
            await trio.run_process(["lvextend", "--poolmetadatasize", "+8M", "small/LXDThinPool"])
            await assert_recovers(pool)


@pytest.mark.lab
@pytest.mark.parametrize("filesystem", ["ext4", "xfs", "btrfs"])
async def test_activation_revives_a_volume_after_its_thin_pool_has_grown(filesystem: str, tmp_path: Path) -> None:
    async with lvm_pool(tmp_path, {"size": "128MiB", "volume.block.filesystem": filesystem}) as pool:
        path = await pool.create_volume(replace(CUSTOM, config={"size": "1GiB"}))
        write(path / "note", b"kept")
        with (path / "note").open():  # An unmount would fail.
            await pool.activate(CUSTOM)
        (instance := tmp_path / "instance").mkdir()
        run("mount", "--bind", str(path), str(instance))
        try:
            with pytest.raises(OSError):
                write(path / "filler", bytes(130 * MIB))
            fail_file_system(path, filesystem)
            await Lvm(tmp_path, pool.pool, pool.config | {"size": "512MiB"}).grow()
            base_mounted._initialized_pools.clear()
            await pool.mount()  # The daemon restarts.
            with pytest.raises(DriverError, match="Stop all instances that use"):
                await pool.activate(CUSTOM)
        finally:
            run("umount", str(instance))
        await pool.activate(CUSTOM)
        write(path / "more", bytes(MIB))
        assert (path / "note").read_text() == "kept"


def fail_file_system(path: Path, filesystem: str) -> None:
    """Write metadata in a full thin pool until the file system gives up."""
    if filesystem == "xfs":  # Its log is allocated, so it would retry for a long time.
        run("xfs_io", "-x", "-c", "shutdown", str(path))
    for number in range(2000):
        try:
            (path / str(number)).mkdir()
        except OSError:
            return
        if number % 50 == 0:
            run("sync", "--file-system", str(path), check=False)
    pytest.fail("the file system still works")


def use_up_metadata(name: bytes) -> None:
    """Create empty thin devices until the kernel refuses. Uses ioctl to avoid 900 runs of `dmsetup message`."""
    target_message, size, start = 0xC138FD0E, 512, 312
    head = struct.pack("5I28x128s", 4, 0, 0, size, start, name).ljust(start + 8, b"\0")
    with open("/dev/mapper/control", "rb") as control, pytest.raises(OSError, match=r"not supported|No space"):
        for number in itertools.count(1000):
            fcntl.ioctl(control, target_message, (head + b"create_thin %d" % number).ljust(size, b"\0"))
