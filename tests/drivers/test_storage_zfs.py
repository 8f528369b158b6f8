"""Behaviour specific to ZFS pools: foreign datasets, damage, crashes and send streams.

The conformance suite covers what all drivers share.
"""

import mmap
import os
import sys
import time
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest
import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage import base_mounted
from lxdnode.drivers.storage.base import Kind, Volume
from lxdnode.drivers.storage.zfs import cli, datasets
from lxdnode.drivers.storage.zfs.backups import ZfsFormat
from tests.harness.driver_pools import created_pool
from tests.harness.requirements import require_zfs
from tests.harness.versions import ROOT
from tests.harness.zfs import MIB, fill, made, made_in_zpool, number, receive_backup, run

pytestmark = pytest.mark.lab

C1, C2 = Volume(Kind.CONTAINER, "c1"), Volume(Kind.CONTAINER, "c2")
SNAPSHOTS = [Volume(Kind.SNAPSHOT, f"c1/s{number}") for number in range(3)]


@pytest.fixture(autouse=True)
def zfs() -> None:
    require_zfs()


async def test_pool_with_damaged_zpool_can_be_deleted(tmp_path: Path) -> None:
    async with made(tmp_path, "broken") as pool:
        await pool.create_volume(C1)
        await pool.unmount()
        run("zpool", "export", "lxdn-broken")
        file = tmp_path / "disks/broken.img"
        with file.open("r+b") as disk:  # Keep the labels at both ends.
            disk.seek(1 << 20)
            disk.write(os.urandom(240 << 20))
        with pytest.raises(DriverError, match="cannot import"):
            await pool.mount()
        await pool.delete()
        assert not file.exists()


async def test_foreign_clone_prevents_deletion_of_its_origin(tmp_path: Path) -> None:
    async with made(tmp_path, "shared") as pool:
        (await pool.create_volume(C1) / "note").write_text("kept")
        run("zfs", "snapshot", "lxdn-shared/containers/c1@mine")
        run("zfs", "clone", "lxdn-shared/containers/c1@mine", "lxdn-shared/mine")
        for remove in (partial(pool.check_delete, [C1]), pool.delete):
            with pytest.raises(DriverError, match=r'because of the clone lxdn-shared/mine\. .*"zfs promote"'):
                await remove()
            await pool.mount()
            assert (pool.path(C1) / "note").read_text() == "kept"
        run("zfs", "promote", "lxdn-shared/mine")
        await pool.delete_volume(C1)
        with pytest.raises(DriverError, match="Deleting lxdn-shared would also destroy lxdn-shared/mine"):
            await pool.delete()
        run("zfs", "destroy", "-r", "lxdn-shared/mine")


async def look_for_older_states(directory: str) -> None:
    """Print what `.zfs/snapshot` shows in a volume from which a file was deleted."""
    async with made(Path(directory), "old") as pool:
        path = await pool.create_volume(Volume(Kind.CUSTOM, "data"))
        (path / "secret").write_text("deleted")
        run("zfs", "snapshot", "lxdn-old/custom/data@older")
        (path / "secret").unlink()
        [older] = (path / ".zfs/snapshot").iterdir()
        print(older.name, [file.name for file in older.iterdir()])


def test_zfs_snapshot_directory_reveals_no_files(tmp_path: Path) -> None:
    """The kernel mounts snapshots in the mount namespace of PID 1, which is not that of the tests."""
    script = "import sys, trio; from tests.drivers import test_storage_zfs as here; "
    script += "trio.run(here.look_for_older_states, sys.argv[1])"
    paths = f"PYTHONPATH={ROOT}:{os.environ.get('PYTHONPATH', '')}"
    arguments = ("nsenter", "--target", "1", "--mount", "env", paths, sys.executable, "-c", script, tmp_path)
    assert run(*arguments) == ["older []"]


@pytest.mark.parametrize("inherited", ["casesensitivity=insensitive", "normalization=formD", "snapdir=visible"])
async def test_inherited_properties_do_not_change_the_files_of_a_copy(tmp_path: Path, inherited: str) -> None:
    names = {"README", "readme", "caf\u00e9", "cafe\u0301", os.fsdecode(b"caf\xe9")}
    async with (
        created_pool(tmp_path, "plain", "dir", {}) as origin,
        made_in_zpool(tmp_path, "inherits", "-O", inherited) as pool,
    ):
        path = await origin.create_volume(C1)
        for name in names:
            (path / name).touch()
        copy = await pool.copy_volume(C1, C1, origin=origin)
        assert {file.name for file in copy.iterdir()} == names


async def test_copy_of_mapped_files_does_not_wait_for_the_periodic_commit(tmp_path: Path) -> None:
    interval = trio.Path("/sys/module/zfs/parameters/zfs_txg_timeout")
    default = await interval.read_text()
    async with made(tmp_path, "mapped") as pool:
        file = await pool.create_volume(C1) / "file"
        file.write_bytes(bytes(MIB))
        await interval.write_text("120")
        try:
            run("zpool", "sync")
            with file.open("r+b") as opened, mmap.mmap(opened.fileno(), 0) as mapping:
                mapping[:] = os.urandom(MIB)
            began = time.monotonic()
            await pool.copy_volume(C1, C2)
            assert time.monotonic() - began < 60
        finally:
            await interval.write_text(default)


