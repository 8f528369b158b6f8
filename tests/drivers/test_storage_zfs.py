"""What a pool on ZFS does to what others have beside it, and what it does when something is broken. What it has in
common with other drivers is in test_storage_conformance.py."""

import os
import subprocess
import sys
import tarfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path

import pytest

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage import mounting
from lxdnode.drivers.storage.base import Kind, Volume
from lxdnode.drivers.storage.zfs import datasets
from lxdnode.drivers.storage.zfs.driver import Zfs
from tests.harness.kernels import require_zfs
from tests.harness.versions import ROOT

pytestmark = pytest.mark.lab

C1, C2 = Volume(Kind.CONTAINER, "c1"), Volume(Kind.CONTAINER, "c2")
SNAPSHOTS = [Volume(Kind.SNAPSHOT, f"c1/s{number}") for number in range(3)]


@pytest.fixture(autouse=True)
def zfs() -> None:
    require_zfs()


@asynccontextmanager
async def made(directory: Path, name: str) -> AsyncIterator[Zfs]:
    """A pool in a file, whose zpool has a name that nobody else uses."""
    made = Zfs(directory, name, {"size": "256MiB", "zfs.pool_name": f"lxdn-{name}"})
    made = Zfs(directory, name, await made.create())
    try:
        yield made
    finally:
        await made.delete()


def run(*words: str | Path) -> list[str]:
    """The lines that a tool prints."""
    return subprocess.run(words, check=True, capture_output=True, text=True).stdout.splitlines()


async def test_a_damaged_zpool_does_not_keep_its_pool(tmp_path: Path) -> None:
    async with made(tmp_path, "broken") as pool:
        await pool.create_volume(C1)
        await pool.unmount()
        run("zpool", "export", "lxdn-broken")
        file = tmp_path / "disks/broken.img"
        with file.open("r+b") as disk:  # The labels at both ends stay.
            disk.seek(1 << 20)
            disk.write(os.urandom(240 << 20))
        with pytest.raises(DriverError, match="cannot import"):
            await pool.mount()
        await pool.delete()
        assert not file.exists()


async def test_what_somebody_has_cloned_stays_with_what_it_needs(tmp_path: Path) -> None:
    async with made(tmp_path, "shared") as pool:
        (await pool.create_volume(C1) / "note").write_text("kept")
        run("zfs", "snapshot", "lxdn-shared/containers/c1@mine")
        run("zfs", "clone", "lxdn-shared/containers/c1@mine", "lxdn-shared/mine")
        for remove in (partial(pool.delete_volume, C1), pool.delete):
            with pytest.raises(DriverError, match=r'cloned of it \(lxdn-shared/mine\): .* run "zfs promote" on it'):
                await remove()
            await pool.mount()
            assert (pool.path(C1) / "note").read_text() == "kept"
        run("zfs", "promote", "lxdn-shared/mine")
        await pool.delete_volume(C1)
        with pytest.raises(DriverError, match="lxdn-shared/mine would go with lxdn-shared"):
            await pool.delete()
        run("zfs", "destroy", "-r", "lxdn-shared/mine")


async def look_for_older_states(directory: str) -> None:
    """Prints what `.zfs/snapshot` shows in a volume of which something was deleted."""
    async with made(Path(directory), "old") as pool:
        path = await pool.create_volume(Volume(Kind.CUSTOM, "data"))
        (path / "secret").write_text("deleted")
        run("zfs", "snapshot", "lxdn-old/custom/data@older")
        (path / "secret").unlink()
        [older] = (path / ".zfs/snapshot").iterdir()
        print(older.name, [file.name for file in older.iterdir()])


def test_nobody_finds_older_states_in_a_volume(tmp_path: Path) -> None:
    """The kernel mounts them where the host's first process sees them, which has other mounts than the tests."""
    script = "import sys, trio; from tests.drivers import test_storage_zfs as here; "
    script += "trio.run(here.look_for_older_states, sys.argv[1])"
    paths = f"PYTHONPATH={ROOT}:{os.environ.get('PYTHONPATH', '')}"
    words = ("nsenter", "--target", "1", "--mount", "env", paths, sys.executable, "-c", script, tmp_path)
    assert run(*words) == ["older []"]


