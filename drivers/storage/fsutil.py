"""Copy, sync, measure and delete directory trees, for drivers without native snapshots.

A running container may change a tree concurrently, so cp, rsync and find run in the sandbox.
"""

import errno
import fcntl
import os
import re
import subprocess
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import AbstractAsyncContextManager, suppress
from functools import partial
from pathlib import Path, PurePath

import trio

from lxdnode.drivers import sandbox
from lxdnode.drivers.config import parse_size
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux import fsync, inode_flags, large_files, mountinfo
from lxdnode.drivers.linux.directories import open_directory
from lxdnode.drivers.storage import block_volume_files
from lxdnode.drivers.storage.base import Freezer, LiveDisk, UndoLog, is_directory
from lxdnode.drivers.storage.btrfs import subvolumes
from lxdnode.drivers.storage.rsync import EXACT_TIMES, IN_PLACE, LOCAL_FILTERS, VANISHED, Destination

_OPTIONS = ("-a", "-HAX", "--sparse", "--devices", "--delete", "--numeric-ids", "--stderr=all")
"""Without `--stderr=all`, rsync's writer passes its errors to another process, which may be killed before printing
them.
"""
_LIST_FIRST = "--no-inc-recursive"
"""Avoids copying a file again that already exists under another hard link."""
_CP_OPTIONS = ("-dR", "--preserve=mode,ownership,timestamps,links,xattr", "--reflink=auto")
_FICLONE = 0x40049409
_SLEEP = ("clock_nanosleep",)
"""Blocked for rsync, which otherwise sleeps twice for 20 ms before checking that its children have exited. `--bwlimit`
uses a different system call.
"""
_LONG_PATH_PATTERN = "?" * 3000 + "*"
"""Matches paths that approach rsync's limit of 4096 bytes. A container can create longer ones."""
_QUICK_DELETE_SECONDS, _QUICK_DELETE_DEPTH = 0.1, 16
"""Limits in seconds and directory levels for deleting a tree in-process, without `find`."""
_HOLLOW_SIZE = "+1G"
_HOLLOW_FRACTION = 0.05
"""A hollow file has more than `_HOLLOW_SIZE`, of which less than this fraction is allocated."""
_MAX_HOLLOW_FILES = 200
_MAX_HOLLOW_PATH = 1000
"""These limits keep a command line, and each of rsync's patterns, within bounds."""
_DISK = f"/{block_volume_files.FILE}"
"""rsync's pattern for the disk of a volume."""
_MERGE_STAGE = ".lxd-node-restore"
_INITIAL_FREEZE = 0.2
"""Seconds to keep a container frozen initially, in case the entire copy finishes in that time."""


async def copy_into_empty(source: Path, target: Path, *, limit: str = "", freezer: Freezer | None = None) -> None:
    """Copy a tree into an empty directory with cp, falling back to the slower rsync if cp fails.

    Args:
        limit: `rsync.bwlimit` of the source's pool.
        freezer: Freezes a running source container for consistency. A small one stays frozen throughout; a large
            one runs during the first pass and is frozen for the final one. The container can hang the first pass with a
            FIFO, so that pass is abandoned if the container stops.
            A virtual machine is frozen only for its small files.
    """
    if freezer is None:
        await _fill(source, target, limit)
        return
    if freezer.disk:
        is_complete = await _copy_machine(source, target, limit, freezer, freezer.disk)
    else:
        is_complete = await _first_pass(source, target, limit, freezer)
    if not is_complete:
        await prepare_for_rsync(target)
        async with freezer():
            await copy(source, target, limit=limit)


async def _copy_machine(source: Path, target: Path, limit: str, freezer: Freezer, disk: LiveDisk) -> bool:
    """Copy the volume of a running virtual machine, and return False if it has stopped meanwhile."""
    async with undo_log_of(source, disk) as log:
        async with freezer():
            await log.start()
            await copy_without_disk(source, target)
        if _rate(limit):
            await block_volume_files.copy(target, source / block_volume_files.FILE, rate=_rate(limit))
        else:
            size = await block_volume_files.current_size(source)
            await block_volume_files.copy_extents(source, target, size, [range(size)])
        return await apply_undo_log(log, target)


