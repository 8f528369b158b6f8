"""Check an existing volume group before a pool takes it over, and convert the logical volumes that LXD wrote.

LXD's volumes are skipped at activation, and its snapshots are read-only. Their names differ only for snapshots of
custom volumes and for names with a plus sign. Functions raise `DriverError` on failure, and can be repeated.
"""

import re
from collections.abc import Iterable, Mapping

from lxdnode.drivers.config import is_false, is_true
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage import filesystems
from lxdnode.drivers.storage.base import Kind, Volume
from lxdnode.drivers.storage.base_recoverable import DescribeLxdSnapshot, encode_description, unsupported
from lxdnode.drivers.storage.lvm.names import lxd_volume_of, name_of, volume_of
from lxdnode.drivers.storage.lvm.volume_group import LogicalVolume, VolumeGroup

_COPY_INSTEAD = 'Delete its snapshots with LXD first, or transfer the pool\'s contents with "lxc copy"'
_LXD_NAME = re.compile(r"containers_.+|custom_[^_]+_.+|images_[0-9a-f]{64}.*")
"""Matches LXD's logical volumes. The name of a custom volume starts with its project."""


async def check(group: VolumeGroup, config: Mapping[str, str], *, is_from_lxd: bool) -> list[LogicalVolume]:
    """Check that a pool can take over a volume group, and return the volumes and the thin pool to adopt.

    `config` must name the thin pool, if there is one.
    """
    listing = await group.details()
    own = storage_volumes(listing, is_from_lxd=is_from_lxd)
    thin_pools = [entry for entry in listing if entry.name == config.get("lvm.thinpool_name")]
    for entry in listing:
        is_block = entry.name.startswith("custom_") and entry.name.endswith(".block")
        if is_from_lxd and (is_block or entry.name.startswith(("virtual-machines_", "buckets_"))):
            raise unsupported(f"{group.name}/{entry.name}")
    for entry in own:
        _require_unused(group, entry.name)
        if entry.origin and not entry.thin_pool:  # It would be deleted whenever its origin is replaced.
            raise DriverError(f"Cannot recover the pool: {entry.origin} is not a thin volume. {_COPY_INSTEAD}")
    foreign = [entry.name for entry in listing if entry not in own and entry not in thin_pools]
    if foreign and not is_true(config.get("lvm.vg.force_reuse")):
        raise DriverError(
            f'Cannot recover the pool: volume group "{group.name}" also has "{foreign[0]}". '
            "Set lvm.vg.force_reuse=true to share it"
        )
    parents = {volume.name.rpartition("/")[0] for entry, volume in own.items() if entry.is_read_only}
    for entry in (entry for entry, volume in own.items() if volume.name in parents):
        await group.activate_volume(entry.name)
        if not filesystems.can_mount_clone(kind := await filesystems.kind_of(group.device(entry.name))):
            raise DriverError(f"Cannot recover the pool: {entry.name} uses {kind}. {_COPY_INSTEAD}")
    return [*own, *thin_pools]


def storage_volumes(listing: Iterable[LogicalVolume], *, is_from_lxd: bool) -> dict[LogicalVolume, Volume]:
    """Return the logical volumes that are marked as ours, and with `is_from_lxd` those that have LXD's names."""
    candidates = (entry for entry in listing if entry.is_own or (is_from_lxd and _LXD_NAME.fullmatch(entry.name)))
    return {entry: volume for entry in candidates if (volume := volume_of(entry.name) or lxd_volume_of(entry.name))}


def _require_unused(group: VolumeGroup, name: str) -> None:
    """Raise `DriverError` if a logical volume is mounted in any mount namespace."""
    if filesystems.is_in_use(group.device(name)):
        raise DriverError(
            f"Cannot recover the pool: {group.device(name)} is in use. Stop the server and the instances that "
            "use it, and unmount it"
        )


async def find_thin_pool(group: VolumeGroup, config: Mapping[str, str], *, is_from_lxd: bool) -> str:
    """Return the thin pool that holds a group's volumes, or "". Raise `DriverError` if `config` contradicts it."""
    listing = await group.details()
    own = storage_volumes(listing, is_from_lxd=is_from_lxd)
    wanted, is_thin = config.get("lvm.thinpool_name"), not is_false(config.get("lvm.use_thinpool"))
    thin_pools = [entry for entry in listing if entry.is_thin_pool]
    marked = {entry.name for entry in thin_pools if entry.is_own}
    candidates = {entry.thin_pool for entry in own} or marked or {entry.name for entry in thin_pools}
    if not own and not is_thin:
        return ""
    if not own and wanted in candidates:
        return str(wanted)
    if len(candidates) > 1:
        raise DriverError(
            "Cannot recover the pool: its volumes are not in exactly one thin pool. Move the other thin pools and "
            "their volumes out of the volume group"
        )
    thin_pool = next(iter(candidates), "")
    if bool(thin_pool) != is_thin:
        raise DriverError(
            f"Cannot recover the pool: set lvm.use_thinpool={str(not is_thin).lower()}, which is the value that the "
            "pool was created with"
        )
    if wanted and wanted != thin_pool:
        raise DriverError(f'Cannot recover the pool: its thin pool is "{thin_pool}". Do not set lvm.thinpool_name')
    return thin_pool


async def convert_lxd_layout(group: VolumeGroup, describe: DescribeLxdSnapshot) -> None:
    """Convert the adopted logical volumes that LXD wrote. Those that this driver wrote are not changed."""
    own = storage_volumes(await group.details(), is_from_lxd=False)
    await group.change([entry.name for entry in own if entry.is_skipped], "--setactivationskip", "n")
    await group.change([entry.name for entry in own if entry.is_read_only], "--permission", "rw")
    for entry, volume in own.items():
        target = volume
        if volume.kind is Kind.CUSTOM_SNAPSHOT and "/" in volume.name:
            parent, _, snapshot = volume.name.partition("/")
            target, description = describe(parent, snapshot, entry.created_at)
            await group.set_description(entry.name, encode_description(description))
        if name_of(target) != entry.name:
            await group.rename(entry.name, name_of(target))
