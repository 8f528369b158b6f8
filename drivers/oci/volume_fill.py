"""Fill an application's empty custom volume with the files that its root file system has at the disk's path.

The files are copied to a staging directory in the volume, where its quota applies. A rename commits the copy, whose
entries are then moved into place. After a crash, the next call discards an uncommitted copy or completes the move.

An extended attribute records the fill, so that a volume that was emptied stays empty, as with Podman. Rejected: a key
in the database, which would be wrong after a failover to an earlier replica, and would make a start need quorum.
"""

import errno
import os
import stat
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import trio

from lxdnode.drivers import sandbox
from lxdnode.drivers.config import is_false, is_true
from lxdnode.drivers.devices import disk, source_path
from lxdnode.drivers.devices.device import Device
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux import fsync
from lxdnode.drivers.linux.directories import open_directory
from lxdnode.drivers.linux.files import Root
from lxdnode.drivers.linux.idmap import IdMap, is_same, to_host
from lxdnode.drivers.linux.idmap_shift import shift
from lxdnode.drivers.oci import empty_volumes, mount_paths
from lxdnode.drivers.oci.runtime_files import LOST_AND_FOUND
from lxdnode.drivers.storage import fsutil

STAGE = ".lxd-node-fill"
_COPYING = "copying"
_COMMITTED = "committed"
_FILLED = "user.lxd-node.filled"


@dataclass(frozen=True)
class Target:
    """A disk device with a custom volume.

    Attributes:
        volume: The volume's top directory on the host.
        idmap: The ID map by which its files must be shifted on disk.
        has_initial_owner: Whether `initial.*` keys have chosen the owner and mode of the mounted directory.
    """

    device: Device
    volume: Path
    idmap: IdMap
    has_initial_owner: bool = False


async def fill(target: Target, rootfs: Path, rootfs_map: IdMap) -> None:
    """Fill the directory that a disk mounts, if that is due. The caller excludes other calls for the same volume.

    Args:
        rootfs: The root file system of a stopped container, whose files are shifted by `rootfs_map`.

    Raises:
        DriverError: The copy failed, and was removed. Likewise OSError.
    """
    with ExitStack() as opened:
        top = await trio.to_thread.run_sync(
            opened.enter_context, disk.open_subpath(target.volume, target.device, target.idmap)
        )
        if await trio.to_thread.run_sync(os.path.lexists, top / STAGE):
            await _conclude(top, target)
        source = await trio.to_thread.run_sync(_open_source, opened, top, target.device, rootfs)
        if source is None:
            return
        try:
            stage = await trio.to_thread.run_sync(opened.enter_context, _new_stage(top))
            with open_directory(stage / _COPYING) as copy:
                await fsutil.copy_into_empty(source, _pinned(copy))
            await trio.to_thread.run_sync(_commit, stage, rootfs_map, target.idmap)
        except BaseException:
            with trio.CancelScope(shield=True), suppress(DriverError):  # The next call tries again.
                await _remove_stage(top)
            raise
        await _conclude(top, target)


def after_first_start(device: Device) -> Device:
    """Return a disk as it applies once the container has run, and so could have put files of its own at the path."""
    return {**device, "initial.copy": "false"} if is_true(device.get("readonly")) else device


def is_due(volume: Path, device: Device) -> bool:
    """Return whether the next start would fill a disk's volume if it found files. Blocks, and may raise OSError."""
    try:
        with source_path.open_in_pool(volume, list(Path(disk.subpath(device)).parts)) as top:
            return _is_due(_pinned(top), device)
    except FileNotFoundError:
        return not is_false(device.get("initial.copy"))


def _is_due(top: Path, device: Device) -> bool:
    if is_false(device.get("initial.copy")) or not top.is_dir():
        return False
    with suppress(OSError):
        os.getxattr(top, _FILLED)
        return False
    return empty_volumes.is_empty(top, ignored=[STAGE])


def _has_entries(directory: Path) -> bool:
    with os.scandir(directory) as entries:
        return any(entries)


def _pinned(descriptor: int) -> Path:
    return sandbox.DESCRIPTORS / str(descriptor)