def undo_log_of(volume: Path, disk: LiveDisk) -> AbstractAsyncContextManager[UndoLog]:
    """Return a log for the disk of a volume. It is stored beside the volume, so that it counts towards no quota."""
    return disk.undo_log(volume.parent)


async def apply_undo_log(log: UndoLog, volume: Path) -> bool:
    """Apply a log to the copied disk in a volume, and return whether that now shows the log's moment."""
    async with block_volume_files.opened(volume, os.O_RDWR) as copy:
        return await log.apply(copy)


async def copy_without_disk(source: Path, target: Path) -> None:
    """Copy the other files of a volume that has a disk, such as a virtual machine's firmware variables."""
    await _run_rsync(source, Destination(target), EXACT_TIMES, "", f"--exclude={_DISK}")


async def _first_pass(source: Path, target: Path, limit: str, freezer: Freezer) -> bool:
    """Make a first copy of a running container's files, freezing the container only briefly at the start.

    Returns:
        Whether the copy finished while the container was still frozen, so that no second pass is needed.
    """
    ended, is_copied = trio.Event(), False

    async def work() -> None:
        nonlocal is_copied
        with suppress(DriverError):  # The second pass will finish the copy or report the error.
            await _fill(source, target, limit)
            is_copied = True
        ended.set()

    async def cancel_after(event: Callable[[], Awaitable[None]]) -> None:
        await event()
        nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        async with freezer():
            nursery.start_soon(work)  # Only once frozen: freezing can take seconds, during which files change.
            with trio.move_on_after(_INITIAL_FREEZE):
                await ended.wait()
            in_time = is_copied
        nursery.start_soon(cancel_after, ended.wait)
        nursery.start_soon(cancel_after, freezer.wait_stopped)
    return in_time


async def _fill(source: Path, target: Path, limit: str) -> None:
    if await trio.to_thread.run_sync(block_volume_files.is_plain, source):
        await block_volume_files.create_for_copy(target, source)
    if limit not in ("", "0"):
        await copy(source, target, limit=limit)
        return
    reads, writes = {"/source": source}, {"/target": target}
    try:
        await sandbox.run("cp", *_CP_OPTIONS, "/source/.", "/target/", reads=reads, writes=writes, has_proc=False)
    except DriverError:
        await copy(source, target)


async def copy(source: Path, target: Path, *, limit: str = "") -> None:
    """Make the existing directory `target` identical to `source`, using rsync.

    Files that vanish during the copy are ignored, since the source may be a running container.

    Args:
        limit: `rsync.bwlimit` of the source's pool.
    """
    await _rsync(source, Destination(target), "--checksum", limit)


async def copy_changes(
    source: Path,
    target: Destination,
    *,
    limit: str = "",
    is_repeated: bool = False,
    in_place: bool = False,
    hollow: Sequence[str] = (),
) -> None:
    """Copy like `copy` to a destination with earlier versions of the files.

    Args:
        is_repeated: A pass has just been made, so read only the files whose size or modification time differs.
        in_place: Overwrite only the changed blocks of a file. See `rsync.IN_PLACE`.
        hollow: The result of `hollow_files`, for a repeated pass. A first one looks for them itself.
    """
    in_place = in_place and not is_repeated
    options = [] if is_repeated else ["--checksum", *((*IN_PLACE, "--no-whole-file") if in_place else ())]
    if not (is_repeated or target.bases):
        hollow = await hollow_files(source)
    if hollow:
        options += ["--delete-excluded", *("--exclude=/" + re.sub(r"[*?[\\]", r"[\\\g<0>]", name) for name in hollow)]
    try:
        await _rsync(source, target, EXACT_TIMES, limit, *options)
    except DriverError as error:
        if not (in_place and os.strerror(errno.ENOSPC) in str(error)):
            raise
        # A file may have grown before another one shrank. The source alone can still fit.
        await sandbox.run("find", "/tree", "-xdev", "-mindepth", "1", "-delete", writes={"/tree": target.volume})
        await sync(target.volume)  # Some file systems free the space only now.
        await _rsync(source, target, EXACT_TIMES, limit, *options)
    if hollow:
        argv = ("env", "-C", "/source", "cp", *_CP_OPTIONS, "--parents", "-t", target.argument, "--", *hollow)
        with suppress(DriverError):  # A file may have vanished. rsync reports other errors, and sets all attributes.
            await sandbox.run(*argv, reads={"/source": source}, writes={"/volume": target.volume}, has_proc=False)
        await _rsync(source, target, EXACT_TIMES, limit)


