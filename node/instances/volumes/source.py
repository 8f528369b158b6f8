"""Sources of a new instance: an image, another instance, a snapshot, a backup, a migration, or none."""

from dataclasses import dataclass, field
from pathlib import Path

from lxdnode.drivers.images.disks import DiskImage
from lxdnode.drivers.storage.stream_format import Subvolume
from lxdnode.node.errors import Invalid, NodeError
from lxdnode.node.instances.volumes.migration_sink import InstanceSink
from lxdnode.node.records.images import Remote
from lxdnode.node.records.instances import INSTANCES, Expanded, Instance, Snapshot, expand
from lxdnode.node.storage.transfer import Source, Validate
from lxdnode.node.store.tables import DEFAULT_PROJECT, View

_BASE_IMAGE = "volatile.base_image"


@dataclass(frozen=True, kw_only=True)
class InstanceSource:
    """The source of a new instance, with the defaults that the instance inherits from it.

    This base class itself stands for an empty instance.

    Attributes:
        type: The instance type, or "" if the request decides it.
        volume: Configuration of the root volume.
        resources: Names of other instances to list in the operation's resources.
        disk_size: Bytes of a virtual machine's disk, or 0 if that is unknown.
    """

    type: str = ""
    architecture: str = ""
    config: dict[str, str] = field(default_factory=dict)
    devices: dict[str, dict[str, str]] = field(default_factory=dict)
    profiles: list[str] | None = None
    volume: dict[str, str] = field(default_factory=dict)
    volume_description: str = ""
    trigger: str = "create"
    resources: tuple[str, ...] = ()
    disk_size: int = 0

    def check_type(self, wanted: str) -> None:
        """Raise Invalid if this source cannot fill an instance of the type `wanted`, where "" stands for any."""
        if wanted and self.type not in ("", wanted):
            raise Invalid(f'Cannot create an instance of type "{wanted}" from a source of type "{self.type}"')


@dataclass(frozen=True, kw_only=True)
class ImageSource(InstanceSource):
    """Instance source: an image in this cluster, identified by its full fingerprint."""

    fingerprint: str
    project: str = DEFAULT_PROJECT

    def check_type(self, wanted: str) -> None:
        if wanted not in ("", self.type):
            raise Invalid(f"Requested image's type '{self.type}' doesn't match instance type '{wanted}'")


@dataclass(frozen=True, kw_only=True)
class DiskSource(InstanceSource):
    """The source of a virtual machine: an uploaded disk image."""

    image: DiskImage


@dataclass(frozen=True, kw_only=True)
class RemoteImageSource(InstanceSource):
    """Instance source: an image on a remote server. It is replaced by a local image source after the download."""

    source: Remote
    secret: str


@dataclass(frozen=True, kw_only=True)
class CopySource(InstanceSource):
    """Instance source: another instance on this member, and the snapshots to copy with it.

    Attributes:
        with_snapshots: The request includes the snapshots, even if there are none.
        allow_inconsistent: A running source is not frozen.
    """

    id: str
    record: Instance
    snapshots: tuple[Snapshot, ...]
    with_snapshots: bool = True
    allow_inconsistent: bool = False

    def check_unchanged(self, view: View) -> None:
        """Raise NodeError if the source's base image or on-disk ID map has changed since the request.

        The caller must hold the source's lock.
        """
        _check_key(self.config, expand(view, self.id), _BASE_IMAGE)
        _check_key(self.config, expand(view, self.id), "volatile.last_state.idmap", default="[]")


@dataclass(frozen=True, kw_only=True)
class RemoteCopySource(InstanceSource):
    """Instance source: an instance or snapshot on another member, transferred with the migration protocol.

    Attributes:
        id: ID of the instance, or "" for a snapshot.
    """

    id: str = ""

    def check_unchanged(self, view: View) -> None:
        """Raise NodeError if the source's base image has changed since the request.

        The ID map needs no check, because it arrives with the files.
        """
        if view.get(INSTANCES, self.id):
            _check_key(self.config, expand(view, self.id), _BASE_IMAGE)


@dataclass(frozen=True, kw_only=True)
class SnapshotSource(InstanceSource):
    """Instance source: a named snapshot of an instance on this member."""

    id: str
    record: Instance
    snapshot: str


@dataclass(frozen=True, kw_only=True)
class BackupSource(InstanceSource):
    """Instance source: a decompressed backup tarball and the snapshots in it.

    Attributes:
        backend: Storage driver whose send streams the backup holds, or "" for plain files.
        inner: Nested subvolumes, each of which has its own send stream.
    """

    path: Path
    snapshots: tuple[Snapshot, ...]
    backend: str = ""
    inner: tuple[Subvolume, ...] = ()


@dataclass(frozen=True, kw_only=True)
class FilesSource(InstanceSource):
    """Instance source: the files of one volume without snapshots, with a function that validates them."""

    files: Source
    validate: Validate


@dataclass(frozen=True, kw_only=True)
class MigrationSource(InstanceSource):
    """Instance source: an incoming migration from another server, or from the instance `copied` on another member."""

    sink: InstanceSink
    copied: RemoteCopySource | None = None


def _check_key(config: dict[str, str], instance: Expanded, key: str, default: str = "") -> None:
    if (config.get(key) or default) != (instance.local.get(key) or default):
        raise NodeError(f'The image or the ID map of "{instance.name}" has changed during the copy. Try again')
