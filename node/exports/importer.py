"""Import instances from uploaded backup tarballs (API extension `container_backup`).

An import never replaces an existing instance, which LXD 3.3 did by mistake.
"""

import uuid
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, nullcontext
from dataclasses import dataclass, field, replace
from pathlib import Path

import msgspec
import trio

from lxdnode.drivers.cpu_work import compute
from lxdnode.drivers.devices.disk import is_root
from lxdnode.drivers.devices.registry import root_disk
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.images import disks
from lxdnode.drivers.images.architectures import host_architectures
from lxdnode.drivers.images.unpack import is_archive
from lxdnode.drivers.instance_type import INSTANCE_TYPES, VIRTUAL_MACHINE
from lxdnode.drivers.linux import large_files
from lxdnode.drivers.storage import archive, vm_archive
from lxdnode.drivers.storage.registry import STREAM_FORMATS, needs_trust
from lxdnode.drivers.storage.stream_format import Subvolume
from lxdnode.node.errors import Forbidden, Invalid, NodeError, NotFound
from lxdnode.node.exports import format as backup_format
from lxdnode.node.exports import import_policy, signing
from lxdnode.node.exports.format import BackupConfig, BackupInstance, Index
from lxdnode.node.instances import db as instance_db
from lxdnode.node.instances import snapshot_db
from lxdnode.node.instances.config.validation import default_profile, find_profiles_for_create, profile_ids
from lxdnode.node.instances.lifecycle.lifecycle import Lifecycle
from lxdnode.node.instances.lifecycle.overrides import with_device_keys
from lxdnode.node.instances.volumes.source import BackupSource, DiskSource
from lxdnode.node.instances.volumes.volume_layout import layout_of
from lxdnode.node.machinery.timeutil import expiry_seconds
from lxdnode.node.migration_protocol.messages import MAX_SNAPSHOTS
from lxdnode.node.operations.cancellation import interruptible
from lxdnode.node.projects.uploads import Decompression, Upload
from lxdnode.node.records.instances import Devices, Snapshot, apply_profiles
from lxdnode.node.records.storage import POOLS
from lxdnode.node.state import Node
from lxdnode.node.storage.snapshots_db import check_name
from lxdnode.node.store.tables import DEFAULT_PROJECT, View

_BLOCK = 1 << 20
_POWER_KEY = "volatile.last_state.power"


@dataclass(frozen=True)
class Tarball:
    """An uploaded backup tarball on this member, with its parsed index. Call `discard` to remove it.

    If `disk` is set, the upload is a disk image instead, and the index is empty.
    """

    path: Path
    index: Index
    limit: Decompression | None = None
    upload: Upload | None = None
    disk: disks.DiskImage | None = None

    def discard(self) -> None:
        """Remove the tarball and its decompressed copy."""
        large_files.unlink(self.path)
        large_files.unlink(self.decompressed_path)
        if self.limit:
            self.limit.close()
        if self.upload:
            self.upload.close()

    def check_unsigned(self) -> None:
        """Raise Forbidden if a backup that this cluster has not signed could evade a project's disk limit.

        An optimized backup contains btrfs or ZFS send streams. No quota applies while they are received, and a few
        bytes of a stream can allocate or clone terabytes.
        """
        if self.index.optimized and self.limit and self.limit.has_disk_limit:
            raise Forbidden(
                "A project with a disk limit can import an optimized backup only if this cluster exported it. Export "
                "the instance or volume again without --optimized-storage"
            )

    async def decompress(self) -> Path:
        """Return the path of the uncompressed tarball, decompressing it first if necessary."""
        if await trio.Path(self.decompressed_path).exists():
            return self.decompressed_path
        with interruptible():
            return await archive.decompress(self.path, self.decompressed_path, self.limit.add if self.limit else None)

    @property
    def decompressed_path(self) -> Path:
        """Path of the decompressed copy that exists while the tarball is being unpacked."""
        return self.path.with_name(f"{self.path.name}.plain")