async def hollow_files(path: Path) -> list[str]:
    """Return the relative paths of large files that are nearly all holes, such as `var/log/lastlog`.

    rsync reads holes, which can take hours. cp and tar skip them.
    """
    names: list[str] = []
    rest = b""
    tests = ("-path", "?" * _MAX_HOLLOW_PATH + "*", "-prune", "-o", "-type", "f", "-size", _HOLLOW_SIZE)
    argv = ("find", "/tree", *tests, "-printf", r"%S %P\0")
    async with sandbox.running(
        *argv, name="find", reads={"/tree": path}, stdout=subprocess.PIPE, allowed=(0, 1)
    ) as find:
        assert find.stdout is not None
        async for data in find.stdout:
            *records, rest = (rest + data).split(b"\0")
            for allocated, _, name in (record.partition(b" ") for record in records):
                if float(allocated) < _HOLLOW_FRACTION and len(names) < _MAX_HOLLOW_FILES:
                    names.append(os.fsdecode(name))
    if block_volume_files.FILE in names and await trio.to_thread.run_sync(block_volume_files.is_plain, path):
        names.remove(block_volume_files.FILE)  # See `_copy_disk`.
    return names


async def _rsync(source: Path, target: Destination, comparison: str, limit: str, *extra: str) -> None:
    if await _copy_disk(source, target.volume / target.directory, limit):
        extra = (f"--filter=-sr {_DISK}", *extra)
    await _run_rsync(source, target, comparison, limit, *extra)


async def _run_rsync(source: Path, target: Destination, comparison: str, limit: str, *extra: str) -> None:
    options = (*_OPTIONS, comparison, *extra, _LIST_FIRST, "--bwlimit", limit or "0", *await target.options())
    argv = ("rsync", *LOCAL_FILTERS, *options, "/source/", target.argument)
    reads, writes = {"/source": source}, {"/volume": target.volume}
    async with sandbox.running(*argv, name="rsync", reads=reads, writes=writes, allowed=(0, VANISHED), denied=_SLEEP):
        pass


def _rate(limit: str) -> int:
    """Return the bytes per second of an `rsync.bwlimit`, or 0. For rsync, a number without a unit is in KiB."""
    return parse_size(f"{limit}KiB" if limit.isdigit() else limit)


async def _copy_disk(source: Path, target: Path, limit: str) -> bool:
    """Copy the changes of a volume's disk, and return whether it has one. rsync would read its holes and rewrite it."""

    def has_disk() -> bool:
        is_plain = block_volume_files.is_plain
        return is_plain(source) and (is_plain(target) or not os.path.lexists(target / block_volume_files.FILE))

    if not await trio.to_thread.run_sync(has_disk):
        return False
    await trio.Path(target).mkdir(mode=0o700, exist_ok=True)
    await block_volume_files.copy(target, source / block_volume_files.FILE, rate=_rate(limit))
    return True


async def restore(source: Path, target: Path, *, limit: str = "", ignored: tuple[str, ...] = ()) -> None:
    """Make a directory that a container has used identical to `source`, and flush it to disk.

    Args:
        ignored: Names in the top directory that are neither copied nor deleted.
    """
    await prepare_for_rsync(target)
    await _rsync(source, Destination(target), "--checksum", limit, *(f"--exclude=/{name}" for name in ignored))
    await sync(target)


