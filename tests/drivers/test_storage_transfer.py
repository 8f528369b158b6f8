"""Passes over earlier files: in place on a nearly full device, from a changing source, and from an untrusted one."""

import os
import random
import subprocess
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from unittest.mock import MagicMock

import pytest
import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage import block_volume_files, fsutil, rsync
from lxdnode.drivers.storage.base import STATE, Driver, Kind, Volume
from lxdnode.drivers.storage.refresh import Stage
from lxdnode.drivers.storage.registry import find
from lxdnode.node.migration_protocol.messages import Header, Snapshot
from lxdnode.node.migration_protocol.session import Sink, VolumeToSend, send
from lxdnode.node.storage import transfer
from lxdnode.node.storage.import_checks import validate_volume
from lxdnode.node.storage.instance_snapshots import instance_volumes
from tests.harness.fakes.websocket_pair import websocket_pair
from tests.harness.snapshot_history import occupied

pytestmark = pytest.mark.skipif(os.getuid() != 0, reason="needs root")

MIB = 1 << 20
NET_RAW = bytes.fromhex("0100000200200000" + "00" * 12)
PARTS = dict(zip(("a", "b", ""), instance_volumes("c", ("a", "b")), strict=True))


@pytest.fixture
def small(tmp_path: Path) -> Iterator[Path]:
    """A file system of 8 MiB."""
    path = tmp_path / "small"
    path.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=8m", "small", path], check=True)
    yield path
    subprocess.run(["umount", path], check=True)


@pytest.fixture
async def pool(tmp_path: Path) -> AsyncIterator[Driver]:
    driver = find("btrfs")
    created = driver(tmp_path, "fast", await driver(tmp_path, "fast", {"size": "1GiB"}).create())
    yield created
    await created.delete()


@pytest.mark.parametrize("limit", ["4096", "4MiB"])
@pytest.mark.parametrize("is_running", [False, True])
async def test_bandwidth_limit_counts_only_the_data_of_a_disk(tmp_path: Path, limit: str, is_running: bool) -> None:
    source = tmp_path / "source"
    target = tmp_path / "target"
    source.mkdir()
    target.mkdir()
    await block_volume_files.grow(source, 10 << 30)
    data = random.Random(0).randbytes(MIB)
    async with block_volume_files.opened(source, os.O_RDWR) as disk:
        os.pwrite(disk, data, 5 << 30)
    began = time.monotonic()
    with trio.fail_after(60):  # With its holes, it would take 40 minutes.
        await fsutil.copy_into_empty(source, target, limit=limit, freezer=MagicMock() if is_running else None)
    assert time.monotonic() - began >= 0.25
    async with block_volume_files.opened(target, os.O_RDONLY) as disk:
        assert (os.fstat(disk).st_size, os.pread(disk, MIB, 5 << 30)) == (10 << 30, data)


@pytest.mark.parametrize("is_remote", [False, True])
async def test_pass_in_place_needs_no_room_for_two_versions(tmp_path: Path, small: Path, is_remote: bool) -> None:
    data = random.Random(0).randbytes(5 * MIB)
    versions = {tmp_path / "z": data, tmp_path / "a": b"shifted" + data[:MIB] + bytes(MIB) + data[2 * MIB : -7]}
    for owner, (tree, content) in enumerate(versions.items()):
        (tree / tree.name).mkdir(parents=True)
        (tree / tree.name / "moved").write_bytes(data[: 2 * MIB])
        for name, text in ("changed", content), ("same", b"same"):
            (tree / name).write_bytes(text)
            os.chown(tree / name, owner, owner)
            os.setxattr(tree / name, "security.capability", NET_RAW)
            os.utime(tree / name, (1e9, 1e9))
    here, there = websocket_pair()
    sink = Sink(there, lambda text: None)
    async with trio.open_nursery() as nursery:
        if is_remote:
            items = [VolumeToSend("c", tree) for tree in versions]
            nursery.start_soon(send, here, Header(snapshots=(Snapshot("old"),)), items, lambda text: None)
            await sink.receive_header()
            await sink.send_header({}, in_place=True)
        for tree in versions:
            if is_remote:
                await sink.receive_files(small, "c")
            else:
                await fsutil.copy_changes(tree, rsync.Destination(small), in_place=True)
            assert await rsync.is_identical(tree, small)
        nursery.cancel_scope.cancel()


