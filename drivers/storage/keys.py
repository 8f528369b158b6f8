"""Configuration keys of storage pools and volumes, and which drivers accept them or can change them."""

import re
from collections.abc import Iterable, Mapping
from dataclasses import replace
from datetime import UTC, datetime, timedelta

from lxdnode.drivers.config import (
    InvalidKey,
    Key,
    Table,
    between,
    boolean,
    is_false,
    is_true,
    one_of,
    only_for,
    only_off,
    or_keywords,
    parse_size,
    size,
    split_list,
)
from lxdnode.drivers.errors import DriverError, with_remedy
from lxdnode.drivers.linux.idmap import decode
from lxdnode.drivers.storage import initial_owner
from lxdnode.drivers.storage.snapshot_keys import check_backup_schedule, check_pattern, check_schedule, has_startup

_SECONDS = {"S": 1, "M": 60, "H": 3600, "d": 86400, "w": 7 * 86400}
_FILESYSTEM = one_of("btrfs", "ext4", "xfs")
LAST_MAP, NEXT_MAP = "volatile.idmap.last", "volatile.idmap.next"
IDMAP_KEYS = (LAST_MAP, NEXT_MAP)
"""Volume keys that record how the files' ownership is shifted."""
SHIFTED, UNMAPPED = "security.shifted", "security.unmapped"
SNAPSHOT_KEYS = ("snapshots.expiry", "snapshots.pattern", "snapshots.schedule")
BACKUP_SCHEDULE = "backups.schedule"
PREALLOCATE = "source.preallocate"
CUSTOM_ONLY = (SHIFTED, UNMAPPED, *SNAPSHOT_KEYS)
"""Keys that only custom volumes accept. Their defaults are the pool's keys with the prefix `volume.`."""
_MAX_IDMAP_SIZE = 100_000
"""Maximum size in bytes of an ID map value, more than any valid map needs. Another server may set it and it cannot be
changed, so one that fills a database transaction would make the volume undeletable.
"""
_OPTIONS = "block.mount_options"
_SAFE_MOUNT_OPTIONS = re.compile(
    r"(no)?(atime|diratime|relatime|strictatime|lazytime|discard)|nodev|noexec|nosuid|(dir)?sync"
)
"""Mount options that are accepted from another server. Others can name host directories or devices, or halt the host.
"""


def id_map(value: str) -> None:
    """Validate an ID map in JSON format."""
    if len(value.encode()) > _MAX_IDMAP_SIZE:
        raise ValueError(f"Invalid id map: it is longer than {_MAX_IDMAP_SIZE} bytes")
    try:
        decode(value)
    except DriverError as error:
        raise ValueError(str(error)) from None


def expiry(value: str, start: datetime) -> datetime:
    """Return `start` plus an expiry expression such as `1d 12H`. An empty expression adds nothing.

    Raises:
        ValueError: The expression is malformed.
    """
    terms = value.split()
    if len({w[-1] for w in terms}) < len(terms) or not all(re.fullmatch(r"[0-9]{1,9}[SMHdwmy]", arg) for arg in terms):
        raise ValueError(
            with_remedy("Invalid expiry expression", "Use numbers with the units S, M, H, d, w, m or y, such as 1d 12H")
        )
    counts = {arg[-1]: int(arg[:-1]) for arg in terms}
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
    """Raise `ValueError` if a value is not a valid expiry expression."""
    expiry(value, datetime.now(UTC))


def _volume_schedule(value: str) -> None:
    check_schedule(value)
    if has_startup(value):
        raise ValueError("Invalid snapshots.schedule: @startup applies only to instances")


def _mount_options(value: str) -> None:
    """Validate btrfs mount options. `subvol` options are rejected, because a remount and a fresh mount would differ."""
    if any(option.startswith("subvol") for option in value.split(",")):
        raise ValueError("subvol and subvolid cannot be used, because a storage pool uses its entire file system")


def _record_size(value: str) -> None:
    if (count := parse_size(value)) not in (2**power for power in range(9, 25)):
        raise ValueError(f"Invalid block size of {count} bytes: it must be a power of two from 512 to 16MiB")


