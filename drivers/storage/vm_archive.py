"""Create and extract the backup tarballs of virtual machines in LXD's layout.

Each volume is a directory with the small files, and next to it the raw disk with the suffix `.img`.
"""

import os
import re
import tempfile
from collections.abc import Mapping
from contextlib import aclosing
from pathlib import Path

import trio

from lxdnode.drivers import sandbox
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.images import disks
from lxdnode.drivers.storage import archive, block_volume_files, fsutil

_VOLUME = "backup/virtual-machine"
BACKUP_YAML = f"{_VOLUME}/backup.yaml"
_RENAME_DISKS = rf"--transform=s,^({_VOLUME}(-snapshots/[^/]*)?)/root\.img$,\1.img,xS"
_MAX_LISTING = 4096


def _member(snapshot: str) -> str:
    return f"{_VOLUME}-snapshots/{snapshot}" if snapshot else _VOLUME


async def pack(
    target: archive.Target,
    volume: Path,
    snapshots: Mapping[str, Path],
    texts: Mapping[str, bytes],
    compressor: str,
    key: bytes,
) -> None:
    """Like `archive.pack`, for a virtual machine. Saved memory is left out, because no import accepts it."""
    members = {_member(name): path for name, path in {**snapshots, "": volume}.items()}
    excluded = [f"--exclude={member}/{name}" for member in members for name in ("backup.yaml", "state")]
    options = ("--format=posix", "--sort=name", "--sparse", "--numeric-owner", _RENAME_DISKS, "--anchored")
    argv = ("tar", *options, *archive.LITERAL_NAMES, "-cf", "-", "-C", "/texts", *texts, *excluded, "-C", "/", *members)
    with tempfile.TemporaryDirectory(prefix="lxd-node-") as scratch:
        archive.write_files(Path(scratch), texts)
        reads = {"/texts": Path(scratch)} | {f"/{member}": path for member, path in members.items()}
        await archive.write_tarball(target, argv, reads, compressor, key)


async def disk_size(plain: Path, snapshot: str = "") -> int:
    """Return the size in bytes of a disk in an uncompressed backup, or raise DriverError if it has no valid one."""
    out = os.memfd_create("listing")
    try:
        await _run_tar(plain, snapshot, "-tvf", out, _MAX_LISTING)
        listed = re.match(rb"-\S+ +\d+/\d+ +(\d+) ", os.pread(out, _MAX_LISTING, 0))
    finally:
        os.close(out)
    if listed is None:
        raise DriverError(f"Invalid backup: {_member(snapshot)}.img is not a regular file")
    return disks.check_size(int(listed[1]))


async def unpack(plain: Path, snapshot: str, volume: Path) -> None:
    """Extract a snapshot, or the instance if `snapshot` is "", from an uncompressed backup into an empty volume."""
    size = await disk_size(plain, snapshot)
    await archive.unpack(plain, _member(snapshot), volume)
    await fsutil.remove(volume / block_volume_files.FILE)
    if size > (await trio.Path(plain).stat()).st_size:  # The tarball records the holes, so tar skips them.
        await block_volume_files.create(volume)
        with archive.open_private(volume / block_volume_files.FILE) as file:
            await _run_tar(plain, snapshot, "-xOf", file, size)
        await block_volume_files.grow(volume, size)
        return
    async with aclosing(archive.stream_member(plain, f"{_member(snapshot)}.img")) as chunks:
        await block_volume_files.write(volume, chunks, max_size=size)


async def _run_tar(plain: Path, snapshot: str, mode: str, stdout: int, max_size: int) -> None:
    options = ("--numeric-owner", "--occurrence=1", "--no-recursion", *archive.LITERAL_NAMES)
    argv = ("prlimit", f"--fsize={max_size}", "tar", *options, mode, "/archive", f"{_member(snapshot)}.img")
    await sandbox.run(*argv, reads={"/archive": plain}, stdout=stdout, memory=sandbox.TAR_MEMORY)
