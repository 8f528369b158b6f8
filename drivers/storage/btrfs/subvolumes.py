"""Subvolumes of btrfs, by the kernel's own calls.

Owns the calls; refuses to know pools and volumes. What a container has made in its volume is reached by number, never
by a path: somebody may still have a directory of it open, and put a link in the way. A call may wait for the disk."""

import ctypes
import errno
import fcntl
import os
import struct
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple
from uuid import UUID

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.host import inode_flags
from lxdnode.drivers.storage.base import is_directory

_CREATE, _DESTROY, _SNAPSHOT, _SET_FLAGS = 0x5000940E, 0x5000940F, 0x50009417, 0x4008941A
_SYNC, _GET_FLAGS = 0x9408, 0x80089419
_LOOK_UP, _WAY = 0xD0009412, struct.Struct("QQ4080s")
_READ_ONLY = 1 << 1
_BY_NAME = struct.Struct("q4088s")
_OF_ANOTHER = struct.Struct("qQQ32s4040s")

_CHILDREN, _DESCRIBE = 0xD000943D, 0x81F8943C
_CHILD = struct.Struct("QQ")
_COUNT_AT, _DESCRIPTION_SIZE = 4088, 504
_DESCRIPTION = struct.Struct("Q256sQQ")
"""The number of a subvolume, its name, the subvolume that it lies in, and the directory there."""
_IDENTITY = struct.Struct("Q288x16s16s16sQ")
_SET_RECEIVED, _RECEIVED = 0xC0C89425, struct.Struct("16sQ176x")
_DESCRIBE_ALL, _FILE_SYSTEM = 0x8400941F, struct.Struct("16x16s992x")

_HANDLE = struct.Struct("=IiQQI")
_HANDLE_SIZE, _HANDLE_TYPE = 20, 0x4D
_SEARCH, _INODE, _ANY = 0xD0009411, 1, 2**64 - 1
_QUESTION = struct.Struct("7Q3I4028x")
"""A subvolume; the least and most of inode, offset, transaction and kind of item; how many items are wanted."""
_GENERATION = struct.Struct("<136xI")
_TOP = 256
"""The inode number of the top directory of each subvolume."""
_libc = ctypes.CDLL(None, use_errno=True)
_STATX, _NO_LINK, _BIRTH = struct.Struct("80xqI164x"), 0x100, 0x800
"""Of `struct statx` the time of birth; its flag for a link itself, and the one that asks for that time."""


class Identity(NamedTuple):
    """`parent`: the UUID of the subvolume of which this one is a snapshot. `received`: that of the one which was
    sent to make it. Both are zeros for none. `changed`: the transaction of its last change."""

    number: int
    uuid: bytes
    parent: bytes
    received: bytes
    changed: int


def identify(path: Path) -> Identity:
    """Which subvolume a directory is in. DriverError."""
    with failing(f"The btrfs subvolume {path} cannot be read"), opened(path) as descriptor:
        return Identity(*_IDENTITY.unpack_from(fcntl.ioctl(descriptor, _DESCRIBE, bytes(_DESCRIPTION_SIZE))))


def file_system(path: Path) -> str:
    """The UUID of the btrfs that a directory is in. DriverError."""
    with failing(f"The btrfs subvolume {path} cannot be read"), opened(path) as descriptor:
        [found] = _FILE_SYSTEM.unpack(fcntl.ioctl(descriptor, _DESCRIBE_ALL, bytes(_FILE_SYSTEM.size)))
    return str(UUID(bytes=found))


def is_in_btrfs(path: Path) -> bool:
    """Whether a directory lies in a btrfs, at whatever place."""
    try:
        file_system(path)
    except DriverError:
        return False
    return True


def is_subvolume(path: Path) -> bool:
    """Whether a directory of a btrfs is the top of a subvolume."""
    return is_directory(path) and path.stat().st_ino == _TOP


def born(path: Path) -> tuple[int, int]:
    """When the top directory of a subvolume was made, in seconds and nanoseconds. Snapshots of one origin, however far
    apart, have the same. DriverError."""
    answer = ctypes.create_string_buffer(_STATX.size)
    with failing(f"The btrfs subvolume {path} cannot be read"):
        if _libc.statx(-1, os.fsencode(path.absolute()), _NO_LINK, _BIRTH, answer):
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    seconds, nanoseconds = _STATX.unpack(answer)
    return seconds, nanoseconds


