"""Safely resolve device source paths that lead into a storage pool.

Symlinks in a pool are controlled by containers, images and backups, so they are never followed. Rejected: judging
symlinks by their owner, which is root on ID-mapped mounts. All functions block and may raise `OSError`.
"""

import errno
import os
import stat
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from lxdnode.drivers.linux import files
from lxdnode.drivers.linux.files import Root

_MAX_COMPONENTS = 4096
"""Maximum path components to resolve, including those in symlinks, which may form a loop."""


class HostRoot(Root):
    """The host's root file system. Path lookups do not follow symlinks inside storage pools."""

    def __init__(self, pools: Path | None) -> None:
        super().__init__("/", ())
        self._pools = pools

    @contextmanager
    def open_path(self, path: str) -> Iterator[int]:
        pool_path = split_pool_path(Path("/", path), self._pools)
        with open_in_pool(*pool_path) if pool_path else super().open_path(path) as path_fd:
            yield path_fd


def split_pool_path(source: Path, pools: Path | None) -> tuple[Path, list[str]] | None:
    """Find the storage pool that a host path leads into, following only the host's own symlinks.

    Args:
        pools: Directory in which the pools are mounted. Other mounts of the same pools are recognized too.

    Returns:
        The pool's root and the remaining path components, or None if the path is outside all pools.
    """
    tops = {_identity(pool) for pool in pools.glob("*")} if pools else set()
    here, names = Path("/"), list(source.absolute().parts)
    for _step in range(_MAX_COMPONENTS):
        if not names or not here.exists():
            return None
        if _identity(here) in tops:
            return here, names
        following = here / names.pop(0)
        if following.is_symlink():
            names[:0] = following.readlink().parts
        else:
            here = following
    raise OSError(errno.ELOOP, f"Too many levels of symbolic links in {source}")


def _identity(path: Path) -> tuple[int, int]:
    stat_result = path.stat()
    return stat_result.st_dev, stat_result.st_ino


def exists(source: Path, pools: Path | None) -> bool:
    """Return whether a device's source path exists.

    Raises:
        OSError: The path contains a symlink inside a pool. It could lead to a file system that hangs.
    """
    pool_path = split_pool_path(source, pools)
    if pool_path is None:
        return source.exists()
    try:
        with open_in_pool(*pool_path):
            return True
    except (FileNotFoundError, NotADirectoryError):
        return False


def volume_of(source: Path, pools: Path | None) -> Path:
    """Return the volume directory that contains a path, or the path itself if it is outside all pools.

    A container cannot replace the volume directory.
    """
    pool_path = split_pool_path(source, pools)
    return pool_path[0].joinpath(*pool_path[1][:2]) if pool_path else source


@contextmanager
def open_beneath(directory: Path, source: Path, pools: Path | None) -> Iterator[int]:
    """Open a source path below a directory, and yield an O_PATH descriptor.

    Raises:
        OSError: A symlink is absolute or leads out of the directory.
    """
    with HostRoot(pools) as host, host.open_path(str(directory)) as directory_fd:
        try:
            path_fd = files.open_beneath(directory_fd, str(source.relative_to(directory)))
        except OSError as error:
            if error.errno != errno.EXDEV:
                raise
            message = f"{source} has a symlink that is absolute or leaves {directory} (restricted.devices.disk.paths)"
            raise OSError(errno.EXDEV, message) from None
    try:
        yield path_fd
    finally:
        os.close(path_fd)


@contextmanager
def open_in_pool(pool: Path, names: list[str]) -> Iterator[int]:
    """Open a path below a pool without following symlinks, and yield an O_PATH descriptor.

    Raises:
        OSError: A component is a symlink, which could point anywhere on the host.
    """
    with ExitStack() as opened:
        path_fd = os.open(pool, os.O_PATH | os.O_CLOEXEC)
        opened.callback(os.close, path_fd)
        for count, name in enumerate(names, 1):
            path_fd = os.open(name, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=path_fd)
            opened.callback(os.close, path_fd)
            if stat.S_ISLNK(os.fstat(path_fd).st_mode):
                link = pool.joinpath(*names[:count])
                raise OSError(
                    errno.ELOOP, f"{link} is a symlink inside a storage pool, which device sources must not contain"
                )
        yield path_fd
