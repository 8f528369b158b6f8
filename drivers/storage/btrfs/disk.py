"""The file systems that btrfs pools have for themselves, in a file or on a block device.

Owns how they are made, found again and wiped; refuses to touch a device on which something is."""

from pathlib import Path

import trio

from lxdnode.drivers.command import run
from lxdnode.drivers.storage import disks

KNOWN = Path("/sys/fs/btrfs")
"""What the kernel says of the file systems that are mounted."""


async def make_file(file: Path, size: int, label: str) -> None:
    """Makes a file with a file system of `size` bytes, which takes room only as it fills; nothing when it is there.
    DriverError."""
    if await trio.Path(file).exists():
        return
    unfinished = file.with_name(f".{file.name}")
    unfinished.unlink(missing_ok=True)
    try:
        disks.make_file(unfinished, size)
        await _format(unfinished, label)
        unfinished.rename(file)
    finally:
        unfinished.unlink(missing_ok=True)


async def make_on_device(device: Path, label: str) -> str:
    """Makes a file system on a block device; returns its UUID, which stays when the device gets another name.
    DriverError when anything is on the device."""
    await disks.require_blank(device)
    await _format(device, label, "--byte-count", str(disks.usable(device)))
    return await disks.probe(device, "UUID")


async def find(device: Path, label: str) -> str:
    """The UUID of the file system that a block device has, if it bears this label; "" for none."""
    if await disks.probe(device, "LABEL", ("btrfs",)) != label:
        return ""
    return await disks.probe(device, "UUID", ("btrfs",))


async def leave_end(mount_point: Path) -> None:
    """Has a file system that somebody else has made, and that is mounted, leave the end of each of its devices as well.
    DriverError, also when one has less than 256 MiB: the kernel makes none so small."""
    for device in (KNOWN / await uuid_of(mount_point) / "devinfo").iterdir():
        await run("btrfs", "filesystem", "resize", f"{device.name}:-{disks.END}", mount_point)


async def uuid_of(mount_point: Path) -> str:
    """That of the file system that is mounted there, "" for none."""
    return await disks.ask("findmnt", "--noheadings", "--output", "UUID", "--mountpoint", str(mount_point))


async def is_there(uuid: str) -> bool:
    """Whether a device has the file system."""
    return bool(await disks.ask("blkid", "--uuid", uuid))


async def wipe(uuid: str) -> None:
    """Makes a device free for others again; nothing when no device has the file system. DriverError."""
    if device := await disks.ask("blkid", "--uuid", uuid):
        await run("wipefs", "--all", device)


async def _format(place: Path, label: str, *options: str) -> None:
    await run("mkfs.btrfs", "--quiet", "--label", label, *options, place)