def has_others(path: Path) -> bool:
    """Whether subvolumes lie in one: the root user of a container may have made some. DriverError."""
    with failing(f"The btrfs subvolume {path} cannot be read"), opened(path) as descriptor:
        return next(_children(descriptor), None) is not None


def create(path: Path) -> None:
    """Makes an empty subvolume. DriverError."""
    with failing(f"The btrfs subvolume {path} cannot be made"), opened(path.parent) as parent:
        _change(parent, _CREATE, _BY_NAME.pack(0, os.fsencode(path.name)))


def snapshot(source: Path, target: Path) -> None:
    """Makes a subvolume with the content that another one has at this moment, but for the subvolumes in it.
    DriverError."""
    said = failing(f"The btrfs subvolume {target} cannot be made")
    with said, opened(source) as descriptor, opened(target.parent) as parent:
        snapshot_at(descriptor, parent, target.name)


def snapshot_at(subvolume: int, directory: int, name: str) -> None:
    """The same of an open subvolume, in an open directory. OSError."""
    _change(directory, _SNAPSHOT, _OF_ANOTHER.pack(subvolume, 0, 0, b"", os.fsencode(name)))


def seal(path: Path) -> None:
    """Makes a subvolume read-only. DriverError."""
    with failing(f"The btrfs subvolume {path} cannot be made read-only"), opened(path) as descriptor:
        set_read_only(descriptor, True)


def mark_received(path: Path) -> None:
    """Lets a read-only subvolume that was sent from here pass for one that was received. `btrfs receive` copies data
    only from such ones. DriverError."""
    own = identify(path)
    if not any(own.received):
        with failing(f"The btrfs subvolume {path} cannot be marked"), opened(path) as descriptor:
            set_read_only(descriptor, False)
            fcntl.ioctl(descriptor, _SET_RECEIVED, _RECEIVED.pack(own.uuid, own.changed))
        seal(path)


def rename(path: Path, new: Path) -> None:
    """Gives a subvolume, or a folder of them, another name. DriverError."""
    with failing(f"{path} cannot be renamed"), inode_flags.suspended(path):
        path.rename(new)


def sync(path: Path) -> None:
    """Has all on the disk that was written to the file system before. DriverError."""
    with failing(f"The btrfs subvolume {path} cannot be written to the disk"), opened(path) as descriptor:
        fcntl.ioctl(descriptor, _SYNC)


def delete(path: Path) -> None:
    """Removes a subvolume, and those that lie in it. DriverError."""
    delete_below(path)
    with failing(f"The btrfs subvolume {path} cannot be removed"), opened(path.parent) as parent:
        inode_flags.clear(path)
        _change(parent, _DESTROY, _BY_NAME.pack(0, os.fsencode(path.name)))


def delete_below(path: Path) -> None:
    """Removes the subvolumes that lie in a directory, however deep; nothing on another file system. DriverError."""
    with failing(f"The btrfs subvolumes in {path} cannot be removed"), opened(path) as top:
        found = list(inside(top))
        _make_writable(top, found)
        for number in reversed(found):
            with by_number(top, number) as subvolume:
                _number, name, above, directory = _describe(subvolume)
                inode_flags.clear(".", subvolume)
            with by_number(top, above, directory) as place, inode_flags.suspended(".", place):
                _change(place, _DESTROY, _BY_NAME.pack(0, name))


def _make_writable(top: int, found: list[int]) -> None:
    """Nothing goes from one that is read-only."""
    if os.fstat(top).st_ino == _TOP:
        with suppress(OSError):  # Other file systems have this number too.
            set_read_only(top, False)
    for number in found:
        with by_number(top, number) as subvolume:
            set_read_only(subvolume, False)


def is_read_only(subvolume: int) -> bool:
    """Of an open subvolume. OSError."""
    return bool(struct.unpack("Q", fcntl.ioctl(subvolume, _GET_FLAGS, bytes(8)))[0] & _READ_ONLY)


def set_read_only(subvolume: int, value: bool) -> None:
    """Of an open subvolume. OSError."""
    fcntl.ioctl(subvolume, _SET_FLAGS, struct.pack("Q", _READ_ONLY if value else 0))


