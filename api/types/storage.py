"""Request and response types of /1.0/storage-pools."""

from datetime import datetime

import msgspec

from lxdnode.api.types.bounds import Name
from lxdnode.api.types.instances import Target


class PoolsPost(msgspec.Struct):
    """Request to create a storage pool."""

    name: Name = ""
    driver: str = ""
    description: str = ""
    config: dict[str, str] = {}


class PoolPut(msgspec.Struct):
    """Request to update a storage pool. PATCH merges config by key and keeps omitted fields."""

    description: str | None = None
    config: dict[str, str] | None = None


class Pool(msgspec.Struct):
    """A storage pool."""

    config: dict[str, str]
    description: str
    name: str
    driver: str
    used_by: list[str]
    status: str
    locations: list[str]


class Space(msgspec.Struct, omit_defaults=True):
    """A storage pool's total and used space in bytes. `used` is omitted if it is 0."""

    total: int
    used: int = 0


class Inodes(msgspec.Struct):
    """A storage pool's used and total inodes."""

    used: int
    total: int


class Resources(msgspec.Struct):
    """A storage pool's space and inode usage."""

    space: Space
    inodes: Inodes


class VolumeSource(msgspec.Struct):
    """Source of a new storage volume that is copied or migrated. `location` is the member that has it."""

    name: Name = ""
    type: str = ""
    pool: str = ""
    mode: str = ""
    operation: str = ""
    certificate: str = ""
    secrets: dict[str, str] = {}
    volume_only: bool = False
    refresh: bool = False
    refresh_exclude_older: bool = False
    location: Name = ""
    project: str = ""


class VolumesPost(msgspec.Struct):
    """Request to create a storage volume."""

    name: Name = ""
    type: str = ""
    description: str = ""
    config: dict[str, str] = {}
    content_type: str = ""
    source: VolumeSource = msgspec.field(default_factory=VolumeSource)


class VolumeLocation(msgspec.Struct):
    """The member that has a volume, in a request whose `target` is the member that the volume moves to."""

    location: Name = ""


class VolumePost(msgspec.Struct):
    """Request to rename a storage volume, move it to another pool, project or member, or migrate it."""

    name: Name = ""
    pool: str = ""
    project: str = ""
    migration: bool = False
    volume_only: bool = False
    target: Target | None = None
    source: VolumeLocation = msgspec.field(default_factory=VolumeLocation)


class VolumePut(msgspec.Struct):
    """Request to update a storage volume or restore a snapshot. PATCH merges config by key and keeps omitted fields."""

    description: str | None = None
    config: dict[str, str] | None = None
    restore: str = ""


class Volume(msgspec.Struct):
    """A storage volume. `type` is container, image or custom. `created_at` is in the year 1 if it is unknown."""

    config: dict[str, str]
    description: str
    name: str
    type: str
    used_by: list[str]
    location: str
    content_type: str
    project: str
    created_at: datetime


class PoolVolume(Volume):
    """A storage volume in a list of the volumes of all pools."""

    pool: str


class VolumeUsage(msgspec.Struct):
    """Disk space used by a storage volume, in bytes. `total` is its `size`, or 0 if it has no limit.

    `measured_at` is present if `used` is an estimate from that time.
    """

    used: int
    total: int
    measured_at: datetime | msgspec.UnsetType = msgspec.UNSET


class VolumeState(msgspec.Struct):
    """State of a storage volume. `usage` is null if the storage driver cannot report it, or has yet to measure it."""

    usage: VolumeUsage | None


class VolumeSnapshotsPost(msgspec.Struct):
    """Request to create a volume snapshot. `expires_at` defaults to the volume's `snapshots.expiry`."""

    name: Name = ""
    expires_at: datetime | None = None


class VolumeSnapshotPost(msgspec.Struct):
    """Request to rename a volume snapshot or, with `migration`, to send it to another member or server."""

    name: Name = ""
    migration: bool = False
    target: Target | None = None


class VolumeSnapshotPut(msgspec.Struct):
    """Request to update a volume snapshot. PATCH keeps omitted fields."""

    description: str | None = None
    expires_at: datetime | None = None


class VolumeSnapshot(msgspec.Struct):
    """A storage volume snapshot. In lists, `name` has the form VOLUME/SNAPSHOT."""

    description: str
    expires_at: datetime
    name: str
    config: dict[str, str]
    created_at: datetime
    content_type: str


class VolumeBackupsPost(msgspec.Struct):
    """Request to create a backup of a custom volume. An empty `name` is generated."""

    name: Name = ""
    expires_at: datetime | None = None
    volume_only: bool = False
    optimized_storage: bool = False
    compression_algorithm: str = ""


class VolumeBackup(msgspec.Struct):
    """A backup of a custom volume."""

    name: str
    created_at: datetime
    expires_at: datetime
    volume_only: bool
    optimized_storage: bool
