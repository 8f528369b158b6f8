"""Find data that an application keeps in its root file system, below one of its image's `VOLUME` paths."""

from collections.abc import Iterable
from pathlib import Path, PurePosixPath

from lxdnode.drivers.config import is_false, is_true
from lxdnode.drivers.linux.files import Root
from lxdnode.drivers.oci import mount_paths
from lxdnode.node.records.instances import Devices

_MAX_DIRECTORIES = 10_000
"""A tree with more directories counts as data."""


def first_unsaved(root: Root, volumes: Iterable[str], devices: Devices) -> str:
    """Return the first path in `volumes` that holds a file which is on no disk device, or "". This call blocks.

    Args:
        root: The root file system without the container's mounts.

    Raises:
        OSError: The files cannot be read.
        InvalidSetting: The path of a disk cannot be resolved.
    """
    disks = (device for device in devices.values() if device.get("type") == "disk")
    certain = (disk for disk in disks if not is_false(disk.get("required")) and not is_true(disk.get("optional")))
    # The image's symlinks below a disk are covered, so they do not tell where another disk is.
    paths = {disk.get("path", "/") for disk in certain} - {"/"}
    targets = mount_paths.resolve_all(root.read_link, dict.fromkeys(paths, mount_paths.no_links))
    safe = set(map(PurePosixPath, targets.values())) - {PurePosixPath("/")}
    for volume in sorted(volumes):
        path = _resolve(root, volume)
        if path and safe.isdisjoint(path.parents) and _has_files(root, path, safe):
            return volume
        if path:
            safe.add(path)  # An image can list one large tree under thousands of names.
    return ""


def _resolve(root: Root, path: str) -> PurePosixPath | None:
    """Return a path without symlinks, or None if it does not exist."""
    try:
        with root.open_path("/") as top, root.open_path(path) as target:
            on_host = PurePosixPath(Path(f"/proc/self/fd/{target}").readlink())
            return "/" / on_host.relative_to(Path(f"/proc/self/fd/{top}").readlink())
    except (FileNotFoundError, NotADirectoryError):
        return None


def _has_files(root: Root, top: PurePosixPath, safe: set[PurePosixPath]) -> bool:
    paths = [top]
    for path in paths:
        if path not in safe:
            if len(paths) > _MAX_DIRECTORIES or root.status(str(path)).type != "directory":
                return True
            paths.extend(path / name for name in root.list(str(path)))
    return False