async def test_file_can_grow_before_another_shrinks_on_a_nearly_full_device(tmp_path: Path, small: Path) -> None:
    source = tmp_path / "source"
    source.mkdir()
    for sizes in (1, 6), (6, 1):
        for name, size in zip("az", sizes, strict=True):
            (source / name).write_bytes(os.urandom(size * MIB))
        await fsutil.copy_changes(source, rsync.Destination(small), in_place=True)
        assert await rsync.is_identical(source, small)


def write_version(tree: Path, version: int) -> None:
    """Write files whose links, ACLs, xattrs and holes differ between versions, while sizes and times do not."""
    (tree / "rootfs").mkdir(parents=True)
    files = [tree / "rootfs" / name for name in "abc"]
    for file in files:
        file.write_text(str(version) if file.name == "a" else "=")
    files[version].unlink()
    files[version].hardlink_to(files[version - 1])
    os.setxattr(files[version], f"user.only{version}", b"x")
    for file in files:
        os.setxattr(file, "user.long", b"x" * 100)
        os.utime(file, (1e9, 1e9))
    subprocess.run(["setfacl", "-m", f"u:{version + 5}:r", files[version]], check=True)
    subprocess.run(["setfacl", "-dm", f"u:{version + 5}:r", tree / "rootfs"], check=True)
    (tree / "shared").write_bytes(random.Random(0).randbytes(MIB))
    with (tree / "sparse").open("wb") as sparse:
        sparse.truncate(8 * MIB)


@pytest.mark.parametrize("incremental", [True, False])
async def test_passes_in_place_keep_links_and_attributes(
    pool: Driver, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, incremental: bool
) -> None:
    """The passes are those that ZFS gets, or without `incremental`, LVM and Ceph."""
    monkeypatch.setattr(transfer, "has_fixed_sizes", lambda driver: True)
    items = [VolumeToSend("c", tmp_path / f"version{name}") for name in PARTS]
    for version, item in enumerate(items):
        write_version(item.path, version)
    here, there = websocket_pair()
    sink = Sink(there, lambda text: None)

    class Source:
        is_incremental = incremental

        async def transfer(self, stage: Stage, snapshot: str) -> None:
            await stage.update(lambda destination: sink.receive_files(destination, "c"))
            assert (pool.path(stage.volume) / "sparse").stat().st_blocks == 0

    async with trio.open_nursery() as nursery:
        nursery.start_soon(send, here, Header(snapshots=(Snapshot("a"), Snapshot("b"))), items, lambda text: None)
        await sink.receive_header()
        await sink.send_header({}, in_place=True, incremental=incremental)
        assert sink.compares_contents == incremental
        await transfer.Receiver(pool, Source()).receive(PARTS)
        nursery.cancel_scope.cancel()
    for item, part in zip(items, PARTS.values(), strict=True):
        assert await rsync.is_identical(item.path, pool.path(part))
        assert await rsync.is_identical(pool.path(part), item.path)  # This direction shows surplus links.
    assert occupied(pool.mount_point) < 1.2 * MIB


async def test_holes_of_huge_sparse_files_are_not_read(pool: Driver, tmp_path: Path) -> None:
    """Reading the terabytes would exceed the test's time limit."""
    origin = find("dir")(tmp_path, "plain", {})
    await origin.create()
    volumes = list(PARTS.values())
    odd = "log/[a]*\\? \n\udcff"
    for version, volume in enumerate(volumes):
        files = await origin.create_volume(volume)
        (files / "log").mkdir()
        with (files / "log/lastlog").open("wb") as file:
            os.pwrite(file.fileno(), bytes([version + 1]), 1 << 40)
        (files / odd).hardlink_to(files / "log/lastlog")
        for name in odd, "log":
            os.utime(files / name, (1e9, 1e9))
    await transfer.copy(pool, origin, volumes, volumes)
    for version, files in enumerate(map(pool.path, volumes)):
        assert (files / odd).samefile(files / "log/lastlog")
        assert (files / "log").stat().st_mtime == 1e9
        with (files / odd).open("rb") as copied:
            assert os.pread(copied.fileno(), 2, 1 << 40) == bytes([version + 1])


