"""Recover the configuration of an orphaned volume, from a previous database of this member or from its files.

This module only reads. Once one previous database is marked as stale, all count as stale, including those of later
recoveries and restores.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from functools import lru_cache
from pathlib import Path

import msgspec
import structlog

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.images import metadata
from lxdnode.drivers.images.architectures import canonical, host_architectures
from lxdnode.drivers.instance_type import CONTAINER, VIRTUAL_MACHINE
from lxdnode.drivers.linux import idmap
from lxdnode.drivers.linux.idmap import MIN_RANGE_SIZE, Range
from lxdnode.drivers.storage.base import BACKUP_YAML, Kind, Volume, rootfs_of
from lxdnode.drivers.storage.keys import IDMAP_KEYS, LAST_MAP
from lxdnode.drivers.storage.registry import find as find_driver
from lxdnode.drivers.storage.vm_volumes import is_vm_volume
from lxdnode.node.cluster_admin.raft_supervisor import STALE_MARKER, kept_databases
from lxdnode.node.cluster_admin.renamed_pools import RenamedPool
from lxdnode.node.errors import Invalid, NotFound
from lxdnode.node.exports import format as backup_format
from lxdnode.node.exports.format import BackupConfig, BackupInstance, BackupVolume
from lxdnode.node.exports.import_policy import privileged_settings, privileged_settings_of_instance
from lxdnode.node.instances import snapshot_db
from lxdnode.node.records.instances import INSTANCES, expand
from lxdnode.node.records.projects import split_qualified
from lxdnode.node.records.schema_version import check_stored_version
from lxdnode.node.records.storage import POOLS, VOLUME_SNAPSHOTS, VolumeSnapshot, to_driver_volume, volume_prefix
from lxdnode.node.records.storage import Volume as Custom
from lxdnode.node.storage import volume_backup_format, volumes_db
from lxdnode.node.store.tables import DEFAULT_PROJECT, View
from lxdnode.raft import recovery
from lxdnode.raft.storage.framing import CorruptionError

logger = structlog.get_logger(__name__)
_GUESSED = "inferred from its files, {}: review it before starting it"


@dataclass(frozen=True)
class OrphanMetadata:
    """The recovered metadata of an orphaned volume.

    Attributes:
        record: The record of the instance, custom volume or volume snapshot that the volume belonged to.
        source: Description of where the metadata came from.
        id: ID of the instance.
        volume: For a volume snapshot, the name of its custom volume.
        project: For a volume snapshot, the project of its custom volume.
        root_volume: For an instance or its snapshot, the entry of its volume in `backup.yaml`.
        disk_size: Bytes of a virtual machine's disk, or 0.
        former_pool: The name that the pool of an instance or its snapshot has in `backup.yaml`, or "".
        renamed_pools: The pools that the instance's disks may still refer to by a former name.
    """

    record: BackupInstance | Custom | VolumeSnapshot
    source: str
    id: str = ""
    volume: str = ""
    project: str = DEFAULT_PROJECT
    root_volume: BackupVolume = field(default_factory=BackupVolume)
    disk_size: int = 0
    former_pool: str = ""
    renamed_pools: Sequence[RenamedPool] = ()


@dataclass(frozen=True)
class PreviousDatabase:
    """A previous database that was kept in the state directory.

    Attributes:
        member: This server's member ID in that database.
        is_stale: The database was older than the host's state. It is then not used for ephemeral instances or those
            with host privileges, because their files may belong to a different instance by now.
    """

    name: str
    view: View
    member: int
    is_stale: bool

    def find(self, pool: str, volume: Volume) -> OrphanMetadata | None:
        """Return this database's metadata for a volume on this server, or None."""
        try:
            if volume.kind is Kind.CUSTOM:
                existing = volumes_db.all_volumes(self.view, self.view.get_by_name(POOLS, pool)[0])
                stored = next(
                    vol
                    for _id, vol in existing
                    if to_driver_volume(vol) == volume and self._can_access(pool, vol.member)
                )
                return OrphanMetadata(stored, f"as in {self.name}")
            if volume.kind is Kind.CUSTOM_SNAPSHOT:
                return self._find_snapshot(pool, volume.name)
            return self._find_instance(pool, *volume.name.split("/"))
        except (NotFound, StopIteration):
            return None

    def _can_access(self, pool: str, member: int) -> bool:
        """Return whether this server can access the volumes that a member had in a pool."""
        return member == self.member or find_driver(self.view.get_by_name(POOLS, pool)[1].driver).is_shared

    def _find_snapshot(self, pool: str, id: str) -> OrphanMetadata | None:
        for owner, volume in volumes_db.all_volumes(self.view, self.view.get_by_name(POOLS, pool)[0]):
            snapshot = self.view.get(VOLUME_SNAPSHOTS, id, owner)
            if snapshot is not None and snapshot.phase == "created":
                return OrphanMetadata(
                    snapshot,
                    f"{volume.name}/{snapshot.name}, as in {self.name}",
                    volume=volume.name,
                    project=volume.project,
                )
        return None

    def _find_instance(self, pool: str, name: str, snapshot: str = "") -> OrphanMetadata | None:
        project, name = split_qualified(name)
        id, record = self.view.get_by_name(INSTANCES, name, project)
        if record.pool != pool or not self._can_access(pool, record.member):
            return None
        instance = expand(self.view, id)
        if snapshot:
            instance = snapshot_db.as_instance(self.view, id, snapshot_db.find(self.view, id, snapshot)[1])
        if self.is_stale and (instance.record.ephemeral or privileged_settings_of_instance(self.view, instance)):
            return None
        return OrphanMetadata(backup_format.to_backup_instance(self.view, instance), f"as in {self.name}", id)


