"""What a btrfs subvolume occupies, and how much that may be.

Owns the words of the tool, and the qgroup of level 1 in which a volume is counted with the subvolumes in it; refuses to
switch the counting on before somebody wants a limit: it makes a file system with many snapshots slow."""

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
"""The id of a group is this and the number of its volume. The file system may have groups of its administrator."""
_LOOKS = 20
"""How often the subvolumes in a volume are listed: a container that runs can move one past a single look."""


async def usage(path: Path) -> int | None:
    """Bytes that count towards the limit of a subvolume; None where nobody counts. DriverError."""
    return await trio.to_thread.run_sync(_counted, path)


async def limit(path: Path, size: int) -> None:
    """Limits all bytes of a subvolume, with those that lie in it now; 0 lifts the limit. DriverError.

    Those that it shares count too, unlike with LXD 5: whoever can write into two would let them share all. The tool is
    given the folder that holds the subvolume: it writes into what it is given, which may have no room by this limit."""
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
    """Removes the groups of a file system whose volumes have gone, and ends a count that a daemon which died has left
    undone. DriverError. Waits for the disk."""
    folder = _figures(path)
    ids = [int(one.name.removeprefix("1_")) for one in folder.glob("1_*")]
    if ours := [id - _OURS for id in ids if _OURS <= id < _OURS + (1 << 40)]:
        with subvolumes.failing(f"The limits in {path} cannot be read"), subvolumes.opened(path) as top:
            for number in ours:
                if not (folder / f"0_{number}").exists():
                    with suppress(OSError):  # The kernel has yet to free a subvolume that lay in it.
                        fcntl.ioctl(top, _CREATE, struct.pack("QQ", 0, _LEVEL + _OURS + number))
            if _read(folder / "inconsistent"):
                _count_again(top)


def count_on(path: Path) -> None:
    """Follows each snapshot of a volume. At that of one which has a group, the kernel stops counting the whole file
    system, and no limit in it holds until it has counted again. That is begun here, and not waited for. DriverError."""
    if _read(_figures(path) / "inconsistent") and _has_group(path, subvolumes.identify(path).number):
        with subvolumes.failing(f"The limits beside {path} do not hold"), subvolumes.opened(path.parent) as folder:
            _begin_count(folder)


def resume(path: Path) -> None:
    """Has the kernel count a file system again if it has stopped for another reason, such as the removal of a very
    large snapshot. Does not wait for a count. DriverError."""
    if _read(_figures(path) / "inconsistent"):
        with subvolumes.failing(f"The limits in {path} do not hold"), subvolumes.opened(path) as folder:
            _rescan(folder)


def _has_group(path: Path, number: int) -> bool:
    return (_figures(path) / f"1_{_OURS + number}").exists()


def _gather(path: Path, number: int) -> bool:
    """Has a volume and the subvolumes in it in one group, if there are any; whether it has a group."""
    inner = {one for _look in range(_LOOKS) for one in nesting.numbers(path)}
    if not inner:
        return _has_group(path, number)
    with subvolumes.failing(f"The subvolumes in {path} cannot be limited"), subvolumes.opened(path.parent) as folder:
        fcntl.ioctl(folder, _WAIT)
        if _assign(folder, [number, *inner], _LEVEL + _OURS + number):
            _count_again(folder)
    tidy(path.parent)
    return True


def _assign(folder: int, numbers: Sequence[int], group: int) -> bool:
    """Whether the kernel has lost count by it, as it does when one of them shares data."""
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
    """A count that is under way may have passed what has changed."""
    fcntl.ioctl(folder, _WAIT)
    _rescan(folder)


def _rescan(folder: int) -> None:
    try:
        fcntl.ioctl(folder, _RESCAN, bytes(64))
    except OSError as error:
        if error.errno != errno.EINPROGRESS:  # Somebody else has begun it.
            raise


def _counted(path: Path) -> int | None:
    folder, number = _figures(path), subvolumes.identify(path).number
    return _read(folder / f"1_{_OURS + number}/referenced") or _read(folder / f"0_{number}/referenced")


def _figure(path: Path, name: str) -> int | None:
    return _read(_figures(path) / f"0_{subvolumes.identify(path).number}" / name)


def _figures(path: Path) -> Path:
    """Where the kernel has them. The tool would read those of all subvolumes for one."""
    return disk.KNOWN / subvolumes.file_system(path) / "qgroups"


def _read(file: Path) -> int | None:
    try:
        return int(file.read_text())
    except FileNotFoundError:
        return None