def _stripe_size(value: str) -> None:
    if (count := parse_size(value)) < 4096 or count & (count - 1):
        raise ValueError(f"Invalid stripe size of {count} bytes: it must be a power of two, and at least 4KiB")


def _rbd_features(value: str) -> None:
    if unknown := sorted(set(split_list(value)) - {"layering", "striping", "deep-flatten"}):
        raise ValueError(
            f"Unsupported RBD feature {unknown[0]}: use layering, striping and deep-flatten. The others need "
            "exclusive-lock, which conflicts with the lock that keeps two members from mounting a volume"
        )


_STRIPES = between("number of stripes", 1, 128)
_UNKNOWN_POOL_KEY = 'Invalid option "{key}"'
_UNKNOWN_VOLUME_KEY = 'Invalid option for volume "{owner}" option "{key}"'
_SWITCHED_OFF = [
    only_off("Sharing block volumes", "security.shared"),
    only_off("Block mode on ZFS", "zfs.block_mode"),
    only_off("Delegating datasets", "zfs.delegate"),
]

POOL = Table(
    _UNKNOWN_POOL_KEY,
    [
        Key("size", size, member=True, live=True, doc=("Size of the loop file, in bytes or with a unit. "
        "It can be increased.")),
        Key("source", member=True, doc="Directory, block device, volume group, dataset or OSD pool."),
        Key(PREALLOCATE, boolean,
            doc="Whether a loop file gets all its space when it is created or grown, instead of being sparse."),
        Key("source.recover", boolean, member=True,
            doc="Whether to create the pool on existing data, whose volumes `lxd-node adopt` can then recover."),
        Key("volatile.initial_source", member=True, extension="storage_volatile_initial_source",
            doc="The source as originally specified."),
        Key("volatile.pool.pristine", extension="storage_driver_ceph", doc=("Whether the OSD pool was created for this "
        "storage pool.")),
        Key("volatile.pool.recovery_id", doc="Identifies this storage pool as the owner of a recovered OSD pool."),
        Key("volatile.pool.reuse_id", doc="Identifies this storage pool's volumes in an OSD pool that it shares."),
        # LXD defaults to user_subvol_rm_allowed. Without ID-mapped mounts, that would let container root delete other
        # containers' subvolumes by ID.
        Key("btrfs.mount_options", _mount_options, live=True,
            extension="storage_btrfs_mount_options", doc="Mount options of the pool's file system."),
        Key("ceph.cluster_name", default="ceph", extension="storage_driver_ceph", doc="Name of the Ceph cluster."),
        Key("ceph.osd.data_pool_name", extension="ceph_data_pool_name",
            doc="Existing OSD pool for the data of the volumes, such as an erasure-coded one."),
        Key("ceph.osd.force_reuse", boolean, extension="storage_ceph_force_osd_reuse",
            doc="Whether to use an OSD pool that another server has claimed."),
        Key("ceph.osd.pg_num", size, default="32", type="integer",
            extension="storage_driver_ceph", doc=("Number of "
        "placement groups of "
        "the OSD pool.")),
        Key("ceph.osd.pool_name", extension="storage_driver_ceph", doc=("Name of the OSD pool; defaults to the storage "
        "pool's name.")),
        Key("ceph.rbd.clone_copy", boolean, default="true", extension="storage_driver_ceph",
            doc="Whether to use RBD clones instead of full copies."),
        Key("ceph.rbd.du", boolean, default="true", live=True, extension="ceph_rbd_du",
            doc="Whether to measure the usage of volumes that are not mounted, which is slow."),
        Key("ceph.rbd.features", _rbd_features, default="layering", live=True, extension="storage_ceph_features",
            doc="Comma-separated RBD features of new volumes. `layering` is always enabled."),
        Key("ceph.user.name", default="admin", extension="storage_ceph_user_name", doc="Name of the Ceph user."),
        Key("lvm.thinpool_metadata_size", size, extension="storage_lvm_thinpool_metadata_size",
            doc="Size of the thin pool's metadata; 1% of the volume group by default, up to 1GiB."),
        Key("lvm.thinpool_name", default="LXDThinPool", member=True, live=True, extension="storage_lvm_thinpool_rename",
            doc="Name of the thin pool."),
        Key("lvm.use_thinpool", boolean, default="true", extension="storage_lvm_use_thinpool",
            doc="Whether to use thin instead of regular logical volumes."),
        Key("lvm.vg.force_reuse", boolean, doc="Whether to use a volume group that has other logical volumes."),
        Key("lvm.vg_name", member=True, live=True, extension="storage_lvm_vg_rename", doc="Name of the volume group."),
        Key("rsync.bwlimit", size, default="0", live=True, extension="storage_rsync_bwlimit",
            doc="Bandwidth limit for copies, as for rsync's --bwlimit."),
        Key("rsync.compression", boolean, live=True, extension="storage_rsync_compression",
            doc="Whether migrations with rsync are compressed. If unset, the other server decides."),
        Key("volume.block.filesystem", _FILESYSTEM, default="ext4", live=True,
            extension="storage_block_filesystem_btrfs", doc="File system of new volumes."),
        Key("volume.block.mount_options", default="discard", live=True, doc="Mount options of new volumes."),
        Key("volume.lvm.stripes", _STRIPES, extension="storage_lvm_stripes",
            doc="Number of stripes of the thin pool, or without one, of new volumes."),
        Key("volume.lvm.stripes.size", _stripe_size, extension="storage_lvm_stripes", doc="Size of each such stripe."),
        Key("volume.security.shifted", boolean, live=True, doc="`security.shifted` of new custom volumes."),
        Key("volume.security.unmapped", boolean, live=True, doc="`security.unmapped` of new custom volumes."),
        Key("volume.size", size, default="10GB", live=True,
            doc="Size of new volumes. The default applies only to LVM and Ceph; other volumes are unlimited."),
        Key("volume.snapshots.expiry", check_expiry, live=True, doc="`snapshots.expiry` of new custom volumes."),
        Key("volume.snapshots.pattern", check_pattern, live=True, doc="`snapshots.pattern` of new custom volumes."),
        Key("volume.snapshots.schedule", _volume_schedule, live=True,
            doc="`snapshots.schedule` of new custom volumes."),
        Key("volume.zfs.blocksize", _record_size, live=True, extension="storage_zfs_blocksize",
            doc="`zfs.blocksize` of new volumes."),
        Key("volume.zfs.reserve_space", boolean, live=True, extension="storage_zfs_reserve_space",
            doc="Whether the space of a quota is also reserved, when the quota is next set."),
        Key("volume.zfs.remove_snapshots", boolean, live=True, doc=("Whether restoring a snapshot may delete "
        "newer snapshots.")),
        Key("volume.zfs.use_refquota", boolean, live=True, doc="Whether quotas exclude snapshots (refquota)."),
        Key("zfs.clone_copy", or_keywords(boolean, "rebase"), default="true", live=True,
            extension="storage_zfs_clone_copy",
            doc="Whether to use ZFS clones instead of full copies. With `rebase`, copies depend on the image."),
        Key("zfs.export", boolean, default="true", live=True, extension="storage_zfs_export",
            doc="Whether `lxd-node shutdown` exports the zpool, if the storage pool has all of it."),
        Key("zfs.pool_name", member=True, doc="Name of the zpool or dataset; defaults to the storage pool's name."),
        Key("user.*", live=True, doc="Free text."),
    ],
    invalid='Invalid value for option "{key}": {error}',
    ignored=[
        replace(only_off("Wiping the source", "source.wipe"), member=True),
        *(replace(key, name=f"volume.{key.name}") for key in _SWITCHED_OFF),
    ],
)  # fmt: skip

