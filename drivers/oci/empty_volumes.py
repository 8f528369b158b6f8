"""Decide whether a volume is still empty, although containers have created mount points in it.

A disk within another disk's path needs a mount point in that volume. Before a start creates any, their paths are noted
in an extended attribute of the volume, so that other applications and later starts can tell them from data.

The functions block. They take the volume's directory on the host, whose contents and attributes are untrusted.
"""

import os
import stat
from collections.abc import Collection, Iterable
from contextlib import suppress
from pathlib import Path, PurePosixPath

from lxdnode.drivers import sandbox
from lxdnode.drivers.linux.directories import open_directory
from lxdnode.drivers.oci.runtime_files import LOST_AND_FOUND

_MOUNT_POINTS = "user.lxd-node.mount-points"
_MAX_DEPTH = 32


def mount_points(top: Path) -> set[str]:
    """Return the noted mount points of a volume and their parents, as relative paths."""
    try:
        noted = os.fsdecode(os.getxattr(top, _MOUNT_POINTS)).split("\0")
    except OSError:
        return set()
    return {path for path in noted if path.count("/") < _MAX_DEPTH}


def note_mount_points(top: Path, paths: Iterable[PurePosixPath]) -> None:
    """Note the relative paths at which a start is about to create mount points in an empty volume."""
    noted = mount_points(top)
    added = {"/".join(path.parts[:count]) for path in paths for count in range(1, _MAX_DEPTH + 1)} - noted
    if added:
        with suppress(OSError):  # Without the attribute, the mount points count as data from the next start on.
            os.setxattr(top, _MOUNT_POINTS, os.fsencode("\0".join(sorted(noted | added))))


def is_empty(top: Path, ignored: Collection[str] = ()) -> bool:
    """Return whether a directory has only empty mount points, an empty `lost+found` and the `ignored` names."""
    try:
        return _has_only(top, "", mount_points(top) | {LOST_AND_FOUND}, ignored)
    except (FileNotFoundError, NotADirectoryError):  # The disk is a file, or another container is writing to it.
        return False


def _has_only(directory: Path, prefix: str, allowed: set[str], ignored: Collection[str]) -> bool:
    with os.scandir(directory) as entries:
        for entry in entries:
            path = prefix + entry.name
            if path in ignored:
                continue
            if path not in allowed:
                return False
            status = entry.stat(follow_symlinks=False)
            if stat.S_ISDIR(status.st_mode):
                with open_directory(directory / entry.name) as child:
                    if not _has_only(sandbox.DESCRIPTORS / str(child), f"{path}/", allowed, ignored):
                        return False
            elif status.st_size or not stat.S_ISREG(status.st_mode) or path == LOST_AND_FOUND:
                return False
    return True
