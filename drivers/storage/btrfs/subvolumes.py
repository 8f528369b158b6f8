"""Manage btrfs subvolumes with ioctls.

Subvolumes that a container created are opened by ID, never by path, because a process may still hold a directory open
and plant a symlink. Calls may block on the disk. Functions that take a path raise `DriverError`; those that take a
descriptor raise `OSError`.
"""

import ctypes
import errno
import fcntl
import os
import struct
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple
from uuid import UUID

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux import inode_flags
from lxdnode.drivers.linux.directories import open_directory
from lxdnode.drivers.storage.base import is_directory

_CREATE, _DESTROY, _SNAPSHOT, _SET_FLAGS = 0x5000940E, 0x5000940F, 0x50009417, 0x4008941A
_SYNC, _GET_FLAGS = 0x9408, 0x80089419
_LOOK_UP, _INO_LOOKUP_ARGS = 0xD0009412, struct.Struct("QQ4080s")
_READ_ONLY = 1 << 1
_CLOCK_REALTIME_COARSE = 5
_last_created_at = 0.0
_VOL_ARGS = struct.Struct("q4088s")
_VOL_ARGS_V2 = struct.Struct("qQQ32s4040s")

_CHILDREN, _DESCRIBE = 0xD000943D, 0x81F8943C
_CHILD = struct.Struct("QQ")
_COUNT_AT, _DESCRIPTION_SIZE = 4088, 504
_DESCRIPTION = struct.Struct("Q256sQQ")
"""A subvolume's ID, name, parent subvolume ID and parent directory inode."""
_IDENTITY = struct.Struct("Q288x16s16s16sQQ")
_LAST_COMMIT = struct.Struct("280xQ")
_SET_RECEIVED, _RECEIVED = 0xC0C89425, struct.Struct("16sQ176x")
_SOURCE = struct.Struct("328x16s16xQ")
"""The received UUID in a subvolume's description, and the sender's transaction ID that was stored with it."""
_SOURCE_MARK = int.from_bytes(b"lxd-node", "big")
"""Takes the place of that transaction ID, which `btrfs receive` ignores, if `set_source_uuid` has set the UUID."""
_FS_INFO, _FILE_SYSTEM = 0x8400941F, struct.Struct("16x16s992x")

_HANDLE = struct.Struct("=IiQQI")
_HANDLE_SIZE, _HANDLE_TYPE = 20, 0x4D
_SEARCH, _INODE, _ANY = 0xD0009411, 1, 2**64 - 1
_SEARCH_KEY = struct.Struct("7Q3I4028x")
"""Tree search key: subvolume; minimum and maximum inode, offset, transaction and item type; number of items."""
_GENERATION = struct.Struct("<136xI")
_TOP_INODE = 256
"""Inode number of every subvolume's top directory."""
_libc = ctypes.CDLL(None, use_errno=True)
_STATX, _NO_LINK, _BIRTH = struct.Struct("80xqI164x"), 0x100, 0x800
"""The birth time in `struct statx`, AT_SYMLINK_NOFOLLOW and STATX_BTIME."""


class Identity(NamedTuple):
    """The IDs of a btrfs subvolume. Absent UUIDs are all zeros.

    Attributes:
        parent: UUID of the subvolume that this one is a snapshot of.
        received: UUID of the sent subvolume that this one was received from.
        changed: Transaction ID of the last change.
        created: ID of the transaction that created it. A snapshot has all changes up to that one, and no later ones.
    """

    number: int
    uuid: bytes
    parent: bytes
    received: bytes
    changed: int
    created: int


def identify(path: Path) -> Identity:
    """Return the IDs of the subvolume that contains a directory."""
    with wrap_errors(f"Failed to read btrfs subvolume {path}"), open_directory(path) as descriptor:
        return identify_open(descriptor)


def identify_open(subvolume: int) -> Identity:
    """Return the IDs of an open subvolume."""
    return Identity(*_IDENTITY.unpack_from(fcntl.ioctl(subvolume, _DESCRIBE, bytes(_DESCRIPTION_SIZE))))


def last_commit(subvolume: int) -> int:
    """Return the ID of the last committed transaction that has written to an open subvolume's tree."""
    return int(_LAST_COMMIT.unpack_from(fcntl.ioctl(subvolume, _DESCRIBE, bytes(_DESCRIPTION_SIZE)))[0])


