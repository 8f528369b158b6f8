"""Container root writes forged RAID superblocks into its files, and thereby onto the host's disk."""

import os
import struct
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from lxdnode.drivers.command import run
from lxdnode.drivers.storage import backing_device, filesystems
from lxdnode.drivers.storage.base import Kind, Volume
from lxdnode.drivers.storage.lvm.volume_group import VolumeGroup
from lxdnode.drivers.storage.registry import find

pytestmark = pytest.mark.slow

_EXTENT = 4 << 20
"""Size of an LVM extent in bytes."""
_SIZE = 75 * _EXTENT + (1 << 20)
"""Disk size in bytes: 1 MiB of LVM metadata, with the rest divided exactly into extents."""
_MAGIC = 0xA92B4EFC


@contextmanager
def blank(file: Path) -> Iterator[Path]:
    """Yield an empty loop device."""
    file.touch()
    os.truncate(file, _SIZE)
    result = subprocess.check_output(["losetup", "--find", "--show", file], text=True).strip()
    try:
        yield Path(result)
    finally:
        subprocess.run(["losetup", "--detach", result], check=True)


@pytest.fixture
def device(tmp_path: Path) -> Iterator[Path]:
    with blank(tmp_path / "disk") as result:
        yield result


def raid_superblock() -> bytes:
    """Return an md superblock that marks a disk as a RAID member if it is at the end of the disk."""
    place = (_SIZE // 512 - 16) & ~7
    head = struct.pack("<IIII16s32sQIIQII", _MAGIC, 1, 0, 0, b"A" * 16, b"evil", 0, 1, 0, place, 0, 2)
    return (head.ljust(128, b"\0") + struct.pack("<QQQ", 0, place, place)).ljust(1024, b"\0")


def fill(folder: Path) -> None:
    """Write RAID superblocks to a file until the disk is full."""
    with pytest.raises(OSError, match="No space left"), (folder / "file").open("wb", buffering=0) as file:
        while True:
            file.write(raid_superblock() * 1024)
    subprocess.run(["sync", "--file-system", folder], check=True)


@pytest.mark.parametrize("is_given", [False, True])
async def test_btrfs_pool_mounts_despite_forged_raid_superblock(
    device: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_given: bool
) -> None:
    """Otherwise the pool would be missing after a reboot. `is_given` means a pre-existing file system."""
    (tmp_path / "state").mkdir()
    if is_given:
        await run("mkfs.btrfs", "--quiet", device)
    source = await backing_device.probe(device, "UUID") if is_given else str(device)
    pool = find("btrfs")(tmp_path / "state", "p1", {"source": source})
    pool = find("btrfs")(tmp_path / "state", "p1", await pool.create())
    volume = Volume(Kind.CONTAINER, "evil")
    try:
        fill(await pool.create_volume(volume))
        await pool.unmount()
        monkeypatch.setenv("BLKID_FILE", str(tmp_path / "fresh"))  # A reboot clears the blkid cache.
        await pool.mount()
        assert (pool.path(volume) / "file").exists()
    finally:
        await pool.delete()


@pytest.mark.release
async def test_multi_device_btrfs_is_detected_despite_forged_superblock(device: Path, tmp_path: Path) -> None:
    """The pool uses a pre-existing file system on two devices."""
    (tmp_path / "state").mkdir()
    with blank(tmp_path / "second") as second:
        await run("mkfs.btrfs", "--quiet", "--data", "single", device, second)
        pool = find("btrfs")(tmp_path / "state", "p1", {"source": await backing_device.probe(device, "UUID")})
        await pool.create()
        try:
            fill(await pool.create_volume(Volume(Kind.CONTAINER, "evil")))
            assert [await backing_device.probe(one, "TYPE") for one in (device, second)] == ["btrfs", "btrfs"]
        finally:
            await pool.delete()


@pytest.mark.release
async def test_volume_group_is_detected_despite_forged_raid_superblock(
    device: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """LVM ignores devices that look like RAID members."""
    (tmp_path / "lvm.conf").write_text("global { activation = 0 }\n")  # This kernel may lack device mapper.
    monkeypatch.setenv("LVM_SYSTEM_DIR", str(tmp_path))
    group = VolumeGroup("lxdn-evil")
    await group.create(device, ())
    shape = ("--noheadings", "--nosuffix", "--units", "b", "--options", "pe_start,pv_size")
    first, size = map(int, (await run("pvs", *shape, device)).split())
    with device.open("r+b") as disk:  # Write as the volume that owns the last extent would.
        disk.seek(first + size - _EXTENT)
        disk.write(raid_superblock() * (_EXTENT // 1024))
    assert await backing_device.probe(device, "TYPE") == "LVM2_member"
    await group.remove()


@pytest.mark.release
@pytest.mark.parametrize("kind", ["ext4", "xfs"])
async def test_block_volume_mounts_despite_forged_raid_superblock(device: Path, tmp_path: Path, kind: str) -> None:
    """A failure would also affect the volume's snapshots and other containers that use it."""
    place = tmp_path / "volume"
    place.mkdir()
    await filesystems.make(device, kind, is_zeroed=True)
    await filesystems.mount(device, place, "")
    fill(place)
    await run("umount", place)
    await filesystems.mount(device, place, "")
    await run("umount", place)
