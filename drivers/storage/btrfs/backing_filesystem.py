"""Create, find and wipe the dedicated file system of a btrfs pool, in a loop file or on a block device."""

from pathlib import Path

import trio

from lxdnode.drivers.command import run
from lxdnode.drivers.storage import backing_device

SYSFS = Path("/sys/fs/btrfs")
"""sysfs directory that lists the mounted btrfs file systems."""


async def create_in_file(file: Path, size: int, label: str, *, preallocate: bool) -> None:
    """Create a file of `size` bytes with a btrfs file system, unless the file exists."""
    if await trio.Path(file).exists():
        return
    unfinished = file.with_name(f".{file.name}")
    unfinished.unlink(missing_ok=True)
    try:
        backing_device.create_sparse_file(unfinished, size)
        await _format(unfinished, label)
        if preallocate:  # Afterwards, because formatting discards the file's blocks.
            await backing_device.allocate(unfinished, size)
        unfinished.rename(file)
    finally:
        unfinished.unlink(missing_ok=True)


async def create_on_device(device: Path, label: str) -> str:
    """Format a block device as btrfs and return the UUID, which survives device renames.

    Raises:
        DriverError: The device is not blank.
    """
    await backing_device.require_blank(device)
    await _format(device, label, "--byte-count", str(backing_device.usable_size(device)))
    return await backing_device.probe(device, "UUID")


async def find(device: Path, label: str) -> str:
    """Return the UUID of a device's btrfs file system if it has the given label, or else ""."""
    if await backing_device.probe(device, "LABEL", ("btrfs",)) != label:
        return ""
    return await backing_device.probe(device, "UUID", ("btrfs",))


async def reserve_device_end(mount_point: Path) -> None:
    """Shrink an existing, mounted btrfs file system so that the last MiB of each device is unused.

    Pools that this daemon formats leave the same space free, so that a container cannot forge a RAID superblock there.

    Raises:
        DriverError: Resizing failed, for example below the kernel's minimum of 256 MiB.
    """
    for device in (SYSFS / await uuid_of(mount_point) / "devinfo").iterdir():
        await run("btrfs", "filesystem", "resize", f"{device.name}:-{backing_device.RESERVED_END}", mount_point)


async def uuid_of(mount_point: Path) -> str:
    """Return the UUID of the file system mounted at a path, or "" if there is none."""
    return await backing_device.query("findmnt", "--noheadings", "--output", "UUID", "--mountpoint", str(mount_point))


async def exists(uuid: str) -> bool:
    """Return whether any block device has a file system with the given UUID."""
    return bool(await backing_device.query("blkid", "--uuid", uuid))


async def wipe(uuid: str) -> None:
    """Erase the signatures of the device that has the given file system UUID, if there is one."""
    if device := await backing_device.query("blkid", "--uuid", uuid):
        await run("wipefs", "--all", device)


async def _format(target: Path, label: str, *options: str) -> None:
    await run("mkfs.btrfs", "--quiet", "--label", label, *options, target)
