"""Find, detach and reattach the btrfs subvolumes that are nested in a volume.

The kernel omits nested subvolumes from snapshots and send streams, so each is handled separately. They are opened by
ID. Paths are resolved only with `openat2`, and only in a copy that nobody else can reach yet. Calls may block on the
disk.

Nested subvolumes become directories if they exceed the limits below, if one is moved during the copy, or if the
receiver cannot be told about them: a server that takes no list, or a backup in which their file names would collide.
"""

import os
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from itertools import islice
from pathlib import Path, PurePosixPath
from typing import NamedTuple

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux import inode_flags
from lxdnode.drivers.linux.directories import open_directory
from lxdnode.drivers.linux.files import Root
from lxdnode.drivers.storage.btrfs import subvolumes
from lxdnode.drivers.storage.btrfs.subvolumes import open_by_id, wrap_errors

MAX_NESTED = 256
"""Maximum nested subvolumes to preserve per volume. Each takes a btrfs transaction while the container is frozen."""
_MAX_PATH = 4000
"""Maximum path length in bytes, close to what the kernel can report and resolve."""
_PLACEHOLDER = 2
"""Inode number of the empty directory that stands in for a nested subvolume in a snapshot."""


class NestedSubvolume(NamedTuple):
    """A nested subvolume. `path` starts at the top of the volume, such as "/rootfs/a"."""

    path: str
    readonly: bool = False


Layout = Sequence[Sequence[NestedSubvolume]]
"""The nested subvolumes of each volume in a list."""


def is_valid_path(path: str) -> bool:
    """Return whether a nested subvolume's path is valid: absolute, normalized and not too long."""
    top, *names = path.split("/")
    is_plain = not top and bool(names) and not {"", ".", ".."} & set(names) and "\0" not in path
    return is_plain and len(path.encode(errors="replace")) <= _MAX_PATH


def find(volume: Path) -> dict[NestedSubvolume, int]:
    """Return a volume's nested subvolumes with their IDs, parents first.

    Raises:
        DriverError: They cannot be listed, or are too many or too deep.
    """
    with wrap_errors(f"Failed to list the btrfs subvolumes in {volume}"), open_directory(volume) as top:
        numbers = list(islice(subvolumes.nested_ids(top), MAX_NESTED + 1))
        if len(numbers) > MAX_NESTED:
            raise DriverError(f"More than {MAX_NESTED} btrfs subvolumes are nested in {volume}")
        paths, nested = dict[int, str](), dict[NestedSubvolume, int]()
        for number in numbers:
            with open_by_id(top, number) as subvolume:
                above, relative_path = subvolumes.locate(subvolume)
                paths[number] = f"{paths.get(above, '')}/{relative_path}"
                nested[NestedSubvolume(paths[number], subvolumes.is_read_only(subvolume))] = number
    if not all(map(is_valid_path, paths.values())):
        raise DriverError(f"A btrfs subvolume is nested too deep in {volume}")
    return nested


def snapshot(source: Path, target: Path) -> bool:
    """Snapshot a subvolume together with its nested subvolumes.

    Returns:
        False, with nothing created, if the nested subvolumes could not be listed or one was moved concurrently.

    Raises:
        DriverError: The top-level snapshot failed.
    """
    try:
        nested = find(source) if subvolumes.has_nested(source) else {}
    except DriverError:
        return False
    subvolumes.snapshot(source, target)
    if not nested:
        return True
    with suppress(DriverError):  # The fallback file copy will report the error.
        _insert(target, nested, expect_placeholder=True)
        if find(source) == nested:
            return True
    subvolumes.delete(target)
    return False


def insert_nested(volume: Path, parts: Mapping[NestedSubvolume, Path]) -> None:
    """Recreate a volume's nested subvolumes as snapshots of separately stored subvolumes.

    The volume must not be reachable by anyone else yet. It is left writable.

    Args:
        parts: Maps each nested subvolume to the path of the subvolume that holds its data.

    Raises:
        DriverError: A target path is occupied or its parent directory is missing.
    """
    if parts:
        ordered = sorted(parts, key=lambda subvolume: subvolume.path.count("/"))
        _insert(volume, {subvolume: subvolumes.identify(parts[subvolume]).number for subvolume in ordered})