def file_system(path: Path) -> str:
    """Return the UUID of the btrfs file system that contains a directory."""
    with wrap_errors(f"Failed to read btrfs subvolume {path}"), open_directory(path) as descriptor:
        [fsid] = _FILE_SYSTEM.unpack(fcntl.ioctl(descriptor, _FS_INFO, bytes(_FILE_SYSTEM.size)))
    return str(UUID(bytes=fsid))


def is_in_btrfs(path: Path) -> bool:
    """Return whether a directory is on a btrfs file system."""
    try:
        file_system(path)
    except DriverError:
        return False
    return True


def is_subvolume(path: Path) -> bool:
    """Return whether a directory on btrfs is the top of a subvolume."""
    return is_directory(path) and path.stat().st_ino == _TOP_INODE


def birth_time(path: Path) -> tuple[int, int]:
    """Return the birth time of a subvolume's top directory as (seconds, nanoseconds).

    It is the same for all snapshots that descend from one subvolume.
    """
    buffer = ctypes.create_string_buffer(_STATX.size)
    with wrap_errors(f"Failed to read btrfs subvolume {path}"):
        if _libc.statx(-1, os.fsencode(path.absolute()), _NO_LINK, _BIRTH, buffer):
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    seconds, nanoseconds = _STATX.unpack(buffer)
    return seconds, nanoseconds


def has_nested(path: Path) -> bool:
    """Return whether a subvolume contains nested subvolumes, which container root may have created."""
    with wrap_errors(f"Failed to read btrfs subvolume {path}"), open_directory(path) as descriptor:
        return next(_children(descriptor), None) is not None


def create(path: Path) -> None:
    """Create an empty btrfs subvolume, whose `birth_time` differs from that of the previously created one."""
    global _last_created_at
    # Birth times come from a clock that advances every few milliseconds. A larger gap means that it was set back.
    while 0 <= _last_created_at - time.clock_gettime(_CLOCK_REALTIME_COARSE) < 1:
        time.sleep(0.001)
    with wrap_errors(f"Failed to create btrfs subvolume {path}"), open_directory(path.parent) as parent:
        _ioctl(parent, _CREATE, _VOL_ARGS.pack(0, os.fsencode(path.name)))
    _last_created_at = time.time()


def snapshot(source: Path, target: Path) -> None:
    """Snapshot a btrfs subvolume, without its nested subvolumes."""
    errors = wrap_errors(f"Failed to create btrfs subvolume {target}")
    with errors, open_directory(source) as descriptor, open_directory(target.parent) as parent:
        snapshot_at(descriptor, parent, target.name)


def snapshot_at(subvolume: int, directory: int, name: str) -> None:
    """Snapshot an open subvolume into an open directory."""
    _ioctl(directory, _SNAPSHOT, _VOL_ARGS_V2.pack(subvolume, 0, 0, b"", os.fsencode(name)))


def make_read_only(path: Path) -> None:
    """Make the btrfs subvolume at a path read-only."""
    with wrap_errors(f"Failed to make btrfs subvolume {path} read-only"), open_directory(path) as descriptor:
        set_read_only(descriptor, True)


def mark_received(path: Path) -> None:
    """Mark a sent read-only subvolume as received, because `btrfs receive` accepts only those as parents."""
    own = identify(path)
    if not any(own.received):
        with wrap_errors(f"Failed to mark btrfs subvolume {path} as received"), open_directory(path) as descriptor:
            set_read_only(descriptor, False)
            fcntl.ioctl(descriptor, _SET_RECEIVED, _RECEIVED.pack(own.uuid, own.changed))
        make_read_only(path)


def own_uuid(path: Path) -> UUID:
    """Return the UUID of a subvolume, by which a send stream refers to it."""
    return UUID(bytes=identify(path).uuid)


def source_uuid(path: Path) -> UUID | None:
    """Return the UUID that `set_source_uuid` has given a subvolume, if any. A snapshot does not inherit that UUID.

    Any other received UUID says nothing about the files: in a pool from LXD, all snapshots of an instance can have the
    same one.
    """
    with wrap_errors(f"Failed to read btrfs subvolume {path}"), open_directory(path) as descriptor:
        received, mark = _SOURCE.unpack_from(fcntl.ioctl(descriptor, _DESCRIBE, bytes(_DESCRIPTION_SIZE)))
    return UUID(bytes=received) if mark == _SOURCE_MARK else None