async def test_snapshot_left_by_crash_is_removed_at_mount(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Snapshots created by others are kept."""
    real = cli.zfs

    async def killed(*arguments: str) -> list[list[str]]:
        if arguments[0] in ("clone", "destroy"):
            raise DriverError("killed")
        return await real(*arguments)

    async with made(tmp_path, "died") as pool:
        await pool.create_volume(C1)
        run("zfs", "snapshot", "lxdn-died/containers/c1@daily")
        with monkeypatch.context() as patch, suppress(DriverError):
            patch.setattr(cli, "zfs", killed)
            patch.setattr(datasets, "zfs", killed)
            await pool.copy_volume(C1, C2)
        list_all = ("zfs", "list", "-H", "-r", "-t", "snapshot", "-o", "name", "lxdn-died")
        assert len(run(*list_all)) == 2
        base_mounted._initialized_pools.clear()
        await pool.mount()
        assert run(*list_all) == ["lxdn-died/containers/c1@daily"]


@pytest.mark.parametrize("verb", ["create", "clone"])
async def test_power_cut_before_the_mark_does_not_block_the_name(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, verb: str
) -> None:
    """ZFS sets the properties of a new dataset in a second transaction."""
    real = cli.zfs

    async def cut(*arguments: str) -> list[list[str]]:
        if arguments[0] != verb:
            return await real(*arguments)
        await real(verb, *(arguments[-2:] if verb == "clone" else arguments[-1:]))
        raise DriverError("power cut")

    async with made(tmp_path, "cut") as pool:
        await pool.create_volume(C1)
        create = partial(pool.copy_volume, C1, C2) if verb == "clone" else partial(pool.create_volume, C2)
        with monkeypatch.context() as patch, pytest.raises(DriverError, match="power cut"):
            patch.setattr(datasets, "zfs", cut)
            await create()
        base_mounted._initialized_pools.clear()
        await pool.mount()
        left = run("zfs", "list", "-Hr", "-t", "all", "-o", "name", "lxdn-cut/containers")
        assert left == ["lxdn-cut/containers", "lxdn-cut/containers/c1"]
        await create()


@pytest.mark.parametrize("operation", ["delete", "restore"])
async def test_volume_that_has_filled_the_pool_can_be_deleted_or_restored(tmp_path: Path, operation: str) -> None:
    """ZFS lets writes overshoot the limit, and then refuses to promote a clone, or to move a dataset."""
    base = "lxdn-full/pool"
    async with made_in_zpool(tmp_path, "full") as pool:
        path = await pool.create_volume(C1)
        data = os.urandom(MIB)
        (path / "shared").write_bytes(data)
        for snapshot in SNAPSHOTS[:2]:
            await pool.copy_volume(C1, snapshot)
        run("zfs", "set", "refreservation=none", f"{base}/images")  # The ballast alone is larger than this pool.
        run("zfs", "set", "quota=12M", base)
        fill(path / "filler")
        assert number(base, "used") > 12 * MIB, "the pool is not over its limit"
        if operation == "delete":
            await pool.delete_volume(C1)
        else:
            await pool.restore_volume(SNAPSHOTS[0], C1)
            assert [file.read_bytes() for file in path.iterdir()] == [data]
        run("zpool", "sync")
        assert number(base, "used") < 4 * MIB
        async with pool.mounted(SNAPSHOTS[1]) as files:
            assert (files / "shared").read_bytes() == data
        await pool.delete_volumes([C1, *SNAPSHOTS])
        assert not await pool.datasets.all()


async def test_volumes_without_common_origin_survive_backup(tmp_path: Path) -> None:
    """A non-optimized import creates such volumes."""
    volumes, copies = [SNAPSHOTS[0], C1], {"s0": Volume(Kind.SNAPSHOT, "c2/s0"), "": C2}
    files = [tmp_path / f"{name}.bin" for name in copies]
    async with made(tmp_path, "line") as pool:
        for volume in volumes:
            await pool.create_volume(volume)
            async with pool.mounted(volume) as path:
                (path / volume.kind).touch()
        async with ZfsFormat(pool, tmp_path).sending(dict(zip(copies, volumes, strict=True)), bool) as streams:
            for stream, file in zip(streams, files, strict=True):
                await stream.save(file)
        await receive_backup(pool, files, copies)
        for copy in copies.values():
            async with pool.mounted(copy) as path:
                assert [file.name for file in path.iterdir()] == [copy.kind]
            await pool.delete_volume(copy)
        assert set(await pool._list_volumes()) == set(volumes)
        assert run("zfs", "list", "-H", "-r", "-t", "snapshot", "lxdn-line") == []


async def test_backup_stream_with_properties_or_foreign_parent_is_rejected(tmp_path: Path) -> None:
    async with made(tmp_path, "wary") as pool:
        await pool.create_volume(C1)
        old, new = (f"lxdn-wary/containers/c1@{name}" for name in ("old", "new"))
        run("zfs", "snapshot", old)
        run("zfs", "snapshot", new)
        for options in (["-p"], ["-i", old]):
            run("sh", "-c", 'zfs send "$@" > "$0"', tmp_path / "stream", *options, new)
            with pytest.raises(DriverError, match="stream is not a plain ZFS stream"):
                await receive_backup(pool, [tmp_path / "stream"], {"": C2})
        assert await pool._list_volumes() == [C1]