VOLUME = Table(
    _UNKNOWN_VOLUME_KEY,
    [
        Key("size", size, live=True, doc="Size in bytes or with a unit. On `dir`, only project quotas limit files."),
        Key(
            "block.filesystem",
            _FILESYSTEM,
            extension="storage_block_filesystem_btrfs",
            doc="File system of the volume.",
        ),
        Key("block.mount_options", live=True, doc="Mount options, applied at the next mount."),
        Key("lvm.stripes", _STRIPES, extension="storage_lvm_stripes", doc="Number of stripes, without a thin pool."),
        Key("lvm.stripes.size", _stripe_size, extension="storage_lvm_stripes", doc="Size of each stripe."),
        Key(
            SHIFTED,
            boolean,
            live=True,
            extension="storage_shifted",
            doc="Whether containers with different ID maps can share the volume.",
        ),
        Key(
            UNMAPPED,
            boolean,
            live=True,
            extension="storage_unmapped",
            doc="Whether the owners of the files are left as they are, whatever the ID map of a container.",
        ),
        Key(
            "snapshots.expiry",
            check_expiry,
            live=True,
            extension="custom_volume_snapshot_expiry",
            doc="Time after which snapshots are deleted, such as 1d 12H.",
        ),
        Key(
            "snapshots.pattern",
            check_pattern,
            default="snap%d",
            live=True,
            extension="volume_snapshot_scheduling",
            doc="Template for the names of snapshots.",
        ),
        Key(
            "snapshots.schedule",
            _volume_schedule,
            live=True,
            extension="volume_snapshot_scheduling",
            doc="When to take snapshots: cron expressions or aliases such as @daily, separated by a comma and a space.",
        ),
        Key(
            BACKUP_SCHEDULE,
            check_backup_schedule,
            live=True,
            doc="When to make off-site backups of the volume by itself. @never also leaves it out of its instances'.",
        ),
        Key(
            "zfs.blocksize", _record_size, live=True, extension="storage_zfs_blocksize", doc="Record size of new files."
        ),
        Key(
            "zfs.reserve_space",
            boolean,
            live=True,
            extension="storage_zfs_reserve_space",
            doc="Whether the space of the quota is also reserved.",
        ),
        Key("zfs.remove_snapshots", boolean, live=True, doc="Whether restoring a snapshot may delete newer snapshots."),
        Key("zfs.use_refquota", boolean, live=True, doc="Whether the quota excludes snapshots (refquota)."),
        *initial_owner.keys("the top directory of a new custom volume.", "storage_initial_owner"),
        Key(LAST_MAP, id_map, doc="ID map by which the files are shifted on disk, as JSON."),
        Key(NEXT_MAP, id_map, doc="ID map requested by the container that last used the volume."),
        Key("user.*", live=True, doc="Free text."),
    ],
    invalid='Invalid value for volume "{owner}" option "{key}": {error}',
    ignored=[*_SWITCHED_OFF, *only_for("later versions of LXD", "volatile.uuid")],
)

