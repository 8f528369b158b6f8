"""Check an existing OSD pool before a storage pool takes it over, and convert the RBD images that LXD wrote.

Containers and custom volumes have the same names in LXD, apart from escaping. LXD's snapshots are RBD snapshots,
whereas here they are clones. No data is copied. Functions raise `DriverError` on failure, and can be repeated.
"""

import re
from collections.abc import Iterable
from datetime import datetime
from urllib.parse import quote, unquote

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage import filesystems
from lxdnode.drivers.storage.base import Kind, Volume
from lxdnode.drivers.storage.base_recoverable import DescribeLxdSnapshot, encode_description, unsupported
from lxdnode.drivers.storage.ceph.devices import RbdDevices
from lxdnode.drivers.storage.ceph.images import DESCRIPTION, FILESYSTEM, ZOMBIE, RbdImages, name_of

_LXD_SNAPSHOT = "snapshot_"
_LXD_KINDS = (f"{Kind.CONTAINER}_", f"{Kind.CUSTOM}_")
_VOLUMES = tuple(f"{kind}_" for kind in Kind if kind is not Kind.IMAGE)
_DISPOSABLE = re.compile(r"image_[0-9a-f]{64}_\w+(\.block)?|snapshots_.+_start_clone")
"""Matches the former owner's unpacked images, and the clones through which LXD mounts snapshots."""
_LXD_ORIGIN = re.compile(r"(zombie_)?image_.+@(zombie_)?readonly|.+@(zombie_snapshot_.+|migration-send-[0-9a-f-]{36})")
"""Matches IMAGE@SNAPSHOT for the RBD snapshots that LXD keeps only for clones and transfers."""


async def check(images: RbdImages, devices: RbdDevices) -> dict[str, str]:
    """Check that no host uses an OSD pool's volumes and that this driver supports them.

    Returns:
        The file system type of each RBD image that LXD wrote and that has not been converted yet.
    """
    if not await images.has_pool():
        raise DriverError(f'Cannot recover the pool: there is no OSD pool "{images.access.pool}"')
    names = await images.complete_names()
    for name in names:
        if name.startswith("virtual-machine_"):
            raise unsupported(images.access.image(name))
        if name.startswith(_VOLUMES) or _DISPOSABLE.fullmatch(name):
            await devices.require_unused(name)
    kinds = {
        name: await _check_lxd_volume(images, devices, name)
        for name in names
        if name.startswith(_LXD_KINDS) and FILESYSTEM not in await images.metadata(name)
    }
    return {name: kind for name, kind in kinds.items() if kind}  # Every volume of LXD has a file system.


async def _check_lxd_volume(images: RbdImages, devices: RbdDevices, name: str) -> str:
    """Check an RBD image that LXD wrote, and return its file system type."""
    image = images.access.image(name)
    if name.endswith(".block"):
        raise unsupported(image)
    if "exclusive-lock" in (await images.info(name))["features"]:
        raise DriverError(
            f"Cannot recover the pool: {image} has the RBD feature exclusive-lock. Disable it, after the features that "
            'depend on it, with "rbd feature disable"'
        )
    async with devices.read_only(name) as device:
        kind = await filesystems.kind_of(device)
    if not filesystems.can_mount_clone(kind) and await _lxd_snapshots(images, name):
        raise DriverError(
            f"Cannot recover the pool: {image} uses {kind}. Delete its snapshots with LXD first, or transfer the "
            'pool\'s contents with "lxc copy"'
        )
    return kind


async def convert(images: RbdImages, lxd_volumes: dict[str, str], describe: DescribeLxdSnapshot) -> None:
    """Convert the volumes that `check` has returned, and delete what only the former owner needed."""
    disposable = [name for name in await images.complete_names() if await _is_disposable(images, name)]
    await _adopt(images, [*lxd_volumes, *disposable])
    for name in disposable:
        await images.delete(name)
    for name, kind in lxd_volumes.items():
        prefix, _, own = name.partition("_")
        if own == quote(unquote(own), safe=""):  # An interrupted conversion may have renamed it.
            own = unquote(own)
        volume = Volume(Kind(prefix), own)
        if name != name_of(volume):
            await images.rename(name, name_of(volume))
        for snapshot, created_at in (await _lxd_snapshots(images, name_of(volume))).items():
            target, metadata = Volume(Kind.SNAPSHOT, f"{own}/{snapshot}"), {FILESYSTEM: kind}
            if volume.kind is Kind.CUSTOM:
                target, description = describe(own, snapshot, created_at)
                metadata[DESCRIPTION] = encode_description(description)
            await images.snapshot_to_clone(f"{name_of(volume)}@{_LXD_SNAPSHOT}{snapshot}", name_of(target), metadata)
        await images.set_metadata(name_of(volume), FILESYSTEM, kind)  # Last, because it marks the image as converted.


async def _is_disposable(images: RbdImages, name: str) -> bool:
    """Return whether only the former owner needed an RBD image. Its name alone could be a coincidence."""
    if not _DISPOSABLE.fullmatch(name):
        return False
    origin = (await images.info(name)).get("parent", {}).get("snapshot", "")
    return origin.startswith(_LXD_SNAPSHOT) or await images.is_marked(name) or bool(await _lxd_origins(images, name))


async def _adopt(images: RbdImages, names: Iterable[str]) -> None:
    """Adopt RBD images, the deleted images from which LXD has cloned them, and the snapshots that connect them."""
    pending = list(names)
    seen = set(pending)
    while pending:
        name = pending.pop()
        await images.mark(name)
        for snapshot in await _lxd_origins(images, name):
            await images.retire_snapshot(snapshot)
        origin = images.origin(await images.info(name))
        if origin.startswith(ZOMBIE) and origin not in seen:
            seen.add(origin)
            pending.append(origin)


async def _lxd_origins(images: RbdImages, name: str) -> list[str]:
    """Return IMAGE@SNAPSHOT for each snapshot of an RBD image that LXD has made for its own purposes."""
    snapshots = (f"{name}@{snapshot['name']}" for snapshot in await images.snapshots(name))
    return list(filter(_LXD_ORIGIN.fullmatch, snapshots))


async def _lxd_snapshots(images: RbdImages, name: str) -> dict[str, float]:
    """Return the creation time of each of LXD's snapshots of an RBD image, by name."""
    return {
        snapshot["name"].removeprefix(_LXD_SNAPSHOT): datetime.strptime(snapshot["timestamp"], "%c").timestamp()
        for snapshot in await images.snapshots(name)
        if snapshot["name"].startswith(_LXD_SNAPSHOT)
    }
