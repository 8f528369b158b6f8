"""How a backup is stored in a repository. This format must stay readable, and doc/offsite-backups.md describes it.

A backup consists of restic snapshots with the tag `backup=ID`: one of the files, one for each tree that has sparse
files, one for each disk, and last one with the manifest. Only the manifest makes a backup complete, because restic can
leave an incomplete snapshot, which an append-only target cannot delete. Its tag has the catalogue's entry, so one
listing finds them all.
"""

import base64
import os
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from urllib.parse import quote, unquote_to_bytes

import msgspec

from lxdnode.drivers.devices.disk import attaches_volume, volume_name
from lxdnode.drivers.restic import disk_segments, sparse_files
from lxdnode.drivers.restic.repository import Repository, Snapshot
from lxdnode.drivers.storage.base import ContentType
from lxdnode.node.errors import NodeError
from lxdnode.node.exports.format import BackupInstance
from lxdnode.node.records.external_addresses import LoadBalancer
from lxdnode.node.records.images import Image
from lxdnode.node.records.instance_keys import STACK
from lxdnode.node.records.instances import Config, Devices
from lxdnode.node.records.networks import Acl, Forward
from lxdnode.node.records.offsite_backups import Backup, Kind, Series, listings, position_in_group, stored_id
from lxdnode.node.records.profiles import Profile
from lxdnode.node.records.storage import Volume

FILE = "manifest.json"
INSTANCE_TREE = "instance"
DATABASE_TREE = "database"
FILES_PART = "files"
MANIFEST_PART = "manifest"
PARTIAL_PART = "partial"
"""The tag value for the intermediate restic snapshots of a disk's backup. No restore needs these snapshots."""
MANIFEST_VERSION = 2
"""The format of the manifests that this daemon writes, and the newest that it reads."""


class SavedInstance(msgspec.Struct):
    """An instance's saved configuration. A restore uses `profiles` in place of profiles that no longer exist."""

    own: BackupInstance
    type: str
    pool: str
    volume: Config
    volume_description: str
    expanded_config: Config
    expanded_devices: Devices
    profiles: list[Profile]
    id: str = ""
    tree: str = INSTANCE_TREE
    was_running: bool = False

    @property
    def stack(self) -> str:
        """The name of the stack that the instance was in, or ""."""
        return self.own.config.get(STACK, "")

    def disks_of(self, volume: "SavedVolume") -> Devices:
        """Return the disk devices that attached a volume. A volume's name is unique within one backup."""
        place = (volume.pool, volume.record.name)
        return {
            name: device
            for name, device in self.expanded_devices.items()
            if attaches_volume(device) and _place(device) == place
        }


class SavedVolume(msgspec.Struct):
    """A custom volume's configuration in a backup, and the name under which the backup stores the volume's files."""

    id: str
    tree: str
    pool: str
    record: Volume


class SavedNetwork(msgspec.Struct):
    """A backed-up overlay that belonged to a stack. `config` names the stack, and has the overlay's subnets."""

    name: str
    description: str
    config: Config


class SavedForward(msgspec.Struct):
    """A saved fixed address on the overlay `network`. Its entries for instances outside the backup are left out."""

    network: str
    record: Forward


class SavedLoadBalancer(msgspec.Struct):
    """A saved load balancer on the overlay `network`.

    Attributes:
        instances: The names of the saved instances that had the backends' addresses, by the names of the backends.
    """

    network: str
    record: LoadBalancer
    instances: dict[str, str]


class SavedImage(msgspec.Struct):
    """An image's record in a backup, and its aliases as (name, description).

    Each of the image's files is stored under the name of its part.
    """

    fingerprint: str
    record: Image
    aliases: list[tuple[str, str]]


class SavedObject(msgspec.Struct):
    """An instance, volume or image that the cluster had when its configuration was backed up.

    Attributes:
        pool: For a volume, the name of its pool. `location` is the name of its member.
        excluded: The record of a volume that has opted out of backups. A recovery creates an empty volume from it.
    """

    kind: Kind
    id: str
    project: str
    name: str
    pool: str = ""
    location: str = ""
    excluded: Volume | None = None


