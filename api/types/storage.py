"""Bodies of /1.0/storage-pools (spec/rest.md 9)."""

from datetime import datetime

import msgspec

from lxdnode.api.types.containers import Target


class PoolsPost(msgspec.Struct):
    """POST /1.0/storage-pools."""

    name: str = ""
    driver: str = ""
    description: str = ""
    config: dict[str, str] = {}


class PoolPut(msgspec.Struct):
    """PUT replaces both; PATCH merges config by key, and keeps what is absent (None)."""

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
    """Bytes; `used` is left out when it is 0."""

    total: int
    used: int = 0


class Inodes(msgspec.Struct):
    """Inodes."""

    used: int
    total: int


class Resources(msgspec.Struct):
    """How full a pool is."""

    space: Space
    inodes: Inodes


class VolumeSource(msgspec.Struct):
    """Where a new volume's content comes from."""

    name: str = ""
    type: str = ""
    pool: str = ""
    mode: str = ""
    operation: str = ""
    certificate: str = ""
    secrets: dict[str, str] = {}
    volume_only: bool = False
    refresh: bool = False


class VolumesPost(msgspec.Struct):
    """POST of a volume."""

    name: str = ""
    type: str = ""
    description: str = ""
    config: dict[str, str] = {}
    content_type: str = ""
    source: VolumeSource = msgspec.field(default_factory=VolumeSource)


class VolumePost(msgspec.Struct):
    """Rename, move to another pool, or migration."""

    name: str = ""
    pool: str = ""
    migration: bool = False
    volume_only: bool = False
    target: Target | None = None


class VolumePut(msgspec.Struct):
    """PUT replaces both; PATCH merges config by key, and keeps what is absent (None)."""

    description: str | None = None
    config: dict[str, str] | None = None
    restore: str = ""


class Volume(msgspec.Struct):
    """A volume; `type` is container, image or custom."""

    config: dict[str, str]
    description: str
    name: str
    type: str
    used_by: list[str]
    location: str
    content_type: str


class VolumeUsage(msgspec.Struct):
    """Bytes."""

    used: int


class VolumeState(msgspec.Struct):
    """`usage` is None where the driver cannot tell."""

    usage: VolumeUsage | None


class VolumeSnapshotsPost(msgspec.Struct):
    """A new snapshot of a volume. Without `expires_at` the volume's `snapshots.expiry` counts."""

    name: str = ""
    expires_at: datetime | None = None


class VolumeSnapshotPost(msgspec.Struct):
    """Rename a volume snapshot, or with `migration` send it to another member or server."""

    name: str = ""
    migration: bool = False
    target: Target | None = None


class VolumeSnapshotPut(msgspec.Struct):
    """PUT replaces both; PATCH keeps what is absent (None)."""

    description: str | None = None
    expires_at: datetime | None = None


class VolumeSnapshot(msgspec.Struct):
    """A snapshot of a volume. In lists its `name` is VOLUME/SNAP."""

    description: str
    expires_at: datetime
    name: str
    config: dict[str, str]
    created_at: datetime
    content_type: str
