"""The configuration keys of pools and volumes, with what each driver takes of them (spec/storage.md 2 and 5).

Owns LXD's words for a key that does not exist, does not fit its driver, or cannot be changed; refuses to act."""

import re
from collections.abc import Iterable, Mapping
from datetime import UTC, datetime, timedelta

from lxdnode.drivers.config import InvalidKey, Key, Table, boolean, is_false, one_of, size
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.host.idmap import decode

_SECONDS = {"S": 1, "M": 60, "H": 3600, "d": 86400, "w": 7 * 86400}
_FILESYSTEM = one_of("btrfs", "ext4", "xfs")
LAST_MAP, NEXT_MAP = "volatile.idmap.last", "volatile.idmap.next"
MAPS = (LAST_MAP, NEXT_MAP)
"""The keys of a volume that say how its files are."""
SHIFTED = "security.shifted"
CUSTOM = (SHIFTED, "snapshots.expiry")
"""The keys that only custom volumes take."""
_LONGEST_MAP = 100_000
"""Bytes, more than the longest map of the kernel has. Another server chooses the text, and nobody can change it: with
one that fills a change of the documents a volume could not be deleted."""
_OPTIONS = "block.mount_options"
_HARMLESS = re.compile(r"(no)?(atime|diratime|relatime|strictatime|lazytime|discard)|nodev|noexec|nosuid|(dir)?sync")
"""The mount options that another server may choose. Others name directories and devices of the host, or halt it."""


def id_map(value: str) -> None:
    """An id map as JSON."""
    if len(value.encode()) > _LONGEST_MAP:
        raise ValueError(f"Invalid id map: its text has more than {_LONGEST_MAP} bytes")
    try:
        decode(value)
    except DriverError as error:
        raise ValueError(str(error)) from None


def expiry(value: str, start: datetime) -> datetime:
    """The end of a time such as `1d 12H`; `start` for "". ValueError."""
    words = value.split()
    if not all(re.fullmatch(r"[0-9]{1,9}[SMHdwmy]", word) for word in words) or len({w[-1] for w in words}) < len(
        words
    ):
        raise ValueError("Invalid expiry expression: give numbers with the units S, M, H, d, w, m or y, such as 1d 12H")
    counts = {word[-1]: int(word[:-1]) for word in words}
    year, month = divmod((start.year + counts.pop("y", 0)) * 12 + start.month - 1 + counts.pop("m", 0), 12)
    try:
        rest = timedelta(days=start.day - 1, seconds=sum(count * _SECONDS[unit] for unit, count in counts.items()))
        return start.replace(year=year, month=month + 1, day=1) + rest
    except (OverflowError, ValueError):
        return datetime.max.replace(tzinfo=UTC)


def expiry_time(value: str, start: datetime) -> float:
    """Return the Unix time at which a snapshot taken at `start` expires under `snapshots.expiry`; 0 for never."""
    end = expiry(value, start)
    return end.timestamp() if end > start else 0.0


def check_expiry(value: str) -> None:
    """Raise ValueError unless `expiry` accepts a value."""
    expiry(value, datetime.now(UTC))


def _mount_options(value: str) -> None:
    """Options that mean the same when they are changed as when the pool is mounted the next time."""
    if any(option.startswith("subvol") for option in value.split(",")):
        raise ValueError("a pool is all of its file system: subvol and subvolid cannot be given")