class SavedPool(msgspec.Struct):
    """A storage pool that the cluster had, with the distinct sources on its members.

    Attributes:
        can_recreate: It was in the state directory, where a restore creates it again.
        limited_projects: The projects that have data in it and a disk limit, which the new pool must enforce.
    """

    name: str
    driver: str
    sources: list[str]
    can_recreate: bool
    limited_projects: list[str] = []


class SavedCluster(msgspec.Struct):
    """What the plan of a disaster recovery needs to know about a saved database."""

    members: list[str]
    pools: list[SavedPool]
    objects: list[SavedObject]


class Manifest(msgspec.Struct):
    """The description of a backup's contents. The files of each saved volume are called a tree.

    Attributes:
        sparse: By tree, the percent-encoded relative paths of the files that are in its archive of sparse files.
        disks: By tree, the size in bytes of its disk, which is stored in segments.
        sequence: The backup's sequence number, for people who restore without lxd-node.
        left_out: The instances' volumes that have opted out of backups. They have no tree.
        others: The other instances that are saved together with `instance`.
        networks: The overlays that belong to the instances' stacks. `forwards` and `load_balancers` have their fixed
            addresses, and `acls` the ACLs that they need.
    """

    instance: SavedInstance | None = None
    volumes: list[SavedVolume] = []
    image: SavedImage | None = None
    cluster: SavedCluster | None = None
    sparse: dict[str, list[str]] = {}
    disks: dict[str, int] = {}
    sequence: int = 0
    left_out: list[SavedVolume] = []
    others: list[SavedInstance] = []
    networks: list[SavedNetwork] = []
    acls: list[Acl] = []
    forwards: list[SavedForward] = []
    load_balancers: list[SavedLoadBalancer] = []
    version: int = MANIFEST_VERSION

    @property
    def instances(self) -> list[SavedInstance]:
        """All saved instances, beginning with `instance`."""
        return [self.instance, *self.others] if self.instance else []

    def users_of(self, volume: SavedVolume) -> list[SavedInstance]:
        """Return the saved instances that attached a volume."""
        return [instance for instance in self.instances if instance.disks_of(volume)]

    def sharing_volumes(self) -> list[SavedInstance]:
        """Return the other saved instances that share volumes with `instance`, directly or through each other."""
        found = self.instances[:1]
        unvisited = [*self.volumes, *self.left_out]
        for instance in found:
            for volume in [volume for volume in unvisited if instance.disks_of(volume)]:
                unvisited.remove(volume)
                known = {user.id for user in found}
                found += [user for user in self.users_of(volume) if user.id not in known]
        return found[1:]

    def with_others(self, others: Sequence[SavedInstance]) -> "Manifest":
        """Return a manifest with only `instance`, the given other instances, and the volumes that these use."""
        part = msgspec.structs.replace(self, others=list(others))
        part.volumes = list(filter(part.users_of, self.volumes))
        part.left_out = list(filter(part.users_of, self.left_out))
        return part

    def select(self, id: str) -> list[SavedVolume]:
        """Return the saved volume with the ID `id` as a list, or all saved volumes if `id` is ""."""
        return [volume for volume in self.volumes if id in ("", volume.id)]

    def missing(self) -> list[SavedVolume]:
        """Return the attached volumes whose files are not in the backup. A volume that did not exist has no ID."""
        missing = {(volume.pool, volume.record.name): volume for volume in self.left_out}
        devices = (device for instance in self.instances for device in instance.expanded_devices.values())
        for disk in filter(attaches_volume, devices):
            pool, name = _place(disk)
            content_type: ContentType = "filesystem" if disk.get("path") else "block"
            record = Volume(name=name, member=0, content_type=content_type)
            missing.setdefault((pool, name), SavedVolume("", "", pool, record))
        saved = {(volume.pool, volume.record.name) for volume in self.volumes}
        return [volume for place, volume in missing.items() if place not in saved]


def _place(disk: Mapping[str, str]) -> tuple[str, str]:
    return disk["pool"], volume_name(disk)