def _insert(volume: Path, parts: Mapping[NestedSubvolume, int], *, expect_placeholder: bool = False) -> None:
    """Create nested subvolumes in a volume as snapshots of existing subvolumes.

    Args:
        parts: Maps each nested subvolume to the ID of the subvolume to snapshot.
        expect_placeholder: Require each target to be the empty directory that btrfs leaves in a snapshot in place of a
            nested subvolume.
    """
    with wrap_errors(f"Failed to insert a nested btrfs subvolume into {volume}"), open_directory(volume) as top:
        subvolumes.set_read_only(top, False)
        for nested, number in parts.items():
            with _parent_of(volume, nested) as (directory, name), open_by_id(top, number) as source:
                if expect_placeholder and os.stat(name, dir_fd=directory, follow_symlinks=False).st_ino != _PLACEHOLDER:
                    raise DriverError(f"A nested btrfs subvolume was moved while {volume} was being created")
                with suppress(FileNotFoundError):  # A stream has no placeholders.
                    os.rmdir(name, dir_fd=directory)
                subvolumes.snapshot_at(source, directory, name)
        for nested in parts:
            if nested.readonly:
                with _directory(volume, nested.path) as subvolume:
                    subvolumes.set_read_only(subvolume, True)


def extract_nested(volume: Path, destination: Callable[[NestedSubvolume], Path]) -> None:
    """Move each nested subvolume out of a volume, to the path that `destination` returns for it.

    The volume must not be reachable by anyone else. The moved subvolumes are left writable.
    """
    nested = find(volume)
    set_read_only(volume, nested.values(), False)
    with wrap_errors(f"Failed to move a nested btrfs subvolume out of {volume}"):
        for subvolume in reversed(nested):
            with _parent_of(volume, subvolume) as (directory, name), inode_flags.suspended(name, directory):
                os.rename(name, destination(subvolume), src_dir_fd=directory)


def subvolume_ids(path: Path) -> list[int]:
    """Return the IDs of all subvolumes under a directory, without limit. Empty on other file systems."""
    with wrap_errors(f"Failed to list the btrfs subvolumes in {path}"), open_directory(path) as top:
        return list(subvolumes.nested_ids(top))


def read_only_ids(path: Path) -> list[int]:
    """Return the IDs of the read-only subvolumes under a directory, including the directory itself."""
    with wrap_errors(f"Failed to list the btrfs subvolumes in {path}"), open_directory(path) as top:
        return [
            number
            for number, subvolume in _open_each(top, _ids_including_self(path, top))
            if subvolumes.is_read_only(subvolume)
        ]


def set_read_only(path: Path, wanted: Collection[int], value: bool) -> None:
    """Set the read-only flag of the subvolumes at or under a directory whose IDs are in `wanted`."""
    if chosen := set(wanted):
        with (
            wrap_errors(f"Failed to change the read-only flag of the btrfs subvolumes in {path}"),
            open_directory(path) as top,
        ):
            for _number, subvolume in _open_each(top, chosen.intersection(_ids_including_self(path, top))):
                subvolumes.set_read_only(subvolume, value)


def _ids_including_self(path: Path, top: int) -> Iterator[int]:
    if subvolumes.is_subvolume(path):
        with suppress(DriverError):  # Other file systems have directories with that inode number too.
            yield subvolumes.identify(path).number
    yield from subvolumes.nested_ids(top)


def _open_each(top: int, wanted: Iterable[int]) -> Iterator[tuple[int, int]]:
    """Yield (ID, descriptor) for each given subvolume, keeping one open at a time."""
    for number in wanted:
        with open_by_id(top, number) as subvolume:
            yield number, subvolume


@contextmanager
def _parent_of(volume: Path, subvolume: NestedSubvolume) -> Iterator[tuple[int, str]]:
    """Yield a nested subvolume's open parent directory and its name, preserving the directory's timestamps."""
    path = PurePosixPath(subvolume.path)
    with _directory(volume, str(path.parent)) as directory, inode_flags.suspended(".", directory):
        before = os.fstat(directory)
        yield directory, path.name
        os.utime(directory, ns=(before.st_atime_ns, before.st_mtime_ns))


@contextmanager
def _directory(volume: Path, path: str) -> Iterator[int]:
    with Root(volume, ()) as root, root.directory(path) as descriptor:
        yield descriptor
