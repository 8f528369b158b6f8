"""What a new container can be made of: an image, nothing, another container, a backup, or what another server sends.

Owns what each of them is known by; `creation.py` finds the one that a request names, `data.py` copies the files."""

from dataclasses import dataclass, field
from pathlib import Path

from lxdnode.node.containers.migrations.sink import ContainerSink
from lxdnode.node.containers.records import Container, Snapshot
from lxdnode.node.images.records import Remote
from lxdnode.node.migration.messages import Subvolume


@dataclass(frozen=True, kw_only=True)
class Origin:
    """What a new container is made of, and what it inherits from that where the request says nothing. Of this class
    itself: an empty container. `volume`: the keys of its volume. `resources`: the names of other containers that the
    operation is about."""

    architecture: str = ""
    config: dict[str, str] = field(default_factory=dict)
    devices: dict[str, dict[str, str]] = field(default_factory=dict)
    profiles: list[str] | None = None
    volume: dict[str, str] = field(default_factory=dict)
    trigger: str = "create"
    resources: tuple[str, ...] = ()


@dataclass(frozen=True, kw_only=True)
class Image(Origin):
    """An image of this cluster, by its whole fingerprint."""

    fingerprint: str


@dataclass(frozen=True, kw_only=True)
class RemoteImage(Origin):
    """An image that is to be downloaded first; an `Image` takes its place then."""

    source: Remote
    secret: str


@dataclass(frozen=True, kw_only=True)
class Copy(Origin):
    """Another container of this member, by its id, with some of its snapshots."""

    id: str
    container: Container
    snapshots: tuple[Snapshot, ...]


@dataclass(frozen=True, kw_only=True)
class OtherMember(Origin):
    """A container, or a snapshot of one, that another member has: that one sends it, as to another server."""


@dataclass(frozen=True, kw_only=True)
class SnapshotCopy(Origin):
    """A snapshot (its name) of a container of this member."""

    id: str
    container: Container
    snapshot: str


@dataclass(frozen=True, kw_only=True)
class Archive(Origin):
    """The plain tarball of a backup, with the snapshots in it. `backend`: whose streams it has, "" for files.
    `inner`: the subvolumes in its volumes, which have streams of their own."""

    path: Path
    snapshots: tuple[Snapshot, ...]
    backend: str = ""
    inner: tuple[Subvolume, ...] = ()


@dataclass(frozen=True, kw_only=True)
class Migration(Origin):
    """What another server sends."""

    sink: ContainerSink
