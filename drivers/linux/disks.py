"""Find the disks that store a path, which is what the cgroup I/O controller limits."""

import os
import subprocess
from pathlib import Path

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux import mountinfo

_SYS_BLOCK = Path("/sys/dev/block")
_SYS_BTRFS = Path("/sys/fs/btrfs")
_ZPOOL_TIMEOUT = 20.0


def disks_of(path: Path) -> set[str]:
    """Return `MAJOR:MINOR` of each whole disk that backs a path, block device or partition. Blocks.

    Raises:
        DriverError: The file system has no block device (tmpfs, overlayfs, NFS), or `zpool` failed.
    """
    number = path.stat().st_rdev if path.is_block_device() else path.stat().st_dev
    if os.major(number):
        return {_whole_disk(_sysfs_entry(number))}
    mount = mountinfo.containing(path)  # btrfs and ZFS have anonymous device numbers.
    if mount and mount.kind == "zfs":
        return {disk for vdev in _vdevs(mount.source.parts[0].partition("@")[0]) for disk in disks_of(vdev)}
    if mount and mount.source.is_block_device():
        source = _sysfs_entry(mount.source.stat().st_rdev)
        others = [entry for own in _SYS_BTRFS.glob(f"*/devices/{source.name}") for entry in own.parent.iterdir()]
        return {_whole_disk(entry.resolve()) for entry in (source, *others)}
    raise DriverError(
        f"Block device doesn't support quotas: {path} is not stored on a disk. Unset limits.read, limits.write and "
        "limits.max of the disk device"
    )


def _sysfs_entry(number: int) -> Path:
    return (_SYS_BLOCK / f"{os.major(number)}:{os.minor(number)}").resolve()


def _whole_disk(entry: Path) -> str:
    disk = entry.parent if (entry / "partition").exists() else entry
    try:
        return (disk / "dev").read_text().strip()
    except FileNotFoundError:
        raise DriverError(f"Cannot limit the I/O of block device {entry.name}: it does not exist") from None


def _vdevs(zpool: str) -> list[Path]:
    """Return the block devices and files of a zpool, except those that a degraded pool has lost."""
    argv = ("zpool", "list", "-vHP", "-o", "name", "--", zpool)
    try:
        done = subprocess.run(argv, capture_output=True, timeout=_ZPOOL_TIMEOUT, check=False)
    except (OSError, subprocess.TimeoutExpired) as error:
        raise DriverError(f"Failed to list the devices of zpool {zpool}: {error}") from None
    if done.returncode:
        raise DriverError(f"Failed to list the devices of zpool {zpool}: {os.fsdecode(done.stderr).strip()}")
    paths = (Path(line.split("\t")[1]) for line in os.fsdecode(done.stdout).splitlines() if line.startswith("\t/"))
    return [path for path in paths if path.exists()]