async def receive(
    directory: Path,
    chunks: AsyncIterator[bytes],
    limit: Decompression | None = None,
    upload: Upload | None = None,
    *,
    is_iso: bool = False,
    turn: AbstractAsyncContextManager[None] | None = None,
) -> Tarball:
    """Store an uploaded backup in `directory`, which is created if necessary, and parse its index.

    Args:
        limit: The bound on the decompressed tarball, if a restricted client sends it.
        upload: The bound on the file as it is sent. The file counts until the tarball is discarded.
        is_iso: The client says that it sends an ISO image.
        turn: A lock that is held while the stored file is read.

    Raises:
        Invalid: The upload is neither a backup nor a usable disk or ISO image.
    """
    await trio.Path(directory).mkdir(mode=0o700, exist_ok=True)
    path = directory / f".import-{uuid.uuid4()}"
    try:
        await _write(path, chunks, upload)
        async with turn or nullcontext():
            if is_iso or (disks.format_of(path) and not is_archive(path)):
                return Tarball(path, Index(), limit, upload, await disks.inspect(path, disks.ISO if is_iso else ""))
            await archive.convert_squashfs(path, limit.add if limit else None)
            text = await archive.read(path, archive.INDEX)
        if text is None:
            raise Invalid("Backup is missing index.yaml")
        return Tarball(path, await compute(backup_format.read_index, text), limit, upload)
    except BaseException as error:
        large_files.unlink(path)
        if limit:
            limit.close()
        if upload:
            upload.close()
        if isinstance(error, DriverError):
            raise Invalid(str(error)) from None
        raise


async def _write(path: Path, chunks: AsyncIterator[bytes], upload: Upload | None) -> None:
    block = bytearray()
    try:
        async with await trio.open_file(path, "wb") as file:
            async for chunk in chunks:
                if upload:
                    upload.add(len(chunk))
                block += chunk
                if len(block) >= _BLOCK:
                    await file.write(block)
                    block.clear()
            await file.write(block)
    except OSError as error:
        raise NodeError(f"Failed to store the uploaded backup in {path.parent}: {error.strerror}") from error


@dataclass(frozen=True)
class ImportOptions:
    """Options of a backup import.

    Attributes:
        name: Name of the new instance, or "" to use the name in the backup.
        pool: Target storage pool, or "" to use the pool in the backup.
        trusted: Allow configuration that grants privileges on this host.
        devices: Keys to override, by device name. Snapshots keep their devices.
        is_member_fixed: The client cannot repeat the import on the member of the instance's stack.
    """

    name: str = ""
    pool: str = ""
    trusted: bool = False
    project: str = DEFAULT_PROJECT
    devices: Devices = field(default_factory=dict)
    is_member_fixed: bool = False


async def restore(
    node: Node, instances: Lifecycle, tarball: Tarball, operation: str, requestor: str, options: ImportOptions
) -> list[str]:
    """Create a stopped instance and its snapshots from a backup tarball, remove the tarball, and return warnings.

    Raises:
        NodeError: The import failed. Messages match LXD's.
    """
    try:
        view, index = node.store.view(), tarball.index
        if disk := tarball.disk:
            if disk.format == disks.ISO:
                raise Invalid('Cannot create an instance from an ISO image. Use "lxd-node storage volume import"')
            uploaded = DiskSource(image=disk, disk_size=disk.size)
            await instances.create(str(uuid.uuid4()), _spec_for_disk(view, options), uploaded, operation, requestor)
            return []
        inner = await _read_nested_subvolumes(tarball) if index.optimized else ()
        description, saved, snapshots = await _read_metadata(tarball)
        # A single volume is unpacked straight from the upload, unless its decompressed size must be counted first.
        is_vm = saved.type == VIRTUAL_MACHINE
        path = await tarball.decompress() if is_vm or snapshots or index.optimized or tarball.limit else tarball.path
        if not options.trusted:
            devices = with_device_keys(view, options.project, saved.profiles, saved.devices, options.devices)
            overridden = msgspec.structs.replace(saved, devices=devices)
            await _check_privileges(view, options.project, tarball, [overridden, *snapshots])
        pool = (
            view.get_by_name(POOLS, options.pool)[1].name
            if options.pool
            else choose_pool(view, options.project, index.pool)
        )
        instance = spec_from_backup(options.project, index.name, saved, pool if pool != index.pool else "")
        if options.name and options.name != index.name:
            instance = instance_db.as_copy(replace(instance, name=options.name), own_disks=options.devices)
        instance = _with_overrides(view, instance, options)
        warnings: list[str] = []
        if options.is_member_fixed:
            instance, warnings = instance_db.outside_moved_stack(view, instance, node.member)
        volume = description.volume_of()
        instance = replace(instance, volume=volume.user_keys, volume_description=volume.description)
        entries = (
            _with_volume(snapshot_from_backup(view, options.project, snapshot), description) for snapshot in snapshots
        )
        records = await compute(lambda: tuple(snapshot_db.within_bounds(view, entry) for entry in entries))
        origin = BackupSource(
            path=path,
            snapshots=records,
            backend=index.backend if index.optimized else "",
            inner=inner,
            type=saved.type,
            disk_size=await vm_archive.disk_size(path) if is_vm else 0,
        )
        await instances.create(str(uuid.uuid4()), instance, origin, operation, requestor)
        return warnings
    finally:
        tarball.discard()


