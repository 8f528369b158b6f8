"""The descriptions from which custom volumes are recovered, and the conversion of LXD's `dir` and btrfs pools.

An instance's volume holds its own `backup.yaml`. A custom volume cannot, because its users see all its files, so each
custom volume and snapshot is described in `custom-metadata/`, or on ZFS, LVM and Ceph by the driver.
All functions block.
"""

import os
import uuid
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import TypeVar

import msgspec

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage import fsutil
from lxdnode.drivers.storage.base import DIRECTORIES, Kind, is_directory
from lxdnode.drivers.storage.base import Volume as HostVolume
from lxdnode.node.records.storage import Pool, Volume, VolumeSnapshot, to_driver_snapshot
from lxdnode.node.storage import volume_backup_format

_METADATA = "custom-metadata"
_MAX_SIZE = 16 << 20
_Record = TypeVar("_Record", Volume, VolumeSnapshot)


def metadata_path(pool: Path, name: str) -> Path:
    """Return the file that describes a custom volume or snapshot, given the pool's mount point and its name there."""
    return pool / _METADATA / name


def read(path: Path) -> bytes | None:
    """Return the contents of a recovery file, or None if it is missing or not a regular file."""
    if path.is_symlink() or not path.is_file():
        return None
    with path.open("rb") as file:
        return file.read(_MAX_SIZE)


def write(path: Path, text: bytes) -> None:
    """Atomically replace a recovery file if its contents differ. It is not synced: each daemon start checks it."""
    if read(path) == text:
        return
    temporary = path.with_name(f".{path.name[:200]}.new")
    temporary.unlink(missing_ok=True)
    try:
        with open(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o400), "wb") as file:
            file.write(text)
        temporary.rename(path)
    except OSError:
        temporary.unlink(missing_ok=True)
        raise


def encode_description(
    pool: Pool, volume: Volume, snapshot: VolumeSnapshot | None, fits: Callable[[bytes], bool] = lambda _text: True
) -> bytes:
    """Return the recovery description of a custom volume or its snapshot. Free text is left out if it does not fit."""
    if snapshot:  # Only the identity of its volume matters, so that changing the volume does not rewrite all of them.
        volume = msgspec.structs.replace(volume, description="", config={})
    text = volume_backup_format.encode(pool, volume, [snapshot] if snapshot else [])
    if fits(text):
        return text
    return volume_backup_format.encode(pool, _shortened(volume), [_shortened(snapshot)] if snapshot else [])


def _shortened(record: _Record) -> _Record:
    config = {key: value for key, value in record.config.items() if not key.startswith("user.")}
    return msgspec.structs.replace(record, description="", config=config)


def describe_lxd_snapshot(pool: Pool, parent: str, name: str, created_at: float) -> tuple[HostVolume, bytes]:
    """Return the volume and the description for LXD's snapshot `name` of the custom volume PROJECT_VOLUME `parent`."""
    project, _, volume = parent.partition("_")
    id = str(uuid.uuid5(uuid.NAMESPACE_URL, f"{parent}/{name}"))
    snapshot = VolumeSnapshot(name=name, created_at=created_at)
    return to_driver_snapshot(id), encode_description(pool, Volume(name=volume, member=0, project=project), snapshot)


def write_description(mount_point: Path, name: str, text: bytes) -> None:
    """Write the description of a custom volume, or of its snapshot, whose name in the pool is `name`."""
    (mount_point / _METADATA).mkdir(mode=0o700, exist_ok=True)
    write(metadata_path(mount_point, name), text)


def delete_stale_descriptions(mount_point: Path) -> None:
    """Delete the descriptions of custom volumes and snapshots that no longer exist on disk."""
    parents = [mount_point / DIRECTORIES[kind][0] for kind in (Kind.CUSTOM, Kind.CUSTOM_SNAPSHOT)]
    for path in _entries(mount_point / _METADATA):
        if not any((parent / path.name).exists() for parent in parents):
            path.unlink()
    with suppress(OSError):
        (mount_point / _METADATA).rmdir()


def convert_lxd_layout(mount_point: Path, pool: Pool) -> None:
    """Move the snapshots of a pool that LXD wrote to where this daemon keeps them. This can be repeated after a crash.

    Raises:
        DriverError: The pool has virtual machines, which would be lost with it, or cannot be changed.
    """
    try:
        if machines := _entries(mount_point / "virtual-machines"):
            raise DriverError(
                "Cannot recover the pool: it has virtual machines, and recovering those from a pool of LXD is not "
                f"supported. Move {machines[0]} out of the pool first"
            )
        for parent in _entries(mount_point / "containers-snapshots"):
            target = mount_point / DIRECTORIES[Kind.SNAPSHOT][0]
            target.mkdir(mode=DIRECTORIES[Kind.SNAPSHOT][1], exist_ok=True)
            for snapshot in _entries(parent):
                fsutil.make_writable(snapshot)
            parent.rename(target / parent.name)
        for parent in _entries(mount_point / DIRECTORIES[Kind.CUSTOM_SNAPSHOT][0]):
            if "_" in parent.name:  # LXD has a directory PROJECT_VOLUME, whereas snapshots here are named by UUID.
                _convert_volume_snapshots(mount_point, pool, parent)
    except OSError as error:
        raise DriverError(f"Failed to convert the pool from LXD's layout: {error}") from None


def _convert_volume_snapshots(mount_point: Path, pool: Pool, parent: Path) -> None:
    for path in _entries(parent):
        snapshot, text = describe_lxd_snapshot(pool, parent.name, path.name, path.stat().st_ctime)
        write_description(mount_point, snapshot.name, text)
        fsutil.make_writable(path)
        path.rename(parent.with_name(snapshot.name))
    parent.rmdir()


def _entries(directory: Path) -> list[Path]:
    return sorted(directory.iterdir()) if is_directory(directory) else []
