"""Limit the size of a directory tree with the project quotas of ext4 and XFS (quotactl(2), ioctl_xfs_fsgetxattr(2)).

The file system must be mounted with `prjquota`. New files inherit the project of their directory, and root in a user
namespace cannot change it. The functions block briefly and raise `OSError`.
"""

import ctypes
import errno
import fcntl
import os
import secrets
import struct
from pathlib import Path

from lxdnode.drivers.linux.directories import open_directory

_QUOTACTL_FD = 443
_GET_STATE, _GET_QUOTA, _SET_QUOTA, _PROJECTS = 0x5805, 0x800007, 0x800008, 2
_STATE_SIZE, _IS_ENFORCED = 256, 1 << 5
_QUOTA = struct.Struct("8QI4x")
"""`struct if_dqblk`. The first field is the hard limit in KiB, the third the usage in bytes, the last a mask."""
_BLOCK_LIMITS = 1
_GET_ATTRIBUTES, _SET_ATTRIBUTES, _INHERIT = 0x801C581F, 0x401C5820, 0x200
_ATTRIBUTES = struct.Struct("5I8x")
"""`struct fsxattr`. The first field holds flags, and the fourth the project ID."""
_libc = ctypes.CDLL(None, use_errno=True)


def is_enforced(path: Path) -> bool:
    """Return whether the file system of a directory enforces project quotas. False if it does not exist."""
    try:
        with open_directory(path) as directory:
            state = _quotactl(directory, _GET_STATE, 0, bytes(_STATE_SIZE))
    except OSError:
        return False
    return bool(struct.unpack_from("H", state, 2)[0] & _IS_ENFORCED)


def assign(path: Path) -> None:
    """Give an empty directory a project of its own."""
    with open_directory(path) as directory:
        while any(_quota(directory, project := 2**20 + secrets.randbelow(2**30))[:6]):
            continue
        flags, extent_size, extents, _old, cow_extent_size = _attributes(directory)
        changed = _ATTRIBUTES.pack(flags | _INHERIT, extent_size, extents, project, cow_extent_size)
        fcntl.ioctl(directory, _SET_ATTRIBUTES, changed)


def set_limit(path: Path, size: int) -> bool:
    """Limit a directory's project to `size` bytes, or to none if that is 0. Return False if it has no project."""
    with open_directory(path) as directory:
        if project := _attributes(directory)[3]:
            _quotactl(directory, _SET_QUOTA, project, _QUOTA.pack(-(-size // 1024), *[0] * 7, _BLOCK_LIMITS))
    return bool(project)


def usage(path: Path) -> int | None:
    """Return the bytes that a directory's project uses, or None if it has no project."""
    with open_directory(path) as directory:
        project = _attributes(directory)[3]
        return _quota(directory, project)[2] if project else None


def _attributes(directory: int) -> tuple[int, ...]:
    return _ATTRIBUTES.unpack(fcntl.ioctl(directory, _GET_ATTRIBUTES, bytes(_ATTRIBUTES.size)))


def _quota(directory: int, project: int) -> tuple[int, ...]:
    try:
        return _QUOTA.unpack(_quotactl(directory, _GET_QUOTA, project, bytes(_QUOTA.size)))
    except OSError as error:
        if error.errno != errno.ENOENT:  # XFS has no record for an unused project.
            raise
        return _QUOTA.unpack(bytes(_QUOTA.size))


def _quotactl(directory: int, command: int, project: int, data: bytes) -> bytes:
    buffer = ctypes.create_string_buffer(data, len(data))
    if _libc.syscall(_QUOTACTL_FD, directory, ctypes.c_uint(command << 8 | _PROJECTS), project, buffer):
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return buffer.raw
