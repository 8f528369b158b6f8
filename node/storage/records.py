"""What is replicated of pools and volumes. A container's root volume has no document of its own: the container's one
names its pool and member."""

from collections.abc import Mapping
from typing import Literal

from lxdnode.drivers.config import is_true
from lxdnode.drivers.storage import keys
from lxdnode.drivers.storage.base import Kind
from lxdnode.drivers.storage.base import Volume as HostVolume
from lxdnode.node.definitions.records import Definition, Noun, Words
from lxdnode.node.store.documents import Record, Table

VolumeKind = Literal["custom", "image", "container"]
"""What clients call a volume."""
ContentType = Literal["filesystem", "block"]
"""Whether a volume has files, or is a disk (`drivers/storage/block.py`)."""
VolumePhase = Literal["pending", "created", "deleting"]
PREFIX = "default_"
"""Stands before the name of a new custom volume on the host. LXD has its project there, and scripts know that."""


class Pool(Definition, frozen=True):
    """`(pools, "", ID)`."""

    driver: str = "dir"


class Volume(Record, frozen=True):
    """`(volumes, POOL, ID)`: a custom volume, or an unpacked image (`kind`), whose name is its fingerprint. `member`:
    number of the member that has it; `incarnation`: of the daemon that makes a pending one, so that its successor knows
    that nobody does. That of a container has no such document: `volume_rules.root_volumes` makes one of what the
    container's says. `prefix`: `PREFIX`, or none for a custom volume that an earlier version has made."""

    name: str
    member: int
    kind: VolumeKind = "custom"
    description: str = ""
    config: dict[str, str] = {}
    phase: VolumePhase = "created"
    incarnation: int = 0
    prefix: str = ""
    content_type: ContentType = "filesystem"

    @property
    def is_block(self) -> bool:
        """Whether it is a disk."""
        return self.content_type == "block"

    def keys_of(self, driver: str) -> str:
        """Whose keys it takes in a pool of a driver, as `drivers/storage/keys.py` wants to be told."""
        return keys.BLOCK if self.is_block else driver

    @property
    def is_mapped(self) -> bool:
        """Whether the kernel is to map the owners of its files, so that containers of any id maps can share it.
        Earlier versions had that for all volumes, and theirs keep it."""
        return is_true(self.config.get(keys.SHIFTED, "" if self.prefix else "true"))


class VolumeSnapshot(Record, frozen=True):
    """`(volume-snapshots, VOLUME, ID)`: a snapshot of a custom volume, with the keys that this had then. Times are Unix
    seconds; `expires_at` is 0 for never."""

    name: str
    description: str = ""
    config: dict[str, str] = {}
    created_at: float = 0.0
    expires_at: float = 0.0
    phase: VolumePhase = "created"


KIND = "pool"
POOLS = Table("pools", Pool, KIND)
VOLUMES = Table("volumes", Volume)
VOLUME_SNAPSHOTS = Table("volume-snapshots", VolumeSnapshot)
NOUN = Noun(
    POOLS,
    KIND,
    keys.POOL,
    Words(
        twice="The storage pool already defined on node {member}",
        not_pending="pool is not in pending state",
        missing="Pool not defined on nodes: {members}",
        taken="The storage pool already exists",
    ),
)


def names_of(pool: str, volume: Volume) -> str:
    """The kind of the names that a volume's is one of: they are unique on a member, in a pool."""
    return f"volume:{pool}:{volume.kind}:{volume.member}"


def on_host(volume: Volume) -> HostVolume:
    """A volume as drivers know it."""
    is_snapshot = volume.kind == "container" and "/" in volume.name
    return HostVolume(Kind.SNAPSHOT if is_snapshot else Kind(volume.kind), volume.prefix + volume.name, volume.config)


def snapshot_on_host(id: str, config: Mapping[str, str] | None = None) -> HostVolume:
    """A snapshot of a custom volume as drivers know it."""
    return HostVolume(Kind.CUSTOM_SNAPSHOT, id, config or {})
