"""Subvolumes that lie in a volume: the kernel leaves them out of its snapshots and streams, so each goes by itself.

Owns how they are found, taken out and put back, and how many; refuses to know pools. They are read by number. A path is
followed by `openat2` alone, and only in a copy that nobody else can reach yet. A call may wait for the disk."""

import os
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from itertools import islice
from pathlib import Path, PurePosixPath
from typing import NamedTuple

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.host import inode_flags
from lxdnode.drivers.runtime.files import Root
from lxdnode.drivers.storage.btrfs import subvolumes
from lxdnode.drivers.storage.btrfs.subvolumes import by_number, failing, opened

MOST = 256
"""Subvolumes in one volume that stay such. Each takes a transaction, during which a container stands still."""
_LONGEST = 4000
"""Bytes of a path: the kernel tells and follows hardly more."""
_PLACEHOLDER = 2
"""The inode number of the empty directory that a snapshot has in the place of a subvolume."""


class Inner(NamedTuple):
    """A subvolume in a volume. `path`: where it lies, from the top of the volume, such as "/rootfs/a"."""

    path: str
    readonly: bool = False


Layout = Sequence[Sequence[Inner]]
"""What lies in each of some volumes."""


def is_path(path: str) -> bool:
    """Whether a subvolume can lie there: it leads down from the top by plain names."""
    top, *names = path.split("/")
    is_plain = not top and bool(names) and not {"", ".", ".."} & set(names) and "\0" not in path
    return is_plain and len(path.encode(errors="replace")) <= _LONGEST


def find(volume: Path) -> dict[Inner, int]:
    """The subvolumes in a volume with their numbers, each after the one in which it lies. DriverError, also when they
    are too many or too deep."""
    with failing(f"The btrfs subvolumes in {volume} cannot be read"), opened(volume) as top:
        numbers = list(islice(subvolumes.inside(top), MOST + 1))
        if len(numbers) > MOST:
            raise DriverError(f"More than {MOST} btrfs subvolumes lie in {volume}")
        paths, found = dict[int, str](), dict[Inner, int]()
        for number in numbers:
            with by_number(top, number) as subvolume:
                above, way = subvolumes.locate(subvolume)
                paths[number] = f"{paths.get(above, '')}/{way}"
                found[Inner(paths[number], subvolumes.is_read_only(subvolume))] = number
    if not all(map(is_path, paths.values())):
        raise DriverError(f"A btrfs subvolume lies too deep in {volume}")
    return found


def snapshot(source: Path, target: Path) -> bool:
    """Makes a snapshot of a subvolume, with those in it. False, and nothing is made, when `find` fails or somebody has
    moved one of them meanwhile. DriverError."""
    try:
        found = find(source) if subvolumes.has_others(source) else {}
    except DriverError:
        return False
    subvolumes.snapshot(source, target)
    if not found:
        return True
    with suppress(DriverError):  # Who copies the files instead will say what is wrong.
        _put(target, found, is_marked=True)
        if find(source) == found:
            return True
    subvolumes.delete(target)
    return False


def put_in(volume: Path, parts: Mapping[Inner, Path]) -> None:
    """Gives a volume that nobody else can reach snapshots of other subvolumes. It is writable afterwards. DriverError
    when something is in the place of one, or the directory for it is missing."""
    if parts:
        ordered = sorted(parts, key=lambda one: one.path.count("/"))
        _put(volume, {one: subvolumes.identify(parts[one]).number for one in ordered})


def _put(volume: Path, parts: Mapping[Inner, int], *, is_marked: bool = False) -> None:
    """`is_marked`: each has to find its placeholder."""
    with failing(f"A btrfs subvolume cannot be put into {volume}"), opened(volume) as top:
        subvolumes.set_read_only(top, False)
        for one, number in parts.items():
            with _place_of(volume, one) as (directory, name), by_number(top, number) as source:
                if is_marked and os.stat(name, dir_fd=directory, follow_symlinks=False).st_ino != _PLACEHOLDER:
                    raise DriverError(f"A btrfs subvolume was moved while {volume} was made")
                with suppress(FileNotFoundError):  # A stream has no placeholders.
                    os.rmdir(name, dir_fd=directory)
                subvolumes.snapshot_at(source, directory, name)
        for one in parts:
            if one.readonly:
                with _directory(volume, one.path) as subvolume:
                    subvolumes.set_read_only(subvolume, True)


def take_out(volume: Path, beside: Callable[[Inner], Path]) -> None:
    """Moves the subvolumes in a volume that nobody else can reach to the paths `beside` it, where they are writable.
    DriverError."""
    found = find(volume)
    set_read_only(volume, found.values(), False)
    with failing(f"A btrfs subvolume cannot be taken out of {volume}"):
        for one in reversed(found):
            with _place_of(volume, one) as (directory, name), inode_flags.suspended(name, directory):
                os.rename(name, beside(one), src_dir_fd=directory)


def numbers(path: Path) -> list[int]:
    """Those of all subvolumes in a directory, however many; none on another file system. DriverError."""
    with failing(f"The btrfs subvolumes in {path} cannot be read"), opened(path) as top:
        return list(subvolumes.inside(top))


def read_only(path: Path) -> list[int]:
    """As `numbers`, for those that are read-only. The directory itself may be one: its owner can make it so."""
    with failing(f"The btrfs subvolumes in {path} cannot be read"), opened(path) as top:
        return [number for number, one in _each(top, _with_own(path, top)) if subvolumes.is_read_only(one)]


def set_read_only(path: Path, wanted: Collection[int], value: bool) -> None:
    """Sets the flag of those subvolumes in a directory, and of itself, that have one of these numbers. DriverError."""
    if chosen := set(wanted):
        with failing(f"The btrfs subvolumes in {path} cannot be changed"), opened(path) as top:
            for _number, subvolume in _each(top, chosen.intersection(_with_own(path, top))):
                subvolumes.set_read_only(subvolume, value)


def _with_own(path: Path, top: int) -> Iterator[int]:
    if subvolumes.is_subvolume(path):
        with suppress(DriverError):  # Other file systems have directories with that inode number too.
            yield subvolumes.identify(path).number
    yield from subvolumes.inside(top)


def _each(top: int, wanted: Iterable[int]) -> Iterator[tuple[int, int]]:
    """(number, descriptor) of some subvolumes, one open at a time."""
    for number in wanted:
        with by_number(top, number) as subvolume:
            yield number, subvolume


@contextmanager
def _place_of(volume: Path, one: Inner) -> Iterator[tuple[int, str]]:
    """The open directory in which a subvolume lies, and its name there. The directory keeps its times."""
    path = PurePosixPath(one.path)
    with _directory(volume, str(path.parent)) as directory, inode_flags.suspended(".", directory):
        before = os.fstat(directory)
        yield directory, path.name
        os.utime(directory, ns=(before.st_atime_ns, before.st_mtime_ns))


@contextmanager
def _directory(volume: Path, path: str) -> Iterator[int]:
    with Root(volume, ()) as root, root.directory(path) as descriptor:
        yield descriptor