async def merge(source: Path, name: str, target: Path, destination: str) -> None:
    """Copy a file or directory over one in a tree that may be in use, keeping other files, and flush it to disk.

    All data is first copied next to the destination and then linked into place, so a full volume loses no file.

    Args:
        name: Relative path in `source`, or "" for its top. Likewise `destination` in `target`.
    """
    stage = f"/target/{PurePath(destination).parent}/{_MERGE_STAGE}"
    run_confined = partial(sandbox.run, reads={"/source": source}, writes={"/target": target}, has_proc=False)
    remove_stage = partial(run_confined, "rm", "--recursive", "--force", "--one-file-system", stage)
    await remove_stage()
    try:
        await run_confined("cp", *_CP_OPTIONS, "-T", f"/source/{name}", stage)
        # `--force` renames a new link over each file. `--remove-destination` would lose it if the link then failed.
        await run_confined("cp", "--archive", "--link", "--force", "-T", stage, f"/target/{destination}")
    finally:
        with trio.CancelScope(shield=True):
            await remove_stage()
    await run_confined("touch", "--no-dereference", f"--reference=/source/{name}", f"/target/{destination}")
    await sync(target)


async def overwrite(source: Path, name: str, target: Path) -> None:
    """Copy the regular file with the relative path `name` in `source` into the inode of `target`, and flush it."""
    argv = ("cp", "--preserve=mode,ownership,timestamps,xattr", "-T", f"/source/{name}", "/target")
    await sandbox.run(*argv, reads={"/source": source}, writes={"/target": target}, has_proc=False)
    await sync_device(target)


async def prepare_for_rsync(path: Path) -> None:
    """Remove everything from a tree that rsync could not fix when syncing over it.

    That is extra hard links, which rsync never splits, overlong paths, btrfs subvolumes, which may be read-only, and
    immutable and append-only flags.

    Raises:
        DriverError: Something is mounted inside the tree.
    """
    await trio.to_thread.run_sync(require_no_mounts, path)
    await trio.to_thread.run_sync(subvolumes.delete_below, path)
    await trio.to_thread.run_sync(clear_flags, path)
    unsupported = ("(", "!", "-type", "d", "-links", "+1", "-o", "-path", _LONG_PATH_PATTERN, ")")
    await sandbox.run("find", "/tree", "-xdev", *unsupported, "-delete", writes={"/tree": path})


async def size(path: Path, *, changed_since: float = 0.0) -> int:
    """Return the total size in bytes of the files in a tree that changed after the Unix time `changed_since`."""
    argv = ("find", "/tree", "-type", "f", "-newerct", f"@{changed_since:f}", "-printf", "%s\\n")
    total, rest = 0, b""
    async with sandbox.running(
        *argv, name="find", reads={"/tree": path}, stdout=subprocess.PIPE, allowed=(0, 1)
    ) as find:
        assert find.stdout is not None
        async for data in find.stdout:
            *lines, rest = (rest + data).split(b"\n")
            total += sum(map(int, lines))
    return total


async def allocated_size(path: Path) -> int:
    """Return the bytes that a tree occupies on disk. Holes do not count, and hard links count once."""
    argv = ("du", "--summarize", "--block-size=1", "/tree")
    async with sandbox.running(*argv, name="du", reads={"/tree": path}, stdout=subprocess.PIPE, allowed=(0, 1)) as du:
        assert du.stdout is not None
        output = b"".join([data async for data in du.stdout])
    return int(output.partition(b"\t")[0] or 0)


def supports_reflinks(directory: Path) -> bool:
    """Return whether copies of files in a directory's file system can share their blocks. Blocks briefly."""
    try:
        with tempfile.TemporaryFile(dir=directory) as source, tempfile.TemporaryFile(dir=directory) as target:
            fcntl.ioctl(target, _FICLONE, source.fileno())
    except OSError:
        return False
    return True


async def sync(*paths: Path) -> None:
    """Flush the file systems that contain the given directories to disk."""
    await _wait_for_disk(fsync.sync_file_system, paths)


async def sync_directories(*directories: Path) -> None:
    """Flush the entries of the given directories to disk, but not the contents of their files."""
    await _wait_for_disk(fsync.sync_directory, directories)