async def test_a_snapshot_of_a_daemon_that_died_goes_when_the_pool_is_mounted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """And those of others stay."""
    real = datasets.zfs

    async def killed(*words: str) -> list[list[str]]:
        if words[0] in ("clone", "destroy"):
            raise DriverError("killed")
        return await real(*words)

    async with made(tmp_path, "died") as pool:
        await pool.create_volume(C1)
        run("zfs", "snapshot", "lxdn-died/containers/c1@daily")
        with monkeypatch.context() as patch, suppress(DriverError):
            patch.setattr(datasets, "zfs", killed)
            await pool.copy_volume(C1, C2)
        list_all = ("zfs", "list", "-H", "-r", "-t", "snapshot", "-o", "name", "lxdn-died")
        assert len(run(*list_all)) == 2
        mounting._brought.clear()
        await pool.mount()
        assert run(*list_all) == ["lxdn-died/containers/c1@daily"]


async def test_what_volumes_share_goes_to_another_pool_once(tmp_path: Path) -> None:
    """Those of a copy, too, whose common origin is no volume of its own."""
    sent = 0

    async def counted(blocks: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
        nonlocal sent
        async for block in blocks:
            sent += len(block)
            yield block

    copies = [Volume(Kind.SNAPSHOT, f"c2/s{number}") for number in range(3)]
    async with made(tmp_path, "from") as pool, made(tmp_path, "to") as other:
        path = await pool.create_volume(C1)
        (path / "large").write_bytes(large := os.urandom(30 << 20))
        for number, (snapshot, copy) in enumerate(zip(SNAPSHOTS, copies, strict=True)):
            (path / "count").write_text(str(number))
            await pool.copy_volume(C1, snapshot)
            await pool.copy_volume(snapshot, copy)
        await pool.copy_volume(C1, C2)
        for volumes in ([*SNAPSHOTS, C1], [*copies, C2]):
            sent = 0
            await other.receive(volumes, counted(pool.send(volumes)))
            assert len(large) < sent < 1.2 * len(large)
            assert (other.path(volumes[-1]) / "large").read_bytes() == large
            for number, snapshot in enumerate(volumes[:-1]):
                async with other.mounted(snapshot) as files:
                    assert (files / "count").read_text() == str(number)
        assert len(await other._all()) == 8
        assert (await other.resources()).used < 2.5 * len(large)
        await other.delete_volume(C1)
        assert (other.path(C2) / "large").read_bytes() == large


def packed(*files: Path) -> Path:
    with tarfile.open(files[0].with_name("backup"), "w") as tarball:
        for file in files:
            tarball.add(file, file.name)
    return files[0].with_name("backup")


async def test_volumes_that_are_not_of_one_origin_go_through_a_backup(tmp_path: Path) -> None:
    """A plain import makes such ones."""
    volumes, copies = [SNAPSHOTS[0], C1], {"0": Volume(Kind.SNAPSHOT, "c2/s0"), "1": C2}
    files = [tmp_path / name for name in copies]
    async with made(tmp_path, "line") as pool:
        for volume in volumes:
            await pool.create_volume(volume)
            async with pool.mounted(volume) as path:
                (path / volume.kind).touch()
        async with pool.copies(volumes, None) as spare:
            await pool.save(spare, files)
        await pool.unpack(packed(*files), copies)
        for copy in copies.values():
            async with pool.mounted(copy) as path:
                assert [file.name for file in path.iterdir()] == [copy.kind]
            await pool.delete_volume(copy)
        assert set(await pool._all()) == set(volumes)
        assert run("zfs", "list", "-H", "-r", "-t", "snapshot", "lxdn-line") == []


async def test_a_backup_brings_no_properties_and_builds_on_no_other_volume(tmp_path: Path) -> None:
    async with made(tmp_path, "wary") as pool:
        await pool.create_volume(C1)
        old, new = (f"lxdn-wary/containers/c1@{name}" for name in ("old", "new"))
        run("zfs", "snapshot", old)
        run("zfs", "snapshot", new)
        for options in (["-p"], ["-i", old]):
            run("sh", "-c", 'zfs send "$@" > "$0"', tmp_path / "stream", *options, new)
            with pytest.raises(DriverError, match="stream is not a plain stream of ZFS"):
                await pool.unpack(packed(tmp_path / "stream"), {"stream": C2})
        assert await pool._all() == [C1]