def locate(subvolume: int) -> tuple[int, str]:
    """The number of the subvolume in which an open one lies, and its path there. OSError, also for a very long one."""
    _number, name, above, directory = _describe(subvolume)
    answer = bytearray(_WAY.pack(above, directory, b""))
    fcntl.ioctl(subvolume, _LOOK_UP, answer)
    return above, os.fsdecode(_WAY.unpack(answer)[2].split(b"\0")[0] + name)


def inside(top: int) -> Iterator[int]:
    """The numbers of the subvolumes in an open directory, each after the one in which it lies; none on another file
    system. OSError."""
    try:
        found = _below(top)
    except OSError as error:
        if error.errno == errno.ENOTTY:
            return
        raise
    for number in found:
        yield number
        with by_number(top, number) as subvolume:
            found += [child for child, _directory in _children(subvolume)]


def _below(top: int) -> list[int]:
    """The subvolumes in an open directory, without those that lie in them."""
    own, inode = _describe(top)[0], os.fstat(top).st_ino
    known = {_TOP: False, inode: True}
    return [child for child, directory in _children(top) if inode == _TOP or _is_below(top, own, directory, known)]


def _is_below(top: int, subvolume: int, directory: int, known: dict[int, bool]) -> bool:
    """Whether a directory of a subvolume is the one that is open as `top`, or lies in it. `known`: by the number of a
    directory, where that is clear."""
    way = []
    while directory not in known:
        way.append(directory)
        with by_number(top, subvolume, directory) as descriptor:
            directory = _above(descriptor)
    known.update(dict.fromkeys(way, known[directory]))
    return known[directory]


def _above(directory: int) -> int:
    """The number of the directory above; the top when this is where a mount begins."""
    try:
        above = os.stat("..", dir_fd=directory)
    except FileNotFoundError:  # It lies outside of what is mounted.
        return _TOP
    return above.st_ino if above.st_dev == os.fstat(directory).st_dev else _TOP


def _children(descriptor: int) -> Iterator[tuple[int, int]]:
    """(subvolume, directory in which it lies) of each one in an open subvolume, without those that lie in them."""
    first, is_whole = 0, False
    while not is_whole:
        answer = bytearray(_COUNT_AT + 8)
        _CHILD.pack_into(answer, 0, first, 0)
        is_whole = _ask_for_children(descriptor, answer)
        for index in range(answer[_COUNT_AT]):
            first, directory = _CHILD.unpack_from(answer, 8 + _CHILD.size * index)
            yield first, directory
        first += 1


def _ask_for_children(descriptor: int, answer: bytearray) -> bool:
    """Whether the answer has room for all."""
    try:
        fcntl.ioctl(descriptor, _CHILDREN, answer)
    except OSError as error:
        if error.errno != errno.EOVERFLOW:
            raise
        return False
    return True


def _describe(subvolume: int) -> tuple[int, bytes, int, int]:
    answer = bytearray(_DESCRIPTION_SIZE)
    fcntl.ioctl(subvolume, _DESCRIBE, answer)
    number, name, above, directory = _DESCRIPTION.unpack_from(answer)
    return number, name.split(b"\0")[0], above, directory


def _change(parent: int, request: int, arguments: bytes) -> None:
    fcntl.ioctl(parent, request, bytearray(arguments))  # Python takes no more than 1024 bytes that are fixed.


@contextmanager
def opened(path: Path) -> Iterator[int]:
    """The top of a volume, or a directory that holds volumes. OSError."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


@contextmanager
def by_number(filesystem: int, subvolume: int, directory: int = _TOP) -> Iterator[int]:
    """A directory of a subvolume of the file system on which a descriptor is. OSError."""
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
    """What the handle of an inode has besides its numbers. Only from Linux 6.2 on does 0 stand for any."""
    answer = bytearray(_QUESTION.pack(subvolume, inode, inode, 0, 0, 0, _ANY, _INODE, _INODE, 1))
    fcntl.ioctl(filesystem, _SEARCH, answer)
    return int(_GENERATION.unpack_from(answer)[0])


@contextmanager
def failing(words: str) -> Iterator[None]:
    """Makes a DriverError that begins with some words of an OSError."""
    try:
        yield
    except OSError as error:
        reason = "it does not reside on a BTRFS filesystem" if error.errno == errno.ENOTTY else error.strerror
        raise DriverError(f"{words}: {reason}") from None
