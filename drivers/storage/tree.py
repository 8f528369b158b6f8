"""Trees of files, as every driver without snapshots of its own copies and removes them (spec/storage.md 8).

Owns the options of cp, rsync and find; refuses to know pools. A tree may be that of a container that runs, and that
changes it meanwhile: the tools work in a jail."""

import os
import subprocess
import time
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from pathlib import Path

import trio

from lxdnode.drivers import jail
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.host import inode_flags, mountinfo, syncing
from lxdnode.drivers.storage.base import Still, is_directory
from lxdnode.drivers.storage.btrfs import subvolumes
from lxdnode.drivers.storage.rsync import VANISHED

_OPTIONS = ("-a", "-HAX", "--sparse", "--devices", "--delete", "--checksum", "--numeric-ids", "--stderr=all")
"""Without the last, the process that writes hands its complaint to another one, which may be ended before it tells."""
_LIST_FIRST = "--no-inc-recursive"
"""No file is copied again that is there under another of its names."""
_FILL = ("-dR", "--preserve=mode,ownership,timestamps,links,xattr", "--reflink=auto")
_SLEEP = ("clock_nanosleep",)
"""When its work is done, rsync sleeps twice for 20 ms before it looks whether its other processes have ended. Where it
cannot sleep it looks at once. `--bwlimit` waits by another call."""
_LONG = "?" * 3000 + "*"
"""Matches the paths that come near the 4096 bytes which rsync can handle. A container can make longer ones."""
_BRIEF, _DEEPEST = 0.1, 16
"""Seconds and levels of directories, within which a tree is removed without a tool."""
_PAUSE = 0.2
"""Seconds for which a container stands still at first, in the hope that this is all."""


async def fill(source: Path, target: Path, *, limit: str = "", still: Still | None = None) -> None:
    """As `copy`, for a `target` that is empty: cp is faster than rsync. What cp cannot do (a file
    vanished, an attribute that the target does not take), rsync finishes, or says why not.

    `still`: the source is a container that runs, and the copy is of one moment. A small one stands still for it; a
    large one goes on while most is copied, and stands still for the rest. Its root can hold the tool up meanwhile: a
    file that becomes a pipe is opened, and nobody writes to it. When the container ends, the rest is copied anew."""
    if still is None:
        await _fill(source, target, limit)
    elif not await _fill_at_once(source, target, limit, still):
        await prepare_refill(target)
        async with still():
            await copy(source, target, limit=limit)


async def _fill_at_once(source: Path, target: Path, limit: str, still: Still) -> bool:
    """Whether all was copied before the source went on. Otherwise most of it is there, and `copy` does the rest."""
    ended, is_copied = trio.Event(), False

    async def work() -> None:
        nonlocal is_copied
        with suppress(DriverError):  # The second time will do, or say why not.
            await _fill(source, target, limit)
            is_copied = True
        ended.set()

    async def cancel_after(event: Callable[[], Awaitable[None]]) -> None:
        await event()
        nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        async with still():
            nursery.start_soon(work)  # Not before: a container can take seconds to freeze, and change files meanwhile.
            with trio.move_on_after(_PAUSE):
                await ended.wait()
            in_time = is_copied
        nursery.start_soon(cancel_after, ended.wait)
        nursery.start_soon(cancel_after, still.ended)
    return in_time


async def _fill(source: Path, target: Path, limit: str) -> None:
    if limit not in ("", "0"):
        await copy(source, target, limit=limit)
        return
    reads, writes = {"/source": source}, {"/target": target}
    try:
        await jail.run("cp", *_FILL, "/source/.", "/target/", reads=reads, writes=writes, has_proc=False)
    except DriverError:
        await copy(source, target)


async def copy(source: Path, target: Path, *, limit: str = "") -> None:
    """Makes `target` (a directory that exists) equal to `source`; `limit` is `rsync.bwlimit` of the source's pool.

    Files that vanish meanwhile are no failure: the source may be a container that runs."""
    words = ("rsync", *_OPTIONS, _LIST_FIRST, "--bwlimit", limit or "0", "/source/", "/target/")
    reads, writes = {"/source": source}, {"/target": target}
    async with jail.running(*words, name="rsync", reads=reads, writes=writes, allowed=(0, VANISHED), denied=_SLEEP):
        pass


async def restore(source: Path, target: Path, *, limit: str = "") -> None:
    """As `copy`, for a `target` that a container has had. It is on the disk afterwards."""
    await prepare_refill(target)
    await copy(source, target, limit=limit)
    await sync(target)


async def prepare_refill(path: Path) -> None:
    """Removes from a tree what rsync, which is to fill it again, cannot put right.

    All but one name of each file: rsync makes hard links, but never parts them. What lies too deep for it to delete.
    Subvolumes: no tool for files changes read-only ones. Immutable and append-only flags. DriverError when something is
    mounted in it."""
    await trio.to_thread.run_sync(refuse_mounts, path)
    await trio.to_thread.run_sync(subvolumes.delete_below, path)
    await trio.to_thread.run_sync(_clear_flags, path)
    unfit = ("(", "!", "-type", "d", "-links", "+1", "-o", "-path", _LONG, ")")
    await jail.run("find", "/tree", "-xdev", *unfit, "-delete", writes={"/tree": path})