async def test_copy_from_another_driver_has_the_files_of_the_frozen_source(pool: Driver, tmp_path: Path) -> None:
    origin = find("dir")(tmp_path, "plain", {})
    await origin.create()
    volumes = list(PARTS.values())
    for volume in volumes:
        files = await origin.create_volume(volume)
        (files / "one").write_text("old")
        (files / "two").hardlink_to(files / "one")
        os.utime(files / "one", (1e9, 1e9))

    class Guest:
        disk = None

        @asynccontextmanager
        async def __call__(self) -> AsyncIterator[None]:
            (files / "two").unlink()
            (files / "two").write_text("new")
            os.utime(files / "two", (1e9, 1e9))
            yield

        async def wait_stopped(self) -> None:
            await trio.sleep_forever()

    await transfer.copy(pool, origin, volumes, volumes, freezer=Guest())
    assert (pool.path(volumes[-1]) / "two").read_text() == "new"
    for volume in volumes:
        assert await rsync.is_identical(origin.path(volume), pool.path(volume))


async def test_disks_share_unchanged_blocks_and_holes_are_not_read(pool: Driver, tmp_path: Path) -> None:
    """Reading the terabyte would exceed the test's time limit."""
    origin = find("dir")(tmp_path, "plain", {})
    await origin.create()
    data = os.urandom(4 * MIB)
    volumes = [Volume(kind, "v", {"size": "1TiB"}, "block") for kind in (Kind.CUSTOM_SNAPSHOT, Kind.CUSTOM)]
    marks = dict(zip(volumes, (1 << 30, 1 << 35), strict=True))
    for volume, mark in marks.items():
        await origin.create_volume(volume)
        await origin.grow_disk(volume)
        async with origin.disk(volume) as disk, await trio.open_file(disk, "r+b") as file:
            os.pwrite(file.fileno(), data, 0)
            os.pwrite(file.fileno(), b"x", mark)
    await transfer.copy(pool, origin, volumes, volumes)
    for volume, expected in zip(volumes, (b"x\0", b"\0x"), strict=True):
        assert await pool.disk_size(volume) == 1 << 40
        async with pool.disk(volume) as disk, await trio.open_file(disk, "rb") as copied:
            assert await copied.read(len(data)) == data
            assert b"".join(os.pread(copied.fileno(), 1, mark) for mark in marks.values()) == expected
    assert occupied(pool.mount_point) < 1.2 * len(data)


@pytest.mark.parametrize("hostile", [*PARTS, None])
async def test_every_pass_is_validated(pool: Driver, hostile: str | None) -> None:
    async def unpack(snapshot: str, path: Path) -> None:
        (path / STATE).mkdir()
        if snapshot == hostile:
            (path / "rootfs").symlink_to("/")
        else:
            (path / "rootfs").mkdir()

    receiver = transfer.Receiver(pool, transfer.TarballSource(unpack), lambda path, _: validate_volume(path, None))
    if hostile is None:
        await receiver.receive(PARTS)
        assert [path.name for part in PARTS.values() for path in pool.path(part).iterdir()] == ["rootfs"] * 3
    else:
        with pytest.raises(DriverError, match="has no root file system"):
            await receiver.receive(PARTS)
        assert await pool.list_local_volumes() == []
    assert not list(pool.mount_point.glob("images/*"))


async def test_only_scratch_volumes_of_a_previous_daemon_are_deleted(pool: Driver) -> None:
    left = await pool.create_volume(Volume(Kind.IMAGE, ".scratch-earlier"))

    async def unpack(snapshot: str, path: Path) -> None:
        await transfer.delete_stale(pool)
        assert await trio.Path(path).exists()

    await transfer.Receiver(pool, transfer.TarballSource(unpack)).receive(PARTS)
    assert not left.exists()