def _open_source(opened: ExitStack, top: Path, device: Device, rootfs: Path) -> Path | None:
    """Return the directory to copy, or None if the volume is not due or there are no files."""
    if not _is_due(top, device):
        return None
    with Root(rootfs, ()) as image:
        try:
            path = mount_paths.resolve_in(image, device["path"])
            source = _pinned(opened.enter_context(image.directory(path)))
        except (FileNotFoundError, NotADirectoryError, DriverError):  # The mount reports a path that is refused.
            return None
    return source if _has_entries(source) else None


@contextmanager
def _new_stage(top: Path) -> Iterator[Path]:
    """Create the staging directory. It keeps other containers from setuid files whose owners are not shifted yet."""
    (top / STAGE).mkdir(0o700)
    with open_directory(top / STAGE) as descriptor:
        status = os.fstat(descriptor)
        if status.st_uid or status.st_mode & 0o077:
            raise DriverError(f"another instance has replaced the temporary directory {STAGE} in the volume")
        stage = _pinned(descriptor)
        for name in os.listxattr(stage):
            if name == "system.posix_acl_default":  # The files would inherit it, and its IDs would be shifted again.
                os.removexattr(stage, name)
        (stage / _COPYING).mkdir()
        yield stage


def _commit(stage: Path, old: IdMap, new: IdMap) -> None:
    if not is_same(old, new):
        shift(stage / _COPYING, old, new)
    fsync.sync_file_system(stage)
    (stage / _COPYING).rename(stage / _COMMITTED)
    fsync.sync_directory(stage)


async def _conclude(top: Path, target: Target) -> None:
    await trio.to_thread.run_sync(_move_into_place, top, target)
    if await trio.to_thread.run_sync(os.path.lexists, top / STAGE):
        await _remove_stage(top)


def _move_into_place(top: Path, target: Target) -> None:
    """Complete a committed copy, if there is one. This can be repeated."""
    with ExitStack() as opened:
        try:
            stage = _pinned(opened.enter_context(open_directory(top / STAGE)))
            files = _pinned(opened.enter_context(open_directory(stage / _COMMITTED)))
        except (FileNotFoundError, NotADirectoryError):
            return
        # Any user who can write to the volume could plant one, to become the owner of the top directory.
        if stage.stat().st_uid not in (0, to_host(target.idmap, 0, 0)[0]):  # The volume may have been shifted since.
            return
        with suppress(OSError):  # Databases refuse a directory that has it. fsck creates it again.
            (top / LOST_AND_FOUND).rmdir()
        _move_entries(files, top, "", empty_volumes.mount_points(top), target.idmap)
        if not target.has_initial_owner:
            _adopt_owner(top, files.stat(), target.idmap)
        try:
            os.setxattr(top, _FILLED, b"1")
        except OSError as error:
            if error.errno != errno.EOPNOTSUPP:
                raise
        fsync.sync_directory(top)
        with suppress(OSError):  # Files are left, which takes the sandbox.
            (stage / _COMMITTED).rmdir()
            (top / STAGE).rmdir()


def _move_entries(files: Path, directory: Path, prefix: str, mount_points: set[str], idmap: IdMap) -> None:
    """Move copied files into a directory of the volume, whose path there is `prefix`.

    A mount point is filled instead of being replaced, which would unmount the disk of a running container.
    """
    with os.scandir(files) as entries:
        for name in (entry.name for entry in entries):
            if not os.path.lexists(directory / name):  # A running instance may have written it meanwhile.
                (files / name).rename(directory / name)
            elif prefix + name in mount_points:
                with (
                    suppress(NotADirectoryError),
                    open_directory(files / name) as copied,
                    open_directory(directory / name) as present,
                ):
                    _move_entries(_pinned(copied), _pinned(present), f"{prefix}{name}/", mount_points, idmap)
                    _adopt_owner(_pinned(present), os.fstat(copied), idmap)


def _adopt_owner(directory: Path, copied: os.stat_result, idmap: IdMap) -> None:
    """Give a directory that still belongs to root the owner and mode of the copied one."""
    status = directory.stat()
    if (status.st_uid, status.st_gid) == to_host(idmap, 0, 0):
        directory.chmod(stat.S_IMODE(copied.st_mode))  # First, because a repetition depends on the owner.
        os.chown(directory, copied.st_uid, copied.st_gid)


async def _remove_stage(top: Path) -> None:
    await sandbox.run("rm", "--recursive", "--force", "--one-file-system", f"/volume/{STAGE}", writes={"/volume": top})