async def size(path: Path, *, changed_since: float = 0.0) -> int:
    """Bytes of the files in a tree that have changed since a time of the clock. What vanishes meanwhile is left out."""
    words = ("find", "/tree", "-type", "f", "-newerct", f"@{changed_since:f}", "-printf", "%s\\n")
    total, rest = 0, b""
    async with jail.running(*words, name="find", reads={"/tree": path}, stdout=subprocess.PIPE, allowed=(0, 1)) as find:
        assert find.stdout is not None
        async for data in find.stdout:
            *lines, rest = (rest + data).split(b"\n")
            total += sum(map(int, lines))
    return total


async def sync(*paths: Path) -> None:
    """Has all on the disk that was written to the file systems of some directories. DriverError."""
    await _wait_for_disk(syncing.sync_file_system, paths)


async def sync_names(*folders: Path) -> None:
    """Has on the disk what was made, renamed and removed in some directories, but no content of files. DriverError."""
    await _wait_for_disk(syncing.sync_folder, folders)


async def sync_device(device: Path) -> None:
    """Has a block device keep what is only in its cache. DriverError."""
    await _wait_for_disk(syncing.sync_device, [device])


async def _wait_for_disk(call: Callable[[Path], None], paths: Iterable[Path]) -> None:
    for path in paths:
        try:
            await trio.to_thread.run_sync(call, path)
        except OSError as error:
            raise DriverError(f"What is in {path} cannot be written to the disk: {error.strerror}") from None


async def remove(path: Path) -> None:
    """Removes a tree; nothing when there is none. DriverError when something is mounted in it.

    The root user of a container can make subvolumes of btrfs, which no tool removes with what is in them."""
    if is_directory(path):
        await remove_in_threads(path)
    else:
        _remove_emptied(path)


async def remove_in_threads(path: Path) -> None:
    """As `remove`, where even the first look may have to wait."""
    is_tree = await trio.to_thread.run_sync(_prepare_removal, path)
    if is_tree and not await trio.to_thread.run_sync(_empty_if_small, path, abandon_on_cancel=True):
        words = ("find", "/tree", "-ignore_readdir_race", "-xdev", "-mindepth", "1", "-delete")
        try:
            await jail.run(*words, writes={"/tree": path})
        except DriverError:  # Inode flags are rare, so they are looked for only in what find has left.
            await trio.to_thread.run_sync(_clear_flags, path)
            await jail.run(*words, writes={"/tree": path})
    await trio.to_thread.run_sync(_remove_emptied, path)  # It waits while a container lists the directory.


def _clear_flags(path: Path) -> None:
    try:
        inode_flags.clear_tree(path)
    except OSError as error:
        raise DriverError(f"Cannot clear immutable and append-only flags in {path}: {error.strerror}") from None


def _prepare_removal(path: Path) -> bool:
    """Whether there is a directory to be emptied."""
    if not is_directory(path):
        return False
    refuse_mounts(path)
    subvolumes.delete_below(path)
    return True


def _empty_if_small(path: Path) -> bool:
    """Removes what is in a directory until the time is over or something fails; whether that was all. A jail takes
    longer to start than a small tree to go. Large ones are left to find, which does not wait for Python's lock."""
    try:
        _empty(path, None, time.monotonic() + _BRIEF, _DEEPEST)
    except OSError:  # find says what is wrong.
        return False
    return True


def _empty(name: str | Path, parent: int | None, deadline: float, levels: int) -> None:
    """Goes by descriptors and single names, and follows no link. OSError, also when the time or the levels are over."""
    directory = os.open(name, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=parent)
    try:
        with os.scandir(directory) as entries:
            for entry in entries:
                if not levels or time.monotonic() > deadline:
                    raise TimeoutError
                if entry.is_dir(follow_symlinks=False):
                    _empty(entry.name, directory, deadline, levels - 1)
                    os.rmdir(entry.name, dir_fd=directory)
                else:
                    os.unlink(entry.name, dir_fd=directory)
    finally:
        os.close(directory)


def refuse_mounts(path: Path) -> None:
    """DriverError when something is mounted in a tree. Its files would be removed or shifted with the others: find goes
    into a mount of the same file system, and rsync and a shift into all. Blocks."""
    real = path.resolve()
    for point, _source in mountinfo.mounts():
        if point != real and point.is_relative_to(real):
            raise DriverError(f"The files in {path} cannot be changed: something is mounted on {point}")


def _remove_emptied(path: Path) -> None:
    try:
        inode_flags.clear(path)
        if is_directory(path):
            path.rmdir()
        else:
            path.unlink(missing_ok=True)
    except OSError as error:
        raise DriverError(f"{path} cannot be removed: {error.strerror}") from None
