"""Find, detach and reattach the btrfs subvolumes that are nested in a volume.

The kernel omits nested subvolumes from snapshots and send streams, so each is handled separately. They are opened by
ID. Paths are resolved only with `openat2`, and only in a copy that nobody else can reach yet. Calls may block on the
disk.
"""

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
"""Maximum nested subvolumes to preserve per volume. Each takes a btrfs transaction while the container is frozen."""
_LONGEST = 4000
"""Maximum path length in bytes, close to what the kernel can report and resolve."""
_PLACEHOLDER = 2
"""Inode number of the empty directory that stands in for a nested subvolume in a snapshot."""


class Inner(NamedTuple):
    """A nested subvolume. `path` starts at the top of the volume, such as "/rootfs/a"."""

    path: str
    readonly: bool = False


Layout = Sequence[Sequence[Inner]]
"""The nested subvolumes of each volume in a list."""


def is_path(path: str) -> bool:
    """Return whether a nested subvolume's path is valid: absolute, normalized and not too long."""
    top, *names = path.split("/")
    is_plain = not top and bool(names) and not {"", ".", ".."} & set(names) and "\0" not in path
    return is_plain and len(path.encode(errors="replace")) <= _LONGEST


def find(volume: Path) -> dict[Inner, int]:
    """Return a volume's nested subvolumes with their IDs, parents first.

    Raises:
        DriverError: They cannot be listed, or are too many or too deep.
    """
    with failing(f"Failed to list the btrfs subvolumes in {volume}"), opened(volume) as top:
        numbers = list(islice(subvolumes.inside(top), MOST + 1))
        if len(numbers) > MOST:
            raise DriverError(f"More than {MOST} btrfs subvolumes are nested in {volume}")
        paths, found = dict[int, str](), dict[Inner, int]()
        for number in numbers:
            with by_number(top, number) as subvolume:
                above, way = subvolumes.locate(subvolume)
                paths[number] = f"{paths.get(above, '')}/{way}"
                found[Inner(paths[number], subvolumes.is_read_only(subvolume))] = number
    if not all(map(is_path, paths.values())):
        raise DriverError(f"A btrfs subvolume is nested too deep in {volume}")
    return found


def snapshot(source: Path, target: Path) -> bool:
    """Snapshot a subvolume together with its nested subvolumes.

    Returns:
        False, with nothing created, if the nested subvolumes could not be listed or one was moved concurrently.

    Raises:
        DriverError: The top-level snapshot failed.
    """
    try:
        found = find(source) if subvolumes.has_others(source) else {}
    except DriverError:
        return False
    subvolumes.snapshot(source, target)
    if not found:
        return True
    with suppress(DriverError):  # The fallback file copy will report the error.
        _put(target, found, is_marked=True)
        if find(source) == found:
            return True
    subvolumes.delete(target)
    return False


def put_in(volume: Path, parts: Mapping[Inner, Path]) -> None:
    """Insert snapshots of other subvolumes into a volume that nobody else can reach, leaving it writable.

    Raises:
        DriverError: A target path is occupied or its parent directory is missing.
    """
    if parts:
        ordered = sorted(parts, key=lambda one: one.path.count("/"))
        _put(volume, {one: subvolumes.identify(parts[one]).number for one in ordered})


def _put(volume: Path, parts: Mapping[Inner, int], *, is_marked: bool = False) -> None:
    """Snapshot subvolumes, by ID, into a volume. With `is_marked`, each must replace its placeholder directory."""
    with failing(f"Failed to insert a nested btrfs subvolume into {volume}"), opened(volume) as top:
        subvolumes.set_read_only(top, False)
        for one, number in parts.items():
            with _place_of(volume, one) as (directory, name), by_number(top, number) as source:
                if is_marked and os.stat(name, dir_fd=directory, follow_symlinks=False).st_ino != _PLACEHOLDER:
                    raise DriverError(f"A nested btrfs subvolume was moved while {volume} was being created")
                with suppress(FileNotFoundError):  # A stream has no placeholders.
                    os.rmdir(name, dir_fd=directory)
                subvolumes.snapshot_at(source, directory, name)
        for one in parts:
            if one.readonly:
                with _directory(volume, one.path) as subvolume:
                    subvolumes.set_read_only(subvolume, True)


def take_out(volume: Path, beside: Callable[[Inner], Path]) -> None:
    """Move the nested subvolumes of a volume that nobody else can reach to the paths that `beside` returns.

    They are left writable.
    """
    found = find(volume)
    set_read_only(volume, found.values(), False)
    with failing(f"Failed to move a nested btrfs subvolume out of {volume}"):
        for one in reversed(found):
            with _place_of(volume, one) as (directory, name), inode_flags.suspended(name, directory):
                os.rename(name, beside(one), src_dir_fd=directory)


def numbers(path: Path) -> list[int]:
    """Return the IDs of all subvolumes under a directory, without limit. Empty on other file systems."""
    with failing(f"Failed to list the btrfs subvolumes in {path}"), opened(path) as top:
        return list(subvolumes.inside(top))


def read_only(path: Path) -> list[int]:
    """Return the IDs of the read-only subvolumes under a directory, including the directory itself."""
    with failing(f"Failed to list the btrfs subvolumes in {path}"), opened(path) as top:
        return [number for number, one in _each(top, _with_own(path, top)) if subvolumes.is_read_only(one)]


def set_read_only(path: Path, wanted: Collection[int], value: bool) -> None:
    """Set the read-only flag of the subvolumes at or under a directory whose IDs are in `wanted`."""
    if chosen := set(wanted):
        with failing(f"Failed to change the read-only flag of the btrfs subvolumes in {path}"), opened(path) as top:
            for _number, subvolume in _each(top, chosen.intersection(_with_own(path, top))):
                subvolumes.set_read_only(subvolume, value)


def _with_own(path: Path, top: int) -> Iterator[int]:
    if subvolumes.is_subvolume(path):
        with suppress(DriverError):  # Other file systems have directories with that inode number too.
            yield subvolumes.identify(path).number
    yield from subvolumes.inside(top)


def _each(top: int, wanted: Iterable[int]) -> Iterator[tuple[int, int]]:
    """Yield (ID, descriptor) for each given subvolume, keeping one open at a time."""
    for number in wanted:
        with by_number(top, number) as subvolume:
            yield number, subvolume


@contextmanager
def _place_of(volume: Path, one: Inner) -> Iterator[tuple[int, str]]:
    """Yield a nested subvolume's open parent directory and its name, preserving the directory's timestamps."""
    path = PurePosixPath(one.path)
    with _directory(volume, str(path.parent)) as directory, inode_flags.suspended(".", directory):
        before = os.fstat(directory)
        yield directory, path.name
        os.utime(directory, ns=(before.st_atime_ns, before.st_mtime_ns))


@contextmanager
def _directory(volume: Path, path: str) -> Iterator[int]:
    with Root(volume, ()) as root, root.directory(path) as descriptor:
        yield descriptor
