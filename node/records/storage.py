"""Database records of storage pools, volumes and volume snapshots.

An instance's root volume has no record of its own. The instance record names its pool and member.
"""

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Literal
from urllib.parse import quote, urlencode

from lxdnode.drivers.config import is_true
from lxdnode.drivers.instance_type import VIRTUAL_MACHINE
from lxdnode.drivers.storage import keys, registry
from lxdnode.drivers.storage.base import ContentType, Kind
from lxdnode.drivers.storage.base import Volume as HostVolume
from lxdnode.node.records.deletions import Moved, RecordedReason
from lxdnode.node.records.instances import ScheduleCursor
from lxdnode.node.records.members import MEMBERS, STANDALONE
from lxdnode.node.records.per_member import ClusterResource, ErrorMessages, ResourceType
from lxdnode.node.records.projects import qualify
from lxdnode.node.store.tables import DEFAULT_PROJECT, NAMES, Record, Table, View, names_group

VolumeKind = Literal["custom", "image", "container"]
"""Volume type. `container` stands for the root volume of any instance: see `Volume.api_type`."""
VolumePhase = Literal["pending", "created", "deleting"]


class Pool(ClusterResource, frozen=True):
    """Database record of a storage pool, keyed by pool ID."""

    driver: str = "dir"


class Volume(Record, frozen=True):
    """Database record of a custom volume or an image volume, keyed by pool ID and volume ID.

    Records for instance root volumes are not stored, but derived from the instance records.

    Attributes:
        name: Volume name. For an image volume, the image fingerprint.
        member: ID of the cluster member that holds the volume.
        incarnation: Incarnation of the daemon that is creating a pending volume, so that a later one can detect an
            abandoned creation.
        project: Image volumes are shared by all projects, and recorded in the default one.
        reserved_by: The server key, such as `storage.images_volume`, that makes the daemon use the volume, or "".
        created_at: Unix timestamp, or 0 if it is unknown.
        deletion: Why the volume is in the phase `deleting`.
    """

    name: str
    member: int
    kind: VolumeKind = "custom"
    description: str = ""
    config: dict[str, str] = {}
    phase: VolumePhase = "created"
    incarnation: int = 0
    content_type: ContentType = "filesystem"
    project: str = DEFAULT_PROJECT
    reserved_by: str = ""
    created_at: float = 0.0
    deletion: RecordedReason | Moved | None = None

    @property
    def is_block(self) -> bool:
        """Whether this is a block or ISO volume."""
        return self.content_type != "filesystem"

    @property
    def api_type(self) -> str:
        """The volume's type as named in the API."""
        return VIRTUAL_MACHINE if self.kind == "container" and self.is_block else self.kind

    def keys_of(self, driver: str) -> str:
        """Return which set of configuration keys applies to this volume.

        This is the block volume key set for a block volume, and otherwise the name of the pool's `driver`.
        """
        return keys.BLOCK if self.is_block else driver

    @property
    def is_mapped(self) -> bool:
        """Whether the volume uses an ID-mapped mount, so that containers with different ID maps can share it."""
        return is_true(self.config.get(keys.SHIFTED, ""))


class VolumeSnapshot(Record, frozen=True):
    """Database record of a custom volume snapshot, keyed by volume ID and snapshot ID.

    `config` is the volume's configuration at the time of the snapshot. Times are Unix timestamps, and an `expires_at`
    of 0 means never. `deletion` says why the snapshot is in the phase `deleting`.
    """

    name: str
    description: str = ""
    config: dict[str, str] = {}
    created_at: float = 0.0
    expires_at: float = 0.0
    phase: VolumePhase = "created"
    deletion: RecordedReason | None = None


class VolumeBackup(Record, frozen=True):
    """Database record of a custom volume's backup, keyed by volume ID and backup ID.

    `member` is the ID of the member that stores the tarball. Times are Unix timestamps, and an `expires_at` of 0 means
    never.
    """

    name: str
    member: int
    created_at: float = 0.0
    expires_at: float = 0.0
    volume_only: bool = False
    optimized_storage: bool = False
    phase: VolumePhase = "created"