def _spec_for_disk(view: View, options: ImportOptions) -> instance_db.InstanceSpec:
    """Return the specification of a virtual machine with the default profile, for an uploaded disk image."""
    if not options.name:
        raise Invalid('A disk image has no instance name. Name the new instance: "lxd-node import FILE NAME"')
    profiles = list(instance_db.DEFAULT_PROFILES)
    spec = instance_db.InstanceSpec(options.name, project=options.project, type=VIRTUAL_MACHINE, profiles=profiles)
    return _with_overrides(view, spec, options)


def _with_overrides(view: View, spec: instance_db.InstanceSpec, options: ImportOptions) -> instance_db.InstanceSpec:
    devices = {name: dict(device) for name, device in spec.devices.items()}
    spec = replace(spec, devices=with_device_keys(view, spec.project, spec.profiles or [], devices, options.devices))
    return replace(spec, devices=override_root_pool(view, spec, options.pool)) if options.pool else spec


async def _check_privileges(view: View, project: str, tarball: Tarball, saved: list[BackupInstance]) -> None:
    """Refuse a backup that grants privileges or evades a limit, unless it is an unmodified export of this cluster."""
    try:
        await compute(import_policy.check_backup, view, project, tarball.index, saved)
        tarball.check_unsigned()
    except NodeError:  # Only now is it worth reading the whole file to verify the signature.
        key = signing.get_key(view)
        if key is None or not await trio.to_thread.run_sync(archive.is_signed, await tarball.decompress(), key):
            raise


async def check_volume_streams(view: View, tarball: Tarball, plain: Path, *, is_trusted: bool) -> None:
    """Raise Forbidden if the send streams in a custom volume's backup could attack the host or evade a limit."""
    try:
        tarball.check_unsigned()
        if tarball.index.optimized and needs_trust(tarball.index.backend) and not is_trusted:
            raise Forbidden(
                "The backup has ZFS send streams, and is not an unmodified export of this cluster. A forged stream "
                "could attack the host's kernel. If you trust the backup's author, run \"lxd-node config set "
                'backups.trusted true" and import the backup again'
            )
    except Forbidden:
        key = signing.get_key(view)
        if key is None or not await trio.to_thread.run_sync(archive.is_signed, plain, key):
            raise


async def _read_nested_subvolumes(tarball: Tarball) -> tuple[Subvolume, ...]:
    """Return the nested subvolumes of an optimized backup.

    Raises:
        NodeError: The backup was made by a storage driver whose send streams are not supported.
    """
    if tarball.index.backend not in STREAM_FORMATS:
        raise NodeError(
            f'The backup of {tarball.index.name} is optimized for storage driver "{tarball.index.backend}", '
            "which is not supported for import. Export the instance again without --optimized-storage"
        )
    text = await archive.read(tarball.path, archive.HEADER) or b""
    return await compute(backup_format.read_subvolumes, text)


async def _read_metadata(tarball: Tarball) -> tuple[BackupConfig, BackupInstance, list[BackupInstance]]:
    """Return the metadata of a backup tarball, with its instance and snapshot entries.

    Raises:
        Invalid: The backup metadata is missing or invalid.
    """
    layout = layout_of(tarball.index.type)
    if tarball.index.optimized and not layout.has_streams:
        raise Invalid("Cannot import an optimized backup of a virtual machine. Export it without --optimized-storage")
    description = tarball.index.config
    if description is None:
        text = await archive.read(tarball.path, layout.backup_yaml)
        if text is None:
            raise Invalid("Backup is missing backup.yaml")
        description = await compute(backup_format.read_backup_config, text)
    saved = description.container or description.instance
    if saved is None:
        raise Invalid("Backup does not contain an instance")
    if saved.type not in INSTANCE_TYPES or saved.type != tarball.index.type:
        raise Invalid("Backup has an invalid instance type")
    return description, saved, _listed_snapshots(tarball.index, description)


