"""The storage driver conformance suite, run against every driver that this host supports."""

import os
import stat
import subprocess
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path

import pytest
import trio
import trio.lowlevel

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.images.unpack import unpack
from lxdnode.drivers.storage.base import Driver, ImageContent, Kind, Volume
from lxdnode.drivers.storage.btrfs import subvolumes
from lxdnode.drivers.storage.ceph.driver import Ceph
from lxdnode.drivers.storage.registry import find
from scripts.lib import busybox
from tests.harness import ceph, storage_report
from tests.harness.block import loop_device, mounted_btrfs
from tests.harness.chaos.simulation.fakes.storage import fake_storage
from tests.harness.requirements import require_ceph, require_thin_pools, require_zfs
from tests.harness.sample_volumes import C1, C2, CUSTOM, SNAPSHOT

_SIMULATED = ("dir simulated", "btrfs simulated")
_LVM = ("lvm", "lvm on a device", "lvm in a group", "lvm plain")
_ZFS = ("zfs", "zfs on a device", "zfs in a dataset")
_SURE = ("--yes-i-really-really-mean-it",)
_CEPH = ("ceph", "ceph in a pool")
LAB = [pytest.param(name, marks=pytest.mark.lab) for name in (*_LVM, *_ZFS, *_CEPH)]

# The lab's pools treat their volumes alike whatever their source, so only tests of the pool itself try every source.
pytestmark = pytest.mark.lab_cases("lvm", "lvm plain", "zfs", "ceph")
on_every_source = pytest.mark.lab_cases("*")


@pytest.fixture(scope="module")
def ceph_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ceph.Ceph]:
    """A Ceph cluster shared by all tests, because it is slow to create."""
    require_ceph()
    with ceph.running(tmp_path_factory.mktemp("ceph")) as created, pytest.MonkeyPatch.context() as patch:
        for name, value in created.environment.items():
            patch.setenv(name, value)
        yield created


