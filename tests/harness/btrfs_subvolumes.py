"""Create nested btrfs subvolumes in a container's volume, as Docker or systemd would."""

import os
from pathlib import Path

from lxdnode.drivers.linux.directories import open_directory
from lxdnode.drivers.storage.btrfs import subvolumes

NESTED = {"rootfs/a": "writable", "rootfs/a/x-y/b": "read-only", "rootfs/a/x-y/b/c": "writable"}
"""The expected result of `subvolume_layout` after `create_nested_subvolumes`."""


def create_nested_subvolumes(volume: Path) -> None:
    """Create the nested subvolumes, owned like the rootfs, each with a file that contains its path."""
    owner = (volume / "rootfs").stat()
    for name in NESTED:
        path = volume / name
        path.parent.mkdir(exist_ok=True)
        subvolumes.create(path)
        (path / "file").write_text(name)
        for created in (path.parent, path, path / "file"):
            os.chown(created, owner.st_uid, owner.st_gid)
    subvolumes.make_read_only(volume / "rootfs/a/x-y/b")


def subvolume_layout(volume: Path) -> dict[str, str]:
    """Assert that the files are intact and classify each path as "writable", "read-only" or "directory"."""
    assert [(volume / name / "file").read_text() for name in NESTED] == list(NESTED)
    return {name: _kind(volume / name) for name in NESTED}


def _kind(path: Path) -> str:
    if path.stat().st_dev == path.parent.stat().st_dev:
        return "directory"
    with open_directory(path) as descriptor:
        return "read-only" if subvolumes.is_read_only(descriptor) else "writable"