KIND = "pool"
POOLS = Table("pools", Pool, KIND)
VOLUMES = Table("volumes", Volume)
VOLUME_SNAPSHOTS = Table("volume-snapshots", VolumeSnapshot)
VOLUME_BACKUPS = Table("volume-backups", VolumeBackup)
VOLUME_CURSORS = Table("volume-cursors", ScheduleCursor)
"""The progress of each custom volume's `snapshots.schedule`, keyed by volume ID."""
RECOVER = "source.recover"
NOUN = ResourceType(
    POOLS,
    KIND,
    keys.POOL,
    ErrorMessages(
        already_defined='The storage pool already defined on member "{member}"',
        not_pending="Storage pool is not in pending state",
        not_defined_on_members="Pool not defined on nodes: {members}",
        already_exists="The storage pool already exists: The record already exists",
    ),
    existing_data_key=RECOVER,
)


def name_index(pool: str, volume: Volume) -> str:
    """Return the name index for a volume. Volume names are unique per project, pool, volume type and member."""
    return f"volume:{pool}:{volume.kind}:{volume.member}"


def custom_volumes(view: View, project: str) -> Iterator[tuple[Pool, Volume]]:
    """Yield (pool, volume) for a project's custom volumes in any phase. Other projects are not scanned."""
    for pool_id, pool in view.all(POOLS):
        for id in custom_volume_ids(view, pool_id, project):
            if (volume := view.get(VOLUMES, id, pool_id)) is not None:
                yield pool, volume


def custom_volume_ids(view: View, pool_id: str, project: str) -> list[str]:
    """Return the sorted IDs of a project's custom volumes in one pool."""
    members = map(int, view.raw_records(MEMBERS.name, ""))
    groups = (names_group(name_index(pool_id, Volume(name="", member=member)), project) for member in members)
    # A volume has two names while it is being renamed.
    return sorted({entry.id for group in groups for _name, entry in view.all(NAMES, group)})


def custom_volume_url(view: View, pool: Pool, volume: Volume) -> str:
    """Return the URL of a custom volume for a `used_by` list, with `target` if it is local to a cluster member."""
    query = {} if volume.project == DEFAULT_PROJECT else {"project": volume.project}
    member = view.get(MEMBERS, str(volume.member))
    if member and member.name != STANDALONE and not registry.find(pool.driver).is_shared:
        query["target"] = member.name
    path = f"/1.0/storage-pools/{quote(pool.name, safe='')}/volumes/custom/{quote(volume.name, safe='')}"
    return f"{path}?{urlencode(query)}" if query else path


def volume_backup_path(state: Path, id: str) -> Path:
    """Return the path of the tarball of a volume's backup, under the member's state directory."""
    return state / "backups" / f"volume-{id}"


def volume_prefix(project: str) -> str:
    """Return the prefix of the on-host names of a project's custom volumes. It is LXD's, and scripts rely on it."""
    return f"{project}_"


def to_driver_volume(volume: Volume) -> HostVolume:
    """Convert a volume record to the storage drivers' volume type."""
    is_snapshot = volume.kind == "container" and "/" in volume.name
    name = volume.name
    if volume.kind == "container":
        name = qualify(volume.project, name)
    elif volume.kind == "custom":
        name = volume_prefix(volume.project) + name
    return HostVolume(Kind.SNAPSHOT if is_snapshot else Kind(volume.kind), name, volume.config, volume.content_type)


def to_driver_snapshot(
    id: str, config: Mapping[str, str] | None = None, content_type: ContentType = "filesystem"
) -> HostVolume:
    """Return the storage drivers' volume for a snapshot of a custom volume."""
    return HostVolume(Kind.CUSTOM_SNAPSHOT, id, config or {}, content_type)
