"""Show the files of a stopped container with its custom volumes in their places, as the running container has them.

The result is a detached mount tree, which only its descriptor reaches. The kernel therefore resolves symlinks and `..`
across the volumes, and `Root` and the SFTP server confine them as they do in a plain directory. Rejected: translating
a path's prefix to a volume, which goes wrong with the first symlink that leads into or out of that volume.

The volumes are read-only here. A write would have to be coordinated with their moves, replications and other users.
"""

import ctypes
import os
import stat
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path, PurePosixPath

from lxdnode.drivers.devices.source_path import open_in_pool
from lxdnode.drivers.linux import idmap, mount_api
from lxdnode.drivers.linux.files import Attributes, Root
from lxdnode.drivers.linux.idmap import IdMap
from lxdnode.drivers.oci.runtime_files import create_directory

_CLONE_NEWNS = 0x20000
_libc = ctypes.CDLL(None, use_errno=True)


@dataclass(frozen=True)
class AttachedVolume:
    """A custom volume on the host, and the `path` at which a container mounts it or its `subpath`.

    Attributes:
        disk_map: The ID map by which the volume's files are shifted on disk.
        is_unmapped: The volume can have files of the host's users, which the container cannot read.
    """

    directory: Path
    subpath: str
    path: str
    disk_map: IdMap
    is_unmapped: bool = False


def open_tree(rootfs: Path, disk_map: IdMap, volumes: Sequence[AttachedVolume]) -> int:
    """Return a descriptor of a stopped container's root directory. This call blocks, and may raise OSError.

    The volumes stay mounted only while this very descriptor, or a duplicate, is open.
    A missing mount point is created, as by a start. A subpath that is missing or has a symlink is left out.

    Args:
        disk_map: The ID map by which the files in `rootfs` are shifted. Those of the volumes appear shifted likewise.
    """
    with ExitStack() as opened:
        directory = os.open(rootfs, os.O_PATH | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC)
        opened.callback(os.close, directory)
        if not volumes or not mount_api.has_mount_setattr():
            return os.dup(directory)
        top = _private_mount(opened, directory)
        mounts = []
        for volume in sorted(volumes, key=lambda volume: len(PurePosixPath("/", volume.path).parts)):
            if (tree := _volume_mount(opened, volume, disk_map)) is not None:
                mounts.append((volume.path, tree))
        with ThreadPoolExecutor(1) as disposable_thread:
            return disposable_thread.submit(_assemble, rootfs, top, disk_map, mounts).result()


def _private_mount(opened: ExitStack, source: int) -> int:
    """Return a detached bind mount of an open file. What is mounted on it does not propagate to the host."""
    tree = mount_api.open_tree(f"/proc/self/fd/{source}")
    opened.callback(os.close, tree)
    mount_api.set_propagation(tree, "private")
    return tree


def _volume_mount(opened: ExitStack, volume: AttachedVolume, shown_map: IdMap) -> int | None:
    """Return a detached read-only mount of what a container sees of a volume, or None if it sees nothing."""
    try:
        source = opened.enter_context(open_in_pool(volume.directory, list(Path(volume.subpath).parts)))
    except OSError:
        if not volume.subpath:
            raise
        return None
    if stat.S_IFMT(os.fstat(source).st_mode) not in (stat.S_IFDIR, stat.S_IFREG):
        return None
    tree = _private_mount(opened, source)
    mount_api.set_read_only(tree)
    mount_api.set_nodev(tree)
    if not idmap.is_same(volume.disk_map, shown_map):
        if idmap.supports_idmapped_mount(volume.directory):
            idmap.map_mount(tree, idmap.between(volume.disk_map, shown_map))
        elif volume.is_unmapped:
            return None
    return tree


def _assemble(rootfs: Path, top: int, disk_map: IdMap, mounts: Sequence[tuple[str, int]]) -> int:
    """Return a copy of the mount `top` with others on it. This leaves the thread in a mount namespace of its own.

    Before Linux 6.15, nothing can be mounted on a detached mount.
    """
    if _libc.unshare(_CLONE_NEWNS):
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    everything = os.open("/", os.O_PATH | os.O_CLOEXEC)
    try:
        mount_api.set_propagation(everything, "private", recursive=True)
    finally:
        os.close(everything)
    mount_api.move_mount(top, rootfs)
    with Root(os.dup(top), disk_map) as root:
        for path, tree in mounts:
            with suppress(OSError):  # The guest has put something else at the path, and so could not start either.
                _create_mount_point(root, path, is_directory=stat.S_ISDIR(os.fstat(tree).st_mode))
                with root.open_path(path) as target:
                    mount_api.move_mount(tree, target)
    return mount_api.open_tree(f"/proc/self/fd/{top}", recursive=True)


def _create_mount_point(root: Root, path: str, *, is_directory: bool) -> None:
    if root.exists(path):
        return
    create_directory(root, path if is_directory else str(PurePosixPath(path).parent), Attributes(mode=0o755))
    if not is_directory:
        os.close(root.create(path, Attributes(mode=0o644)))