def previous_databases(directory: Path) -> Iterator[PreviousDatabase]:
    """Yield the previous databases in a state directory, newest first. This blocks while each is read and verified."""
    kept = [path for _number, path in sorted(kept_databases(directory).items(), reverse=True)]
    is_old = any((path / STALE_MARKER).exists() for path in kept)
    for path in kept:
        try:
            check_stored_version(path)
            contents = recovery.read(path)
        except (OSError, CorruptionError, Invalid) as error:
            logger.warning("failed to read a previous database", directory=str(path), error=str(error))
        else:
            yield PreviousDatabase(path.name, View(contents.state), contents.identity.member, is_old)


def recover_metadata(
    pool: str,
    volume: Volume,
    path: Path,
    known: Sequence[PreviousDatabase],
    host: Range | None,
    description: bytes = b"",
) -> OrphanMetadata:
    """Recover an orphaned volume's metadata from the first database that has it, or else from the pool.

    This call blocks.

    Args:
        path: Where the volume is mounted.
        description: The description of a custom volume or its snapshot, or else the instance's `backup.yaml`, if any.

    Raises:
        DriverError: A container volume has no valid rootfs, a custom volume is not named PROJECT_NAME, or nothing
            describes a volume snapshot.
    """
    for store in known:
        if record := store.find(pool, volume):
            return _with_detected_idmap(record, path, host) if store.is_stale else record
    try:
        if record := _parse_description(volume, description):
            return _with_detected_idmap(record, path, host)
    except Invalid as error:
        logger.warning("ignoring the invalid description of an orphaned volume", volume=str(path), error=str(error))
    if volume.kind is Kind.CUSTOM_SNAPSHOT:
        raise DriverError(
            "the volume that this snapshot belongs to is unknown, so the snapshot cannot be adopted. Save any data "
            'that you need from the snapshot, and then delete it with "lxd-node forget"'
        )
    if volume.kind is Kind.CUSTOM:
        project, _, name = volume.name.partition("_")
        if not (project and name):
            raise DriverError(
                "the volume's name in the pool must have the form PROJECT_NAME. Rename the volume in the pool to "
                f"{volume_prefix(DEFAULT_PROJECT)}{volume.name}, then adopt this volume"
            )
        shifted = _detect_disk_idmap(path, host)
        config = dict.fromkeys(IDMAP_KEYS, shifted) if idmap.decode(shifted) else {}
        custom = Custom(name=name, member=0, config=config, project=project)
        return OrphanMetadata(custom, "without configuration")
    guessed = _infer_instance(volume.name, path, host)
    # The default profile may be stale too, with privileges that were since removed.
    if any(store.is_stale for store in known):
        return OrphanMetadata(msgspec.structs.replace(guessed, profiles=[]), _GUESSED.format("without profiles"))
    return OrphanMetadata(guessed, _GUESSED.format("with the profile default"))


