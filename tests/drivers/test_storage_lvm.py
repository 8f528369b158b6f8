"""Behaviour specific to LVM pools: shared volume groups, interrupted clones and oversized volumes.

LVM's tools can edit a group's metadata without device mapper. The conformance suite covers volumes.
"""

import os
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import pytest

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage import filesystems, fsutil
from lxdnode.drivers.storage.base import Kind, Volume
from lxdnode.drivers.storage.dir.driver import Dir
from lxdnode.drivers.storage.lvm.backing import LvmBacking
from lxdnode.drivers.storage.lvm.driver import Lvm
from lxdnode.node.storage import transfer
from tests.harness import driver_pools
from tests.harness.block import loop_device
from tests.harness.fs_compare import sample_acl
from tests.harness.lvm import lvm_pool
from tests.harness.namespaces import run
from tests.harness.pool_pairs import assert_same_files, create_history
from tests.harness.random_files import contents
from tests.harness.requirements import require_thin_pools
from tests.harness.sample_volumes import C1, C2, SNAPSHOT

GROUP = "lxdn-shared"


@pytest.fixture
def group(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    (tmp_path / "lvm.conf").write_text("global { activation = 0 }\n")
    monkeypatch.setenv("LVM_SYSTEM_DIR", str(tmp_path))
    with loop_device(tmp_path) as device:
        subprocess.run(["vgcreate", GROUP, device], check=True)
        yield GROUP
        subprocess.run(["vgremove", "--force", "--yes", GROUP], check=True)


def make(*names: str) -> None:
    for name in names:
        arguments = ("--activate", "n", "--zero", "n", "--wipesignatures", "n", "--size", "8M", "--name", name)
        subprocess.run(["lvcreate", *arguments, GROUP], check=True)


def volumes() -> list[str]:
    return subprocess.check_output(["lvs", "--noheadings", "-o", "lv_name", GROUP], text=True).split()


@pytest.mark.parametrize("tag", ["adopted", "lxd-node:made"])
async def test_pool_deletion_keeps_foreign_logical_volumes(group: str, tmp_path: Path, tag: str) -> None:
    run("vgchange", "--addtag", tag, group)
    place = LvmBacking(tmp_path, "p1", {"source": group, "lvm.use_thinpool": "false"})
    await place.claim("")
    make("containers_c1", "containers_c1-s1", "database", "images_archive")
    for entry in await place.group.details():
        if entry.name.startswith("containers_"):
            await place.group.adopt(entry)
    await place.release()
    assert volumes() == ["database", "images_archive"]
    assert not await place.is_claimed()


def clone_until(message: int, trace: Path) -> None:
    """Clone c1 and kill lvcreate before the given message to the thin pool. Trial runs locate that ioctl."""
    strace = ("strace", "-o", str(trace), "-e", "trace=ioctl", "-P", "/dev/mapper/control")
    disk = run("vgs", "--noheadings", "--options", "pv_name", "cut").strip()
    alone = ("--devices", disk, "--config", "activation{monitoring=0}")  # Other devices would add calls.
    target = ("--name", "containers_c2", "--addtag", "lxd-node:volume=containers_c2")
    clone = ("lvcreate", *alone, "-kn", "--snapshot", *target, "cut/containers_c1")
    for _ in range(2):
        run(*strace, *clone)
        run("lvremove", *alone, "--force", "cut/containers_c2")
    numbers = [number for number, call in enumerate(calls(trace), 1) if call == "DM_TARGET_MSG"]
    run(*strace, "-e", f"inject=ioctl:signal=KILL:when={numbers[message]}", *clone, check=False)
    run("dmsetup", "resume", "cut-LXDThinPool-tpool", "cut-containers_c1")  # No device is suspended after a reboot.
    assert calls(trace)[-1] == "DM_TARGET_MSG" and calls(trace).count("DM_TARGET_MSG") == message + 1


def calls(trace: Path) -> list[str]:
    return [line.split(", ")[1] for line in trace.read_text().splitlines() if line.startswith("ioctl")]


@pytest.mark.lab
@pytest.mark.parametrize("message", [0, 1], ids=["noted", "made but not counted"])
async def test_thin_pool_is_usable_after_power_loss_during_clone(message: int, tmp_path: Path) -> None:
    require_thin_pools()
    pool = Lvm(tmp_path, "cut", await Lvm(tmp_path, "cut", {"size": "256MiB", "volume.size": "32MiB"}).create())
    try:
        (await pool.create_volume(C1) / "note").write_text("kept")
        clone_until(message, tmp_path / "trace")
        await pool.unmount()
        await pool.mount()
        await pool.delete_volume(C2)
        assert (await pool.copy_volume(C1, C2) / "note").read_text() == "kept"
    finally:
        await pool.delete()


@pytest.mark.lab
@pytest.mark.parametrize("limit", ["0", "1GiB"], ids=["cp", "rsync"])
async def test_copy_from_xfs_has_acls_but_not_their_aliases(limit: str, tmp_path: Path) -> None:
    async with lvm_pool(tmp_path, {"size": "1GiB", "volume.size": "320MiB"}) as pool:
        source = await pool.create_volume(replace(C1, config={"block.filesystem": "xfs"}))
        (source / "directory").mkdir()
        for name in ("system.posix_acl_access", "system.posix_acl_default"):
            os.setxattr(source / "directory", name, sample_acl())
        os.utime(source / "directory", (1, 1))
        target = await pool.create_volume(C2)
        await fsutil.copy_into_empty(source, target, limit=limit)
        assert contents(target) == contents(source)


@pytest.mark.lab
async def test_copy_of_blocks_fails_if_some_cannot_be_read(tmp_path: Path) -> None:
    require_thin_pools()
    files = tmp_path / "files"
    files.mkdir()
    (files / "data").write_bytes(os.urandom(48 << 20))
    target = tmp_path / "target"
    target.touch()
    with loop_device(tmp_path, 64 << 20) as device:
        run("mkfs.ext4", "-q", "-b", "4096", "-d", str(files), device)
        table = f"0 65536 linear {device} 0\n65536 8 error\n65544 65528 linear {device} 65544\n"
        driver_pools.run("dmsetup", "create", "--noudevsync", "lxdn-damaged", stdin=table.encode())
        try:
            run("dmsetup", "mknodes", "lxdn-damaged")
            with pytest.raises(DriverError, match="error reading block"):
                await filesystems.copy_blocks(Path("/dev/mapper/lxdn-damaged"), target)
        finally:
            run("dmsetup", "remove", "--noudevsync", "--retry", "lxdn-damaged")


@pytest.mark.lab
async def test_volume_far_larger_than_pool_is_rejected(tmp_path: Path) -> None:
    require_thin_pools()
    pool = Lvm(tmp_path, "small", await Lvm(tmp_path, "small", {"size": "256MiB", "volume.size": "32MiB"}).create())
    try:
        with pytest.raises(DriverError, match="far larger than storage pool"):
            await pool.create_volume(Volume(Kind.CONTAINER, "c1", {"size": "2TB"}))
        await pool.create_volume(C1)
        with pytest.raises(DriverError, match="far larger than storage pool"):
            await pool.set_quota(C1, 2 * 2**40)
    finally:
        await pool.delete()


@pytest.mark.lab
@pytest.mark.parametrize(
    "options",
    [
        {"lvm.use_thinpool": "false", "volume.block.filesystem": "xfs"},
        {"lvm.thinpool_metadata_size": "8MiB", "volume.block.filesystem": "btrfs"},
    ],
    ids=["plain", "thin"],
)
async def test_options_apply_to_copies_from_other_drivers(options: dict[str, str], tmp_path: Path) -> None:
    """The size is an odd number of extents, which LVM rounds up for two stripes."""
    require_thin_pools()
    config = {"source": GROUP, "volume.block.mount_options": "noatime", "volume.lvm.stripes.size": "128KiB", **options}
    sources = [SNAPSHOT, C1]
    copies = [replace(volume, config={"size": "308MiB"}) for volume in sources]
    origin = Dir(tmp_path, "origin", {})
    await origin.create()
    await create_history(origin, sources, 1 << 20)
    (tmp_path / "other").mkdir()
    with loop_device(tmp_path) as first, loop_device(tmp_path / "other") as second, ExitStack() as cleanup:
        run("vgcreate", GROUP, first, second)
        cleanup.callback(run, "vgremove", "--force", "--yes", GROUP)
        with pytest.raises(DriverError, match="stripes"):
            await Lvm(tmp_path, "wide", config | {"volume.lvm.stripes": "3"}).create()
        async with lvm_pool(tmp_path, config | {"volume.lvm.stripes": "2"}) as pool:
            await transfer.copy(pool, origin, sources, copies)
            await pool.set_quota(C1, 308 << 20)
            assert not await pool.exceeds(C1, 308 << 20)
            await assert_same_files(origin, sources, pool, copies)
            kind, mount_options = run("findmnt", "-n", "-o", "FSTYPE,OPTIONS", str(pool.path(C1))).split()
            assert kind == options["volume.block.filesystem"] and "noatime" in mount_options
            assert "2" in run("lvs", "--all", "--noheadings", "--options", "stripes", GROUP).split()
