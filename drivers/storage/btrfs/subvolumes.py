"""Subvolumes of btrfs, by the kernel's own calls.

Owns the calls; refuses to know pools and volumes. What a container has made in its volume is reached by number, never
by a path: somebody may still have a directory of it open, and put a link in the way. A call may wait for the disk."""

import ctypes
import errno
import fcntl
import os
import struct
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple
from uuid import UUID

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage.base import is_directory

_CREATE, _DESTROY, _SNAPSHOT, _SET_FLAGS = 0x5000940E, 0x5000940F, 0x50009417, 0x4008941A
_SYNC = 0x9408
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
    with _failing(f"The btrfs subvolume {path} cannot be read"), _opened(path) as descriptor:
        return Identity(*_IDENTITY.unpack_from(fcntl.ioctl(descriptor, _DESCRIBE, bytes(_DESCRIPTION_SIZE))))


def file_system(path: Path) -> str:
    """The UUID of the btrfs that a directory is in. DriverError."""
    with _failing(f"The btrfs subvolume {path} cannot be read"), _opened(path) as descriptor:
        [found] = _FILE_SYSTEM.unpack(fcntl.ioctl(descriptor, _DESCRIBE_ALL, bytes(_FILE_SYSTEM.size)))
    return str(UUID(bytes=found))


def is_subvolume(path: Path) -> bool:
    """Whether a directory of a btrfs is the top of a subvolume."""
    return is_directory(path) and path.stat().st_ino == _TOP


def born(path: Path) -> tuple[int, int]:
    """When the top directory of a subvolume was made, in seconds and nanoseconds. Snapshots of one origin, however far
    apart, have the same. DriverError."""
    answer = ctypes.create_string_buffer(_STATX.size)
    with _failing(f"The btrfs subvolume {path} cannot be read"):
        if _libc.statx(-1, os.fsencode(path.absolute()), _NO_LINK, _BIRTH, answer):
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    seconds, nanoseconds = _STATX.unpack(answer)
    return seconds, nanoseconds


def has_others(path: Path) -> bool:
    """Whether subvolumes lie in one: the root user of a container may have made some. DriverError."""
    with _failing(f"The btrfs subvolume {path} cannot be read"), _opened(path) as descriptor:
        return next(_children(descriptor), None) is not None


def create(path: Path) -> None:
    """Makes an empty subvolume. DriverError."""
    with _failing(f"The btrfs subvolume {path} cannot be made"), _opened(path.parent) as parent:
        _change(parent, _CREATE, _BY_NAME.pack(0, os.fsencode(path.name)))


def snapshot(source: Path, target: Path) -> None:
    """Makes a subvolume with the content that another one has at this moment, but for the subvolumes in it.
    DriverError."""
    failing = _failing(f"The btrfs subvolume {target} cannot be made")
    with failing, _opened(source) as descriptor, _opened(target.parent) as parent:
        _change(parent, _SNAPSHOT, _OF_ANOTHER.pack(descriptor, 0, 0, b"", os.fsencode(target.name)))


def seal(path: Path) -> None:
    """Makes a subvolume read-only. DriverError."""
    with _failing(f"The btrfs subvolume {path} cannot be made read-only"), _opened(path) as descriptor:
        fcntl.ioctl(descriptor, _SET_FLAGS, struct.pack("Q", _READ_ONLY))


def mark_received(path: Path) -> None:
    """Lets a read-only subvolume that was sent from here pass for one that was received. `btrfs receive` copies data
    only from such ones. DriverError."""
    own = identify(path)
    if not any(own.received):
        with _failing(f"The btrfs subvolume {path} cannot be marked"), _opened(path) as descriptor:
            _make_writable(descriptor)
            fcntl.ioctl(descriptor, _SET_RECEIVED, _RECEIVED.pack(own.uuid, own.changed))
        seal(path)


def rename(path: Path, new: Path) -> None:
    """Gives a subvolume, or a folder of them, another name. DriverError."""
    with _failing(f"{path} cannot be renamed"):
        path.rename(new)


def sync(path: Path) -> None:
    """Has all on the disk that was written to the file system before. DriverError."""
    with _failing(f"The btrfs subvolume {path} cannot be written to the disk"), _opened(path) as descriptor:
        fcntl.ioctl(descriptor, _SYNC)


def delete(path: Path) -> None:
    """Removes a subvolume, and those that lie in it. DriverError."""
    delete_below(path)
    with _failing(f"The btrfs subvolume {path} cannot be removed"), _opened(path.parent) as parent:
        _change(parent, _DESTROY, _BY_NAME.pack(0, os.fsencode(path.name)))


def delete_below(path: Path) -> None:
    """Removes the subvolumes that lie in a directory, however deep; nothing on another file system. DriverError."""
    with _failing(f"The btrfs subvolumes in {path} cannot be removed"), _opened(path) as top:
        try:
            found = _below(top)
        except OSError as error:
            if error.errno == errno.ENOTTY:
                return
            raise
        if os.fstat(top).st_ino == _TOP:
            _make_writable(top)
        for number in found:
            with _by_number(top, number, _TOP) as subvolume:
                _make_writable(subvolume)
                found += [child for child, _directory in _children(subvolume)]
        for number in reversed(found):
            with _by_number(top, number, _TOP) as subvolume:
                _number, name, above, directory = _describe(subvolume)
            with _by_number(top, above, directory) as place:
                _change(place, _DESTROY, _BY_NAME.pack(0, name))


def _make_writable(subvolume: int) -> None:
    """Nothing goes from one that is read-only."""
    fcntl.ioctl(subvolume, _SET_FLAGS, struct.pack("Q", 0))


def _below(top: int) -> list[int]:
    """The subvolumes in an open directory, without those that lie in them."""
    own, known = _describe(top)[0], {_TOP: False, os.fstat(top).st_ino: True}
    return [child for child, directory in _children(top) if _is_below(top, own, directory, known)]


def _is_below(top: int, subvolume: int, directory: int, known: dict[int, bool]) -> bool:
    """Whether a directory of a subvolume is the one that is open as `top`, or lies in it. `known`: by the number of a
    directory, where that is clear."""
    way = []
    while directory not in known:
        way.append(directory)
        with _by_number(top, subvolume, directory) as descriptor:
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
def _opened(path: Path) -> Iterator[int]:
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


@contextmanager
def _by_number(filesystem: int, subvolume: int, directory: int) -> Iterator[int]:
    """A directory of a subvolume of the file system on which a descriptor is."""
    handle = _HANDLE.pack(_HANDLE_SIZE, _HANDLE_TYPE, directory, subvolume, 0)
    descriptor = _libc.open_by_handle_at(filesystem, handle, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    try:
        yield descriptor
    finally:
        os.close(descriptor)


@contextmanager
def _failing(words: str) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        reason = "it does not reside on a BTRFS filesystem" if error.errno == errno.ENOTTY else error.strerror
        raise DriverError(f"{words}: {reason}") from None