FORMAT_KEYS = ("block.filesystem", "block.mount_options", "zfs.blocksize")
"""The keys that a driver needs before it writes the files of a root volume."""
INITIAL_ROOT_KEYS = tuple(
    replace(
        key,
        name=f"initial.{key.name}",
        live=True,
        extension="disk_initial_volume_configuration",
        doc=f"`{key.name}` of a new instance's root volume",
    )
    for key in VOLUME
    if key.name.startswith(("block.", "zfs.", "user."))
)
"""The keys of a root disk device that configure its volume."""

# Keys, or key prefixes, that only some drivers accept. All other keys are valid for every driver.
_POOL_DRIVERS = {
    "size": ("btrfs", "lvm", "zfs"),
    PREALLOCATE: ("btrfs", "zfs"),
    "btrfs.": ("btrfs",),
    "lvm.": ("lvm",),
    "volume.block.": ("lvm", "ceph"),
    "volume.lvm.": ("lvm",),
    "volume.zfs.": ("zfs",),
    "zfs.": ("zfs",),
    "ceph.": ("ceph",),
    "volatile.pool.recovery_id": ("ceph",),
    "volatile.pool.reuse_id": ("ceph",),
}
BLOCK = "block"
"""Pseudo driver name for validating block volumes, whose keys are the same in all pools."""
_VOLUME_DRIVERS = {
    "block.": ("lvm", "ceph"),
    "lvm.": ("lvm",),
    "zfs.": ("zfs",),
    "initial.": ("btrfs", "ceph", "dir", "lvm", "zfs"),
}
QUOTA_DRIVERS = ("btrfs", "dir", "zfs")
"""The drivers whose volumes share the pool's space, so that their size is an optional limit."""


