"""Report and limit the size of btrfs volumes with qgroups.

A volume and its nested subvolumes share a level-1 qgroup. Quotas are enabled only when the first limit is set, because
they slow down a file system with many snapshots.

A subvolume that is created after `size` was set counts from the next restore or resize. Limits are inexact while the
kernel rescans, as after each restore. Kernels such as 6.1 keep the qgroups of deleted subvolumes, and ours with them.
"""

import errno
import fcntl
import struct
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import trio

from lxdnode.drivers.command import run
from lxdnode.drivers.linux.directories import open_directory
from lxdnode.drivers.storage import fsutil
from lxdnode.drivers.storage.btrfs import backing_filesystem, nesting, subvolumes

_CREATE, _ASSIGN, _RESCAN, _WAIT = 0x4010942A, 0x40189429, 0x4040942C, 0x942E
_LEVEL = 1 << 48
_QGROUP_OFFSET = 0x4C << 40
"""Added to a volume's subvolume ID to form its qgroup ID, to avoid the administrator's own qgroups."""
_LIST_PASSES = 20
"""Times to list a volume's nested subvolumes. A running container could hide one from a single pass by moving it."""


async def usage(path: Path) -> int | None:
    """Return the bytes that count towards a subvolume's quota, or None if quotas are disabled."""
    return await trio.to_thread.run_sync(_referenced_bytes, path)


async def measure(path: Path) -> int:
    """Return the bytes of a subvolume and its nested ones, once the kernel has accounted for them. Enables quotas."""
    if await usage(path) is None:
        await run("btrfs", "quota", "enable", path)
    await trio.to_thread.run_sync(_finish_accounting, path)
    return await usage(path) or 0


def _finish_accounting(path: Path) -> None:
    _group_nested(path, subvolumes.identify(path).number)
    subvolumes.sync(path.parent)
    resume(path.parent)
    with subvolumes.wrap_errors(f"Failed to measure {path}"), open_directory(path.parent) as directory:
        fcntl.ioctl(directory, _WAIT)


async def limit(path: Path, size: int) -> None:
    """Limit a subvolume, together with its current nested subvolumes, to `size` bytes. 0 removes the limit.

    Unlike in LXD 5, shared extents count too, or a user with two volumes could share everything between them. `btrfs
    qgroup limit` is run on the parent directory, because it writes to its argument, which may be over quota.
    """
    before = await trio.to_thread.run_sync(_qgroup_value, path, "max_referenced")
    if not size and not before:
        return
    if before is None:
        await run("btrfs", "quota", "enable", path)
    number = (await trio.to_thread.run_sync(subvolumes.identify, path)).number
    groups = [f"0/{number}"]
    if await trio.to_thread.run_sync(_group_nested if size else _has_group, path, number):
        groups.append(f"1/{_QGROUP_OFFSET + number}")
    for group in reversed(groups):
        await run("btrfs", "qgroup", "limit", str(size or "none"), group, path.parent)
    await fsutil.sync(path)


def delete_stale_qgroups(path: Path) -> None:
    """Delete the qgroups of deleted volumes, and finish a rescan that a previous daemon left undone. Blocks."""
    directory = _qgroups_directory(path)
    ids = [int(qgroup.name.removeprefix("1_")) for qgroup in directory.glob("1_*")]
    if ours := [id - _QGROUP_OFFSET for id in ids if _QGROUP_OFFSET <= id < _QGROUP_OFFSET + (1 << 40)]:
        with subvolumes.wrap_errors(f"Failed to clean up the btrfs quotas in {path}"), open_directory(path) as top:
            for number in ours:
                if not (directory / f"0_{number}").exists():
                    with suppress(OSError):  # The kernel has not yet freed one of its member subvolumes.
                        fcntl.ioctl(top, _CREATE, struct.pack("QQ", 0, _LEVEL + _QGROUP_OFFSET + number))
            if _read(directory / "inconsistent"):
                _rescan_and_wait(top)