def _listed_snapshots(index: Index, description: BackupConfig) -> list[BackupInstance]:
    """Return the snapshots that the backup's index lists. A container-only backup lists none."""
    if len(index.snapshots) > MAX_SNAPSHOTS:
        raise Invalid(f"Backup has {len(index.snapshots)} snapshots, at most {MAX_SNAPSHOTS} are imported")
    # Otherwise a large snapshot could be processed thousands of times.
    if len(set(index.snapshots)) < len(index.snapshots):
        raise Invalid("Backup index lists the same snapshot twice")
    known = {snapshot.name.rpartition("/")[2]: snapshot for snapshot in description.snapshots}
    for name in index.snapshots:
        check_name(name)
        if name not in known:
            raise Invalid(f"Backup has no metadata for snapshot {name}")
    return [known[name] for name in index.snapshots]


def choose_pool(view: View, project: str, wanted: str) -> str:
    """Return the pool named in the backup if it exists, otherwise the pool of the default profile's root disk.

    Raises:
        NotFound: Neither exists.
    """
    try:
        return view.get_by_name(POOLS, wanted)[1].name
    except NotFound:
        devices = default_profile(view, project).devices
        roots = {name: device for name, device in devices.items() if is_root(device)}
        if not roots:
            raise
        return root_disk(roots)[1]["pool"]


def spec_from_backup(project: str, name: str, saved: BackupInstance, pool: str) -> instance_db.InstanceSpec:
    """Build an instance creation request from a backup entry, dropping the recorded power state.

    Args:
        pool: Pool for the root disk, or "" to keep the original one.
    """
    return instance_db.InstanceSpec(
        name=name,
        project=project,
        type=saved.type,
        architecture=saved.architecture,
        description=saved.description,
        ephemeral=saved.ephemeral,
        config={key: value for key, value in saved.config.items() if key != _POWER_KEY},
        devices=_set_root_pool(saved.devices, pool),
        profiles=saved.profiles,
        trigger=saved.config.get("volatile.apply_template", ""),
        created_at=saved.created_at.timestamp(),
        source_config=(saved.config, saved.devices),
        is_restored=True,
        is_new=False,
        overlay_addresses=saved.overlay_addresses,
    )


def _with_volume(snapshot: Snapshot, description: BackupConfig) -> Snapshot:
    volume = description.volume_of(snapshot.name)
    return msgspec.structs.replace(snapshot, volume=volume.user_keys or None, volume_description=volume.description)


def override_root_pool(view: View, instance: instance_db.InstanceSpec, pool: str) -> Devices:
    """Return an instance's devices with the root disk on `pool`, overriding or adding one if necessary."""
    profiles = [
        profile for _, profile in find_profiles_for_create(view, instance.project, list(instance.profiles or ()))
    ]
    devices = {name: dict(device) for name, device in instance.devices.items()}
    expanded = apply_profiles(profiles, {}, devices)[1]
    roots = {name: device | {"pool": pool} for name, device in expanded.items() if is_root(device)}
    return devices | (roots or {"root": {"type": "disk", "path": "/", "pool": pool}})


def _set_root_pool(devices: Devices, pool: str) -> Devices:
    if not pool:
        return devices
    return {name: device | {"pool": pool} if is_root(device) else device for name, device in devices.items()}


def snapshot_from_backup(view: View, project: str, saved: BackupInstance) -> Snapshot:
    """Build a snapshot record from a backup entry.

    Profiles that do not exist here are dropped, and an unsupported architecture is replaced by the host's.
    """
    known = host_architectures()
    return Snapshot(
        name=saved.name.rpartition("/")[2],
        architecture=saved.architecture if saved.architecture in known else known[0],
        description=saved.description,
        ephemeral=saved.ephemeral,
        config=saved.config,
        devices=saved.devices,
        profiles=profile_ids(view, project, saved.profiles),
        created_at=saved.created_at.timestamp(),
        last_used_at=saved.last_used_at.timestamp(),
        expires_at=expiry_seconds(saved.expires_at),
    )