def set_source_uuid(path: Path, source: UUID) -> None:
    """Record that a writable subvolume has the files of the subvolume `source`, as if it had been received from it."""
    with wrap_errors(f"Failed to mark btrfs subvolume {path} as received"), open_directory(path) as descriptor:
        fcntl.ioctl(descriptor, _SET_RECEIVED, _RECEIVED.pack(source.bytes, _SOURCE_MARK))


def rename(path: Path, new: Path) -> None:
    """Rename a subvolume, or a directory of subvolumes, even if it is immutable."""
    with wrap_errors(f"Failed to rename {path}"), inode_flags.suspended(path):
        path.rename(new)


def sync(path: Path) -> None:
    """Flush the btrfs file system that contains a path to disk."""
    with wrap_errors(f"Failed to sync btrfs subvolume {path}"), open_directory(path) as descriptor:
        fcntl.ioctl(descriptor, _SYNC)


def delete(path: Path) -> None:
    """Delete a btrfs subvolume and all subvolumes nested in it."""
    delete_below(path)
    with wrap_errors(f"Failed to delete btrfs subvolume {path}"), open_directory(path.parent) as parent:
        inode_flags.clear(path)
        _ioctl(parent, _DESTROY, _VOL_ARGS.pack(0, os.fsencode(path.name)))


def delete_below(path: Path) -> None:
    """Delete all subvolumes under a directory, at any depth. Does nothing on other file systems."""
    with wrap_errors(f"Failed to delete the btrfs subvolumes in {path}"), open_directory(path) as top:
        subvolume_ids = list(nested_ids(top))
        _make_writable(top, subvolume_ids)
        for number in reversed(subvolume_ids):
            with open_by_id(top, number) as subvolume:
                _number, name, above, directory = _describe(subvolume)
                inode_flags.clear(".", subvolume)
            with open_by_id(top, above, directory) as parent_fd, inode_flags.suspended(".", parent_fd):
                _ioctl(parent_fd, _DESTROY, _VOL_ARGS.pack(0, name))


def _make_writable(top: int, subvolume_ids: list[int]) -> None:
    """Make subvolumes writable, since nothing can be deleted from a read-only one."""
    if os.fstat(top).st_ino == _TOP_INODE:
        with suppress(OSError):  # Other file systems use this inode number too.
            set_read_only(top, False)
    for number in subvolume_ids:
        with open_by_id(top, number) as subvolume:
            set_read_only(subvolume, False)


def is_read_only(subvolume: int) -> bool:
    """Return whether an open subvolume is read-only."""
    return bool(struct.unpack("Q", fcntl.ioctl(subvolume, _GET_FLAGS, bytes(8)))[0] & _READ_ONLY)


def set_read_only(subvolume: int, value: bool) -> None:
    """Set or clear the read-only flag of an open subvolume."""
    fcntl.ioctl(subvolume, _SET_FLAGS, struct.pack("Q", _READ_ONLY if value else 0))


def locate(subvolume: int) -> tuple[int, str]:
    """Return the ID of an open subvolume's parent subvolume, and its path there. Fails for very long paths."""
    _number, name, above, directory = _describe(subvolume)
    buffer = bytearray(_INO_LOOKUP_ARGS.pack(above, directory, b""))
    _ioctl(subvolume, _LOOK_UP, buffer)
    return above, os.fsdecode(_INO_LOOKUP_ARGS.unpack(buffer)[2].split(b"\0")[0] + name)


def nested_ids(top: int) -> Iterator[int]:
    """Yield the IDs of all subvolumes under an open directory, parents first. Empty on other file systems."""
    try:
        subvolume_ids = _direct_children(top)
    except OSError as error:
        if error.errno == errno.ENOTTY:
            return
        raise
    for number in subvolume_ids:
        yield number
        with open_by_id(top, number) as subvolume:
            subvolume_ids += [child for child, _directory in _children(subvolume)]