class ListedBackup(msgspec.Struct):
    """A complete backup as the repository lists it.

    Attributes:
        cluster: ID of the cluster that has written it.
        parts: The parts besides the manifest, all of which must exist.
    """

    cluster: str
    series: Series
    backup: Backup
    parts: list[str]


def tags(backup: str, part: str) -> list[str]:
    """Return the tags that select one snapshot of a backup."""
    return [f"backup={stored_id(backup)}", f"part={part}"]


def sparse_part(tree: str) -> str:
    """Return the name of the backup part (a restic snapshot) with the sparse files of the saved volume `tree`."""
    return f"sparse-{tree}"


def disk_part(tree: str) -> str:
    """Return the name of the backup part (one restic snapshot) that holds the disk image of the saved volume `tree`."""
    return f"disk-{tree}"


def entry_tag(entry: ListedBackup) -> str:
    """Encode a backup's catalogue entry as a restic tag, so that one listing of the repository finds all backups."""
    return "entry=" + base64.urlsafe_b64encode(msgspec.json.encode(entry)).decode()


def tag_of(snapshot: Snapshot, name: str) -> str:
    """Return the value of a snapshot's tag `name=VALUE`, or ""."""
    return next((tag.partition("=")[2] for tag in snapshot.tags if tag.startswith(f"{name}=")), "")


def entries(snapshots: Sequence[Snapshot]) -> list[ListedBackup]:
    """Return the complete backups among a repository's restic snapshots, oldest first.

    A backup of several instances is returned once for each instance (see `listings`).
    """
    present = {(tag_of(snapshot, "backup"), tag_of(snapshot, "part")) for snapshot in snapshots}
    found = {}
    for snapshot in snapshots:
        with suppress(ValueError):
            entry = msgspec.json.decode(base64.urlsafe_b64decode(tag_of(snapshot, "entry")), type=ListedBackup)
            if all((entry.backup.id, part) in present for part in entry.parts):
                for series, backup in listings(entry.series, entry.backup):
                    found[backup.id] = ListedBackup(entry.cluster, series, backup, entry.parts)
    return sorted(found.values(), key=lambda entry: entry.backup.order)


def encode_names(names: Iterable[str]) -> list[str]:
    """Encode file names, which need not be UTF-8, for `Manifest.sparse`."""
    return [quote(os.fsencode(name)) for name in names]


class SavedBackup:
    """One backup in a repository, opened for restoring. Methods raise DriverError."""

    def __init__(self, repository: Repository, id: str, manifest: Manifest) -> None:
        self.repository = repository
        self.id = id
        self.manifest = manifest

    @classmethod
    async def open(cls, repository: Repository, id: str) -> "SavedBackup":
        """Open the backup `id` by reading its manifest.

        A backup of several instances has an ID for each of them. The manifest's `instance` is the instance that `id`
        stands for.

        Raises:
            NodeError: A newer version of lxd-node has written the backup.
        """
        text = await repository.read(tags(id, MANIFEST_PART), f"/{FILE}")
        with suppress(msgspec.DecodeError):
            if (manifest := msgspec.json.decode(text, type=Manifest)).version <= MANIFEST_VERSION:
                if others := manifest.instances:
                    manifest.instance = others.pop(position_in_group(id))
                    manifest.others = others
                return cls(repository, id, manifest)
        raise NodeError(f"Backup {id} is in a format that this version cannot read. Upgrade lxd-node")

    async def restore_tree(self, tree: str, target: Path, path: str = "") -> None:
        """Restore the files of the saved volume `tree`, or only the relative `path` in it, into an empty directory."""
        names = [os.fsdecode(unquote_to_bytes(name)) for name in self.manifest.sparse.get(tree, ())]
        if names := [name for name in names if not path or f"{name}/".startswith(f"{path}/")]:
            await sparse_files.restore(self.repository, tags(self.id, sparse_part(tree)), target, names)
        if tree in self.manifest.disks and not path:
            size = self.manifest.disks[tree]
            await disk_segments.restore(self.repository, tags(self.id, disk_part(tree)), target, size)
        await self.repository.restore(tags(self.id, FILES_PART), tree, target, path)
