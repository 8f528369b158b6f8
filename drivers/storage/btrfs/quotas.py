"""Report and limit the size of btrfs volumes with qgroups.

A volume and its nested subvolumes share a level-1 qgroup. Quotas are enabled only when the first limit is set, because
they slow down a file system with many snapshots.
"""

import errno
import fcntl
import struct
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import trio

from lxdnode.drivers.command import run
from lxdnode.drivers.storage import tree
from lxdnode.drivers.storage.btrfs import disk, nesting, subvolumes

_CREATE, _ASSIGN, _RESCAN, _WAIT = 0x4010942A, 0x40189429, 0x4040942C, 0x942E
_LEVEL = 1 << 48
_OURS = 0x4C << 40
"""Added to a volume's subvolume ID to form its qgroup ID, to avoid the administrator's own qgroups."""
_LOOKS = 20
"""Times to list a volume's nested subvolumes. A running container could hide one from a single pass by moving it."""


async def usage(path: Path) -> int | None:
    """Return the bytes that count towards a subvolume's quota, or None if quotas are disabled."""
    return await trio.to_thread.run_sync(_counted, path)


async def limit(path: Path, size: int) -> None:
    """Limit a subvolume, together with its current nested subvolumes, to `size` bytes. 0 removes the limit.

    Unlike in LXD 5, shared extents count too, or a user with two volumes could share everything between them. `btrfs
    qgroup limit` is run on the parent directory, because it writes to its argument, which may be over quota.
    """
    before = await trio.to_thread.run_sync(_figure, path, "max_referenced")
    if not size and not before:
        return
    if before is None:
        await run("btrfs", "quota", "enable", path)
    number = (await trio.to_thread.run_sync(subvolumes.identify, path)).number
    groups = [f"0/{number}"]
    if await trio.to_thread.run_sync(_gather if size else _has_group, path, number):
        groups.append(f"1/{_OURS + number}")
    for group in reversed(groups):
        await run("btrfs", "qgroup", "limit", str(size or "none"), group, path.parent)
    await tree.sync(path)


def tidy(path: Path) -> None:
    """Delete the qgroups of deleted volumes, and finish a rescan that a previous daemon left undone. Blocks."""
    folder = _figures(path)
    ids = [int(one.name.removeprefix("1_")) for one in folder.glob("1_*")]
    if ours := [id - _OURS for id in ids if _OURS <= id < _OURS + (1 << 40)]:
        with subvolumes.failing(f"Failed to clean up the btrfs quotas in {path}"), subvolumes.opened(path) as top:
            for number in ours:
                if not (folder / f"0_{number}").exists():
                    with suppress(OSError):  # The kernel has not yet freed one of its member subvolumes.
                        fcntl.ioctl(top, _CREATE, struct.pack("QQ", 0, _LEVEL + _OURS + number))
            if _read(folder / "inconsistent"):
                _count_again(top)


def count_on(path: Path) -> None:
    """Start a quota rescan, without waiting for it, if a snapshot of the volume has made one necessary.

    Call this after every snapshot. Snapshotting a volume that has a qgroup stops accounting for the entire file system,
    and no limit is enforced until the rescan.
    """
    if _read(_figures(path) / "inconsistent") and _has_group(path, subvolumes.identify(path).number):
        with (
            subvolumes.failing(f"Failed to rescan the btrfs quotas of the file system that contains {path}"),
            subvolumes.opened(path.parent) as folder,
        ):
            _begin_count(folder)


def resume(path: Path) -> None:
    """Start a quota rescan, without waiting for it, if accounting has stopped, such as after deleting a huge snapshot."""
    if _read(_figures(path) / "inconsistent"):
        with subvolumes.failing(f"Failed to rescan the btrfs quotas in {path}"), subvolumes.opened(path) as folder:
            _rescan(folder)


def _has_group(path: Path, number: int) -> bool:
    return (_figures(path) / f"1_{_OURS + number}").exists()


def _gather(path: Path, number: int) -> bool:
    """Put a volume and its nested subvolumes, if any, into one qgroup. Returns whether the volume has such a qgroup."""
    inner = {one for _look in range(_LOOKS) for one in nesting.numbers(path)}
    if not inner:
        return _has_group(path, number)
    with (
        subvolumes.failing(f"Failed to apply the quota to the subvolumes in {path}"),
        subvolumes.opened(path.parent) as folder,
    ):
        fcntl.ioctl(folder, _WAIT)
        if _assign(folder, [number, *inner], _LEVEL + _OURS + number):
            _count_again(folder)
    tidy(path.parent)
    return True


def _assign(folder: int, numbers: Sequence[int], group: int) -> bool:
    """Assign subvolumes to a qgroup, and return whether a rescan is needed, as it is if one of them shares data."""
    is_lost = False
    with suppress(FileExistsError):
        fcntl.ioctl(folder, _CREATE, struct.pack("QQ", 1, group))
    for number in numbers:
        with suppress(FileExistsError):
            is_lost |= fcntl.ioctl(folder, _ASSIGN, bytearray(struct.pack("QQQ", 1, number, group))) > 0
    return is_lost


def _count_again(folder: int) -> None:
    _begin_count(folder)
    fcntl.ioctl(folder, _WAIT)


def _begin_count(folder: int) -> None:
    """Start a new quota rescan after any running one, which may already have passed the changed data."""
    fcntl.ioctl(folder, _WAIT)
    _rescan(folder)


def _rescan(folder: int) -> None:
    try:
        fcntl.ioctl(folder, _RESCAN, bytes(64))
    except OSError as error:
        if error.errno != errno.EINPROGRESS:  # Another rescan has already started.
            raise


def _counted(path: Path) -> int | None:
    folder, number = _figures(path), subvolumes.identify(path).number
    return _read(folder / f"1_{_OURS + number}/referenced") or _read(folder / f"0_{number}/referenced")


def _figure(path: Path, name: str) -> int | None:
    return _read(_figures(path) / f"0_{subvolumes.identify(path).number}" / name)


def _figures(path: Path) -> Path:
    """Return the sysfs directory of a file system's qgroups. The `btrfs` command would read all qgroups to report one."""
    return disk.KNOWN / subvolumes.file_system(path) / "qgroups"


def _read(file: Path) -> int | None:
    try:
        return int(file.read_text())
    except FileNotFoundError:
        return None