def rescan_after_snapshot(path: Path) -> None:
    """Start a quota rescan, without waiting for it, if a snapshot of the volume has made one necessary.

    Call this after every snapshot. Snapshotting a volume that has a qgroup stops accounting for the entire file system,
    and no limit is enforced until the rescan.
    """
    if _read(_qgroups_directory(path) / "inconsistent") and _has_group(path, subvolumes.identify(path).number):
        with (
            subvolumes.wrap_errors(f"Failed to rescan the btrfs quotas of the file system that contains {path}"),
            open_directory(path.parent) as directory,
        ):
            _start_fresh_rescan(directory)


def resume(path: Path) -> None:
    """Start a btrfs quota rescan in the background if the kernel has stopped quota accounting.

    That happens, for example, after a huge snapshot is deleted.
    """
    if _read(_qgroups_directory(path) / "inconsistent"):
        with (
            subvolumes.wrap_errors(f"Failed to rescan the btrfs quotas in {path}"),
            open_directory(path) as directory,
        ):
            _rescan(directory)


def _has_group(path: Path, number: int) -> bool:
    return (_qgroups_directory(path) / f"1_{_QGROUP_OFFSET + number}").exists()


def _group_nested(path: Path, number: int) -> bool:
    """Put a volume and its nested subvolumes, if any, into one qgroup. Returns whether the volume has such a qgroup."""
    inner = {subvolume_id for _look in range(_LIST_PASSES) for subvolume_id in nesting.subvolume_ids(path)}
    if not inner:
        return _has_group(path, number)
    with (
        subvolumes.wrap_errors(f"Failed to apply the quota to the subvolumes in {path}"),
        open_directory(path.parent) as directory,
    ):
        fcntl.ioctl(directory, _WAIT)
        if _assign(directory, [number, *inner], _LEVEL + _QGROUP_OFFSET + number):
            _rescan_and_wait(directory)
    delete_stale_qgroups(path.parent)
    return True


def _assign(directory: int, numbers: Sequence[int], group: int) -> bool:
    """Assign subvolumes to a qgroup, and return whether a rescan is needed, as it is if one of them shares data."""
    is_lost = False
    with suppress(FileExistsError):
        fcntl.ioctl(directory, _CREATE, struct.pack("QQ", 1, group))
    for number in numbers:
        with suppress(FileExistsError):
            is_lost |= fcntl.ioctl(directory, _ASSIGN, bytearray(struct.pack("QQQ", 1, number, group))) > 0
    return is_lost


def _rescan_and_wait(directory: int) -> None:
    _start_fresh_rescan(directory)
    fcntl.ioctl(directory, _WAIT)


def _start_fresh_rescan(directory: int) -> None:
    """Start a new quota rescan after any running one, which may already have passed the changed data."""
    fcntl.ioctl(directory, _WAIT)
    _rescan(directory)


def _rescan(directory: int) -> None:
    try:
        fcntl.ioctl(directory, _RESCAN, bytes(64))
    except OSError as error:
        if error.errno != errno.EINPROGRESS:  # Another rescan has already started.
            raise


def _referenced_bytes(path: Path) -> int | None:
    directory, number = _qgroups_directory(path), subvolumes.identify(path).number
    return _read(directory / f"1_{_QGROUP_OFFSET + number}/referenced") or _read(directory / f"0_{number}/referenced")


def _qgroup_value(path: Path, name: str) -> int | None:
    return _read(_qgroups_directory(path) / f"0_{subvolumes.identify(path).number}" / name)


def _qgroups_directory(path: Path) -> Path:
    """Return the sysfs directory of a file system's qgroups.

    The `btrfs` command would read all qgroups to report one.
    """
    return backing_filesystem.SYSFS / subvolumes.file_system(path) / "qgroups"


def _read(file: Path) -> int | None:
    try:
        return int(file.read_text())
    except FileNotFoundError:
        return None