@pytest.fixture(params=["dir", "dir elsewhere", "btrfs", "btrfs elsewhere", "btrfs on a device", *_SIMULATED, *LAB])
async def pool(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[Driver]:
    if os.getuid() != 0:
        pytest.skip("needs root")
    driver, _, where = request.param.partition(" ")
    if driver == "lvm":
        require_thin_pools()
    if driver == "zfs":
        require_zfs()
    if driver == "ceph":
        request.getfixturevalue("ceph_cluster")
    if request.param == "btrfs simulated" and request.node.get_closest_marker("lab_cases") == on_every_source.mark:
        pytest.skip("not applicable: the simulation has no real file system to create, mount or grow")
    (tmp_path / "state").mkdir()
    with _source(driver, where, tmp_path) as config:
        created = find(driver)(tmp_path / "state", "p1", config)
        created = find(driver)(tmp_path / "state", "p1", await created.create())
        if where != "simulated":
            storage_report.record_capabilities(request.param, created)
        yield created
        # A Ceph pool is not deleted while it has volumes, which may belong to others.
        if isinstance(created, Ceph) and created.is_mounted:
            for volume in await created._list_volumes():
                await created.delete_volume(volume)
        await created.delete()


@contextmanager
def _source(driver: str, where: str, directory: Path) -> Iterator[dict[str, str]]:
    """Yield a pool configuration with the kind of `source` that `where` names."""
    if not where:
        yield {"ceph.osd.pg_num": "1"} if driver == "ceph" else {}  # Each test waits for its placement groups.
    elif where == "simulated":
        with fake_storage(directory / "state"):
            yield {}
    elif driver == "dir":
        yield {"source": str(directory / "elsewhere")}
    elif where == "elsewhere":
        with mounted_btrfs(directory) as top:
            yield {"source": str(top / "pool")}
    elif where == "plain":
        yield {"lvm.use_thinpool": "false", "volume.size": "256MiB"}
    elif where == "in a group":
        with loop_device(directory) as device:
            subprocess.run(["vgcreate", "lxdn-theirs", device], check=True)
            yield {"source": "lxdn-theirs"}
            subprocess.run(["vgremove", "lxdn-theirs"], check=True)  # The group must still exist, and be empty.
    elif where == "in a pool":
        subprocess.run(["ceph", "osd", "pool", "create", "lxdn-theirs", "8"], check=True)
        yield {"source": "lxdn-theirs"}
        subprocess.run(["ceph", "osd", "pool", "delete", "lxdn-theirs", "lxdn-theirs", *_SURE], check=True)
    elif where == "in a dataset":
        with loop_device(directory) as device:
            subprocess.run(["zpool", "create", "-m", "none", "lxdn-theirs", device], check=True)
            yield {"source": "lxdn-theirs/pools/p1"}
            subprocess.run(["zpool", "destroy", "lxdn-theirs"], check=True)
    else:
        with loop_device(directory) as device:
            yield {"source": device}


async def create_sample_tree(root: Path) -> None:
    """Create what copies tend to lose: owners, modes, links, holes, extended attributes and a FIFO."""
    (root / "rootfs/bin").mkdir(parents=True)
    program = root / "rootfs/bin/program"
    program.write_text("run\n")
    os.link(program, root / "rootfs/bin/again")
    (root / "rootfs/bin/link").symlink_to("/bin/program")
    os.mkfifo(root / "rootfs/fifo")
    os.chown(program, 1000000, 1000001)
    program.chmod(0o4755)
    os.setxattr(program, "user.note", b"kept")
    (root / "rootfs/holes").touch()
    os.truncate(root / "rootfs/holes", 64 << 20)
    os.utime(root / "rootfs/bin", (1, 1))


def assert_sample_tree(root: Path) -> None:
    program = (root / "rootfs/bin/program").stat()
    assert (program.st_uid, program.st_gid, program.st_mode & 0o7777) == (1000000, 1000001, 0o4755)
    assert program.st_ino == (root / "rootfs/bin/again").stat().st_ino
    assert (root / "rootfs/bin/link").readlink() == Path("/bin/program")
    assert stat.S_ISFIFO((root / "rootfs/fifo").stat().st_mode)
    assert os.getxattr(root / "rootfs/bin/program", "user.note") == b"kept"
    holes = (root / "rootfs/holes").stat()
    assert holes.st_size == 64 << 20 and holes.st_blocks < 100
    assert (root / "rootfs/bin").stat().st_mtime == 1


@on_every_source
async def test_pool_is_created_and_deleted_without_leftovers(pool: Driver) -> None:
    assert pool.mount_point.is_dir()
    assert pool.mount_point.stat().st_mode & 0o777 == 0o700
    await pool.delete()
    assert not pool.mount_point.exists()
    await pool.delete()  # An interrupted reconciler repeats the deletion.


@on_every_source
async def test_create_and_mount_are_idempotent(pool: Driver) -> None:
    await pool.create()
    await pool.create_volume(CUSTOM)
    await pool.mount()
    await pool.unmount()
    await pool.mount()
    assert await pool.has_volume(CUSTOM)


async def test_volume_create_rename_and_delete(pool: Driver) -> None:
    path = await pool.create_volume(CUSTOM)
    assert path == pool.path(CUSTOM) and path.is_dir()
    (path / "file").write_text("x")
    await pool.rename_volume(CUSTOM, "other")
    renamed = Volume(Kind.CUSTOM, "other")
    assert not await pool.has_volume(CUSTOM)
    assert (pool.path(renamed) / "file").read_text() == "x"
    await pool.delete_volume(renamed)
    assert not await pool.has_volume(renamed)
    await pool.delete_volume(renamed)


async def test_existing_volume_is_never_overwritten(pool: Driver) -> None:
    path = await pool.create_volume(CUSTOM)
    (path / "file").write_text("x")
    with pytest.raises(DriverError, match="already exists"):
        await pool.create_volume(CUSTOM)
    await pool.create_volume(Volume(Kind.CUSTOM, "other"))
    with pytest.raises(DriverError, match="already exists"):
        await pool.rename_volume(Volume(Kind.CUSTOM, "other"), "data")
    assert (path / "file").read_text() == "x"


async def test_container_volume_is_created_from_image(pool: Driver) -> None:
    path = await pool.create_volume(C1, image=ImageContent("f" * 64, create_sample_tree))
    assert_sample_tree(path)
    assert pool.path(C1).parent.stat().st_mode & 0o777 == 0o711


async def test_containers_are_cloned_from_image_volume(pool: Driver) -> None:
    if not pool.capabilities.optimized_images:
        pytest.skip(f"not applicable: the {pool.name} driver has no image volumes")
    image = Volume(Kind.IMAGE, "f" * 64)
    path = await pool.create_volume(image, image=ImageContent(image.name, create_sample_tree))
    for volume in (C1, C2):
        (await pool.copy_volume(image, volume) / "rootfs/bin/program").write_text("changed\n")
    async with pool.mounted(image):
        assert_sample_tree(path)
        assert (path / "rootfs/bin/program").read_text() == "run\n"
    await pool.delete_volume(image)
    assert_sample_tree(pool.path(C1))


async def test_failed_unpack_leaves_no_volume(pool: Driver) -> None:
    async def broken(root: Path) -> None:
        (root / "half").write_text("x")
        raise DriverError("Unpack failed")

    with pytest.raises(DriverError, match="Unpack failed"):
        await pool.create_volume(C1, image=ImageContent("f" * 64, broken))
    assert not await pool.has_volume(C1)


async def test_cancelled_creation_leaves_no_volume(pool: Driver) -> None:
    async def endless(root: Path) -> None:
        (root / "half").write_text("x")
        scope.cancel()
        await trio.sleep_forever()

    with trio.CancelScope() as scope:
        await pool.create_volume(C1, image=ImageContent("f" * 64, endless))
    assert not await pool.has_volume(C1)


async def test_copy_is_identical_and_independent(pool: Driver) -> None:
    source = await pool.create_volume(C1, image=ImageContent("f" * 64, create_sample_tree))
    target = await pool.copy_volume(C1, C2)
    assert_sample_tree(target)
    (target / "rootfs/bin/program").write_text("changed\n")
    assert (source / "rootfs/bin/program").read_text() == "run\n"


async def test_deleting_last_snapshot_removes_parent_directory(pool: Driver) -> None:
    await pool.create_volume(C1, image=ImageContent("f" * 64, create_sample_tree))
    path = await pool.copy_volume(C1, SNAPSHOT)
    async with pool.mounted(SNAPSHOT):
        assert_sample_tree(path)
    assert path.parent.parent.stat().st_mode & 0o777 == 0o700
    await pool.delete_volume(SNAPSHOT)
    assert not path.parent.exists()


async def test_snapshot_with_long_name_is_created_or_rejected_cleanly(pool: Driver) -> None:
    """A backup can choose such names, and they get longer when a backend escapes them."""
    await pool.create_volume(C1)
    for name in ("\u044f" * 45, "a" + "-" * 30, "a" * 106):
        snapshot = Volume(Kind.SNAPSHOT, f"c1/{name}")
        try:
            await pool.copy_volume(C1, snapshot)
        except DriverError:
            assert pool.name in ("lvm", "zfs")
        else:
            async with pool.mounted(snapshot) as path:
                assert path.is_dir()
        await pool.delete_volume(snapshot)
    await pool.unmount()
    await pool.mount()
    await pool.activate(C1)
    assert await pool.list_local_volumes() == [C1]


async def test_snapshot_can_be_restored_repeatedly(pool: Driver) -> None:
    path = await pool.create_volume(C1, image=ImageContent("f" * 64, create_sample_tree))
    await pool.copy_volume(C1, SNAPSHOT)
    (path / "rootfs/bin/program").write_text("RUN\n")
    (path / "rootfs/new").write_text("since")
    for _ in range(2):
        await pool.restore_volume(SNAPSHOT, C1)
        assert_sample_tree(path)
        assert (path / "rootfs/bin/program").read_text() == "run\n"
        assert not (path / "rootfs/new").exists()


async def test_custom_volume_is_restored_from_snapshot(pool: Driver) -> None:
    volume, snapshot = Volume(Kind.CUSTOM, "data"), Volume(Kind.CUSTOM_SNAPSHOT, "0a-1b")
    path = await pool.create_volume(volume)
    (path / "before").touch()
    await pool.copy_volume(volume, snapshot)
    (path / "before").rename(path / "after")
    await pool.restore_volume(snapshot, volume)
    assert await pool.has_volume(snapshot)
    await pool.delete_volume(snapshot)
    assert [one.name for one in path.iterdir()] == ["before"] and not await pool.has_volume(snapshot)


async def test_volume_and_snapshot_can_be_looked_at(pool: Driver) -> None:
    (await pool.create_volume(C1) / "note").write_text("kept")
    await pool.copy_volume(C1, SNAPSHOT)
    for volume in (C1, SNAPSHOT):
        async with pool.read_only(volume) as path:
            assert (path / "note").read_text() == "kept"
    await pool.delete_volume(SNAPSHOT)  # Nothing holds it any more.
    assert await pool.list_local_volumes() == [C1]


async def test_snapshot_is_renamed_with_its_container(pool: Driver) -> None:
    await pool.create_volume(C1)
    path = await pool.copy_volume(C1, SNAPSHOT)
    await pool.rename_volume(SNAPSHOT, "c2/before")
    assert await pool.has_volume(Volume(Kind.SNAPSHOT, "c2/before"))
    assert not path.parent.exists()


async def test_volume_is_copied_across_pools(pool: Driver, tmp_path: Path) -> None:
    await pool.create_volume(C1, image=ImageContent("f" * 64, create_sample_tree))
    other = find("dir")(tmp_path / "state", "p2", {})
    await other.create()
    assert_sample_tree(await other.copy_volume(C1, C2, origin=pool))
    await other.delete()


@on_every_source
async def test_pool_resources_are_reported(pool: Driver) -> None:
    await pool.create_volume(C1, image=ImageContent("f" * 64, create_sample_tree))
    resources = await pool.resources()
    assert 0 < resources.used < resources.total
    assert 0 <= resources.inodes_used <= resources.inodes_total


@on_every_source
async def test_loop_backed_pool_can_grow(pool: Driver, tmp_path: Path) -> None:
    if "size" not in pool.config:
        pytest.skip("not applicable: the pool is not loop-backed")
    path = await pool.create_volume(C1, image=ImageContent("f" * 64, create_sample_tree))
    before = await pool.resources()
    await type(pool)(tmp_path / "state", "p1", pool.config | {"size": str(3 * before.total)}).grow()
    assert (await pool.resources()).total > 2 * before.total
    assert_sample_tree(path)


async def test_quota_is_accepted_only_if_supported(pool: Driver) -> None:
    await pool.create_volume(C1)
    if pool.capabilities.quotas:
        await pool.set_quota(C1, 512 << 20)
        assert await pool.usage(C1) is not None
    else:
        with pytest.raises(DriverError, match="doesn't support quotas"):
            await pool.set_quota(C1, 512 << 20)


@pytest.mark.parametrize("driver", ["btrfs elsewhere", "dir", "dir elsewhere"])
async def test_nested_subvolumes_are_copied_and_deleted(tmp_path: Path, driver: str) -> None:
    with mounted_btrfs(tmp_path) as top:
        (top / "state").mkdir()
        kind, _, elsewhere = driver.partition(" ")
        pool = find(kind)(top / "state", "p1", {"source": str(top / "pool")} if elsewhere else {})
        await pool.create()
        other = await pool.create_volume(CUSTOM) / "other"
        subvolumes.create(other)
        await pool.create_volume(C1)
        await pool.copy_volume(C1, SNAPSHOT)
        inner = pool.path(C1) / "rootfs/machines/a\nb"
        inner.parent.mkdir(parents=True)
        await _fill_read_only(inner)
        copied = await pool.copy_volume(C1, C2)
        assert (copied / "rootfs/machines/a\nb/deep/file").read_text() == "kept"
        await pool.restore_volume(SNAPSHOT, C1)
        assert not list(pool.path(C1).iterdir())
        await _fill_read_only(pool.path(C1) / "again")
        await pool.delete_volume(C1)
        assert not await pool.has_volume(C1)
        assert other.is_dir()
        await pool.delete()


async def _fill_read_only(outer: Path) -> None:
    """Create two read-only subvolumes, one inside the other."""
    for path in (outer, outer / "deep"):
        subvolumes.create(path)
        (path / "file").write_text("kept")
    for path in (outer / "deep", outer):
        await trio.run_process(["btrfs", "property", "set", path, "ro", "true"])


async def test_full_btrfs_pool_has_space_after_volume_deletion(tmp_path: Path) -> None:
    created = find("btrfs")(tmp_path, "small", {"size": "120MiB"})
    pool = find("btrfs")(tmp_path, "small", await created.create())
    image = tmp_path / "image"
    image.write_bytes(busybox.archive([busybox.Entry("rootfs"), busybox.Entry("rootfs/file", 0o644, b"x" * 100_000)]))
    try:
        path = await pool.create_volume(C1)
        with pytest.raises(OSError, match="No space left"), (path / "file").open("wb", buffering=0) as file:
            while True:
                file.write(bytes(1 << 20))
        with pytest.raises(DriverError, match=r"^Unable to unpack image, run out of disk space\.$"):
            await unpack(image, path)
        await pool.delete_volume(C1)
        path = await pool.create_volume(C2)
        (path / "file").write_bytes(bytes(20 << 20))
    finally:
        await pool.delete()


async def test_btrfs_rejects_device_with_existing_data(tmp_path: Path) -> None:
    (tmp_path / "state").mkdir()
    with loop_device(tmp_path) as device:
        await trio.run_process(["mkfs.btrfs", "--quiet", device])
        with pytest.raises(DriverError, match=f'{device} already contains data. .* run "wipefs --all {device}"'):
            await find("btrfs")(tmp_path / "state", "p1", {"source": device}).create()


async def test_btrfs_rejects_source_on_other_file_system(tmp_path: Path) -> None:
    (tmp_path / "there").mkdir()
    for source in (tmp_path / "there", tmp_path / "missing"):
        with pytest.raises(DriverError, match="does not reside on a BTRFS filesystem"):
            await find("btrfs")(tmp_path / "state", "p1", {"source": str(source)}).create()
    assert (tmp_path / "there").is_dir() and not (tmp_path / "missing").exists()


async def test_volume_deletion_does_not_follow_symlink_to_other_subvolume(tmp_path: Path) -> None:
    """A process that still has a directory of the volume open plants the symlink during the deletion."""
    (tmp_path / "state").mkdir()
    pool = find("btrfs")(tmp_path / "state", "p1", {"size": "512MiB"})
    await pool.create()
    victim, volume = await pool.create_volume(C1), await pool.create_volume(CUSTOM)
    (volume / "x/containers").mkdir(parents=True)
    subvolumes.create(volume / "x/containers/c1")
    for number in range(150):
        subvolumes.create(volume / f"later{number}")

    async def exchange() -> None:
        while (volume / "later149").exists():
            await trio.lowlevel.checkpoint()
        (volume / "x").rename(volume / "y")
        (volume / "x").symlink_to(pool.mount_point)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(exchange)
        with suppress(DriverError):  # At worst, the symlink makes the deletion fail.
            await pool.delete_volume(CUSTOM)
        nursery.cancel_scope.cancel()
    assert victim.is_dir()
    await pool.delete()


async def test_is_mounted_follows_mount_and_unmount(pool: Driver) -> None:
    assert pool.is_mounted
    await pool.unmount()
    assert pool.is_mounted is (pool.config["source"] == str(pool.mount_point))
    await pool.mount()
    assert pool.is_mounted


async def test_block_volume_is_copied_restored_and_grown_or_else_refused(pool: Driver) -> None:
    volume = Volume(Kind.CUSTOM, "disk", {"size": "8KiB"}, "block")
    snapshot = replace(volume, kind=Kind.CUSTOM_SNAPSHOT, name="old")

    async def write(data: bytes) -> None:
        sender, chunks = trio.open_memory_channel[bytes](1)
        with sender:
            sender.send_nowait(data)
        await pool.write_disk(volume, chunks)

    async def read(name: str) -> bytes:
        async with pool.disk(replace(volume, name=name)) as disk:
            return disk.read_bytes()

    await pool.create_volume(volume)
    await pool.grow_disk(volume)
    assert await read("disk") == bytes(8192)
    await write(b"a" * 8192)
    await pool.copy_volume(volume, snapshot)
    await write(b"b" * 8192)
    with pytest.raises(DriverError, match="larger than the volume's size"):
        await write(b"c" * 8193)
    await pool.copy_volume(volume, replace(volume, name="copy"))
    await pool.restore_volume(snapshot, volume)
    await pool.grow_disk(replace(volume, config={"size": "16KiB"}))
    await pool.grow_disk(volume)
    assert await pool.disk_size(volume) == 16384
    await pool.rename_volume(volume, "renamed")
    await pool.delete_volume(snapshot)
    assert await read("renamed") == b"a" * 8192 + bytes(8192)
    assert await read("copy") == b"b" * 8192