async def sync_device(device: Path) -> None:
    """Flush the cached writes of a block device."""
    await _wait_for_disk(fsync.sync_device, [device])


async def _wait_for_disk(call: Callable[[Path], None], paths: Iterable[Path]) -> None:
    for path in paths:
        try:
            await trio.to_thread.run_sync(call, path)
        except OSError as error:
            raise DriverError(f"Failed to flush {path} to disk: {error.strerror}") from None


async def remove(path: Path) -> None:
    """Recursively delete a path if it exists, including any btrfs subvolumes that a container created in it.

    Raises:
        DriverError: Deletion failed, or something is mounted inside the tree.
    """
    if is_directory(path):
        await remove_in_threads(path)
    else:
        _remove_emptied(path)


async def remove_in_threads(path: Path) -> None:
    """Recursively delete a path, running every file system access off the event loop.

    Unlike in `remove`, even the first lookup runs in a worker thread, because it may block.
    """
    is_tree = await trio.to_thread.run_sync(_prepare_removal, path)
    if is_tree and not await trio.to_thread.run_sync(_empty_if_small, path, abandon_on_cancel=True):
        argv = ("find", "/tree", "-ignore_readdir_race", "-xdev", "-mindepth", "1", "-delete")
        try:
            await sandbox.run(*argv, writes={"/tree": path})
        except DriverError:  # Inode flags are rare, so they are looked for only in what find has left.
            await trio.to_thread.run_sync(clear_flags, path)
            await sandbox.run(*argv, writes={"/tree": path})
    await trio.to_thread.run_sync(_remove_emptied, path)  # Blocks while a container is listing the directory.


def clear_flags(path: Path) -> None:
    """Clear the immutable and append-only flags of all files in a tree. Blocks."""
    try:
        inode_flags.clear_tree(path)
    except OSError as error:
        raise DriverError(f"Cannot clear immutable and append-only flags in {path}: {error.strerror}") from None


def _prepare_removal(path: Path) -> bool:
    """Check for mounts and delete subvolumes under a path. Returns False if it is not a directory."""
    if not is_directory(path):
        return False
    require_no_mounts(path)
    subvolumes.delete_below(path)
    return True


def _empty_if_small(path: Path) -> bool:
    """Try to empty a directory in-process within a short time, and return whether that succeeded.

    Starting a sandbox takes longer than deleting a small tree. Large trees are left to find, which does not need the
    GIL.
    """
    try:
        _empty(path, None, time.monotonic() + _QUICK_DELETE_SECONDS, _QUICK_DELETE_DEPTH)
    except OSError:  # find will report the error.
        return False
    return True


def _empty(name: str | Path, parent: int | None, deadline: float, levels: int) -> None:
    """Empty a directory recursively, using descriptors and never following symlinks.

    Raises:
        OSError: Deletion failed, or the time or depth limit was exceeded.
    """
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


def is_mount(path: Path) -> bool:
    """Return whether a path is a mount point. `Path.is_mount` does not recognize an XFS that has shut down."""
    try:
        path.lstat()
    except OSError as error:
        return error.errno == errno.EIO
    return path.is_mount()


def require_no_mounts(path: Path) -> None:
    """Raise `DriverError` if anything is mounted inside a tree. Blocks.

    The mount's files would be deleted or shifted too: find enters mounts of the same file system, and rsync and ID
    shifting enter all.
    """
    real = path.resolve()
    for point, _source in mountinfo.mounts():
        if point != real and point.is_relative_to(real):
            raise DriverError(f"Cannot modify the files in {path}: something is mounted on {point}")


def _remove_emptied(path: Path) -> None:
    try:
        inode_flags.clear(path)
        if is_directory(path):
            path.rmdir()
        else:
            large_files.unlink(path)
    except OSError as error:
        raise DriverError(f"Failed to remove {path}: {error.strerror}") from None


def make_writable(path: Path) -> None:
    """Clear the read-only flag of a volume if it is a btrfs subvolume. Blocks."""
    if subvolumes.is_subvolume(path):
        with open_directory(path) as subvolume:
            subvolumes.set_read_only(subvolume, False)