def _parse_description(volume: Volume, text: bytes) -> OrphanMetadata | None:
    """Return the metadata in the description that the pool itself holds for a volume, or None.

    Raises:
        Invalid: The description cannot be parsed.
    """
    if not text:
        return None
    if volume.kind in (Kind.CONTAINER, Kind.SNAPSHOT):
        snapshot = volume.name.partition("/")[2]
        if (saved := _find_entry(config := _parse_backup_yaml(text), snapshot)) is None:
            return None
        devices = {name: device for name, device in saved.devices.items() if device.get("type") != "nic"}
        privileges = ", ".join(privileged_settings(saved.config, devices, set()))
        source = f"as in {BACKUP_YAML}" + (f", with {privileges}" if privileges else "")
        former_pool = config.pool.name if config.pool else ""
        return OrphanMetadata(saved, source, root_volume=config.volume_of(snapshot), former_pool=former_pool)
    described = volume_backup_format.decode(text).config
    owner = described.volume
    if volume.kind is Kind.CUSTOM_SNAPSHOT and described.volume_snapshots:
        record = described.volume_snapshots[0].to_snapshot()
        source = f"{owner.name}/{record.name}, as described in the pool"
        return OrphanMetadata(record, source, volume=owner.name, project=owner.project)
    # A record with another project or name would point to other data than this volume.
    if volume.kind is not Kind.CUSTOM or volume.name != volume_prefix(owner.project) + owner.name:
        return None
    custom = Custom(
        name=owner.name,
        member=0,
        description=owner.description,
        config=owner.config,
        content_type=owner.content_type,
        project=owner.project,
    )
    return OrphanMetadata(custom, "as described in the pool")


_parse_backup_yaml = lru_cache(maxsize=1)(backup_format.read_backup_config)  # All snapshots need the same file.


def _find_entry(described: BackupConfig, snapshot: str) -> BackupInstance | None:
    """Return the entry in a `backup.yaml` for a snapshot, or for the instance if `snapshot` is ""."""
    if not snapshot:
        return described.container or described.instance
    return next((entry for entry in described.snapshots if entry.name.rpartition("/")[2] == snapshot), None)


def _with_detected_idmap(former: OrphanMetadata, path: Path, host: Range | None) -> OrphanMetadata:
    """Return recovered metadata with the ID map that the files actually have. A stale map would shift them twice."""
    previous = former.record
    if isinstance(previous, BackupInstance):
        if is_vm_volume(path):
            return replace(former, record=msgspec.structs.replace(previous, type=VIRTUAL_MACHINE))
        key = "volatile.last_state.idmap"
        maps = {key: _detect_disk_idmap(rootfs_of(path), host, previous.config.get(key, ""))}
    else:
        maps = dict.fromkeys(IDMAP_KEYS, _detect_disk_idmap(path, host, previous.config.get(LAST_MAP, "")))
        if LAST_MAP not in previous.config and not idmap.decode(maps[LAST_MAP]):
            return former
    return replace(former, record=msgspec.structs.replace(previous, config={**previous.config, **maps}))


def _infer_instance(name: str, volume: Path, host: Range | None) -> BackupInstance:
    """Infer an instance's configuration from its image metadata and the ownership of its files."""
    is_vm = is_vm_volume(volume)
    shifted = {} if is_vm else {"volatile.last_state.idmap": _detect_disk_idmap(rootfs_of(volume), host)}
    architecture, properties = host_architectures()[0], dict[str, str]()
    try:
        image_metadata = metadata.decode(metadata.read_from_volume(volume) or b"")
        properties = {f"image.{key}": value for key, value in image_metadata.properties.items() if key}
        architecture = canonical(image_metadata.architecture)
    except (DriverError, ValueError) as error:
        logger.info("failed to read image metadata of orphaned volume", volume=str(volume), error=str(error))
    return BackupInstance(
        name=name,
        architecture=architecture,
        type=VIRTUAL_MACHINE if is_vm else CONTAINER,
        config=properties | shifted,
        profiles=["default"],
        created_at=datetime.fromtimestamp(volume.stat().st_ctime, UTC),
    )


def _detect_disk_idmap(root: Path, host: Range | None, recorded: str = "") -> str:
    """Infer the on-disk ID map from the owner of a volume's root directory.

    Shifted files have an owner in the host's container ID range. A custom volume is often owned by a regular user, so
    the `recorded` map is kept if it contains that owner.
    """
    owner, known = root.stat().st_uid, idmap.decode(recorded)
    if idmap.contains_uid(known, owner):
        user = idmap.to_container(known, owner, owner)[0]
        if user == 0 or user % MIN_RANGE_SIZE:  # Other multiples are the first IDs of isolated containers.
            return recorded
    if host is None or owner < host.base:
        return idmap.encode(())
    return idmap.encode(
        host.full_map() if owner < host.base + MIN_RANGE_SIZE else host.isolated_map(owner, MIN_RANGE_SIZE)
    )