def _direct_children(top: int) -> list[int]:
    """Return the IDs of the subvolumes under an open directory, excluding those nested in them."""
    own, inode = _describe(top)[0], os.fstat(top).st_ino
    known = {_TOP_INODE: False, inode: True}
    return [
        child for child, directory in _children(top) if inode == _TOP_INODE or _is_below(top, own, directory, known)
    ]


def _is_below(top: int, subvolume: int, directory: int, known: dict[int, bool]) -> bool:
    """Return whether a directory inode is `top` or is under it. `known` caches the result by inode number."""
    ancestors = []
    while directory not in known:
        ancestors.append(directory)
        with open_by_id(top, subvolume, directory) as descriptor:
            directory = _parent_inode(descriptor)
    known.update(dict.fromkeys(ancestors, known[directory]))
    return known[directory]


def _parent_inode(directory: int) -> int:
    """Return the inode number of a directory's parent, or that of the subvolume's top at a mount boundary."""
    try:
        above = os.stat("..", dir_fd=directory)
    except FileNotFoundError:  # The parent is outside the mount.
        return _TOP_INODE
    return above.st_ino if above.st_dev == os.fstat(directory).st_dev else _TOP_INODE


def _children(descriptor: int) -> Iterator[tuple[int, int]]:
    """Yield (subvolume ID, parent directory inode) for each direct child of an open subvolume."""
    first, is_whole = 0, False
    while not is_whole:
        buffer = bytearray(_COUNT_AT + 8)
        _CHILD.pack_into(buffer, 0, first, 0)
        is_whole = _read_children(descriptor, buffer)
        for index in range(buffer[_COUNT_AT]):
            first, directory = _CHILD.unpack_from(buffer, 8 + _CHILD.size * index)
            yield first, directory
        first += 1


def _read_children(descriptor: int, buffer: bytearray) -> bool:
    """Fill a buffer with child subvolume entries, and return whether all remaining ones fit."""
    try:
        _ioctl(descriptor, _CHILDREN, buffer)
    except OSError as error:
        if error.errno != errno.EOVERFLOW:
            raise
        return False
    return True


def _describe(subvolume: int) -> tuple[int, bytes, int, int]:
    buffer = bytearray(_DESCRIPTION_SIZE)
    fcntl.ioctl(subvolume, _DESCRIBE, buffer)
    number, name, above, directory = _DESCRIPTION.unpack_from(buffer)
    return number, name.split(b"\0")[0], above, directory


def _ioctl(descriptor: int, request: int, arguments: bytes | bytearray) -> None:
    """Make an ioctl with a large buffer. A `bytearray` receives the result.

    `fcntl.ioctl` holds the GIL for buffers over 1024 bytes, so a slow disk would stop Raft and the lease's renewal.
    """
    buffer = arguments if isinstance(arguments, bytearray) else bytearray(arguments)
    if _libc.ioctl(descriptor, ctypes.c_ulong(request), (ctypes.c_char * len(buffer)).from_buffer(buffer)) < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


@contextmanager
def open_by_id(filesystem: int, subvolume: int, directory: int = _TOP_INODE) -> Iterator[int]:
    """Open a directory by subvolume ID and inode number, on the file system of the descriptor `filesystem`."""
    handle = _HANDLE.pack(
        _HANDLE_SIZE, _HANDLE_TYPE, directory, subvolume, _generation(filesystem, subvolume, directory)
    )
    descriptor = _libc.open_by_handle_at(filesystem, handle, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def _generation(filesystem: int, subvolume: int, inode: int) -> int:
    """Return an inode's generation, which its file handle needs. 0 is a wildcard only from Linux 6.2 on."""
    buffer = bytearray(_SEARCH_KEY.pack(subvolume, inode, inode, 0, 0, 0, _ANY, _INODE, _INODE, 1))
    _ioctl(filesystem, _SEARCH, buffer)
    return int(_GENERATION.unpack_from(buffer)[0])


@contextmanager
def wrap_errors(message: str) -> Iterator[None]:
    """Convert an `OSError` into a `DriverError` whose message starts with `message`."""
    try:
        yield
    except OSError as error:
        reason = "it does not reside on a BTRFS filesystem" if error.errno == errno.ENOTTY else error.strerror
        raise DriverError(f"{message}: {reason}") from None
