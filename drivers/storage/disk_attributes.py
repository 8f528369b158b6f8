"""The attributes that make a file suit the small random writes of a disk. They are fixed once the file has data.

On btrfs, the file is written in place (`chattr +C`), since each write would otherwise split an extent. On ZFS, it has
small records, since each write rewrites and replicates a whole one. Clones keep both, and so do the streams of ZFS.
"""

import errno
import os
from pathlib import Path

import trio

from lxdnode.drivers.linux import inode_flags, mountinfo
from lxdnode.drivers.storage.zfs.cli import zfs

RECORD_SIZE = 16 << 10
"""Bytes, as for a zvol since OpenZFS 2.2. Smaller records hardly compress, and waste space on RAID-Z."""


async def apply(empty: Path, *, in_place: bool) -> None:
    """Give an empty file the attributes of a disk. Raises OSError or DriverError.

    Args:
        in_place: On btrfs, overwrite its data, which then has no checksums. As in LXD, compression takes precedence.
    """
    volume = Path(await trio.Path(empty.parent).resolve())
    mount = await trio.to_thread.run_sync(mountinfo.containing, volume)
    if mount and mount.kind == "zfs" and mount.point == volume:  # The dataset below a `dir` pool is not ours.
        await limit_record_size(str(mount.source), empty, RECORD_SIZE)
    elif mount and mount.kind == "btrfs":
        await trio.to_thread.run_sync(set_in_place, empty, in_place and "compress" not in mount.options)


def set_in_place(path: Path, in_place: bool) -> None:
    """Set whether btrfs overwrites an empty file, or the new files of a directory. Blocks, and raises OSError."""
    try:
        inode_flags.set_no_cow(path, in_place)
    except OSError as error:
        if error.errno not in (errno.EINVAL, errno.EPERM):  # It has the property `compression`, or is on a zoned disk.
            raise


async def limit_record_size(dataset: str, path: Path, size: int) -> None:
    """Lower the record size of the ZFS dataset that contains `path` to `size` bytes, unless it has its own."""
    if (await trio.to_thread.run_sync(os.statvfs, path)).f_bsize <= size:
        return
    if await zfs("get", "-H", "-o", "source", "recordsize", dataset) != [["local"]]:
        await zfs("set", f"recordsize={size}", dataset)
