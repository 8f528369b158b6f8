"""Convert the datasets of a ZFS pool that LXD wrote to this driver's layout.

Containers and custom volumes already have the right names. LXD's snapshots are ZFS snapshots, whereas here they are
clones. LXD also keeps deleted volumes and snapshots while they have clones, whereas here a clone takes their data over.
Functions raise `DriverError` on failure, and can be repeated after a crash.
"""

import re
import uuid

import structlog

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage.base_recoverable import DescribeLxdSnapshot, encode_description, unsupported
from lxdnode.drivers.storage.zfs.cli import dataset_of, destroy, zfs
from lxdnode.drivers.storage.zfs.datasets import DESCRIPTION, Datasets
from lxdnode.drivers.storage.zfs.ownership import MARK

logger = structlog.get_logger(__name__)
_UUID = r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}"
_SNAPSHOT = re.compile(r"(containers|custom)/([^/]+)@snapshot-(.+)")
_CLONE_ORIGIN = re.compile(
    rf"(?:deleted/)?(?:images/\w+@readonly|(?:containers|custom)/[^/]+@(?:copy|deleted)-{_UUID})"
)
"""Matches the snapshots that LXD keeps only for their clones."""
_VOLUME = re.compile(r"(?:containers|custom|images)(?:/[^/@]+)?")
_DELETED = re.compile(rf"deleted/(?:(?:containers|custom)/{_UUID}|images/[0-9a-f]{{64}})")
_ADOPTED = re.compile(r"(?:containers|custom|snapshots|custom-snapshots)/[^/]+|images/(?:[0-9a-f]{64}|\.)[^/]*")
"""Matches the names that LXD or this driver gives to volumes."""
_UNUSED_PARENTS = ("buckets", "virtual-machines")
_DELETED_PARENTS = {"deleted", *(f"deleted/{name}" for name in ("containers", "custom", "images", *_UNUSED_PARENTS))}


async def check(datasets: Datasets) -> None:
    """Raise `DriverError` if the pool has volumes that this driver cannot use."""
    for name, kind in await _list(datasets, "filesystem,volume", "type"):
        parent, _, child = name.partition("/")
        if child and (parent in _UNUSED_PARENTS or (parent == "custom" and kind == "volume")):
            raise unsupported(datasets.path(name))


async def mark_volumes(datasets: Datasets) -> None:
    """Mark the volumes of a pool that has no marks as ours. Only their names can tell them from other datasets."""
    names = [name for name, _kind in await _list(datasets, "filesystem", "type")]
    if paths := [datasets.path(name) for name in names if _ADOPTED.fullmatch(name) or _DELETED.fullmatch(name)]:
        await zfs("set", MARK, *paths)


async def convert(datasets: Datasets, describe: DescribeLxdSnapshot) -> None:
    """Convert an unmounted pool. One that already has this driver's layout is not changed."""
    own = {*await datasets.all(), "containers", "custom", "images"}
    # Volumes that were last used by LXD 4 have a path as their mount point, where ZFS would mount them at boot.
    listing = [(name, point) for name, point in await _list(datasets, "filesystem", "mountpoint") if name in own]
    if paths := [datasets.path(name) for name, point in listing if _VOLUME.fullmatch(name) and point != "legacy"]:
        await zfs("set", "mountpoint=legacy", *paths)
    for name, created, clones in await _list(datasets, "snapshot", "creation,clones"):
        if dataset_of(name) not in own:
            continue
        if match := _SNAPSHOT.fullmatch(name):
            parent, volume, snapshot = match.groups()
            target = f"snapshots/{volume}:{snapshot}"
            assignments = []
            if parent == "custom":
                clone, description = describe(volume, snapshot, float(created))
                target = str(clone.path)
                assignments = [f"{DESCRIPTION}={encode_description(description)}"]
            if datasets.path(target) not in clones.split(","):
                await datasets.clone_snapshot(datasets.path(name), target, *assignments)
        if match or _CLONE_ORIGIN.fullmatch(name):
            await _release(datasets, datasets.path(name))
    try:
        await _delete_leftovers(datasets)
    except DriverError as error:  # The volumes are usable regardless.
        logger.warning("failed to delete a dataset that only LXD needed", dataset=datasets.base, error=str(error))


async def _release(datasets: Datasets, snapshot: str) -> None:
    """Let a snapshot be destroyed with its last clone. It gets a unique name, because a promotion moves it."""
    renamed = f"{snapshot.partition('@')[0]}@{uuid.uuid4().hex}"
    await zfs("set", MARK, snapshot)
    await zfs("rename", snapshot, renamed)
    await datasets.release_snapshots([renamed])


async def _delete_leftovers(datasets: Datasets) -> None:
    """Delete the volumes that were already deleted in LXD, and then its empty parent datasets."""
    names = [name for name, _created in await _list(datasets, "filesystem,volume", "creation")]
    if "deleted/containers" not in names:
        return
    for name in reversed(names):  # A clone goes before its origin.
        if _DELETED.fullmatch(name):
            await datasets.delete(name)
    for name in _UNUSED_PARENTS:
        if name in names:
            await destroy(datasets.path(name))
    if all(name in _DELETED_PARENTS or _DELETED.fullmatch(name) for name in names if name.startswith("deleted/")):
        await destroy("-r", datasets.path("deleted"))


async def _list(datasets: Datasets, types: str, properties: str) -> list[list[str]]:
    """Return the relative name and the given properties of everything below the pool's root dataset, oldest first."""
    rows = await zfs("list", "-Hpr", "-t", types, "-s", "createtxg", "-o", f"name,{properties}", datasets.base)
    prefix = f"{datasets.base}/"
    return [[name.removeprefix(prefix), *values] for name, *values in rows if name.startswith(prefix)]
