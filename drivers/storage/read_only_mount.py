"""Mount the file system of a block device without writing to the device.

Even a read-only mount replays the journal, so the device is covered by a device-mapper snapshot that keeps all writes
in memory. Rejected: the mount option `norecovery`. It hides whatever is only in the journal, which after a power cut,
or in a snapshot of a mounted volume, can be all files. Failures raise `DriverError`.
"""

import os
import uuid
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import trio

from lxdnode.drivers.command import run, run_uninterruptible
from lxdnode.drivers.storage import filesystems

_PREFIX = ".lxd-node-read-only-"
"""Prefix of the mount points. The device-mapper device of each has the same name, without the dot."""
_SECTOR = 512
_CHUNK_SECTORS = 8


@asynccontextmanager
async def mounted(device: Path, parent: Path) -> AsyncIterator[Path]:
    """Mount a device on a new directory in `parent` during the `async with` block, and yield that directory."""
    path = parent / f"{_PREFIX}{uuid.uuid4().hex}"
    path.mkdir(mode=0o700)
    try:
        await _cover(device, _overlay_of(path).name)
        await filesystems.mount(_overlay_of(path), path, "ro,nosuid,nodev,noexec")
        yield path
    finally:
        with trio.CancelScope(shield=True):
            await _remove(path)


async def remove_leftovers(parent: Path) -> None:
    """Remove the mounts that a previous daemon process has left in a directory."""
    for path in list(await trio.Path(parent).glob(f"{_PREFIX}*")):
        await _remove(Path(path))


def _overlay_of(path: Path) -> Path:
    return Path("/dev/mapper", path.name.removeprefix("."))


async def _cover(device: Path, name: str) -> None:
    """Create the device-mapper device `name`, which reads from `device` and writes to memory."""
    size = int(await run("blockdev", "--getsize64", device))
    with os.fdopen(os.memfd_create(name), "rb") as memory, trio.CancelScope(shield=True):
        os.ftruncate(memory.fileno(), size)
        loop = os.fsdecode(await run("losetup", "--find", "--show", f"/proc/{os.getpid()}/fd/{memory.fileno()}"))
        try:
            table = f"0 {size // _SECTOR} snapshot {device} {loop.strip()} N {_CHUNK_SECTORS}"
            await run_uninterruptible("dmsetup", "create", name, "--table", table)
        finally:
            await run("losetup", "--detach", loop.strip())  # The kernel defers this until the device is unused.


async def _remove(path: Path) -> None:
    if await trio.Path(path).is_mount():
        await run("umount", path)
    if await trio.Path(_overlay_of(path)).exists():
        await run_uninterruptible("dmsetup", "remove", "--retry", _overlay_of(path).name)
    await trio.Path(path).rmdir()