def is_pool_key_of(driver: str, name: str) -> bool:
    """Return whether a key of `POOL` applies to a storage driver."""
    return _applies_to(driver, name, _POOL_DRIVERS)


def is_volume_key_of(driver: str, name: str) -> bool:
    """Return whether a key of `VOLUME` applies to a storage driver."""
    return _applies_to(driver, name, _VOLUME_DRIVERS)


def check_pool(driver: str, config: Mapping[str, str]) -> None:
    """Validate a pool's configuration for a storage driver.

    Raises:
        InvalidKey: A key or value is invalid, or does not apply to the driver.
    """
    POOL.validate(config)
    for name in sorted(config):
        if not _applies_to(driver, name, _POOL_DRIVERS):
            remedy = f"The key {name} cannot be used with {driver.upper()} storage pools"
            raise InvalidKey(with_remedy(_UNKNOWN_POOL_KEY.format(key=name), remedy))
    for name in ("lvm.thinpool_name", "lvm.thinpool_metadata_size"):
        if is_false(config.get("lvm.use_thinpool")) and config.get(name):
            raise InvalidKey(
                f'the key "lvm.use_thinpool" cannot be set to a false value when "{name}" is set for LVM storage pools'
            )
    if is_true(config.get(f"volume.{SHIFTED}")) and is_true(config.get(f"volume.{UNMAPPED}")):
        raise InvalidKey(f"volume.{UNMAPPED} and volume.{SHIFTED} are mutually exclusive")


def check_volume(driver: str, config: Mapping[str, str], owner: str = "") -> None:
    """Validate a volume's configuration for a storage driver. Errors call the volume `owner`.

    Raises:
        InvalidKey: A key or value is invalid, or does not apply to the driver.
    """
    VOLUME.validate(config, owner)
    if is_true(config.get(SHIFTED)) and is_true(config.get(UNMAPPED)):
        raise InvalidKey(f"{UNMAPPED} and {SHIFTED} are mutually exclusive")
    for name in sorted(config):
        if not is_volume_key_of(driver, name):
            remedy = f"The key {name} cannot be used with {driver} storage volumes"
            raise InvalidKey(with_remedy(_UNKNOWN_VOLUME_KEY.format(owner=owner, key=name), remedy))


def known_volume_keys(driver: str, config: Mapping[str, str]) -> dict[str, str]:
    """Filter a volume configuration, such as another server's, down to the keys that all pools of a driver take."""
    optional = ("lvm.stripes", "lvm.stripes.size")
    known = VOLUME.known(config).items()
    return {name: value for name, value in known if _applies_to(driver, name, _VOLUME_DRIVERS) and name not in optional}


def format_keys(config: Mapping[str, str]) -> dict[str, str]:
    """Return the `FORMAT_KEYS` of a volume. With any of them, it cannot be a clone of an image's volume."""
    return {key: config[key] for key in FORMAT_KEYS if key in config}


def default_size(driver: str, pool_config: Mapping[str, str]) -> dict[str, str]:
    """Return the `size` key that a new volume gets from its pool, if it would otherwise be unlimited."""
    return {"size": value} if driver in QUOTA_DRIVERS and (value := pool_config.get("volume.size")) else {}


def without_unsafe_options(config: Mapping[str, str]) -> dict[str, str]:
    """Return another server's volume configuration with unsafe mount options removed."""
    options = ",".join(filter(_SAFE_MOUNT_OPTIONS.fullmatch, config.get(_OPTIONS, "").split(",")))
    others = {name: value for name, value in config.items() if name != _OPTIONS}
    return others | {_OPTIONS: options} if options else others


def immutable_keys(table: Table, changed: Iterable[str]) -> list[str]:
    """Return the sorted keys among `changed` that `POOL` or `VOLUME` does not declare as live or ignored."""
    declared = ((name, table.find(name)) for name in changed)
    return sorted(name for name, key in declared if not (key and key.live) and not table.ignores(name))


def _applies_to(driver: str, name: str, table: Mapping[str, tuple[str, ...]]) -> bool:
    for family, drivers in table.items():
        if name == family or (family.endswith(".") and name.startswith(family)):
            return driver in drivers
    return True
