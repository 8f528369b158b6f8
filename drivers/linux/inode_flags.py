"""Read and change the inode flags immutable, append-only and no copy-on-write (ioctl_iflags(2)).

Even root cannot delete, rename, overwrite or chown a file that has one of the first two. They are set with `chattr`, on
the host or in a privileged container. All functions block, never follow symlinks, and may raise `OSError`.
"""

import ctypes
import errno
import fcntl
import os
import stat
import struct
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from lxdnode.drivers.linux.walk import walk_bottom_up

_PROTECTED = 0x10 | 0x20
"""FS_IMMUTABLE_FL and FS_APPEND_FL. statx(2) uses the same bits for its attributes."""
_NO_COW = 0x800000
_FS_IOC_GETFLAGS, _FS_IOC_SETFLAGS = 0x80086601, 0x40086602
_FLAGS = struct.Struct("I")
_STATX_ATTRIBUTES = struct.Struct("8xQ240x")
_AT_FDCWD, _AT_SYMLINK_NOFOLLOW, _AT_EMPTY_PATH = -100, 0x100, 0x1000
_libc = ctypes.CDLL(None, use_errno=True)


def is_protected(name: str | Path, directory: int = _AT_FDCWD) -> bool:
    """Return whether a file exists and is immutable or append-only. An empty `name` checks the descriptor itself."""
    status = ctypes.create_string_buffer(_STATX_ATTRIBUTES.size)
    if _libc.statx(directory, os.fsencode(name), _AT_SYMLINK_NOFOLLOW | _AT_EMPTY_PATH, 0, status):
        return False
    return bool(_STATX_ATTRIBUTES.unpack(status)[0] & _PROTECTED)


def clear(name: str | Path, directory: int = _AT_FDCWD) -> None:
    """Clear the immutable and append-only flags of a file, if set."""
    if is_protected(name, directory):
        with suppress(FileNotFoundError), _opened(name, directory) as descriptor:
            _set(descriptor, _get(descriptor) & ~_PROTECTED)


def clear_tree(root: Path) -> None:
    """Clear the immutable and append-only flags of a directory and everything in it."""
    for directory in walk_bottom_up(root):
        for name in directory.names():
            clear(name, directory.descriptor)
    clear(root)


def is_no_cow(path: Path) -> bool:
    """Return whether a file exists and has the flag that turns off copy-on-write."""
    try:
        with _opened(path, _AT_FDCWD) as descriptor:
            return bool(_get(descriptor) & _NO_COW)
    except OSError as error:
        if error.errno not in (errno.ENOENT, errno.ENOTTY, errno.EOPNOTSUPP):
            raise
        return False


def set_no_cow(path: Path, is_set: bool) -> None:
    """Set or clear the flag that turns off copy-on-write. btrfs ignores this for a file that has data."""
    with _opened(path, _AT_FDCWD) as descriptor:
        _set(descriptor, _get(descriptor) & ~_NO_COW | (_NO_COW if is_set else 0))


@contextmanager
def suspended(name: str | Path, directory: int = _AT_FDCWD) -> Iterator[None]:
    """Clear a file's immutable and append-only flags during the `with` block, and restore them even after a rename."""
    with ExitStack() as stack:
        if is_protected(name, directory):
            descriptor = stack.enter_context(_opened(name, directory))
            flags = _get(descriptor)
            _set(descriptor, flags & ~_PROTECTED)
            stack.callback(_set, descriptor, flags)
        yield


@contextmanager
def _opened(name: str | Path, directory: int) -> Iterator[int]:
    """Open a regular file or directory, making sure that a container has not replaced it with a device node or FIFO."""
    with ExitStack() as stack:
        reference = os.open(name, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=directory)
        stack.callback(os.close, reference)
        if stat.S_IFMT(os.fstat(reference).st_mode) not in (stat.S_IFREG, stat.S_IFDIR):
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), name)
        descriptor = os.open(f"/proc/self/fd/{reference}", os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
        stack.callback(os.close, descriptor)
        yield descriptor


def _get(descriptor: int) -> int:
    return int(_FLAGS.unpack(fcntl.ioctl(descriptor, _FS_IOC_GETFLAGS, bytes(_FLAGS.size)))[0])


def _set(descriptor: int, flags: int) -> None:
    fcntl.ioctl(descriptor, _FS_IOC_SETFLAGS, _FLAGS.pack(flags))