POOL = Table(
    "Invalid storage pool configuration key: {key}",
    [
        Key("size", size, member=True, live=True, doc="Size of the loop file, which can grow; bytes with a unit."),
        Key("source", member=True, doc="Directory, block device, volume group, dataset or OSD pool."),
        Key("volatile.initial_source", member=True, extension="storage_volatile_initial_source",
            doc="What the client gave as source."),
        Key("volatile.pool.pristine", extension="storage_driver_ceph", doc="The OSD pool was made by us."),
        # LXD's default is user_subvol_rm_allowed. Where the kernel cannot map owners, root in a container could remove
        # subvolumes of another one by their numbers.
        Key("btrfs.mount_options", _mount_options, live=True,
            extension="storage_btrfs_mount_options", doc="Mount options of the pool's file system."),
        Key("ceph.cluster_name", default="ceph", extension="storage_driver_ceph", doc="The cluster's name."),
        Key("ceph.osd.force_reuse", boolean, extension="storage_ceph_force_osd_reuse",
            doc="Use an OSD pool that another server has marked."),
        Key("ceph.osd.pg_num", size, default="32", extension="storage_driver_ceph", doc="Placement groups."),
        Key("ceph.osd.pool_name", extension="storage_driver_ceph", doc="The OSD pool; else the pool's name."),
        Key("ceph.rbd.clone_copy", boolean, default="true", extension="storage_driver_ceph",
            doc="Clone instead of copying in full."),
        Key("ceph.user.name", default="admin", extension="storage_ceph_user_name", doc="The Ceph user."),
        Key("lvm.thinpool_name", default="LXDThinPool", live=True, extension="storage_lvm_thinpool_rename",
            doc="The thin pool's name."),
        Key("lvm.use_thinpool", boolean, default="true", extension="storage_lvm_use_thinpool",
            doc="Thin or plain volumes."),
        Key("lvm.vg_name", member=True, live=True, extension="storage_lvm_vg_rename", doc="The volume group."),
        Key("rsync.bwlimit", size, default="0", live=True, extension="storage_rsync_bwlimit",
            doc="Limit of copies, as rsync's --bwlimit takes it."),
        Key("volume.block.filesystem", _FILESYSTEM, default="ext4", live=True,
            extension="storage_block_filesystem_btrfs", doc="File system of new volumes."),
        Key("volume.block.mount_options", default="discard", live=True, doc="Mount options of new volumes."),
        Key("volume.size", size, default="10GB", live=True, doc="Size of new volumes."),
        Key("volume.snapshots.expiry", check_expiry, live=True, doc="`snapshots.expiry` of new custom volumes."),
        Key("volume.zfs.remove_snapshots", boolean, live=True, doc="A restore may remove newer snapshots."),
        Key("volume.zfs.use_refquota", boolean, live=True, doc="Quotas leave snapshots out."),
        Key("zfs.clone_copy", boolean, default="true", live=True, extension="storage_zfs_clone_copy",
            doc="Clone instead of sending."),
        Key("zfs.pool_name", member=True, doc="The zpool or dataset; else the pool's name."),
        Key("user.*", live=True, doc="Anything."),
    ],
)  # fmt: skip

VOLUME = Table(
    "Invalid storage volume configuration key: {key}",
    [
        Key("size", size, live=True, doc="Size; bytes with a unit."),
        Key("block.filesystem", _FILESYSTEM, extension="storage_block_filesystem_btrfs", doc="File system."),
        Key("block.mount_options", live=True, doc="Mount options, at the next mount."),
        Key(SHIFTED, boolean, live=True, extension="storage_shifted", doc="Containers of any id maps can share it."),
        Key(
            "snapshots.expiry",
            check_expiry,
            live=True,
            extension="custom_volume_snapshot_expiry",
            doc="Such as 1d 12H.",
        ),
        Key("zfs.remove_snapshots", boolean, live=True, doc="A restore may remove newer snapshots."),
        Key("zfs.use_refquota", boolean, live=True, doc="The quota leaves snapshots out."),
        Key(LAST_MAP, id_map, doc="The map that the files are shifted by on the disk, as JSON."),
        Key(NEXT_MAP, id_map, doc="The map that the container that used it last has asked for."),
        Key("user.*", live=True, doc="Anything."),
    ],
)

# A key, or the family below a prefix, that only some drivers take; every driver takes the others.
_POOL_DRIVERS = {
    "size": ("btrfs", "lvm", "zfs"),
    "btrfs.": ("btrfs",),
    "lvm.": ("lvm",),
    "volume.block.": ("lvm", "ceph"),
    "volume.size": ("lvm", "ceph"),
    "volume.zfs.": ("zfs",),
    "zfs.": ("zfs",),
    "ceph.": ("ceph",),
}
BLOCK = "block"
"""Stands for the driver where the keys of a block volume are judged: they are the same in all pools."""
_VOLUME_DRIVERS = {"size": ("btrfs", "ceph", "lvm", "zfs", BLOCK), "block.": ("lvm", "ceph"), "zfs.": ("zfs",)}

_POOL_CHANGES = {
    "dir": ("rsync.bwlimit",),
    "btrfs": ("rsync.bwlimit", "btrfs.mount_options"),
    "zfs": ("volume.zfs.remove_snapshots", "volume.zfs.use_refquota", "zfs.clone_copy"),
    "lvm": ("lvm.thinpool_name", "lvm.vg_name", "volume.block.filesystem", "volume.block.mount_options",
            "volume.size"),
    "ceph": ("volume.block.filesystem", "volume.block.mount_options", "volume.size"),
}  # fmt: skip
_VOLUME_CHANGES = {
    "dir": (),
    "btrfs": ("size",),
    BLOCK: ("size",),
    "zfs": ("size", "zfs.remove_snapshots", "zfs.use_refquota"),
    "lvm": ("block.mount_options", "size"),
    "ceph": ("block.mount_options", "size"),
}


def check_pool(driver: str, config: Mapping[str, str]) -> None:
    """Refuses what a pool of this driver does not take. InvalidKey with LXD's words."""
    POOL.validate(config)
    for name in sorted(config):
        if not _fits(driver, name, _POOL_DRIVERS):
            raise InvalidKey(f"the key {name} cannot be used with {driver.upper()} storage pools")
    if is_false(config.get("lvm.use_thinpool")) and config.get("lvm.thinpool_name"):
        raise InvalidKey(
            'the key "lvm.use_thinpool" cannot be set to a false value when "lvm.thinpool_name" is set for '
            "LVM storage pools"
        )


def check_volume(driver: str, config: Mapping[str, str]) -> None:
    """Refuses what a volume in a pool of this driver does not take. InvalidKey with LXD's words."""
    VOLUME.validate(config)
    for name in sorted(config):
        if _fits(driver, name, _VOLUME_DRIVERS):
            continue
        if name.startswith("zfs."):
            raise InvalidKey(f"the key volume.{name} cannot be used with non zfs storage volumes")
        raise InvalidKey(f"the key {name} cannot be used with {driver} storage volumes")


def known_volume_keys(driver: str, config: Mapping[str, str]) -> dict[str, str]:
    """What a pool of this driver takes of the configuration of another server's volume."""
    return {name: value for name, value in VOLUME.known(config).items() if _fits(driver, name, _VOLUME_DRIVERS)}


def harmless(config: Mapping[str, str]) -> dict[str, str]:
    """The keys of another server's volume, without the mount options that are not for it to choose."""
    options = ",".join(filter(_HARMLESS.fullmatch, config.get(_OPTIONS, "").split(",")))
    others = {name: value for name, value in config.items() if name != _OPTIONS}
    return others | {_OPTIONS: options} if options else others


def fitting_volume_keys(driver: str, config: Mapping[str, str]) -> dict[str, str]:
    """What a copy of a volume keeps in a pool of this driver: what it knows, without `user.*` (spec/storage.md 5)."""
    known = known_volume_keys(driver, config)
    return {name: value for name, value in known.items() if not name.startswith("user.")}


def fixed_pool_keys(driver: str, changed: Iterable[str]) -> list[str]:
    """Those of the changed keys that a pool of this driver keeps for its life (spec/rest.md 9.3), sorted."""
    return _fixed(changed, (*_POOL_CHANGES[driver], "size", "volume.snapshots.expiry"))


def fixed_volume_keys(driver: str, changed: Iterable[str]) -> list[str]:
    """Those of the changed keys that a volume in a pool of this driver keeps for its life, sorted."""
    return _fixed(changed, (*_VOLUME_CHANGES[driver], *CUSTOM))


def _fixed(changed: Iterable[str], changeable: tuple[str, ...]) -> list[str]:
    return sorted(name for name in changed if name not in changeable and not name.startswith("user."))


def _fits(driver: str, name: str, table: Mapping[str, tuple[str, ...]]) -> bool:
    for family, drivers in table.items():
        if name == family or (family.endswith(".") and name.startswith(family)):
            return driver in drivers
    return True
