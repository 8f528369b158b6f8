"""Restore instances, custom volumes and images from off-site backups, on this member.

The configuration in a backup is trusted, because only the holders of the key can write one. It is still subject to the
limits and restrictions of the project that receives it. The files are unpacked in the sandbox.
"""

import os
import uuid
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import trio

from lxdnode.drivers import sandbox
from lxdnode.drivers.config import is_true, parse_size, without_empty
from lxdnode.drivers.devices.disk import renamed_source
from lxdnode.drivers.devices.registry import root_disk
from lxdnode.drivers.instance_type import CONTAINER, VIRTUAL_MACHINE
from lxdnode.drivers.rollback import Rollback
from lxdnode.drivers.storage import keys
from lxdnode.drivers.storage.base import Driver
from lxdnode.drivers.storage.base import Volume as HostVolume
from lxdnode.drivers.storage.refresh import Stage
from lxdnode.drivers.storage.rsync import Destination
from lxdnode.node.errors import AlreadyExists, Invalid, NotFound
from lxdnode.node.exports import importer
from lxdnode.node.images import db as image_db
from lxdnode.node.images.images import Images, UploadOptions
from lxdnode.node.instance_manager import InstanceManager
from lxdnode.node.instances import db as instance_db
from lxdnode.node.instances.config import applicability, volatile
from lxdnode.node.instances.config.validation import find_profiles_for_create
from lxdnode.node.instances.db import InstanceSpec
from lxdnode.node.instances.records import INSTANCES, STATUS, Expanded, apply_profiles, expand
from lxdnode.node.instances.volumes.source import FilesSource
from lxdnode.node.locks import Action
from lxdnode.node.members.db import name_of
from lxdnode.node.offsite_backups import manifest
from lxdnode.node.offsite_backups.coverage import attached_volumes
from lxdnode.node.offsite_backups.manifest import FILES_PART, INSTANCE_TREE, SavedBackup, SavedInstance, SavedVolume
from lxdnode.node.operations.cancellation import interruptible
from lxdnode.node.operations.operations import Operation
from lxdnode.node.profiles.records import PROFILES
from lxdnode.node.projects.records import IMAGES_FEATURE, PROFILES_FEATURE, VOLUMES_FEATURE, effective_project
from lxdnode.node.state import Node
from lxdnode.node.storage import volumes_db
from lxdnode.node.storage.import_checks import validate_volume
from lxdnode.node.storage.manager import Storage
from lxdnode.node.storage.records import POOLS, Volume, volume_prefix
from lxdnode.node.storage.transfer import Receiver, size_of
from lxdnode.node.storage.volume_copies import CopyTarget, VolumeContent
from lxdnode.node.store.tables import Tx, View

DISK_IDMAP = "volatile.last_state.idmap"
Step = Callable[[], Awaitable[None]]


@dataclass(frozen=True)
class RestoreOptions:
    """Where a backup goes.

    Attributes:
        name: Name of the instance, or "" if none is restored.
        pool: Pool for everything that is created, or "" for the saved ones.
        replace: Replace the files of what exists, and the configuration of an instance.
        keep_volumes: Attach the volumes that exist as they are.
        keep_addresses: The instance is no copy, so it keeps its addresses, and may break its placement group.
        volume: Restore only the volume with this saved ID.
        volume_names: The name for each volume, by its saved ID.
    """

    project: str
    name: str = ""
    pool: str = ""
    replace: bool = False
    keep_volumes: bool = False
    keep_addresses: bool = False
    volume: str = ""
    volume_names: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True)
class PlannedVolume:
    """A saved volume, the record that it gets in `pool`, and the ID of the volume that has its name, if any."""

    saved: SavedVolume
    pool: str
    record: Volume
    existing: str | None


@dataclass(frozen=True)
class _Tree:
    """A tree of a backup, as the source of a new or refreshed volume."""

    backup: SavedBackup
    name: str
    disk_idmap: str = "[]"
    type: str = CONTAINER
    is_incremental = False

    async def request(self, snapshots: Collection[str]) -> None:
        pass

    async def transfer(self, stage: Stage, snapshot: str) -> None:
        await stage.update(self._fill)

    async def _fill(self, destination: Destination) -> None:
        path = destination.volume / destination.directory
        await trio.Path(path).mkdir(exist_ok=True)
        await sandbox.run("find", "/tree", "-xdev", "-mindepth", "1", "-delete", writes={"/tree": path})
        await self.backup.restore_tree(self.name, path)

    async def validate(self, path: Path, snapshot: str) -> None:
        """Validate an instance's volume, whose top directory belongs to the host."""
        await trio.to_thread.run_sync(os.chown, path, 0, 0)
        await trio.Path(path).chmod(0o711)
        await validate_volume(path, None, self.type)


class Restores:
    """Restores backups. Methods raise NodeError, or DriverError if a host operation fails."""

    def __init__(self, node: Node, storage: Storage, instances: InstanceManager, images: Images) -> None:
        self._node = node
        self._storage = storage
        self._instances = instances
        self._images = images

    async def restore(self, backup: SavedBackup, options: RestoreOptions, operation: Operation) -> None:
        """Restore an instance with its volumes, a volume or an image. Nothing changes until all data has arrived."""
        if backup.manifest.image:
            await self._restore_image(backup, options, operation)
            return
        volumes = self.plan_volumes(backup, options)
        if backup.manifest.instance is None or options.volume:
            await self._with_volumes(backup, volumes, options, operation, _nothing)
            return
        spec = self.plan_instance(backup.manifest.instance, volumes, options)
        await self.restore_instance(backup, spec, volumes, options, operation)

    def plan_volumes(self, backup: SavedBackup, options: RestoreOptions) -> list[PlannedVolume]:
        """Return the volumes that a restore concerns."""
        view = self._node.store.view()
        instance = None if options.volume else backup.manifest.instance
        project = effective_project(view, options.project, VOLUMES_FEATURE)
        planned = []
        for saved in select_volumes(backup, options.volume):
            name = options.volume_names[saved.id]
            volumes_db.check_new("custom", name)
            is_kept = options.replace or options.keep_volumes
            existing = volumes_db.find(view, project, {"pool": saved.pool, "source": name}, self._node.member)
            pool = saved.pool if existing and is_kept else _pool(view, options, saved.pool)
            record = _volume_record(view, saved.record, pool, project, name)
            existing = volumes_db.find(view, project, {"pool": pool, "source": name}, self._node.member)
            if existing and not is_kept:
                kept = ", --keep-volumes to attach it as it is" if instance else ""
                raise AlreadyExists(f'Volume "{name}" exists. Use --replace to overwrite it{kept}, or --name')
            planned.append(PlannedVolume(saved, pool, record, existing))
        return planned

    def plan_instance(
        self, saved: SavedInstance, volumes: Sequence[PlannedVolume], options: RestoreOptions
    ) -> InstanceSpec:
        """Return the specification of the restored instance, with its disks on the planned volumes."""
        view = self._node.store.view()
        spec = importer.spec_from_backup(options.project, saved.own.name, saved.own, "")
        spec = replace(spec, type=saved.type, volume=saved.volume, volume_description=saved.volume_description)
        spec = _without_missing_profiles(view, spec, saved)
        if options.keep_addresses:
            spec = replace(spec, name=options.name)
        else:  # A copy is a new member of its placement group.
            spec = replace(importer.with_new_name(spec, options.name), is_restored=False)
        profiles = [profile for _id, profile in find_profiles_for_create(view, spec.project, spec.profiles or [])]
        expanded = apply_profiles(profiles, {}, spec.devices)[1]
        existing = view.get(INSTANCES, view.find(INSTANCES.kind, spec.name, spec.project) or "")
        pool = existing.pool if existing else _pool(view, options, saved.pool)
        devices = dict(spec.devices)
        if not any(disk.get("path") == "/" and disk.get("pool") == pool for disk in expanded.values()):
            devices = dict(importer.override_root_pool(view, spec, pool))
        new_places = {(one.saved.pool, one.saved.record.name): (one.pool, one.record.name) for one in volumes}
        present = attached_volumes(expanded)
        for name, place in attached_volumes(saved.expanded_devices).items():
            if (new := new_places.get(place)) and present.get(name) != new:
                disk = saved.expanded_devices[name]
                devices[name] = disk | {"pool": new[0], "source": renamed_source(disk, new[1])}
        return replace(spec, devices=devices)

    async def restore_instance(
        self,
        backup: SavedBackup,
        spec: InstanceSpec,
        volumes: Sequence[PlannedVolume],
        options: RestoreOptions,
        operation: Operation,
    ) -> None:
        """Create or replace an instance and its volumes as planned.

        Their commits are separate. From the first to the last, a key keeps the instance from starting on mixed data.
        """
        lifecycle = self._instances.lifecycle
        tree = _Tree(backup, INSTANCE_TREE, spec.config.get(DISK_IDMAP, "[]"), spec.type)
        existing = self._node.store.view().find(INSTANCES.kind, spec.name, spec.project)
        id = existing or str(uuid.uuid4())
        step: Step
        if existing is None:
            if not options.keep_volumes and any(volume.existing for volume in volumes):
                spec = replace(spec, config={**spec.config, volatile.UNFINISHED_RESTORE: backup.id})
            await self._node.store.dry_run_pure(lambda tx: instance_db.reserve(tx, id, spec, lifecycle.host, ""))
            origin = FilesSource(files=tree, validate=tree.validate, disk_size=_disk_size(backup.manifest.instance))
            step = partial(lifecycle.create, id, spec, origin, operation.id, operation.author)
        elif options.replace:
            await self._check_replaceable(existing, spec)
            step = partial(self._replace_instance, existing, spec, tree, operation.author)
        else:
            raise AlreadyExists(f'Instance "{spec.name}" exists. Use --replace to overwrite it, or --name')
        await self._with_volumes(backup, volumes, options, operation, step)
        await self._node.store.transact_until_committed(
            partial(_set_unfinished, id=id, backup=""), requestor=operation.author, request=f"restore {spec.name}"
        )

    async def _check_replaceable(self, id: str, spec: InstanceSpec) -> None:
        view = self._node.store.view()
        if (member := expand(view, id).record.member) != self._node.member:
            raise Invalid(f'Instance "{spec.name}" is on {name_of(view, member)}: replace it there, or use --name')
        if expand(view, id).type != spec.type:
            raise Invalid(f'Cannot replace "{spec.name}" with an instance of type "{spec.type}". Use --name')
        self._instances.refreshes.check_stopped(id, "replace")
        if is_true(expand(view, id).config.get("security.protection.delete")):
            raise Invalid(f'Cannot replace "{spec.name}": it is protected by security.protection.delete')
        host = self._instances.lifecycle.host
        await self._node.store.dry_run_pure(
            lambda tx: instance_db.update(tx, id, host, **_change(spec, expand(tx, id)))
        )

    async def _replace_instance(self, id: str, spec: InstanceSpec, tree: _Tree, requestor: str) -> None:
        async def mark() -> None:
            change = partial(_set_unfinished, id=id, backup=tree.backup.id)
            await self._node.store.transact_until_committed(change, requestor=requestor, request=f"restore {spec.name}")

        await self._instances.refreshes.refresh(id, tree, None, requestor, mark)
        await self._instances.lifecycle.update(id, requestor, lambda _instance: None, partial(_change, spec))

    async def _with_volumes(
        self,
        backup: SavedBackup,
        volumes: Sequence[PlannedVolume],
        options: RestoreOptions,
        operation: Operation,
        last: Step,
    ) -> None:
        """Restore volumes and run `last`. Each step runs before the previous one commits, so a failure undoes all."""
        step = last
        for volume in sorted(volumes, key=lambda one: one.existing or "", reverse=True):  # The order of their locks.
            if not (volume.existing and options.keep_volumes):
                step = partial(self._restore_volume, backup, volume, operation.author, step)
        await step()

    async def _restore_volume(self, backup: SavedBackup, planned: PlannedVolume, requestor: str, then: Step) -> None:
        copies = self._storage.copies
        check_idle = self._instances.runner.check_volume_not_in_use
        target = CopyTarget(planned.pool, planned.record, requestor, check_idle, volume_only=True)
        is_limited = copies.needs_transfer_quota(target)

        async def fill(driver: Driver, _snapshots: Mapping[str, HostVolume], volume: HostVolume) -> None:
            receiver = Receiver(
                driver, _Tree(backup, planned.saved.tree), sizes={"": size_of(volume)} if is_limited else {}
            )
            async with Rollback() as undo:
                undo.add(f"delete {volume}", driver.delete_volume, volume)
                with interruptible():
                    await receiver.receive({"": volume})
                await then()

        if planned.existing is None:
            await copies.create(target, VolumeContent((), fill))
            return
        async with self._storage.volumes.snapshots.locked(planned.existing, Action.RESTORE, consistent=False):
            await copies.refresh(planned.existing, target, VolumeContent((), fill))

    async def _restore_image(self, backup: SavedBackup, options: RestoreOptions, operation: Operation) -> None:
        saved = backup.manifest.image
        assert saved is not None
        view = self._node.store.view()
        project = effective_project(view, options.project, IMAGES_FEATURE)
        if project in image_db.projects_with(view, saved.fingerprint):
            raise AlreadyExists("Image with same fingerprint already exists")
        image = saved.record
        upload = UploadOptions(
            filename=image.filename,
            public=image.public,
            properties=image.properties,
            expected=saved.fingerprint,
            aliases=tuple(alias for alias in saved.aliases if not _has_alias(view, project, alias[0])),
            times=(image.created_at, image.expires_at),
            project=project,
            is_published=True,
        )
        async with self._images.incoming(project=project) as incoming:
            with interruptible():
                for part in ("metadata", "rootfs") if image.split else ("metadata",):
                    await backup.repository.stream(
                        manifest.tags(backup.id, FILES_PART), f"/{part}", partial(incoming.write, part)
                    )
            await self._images.import_upload(incoming, upload, operation.author)


def select_volumes(backup: SavedBackup, id: str) -> list[SavedVolume]:
    """Return the volume of a backup that has a saved ID, or all if that is ""."""
    return [volume for volume in backup.manifest.volumes if id in ("", volume.id)]


def _disk_size(saved: SavedInstance | None) -> int:
    """Return the bytes of a saved virtual machine's disk, or 0."""
    if saved is None or saved.type != VIRTUAL_MACHINE:
        return 0
    return parse_size(root_disk(saved.expanded_devices)[1].get("size") or saved.volume.get("size", ""))


async def _nothing() -> None:
    pass


def _set_unfinished(tx: Tx, id: str, backup: str) -> None:
    """Record the ID of the backup that an instance has only in part, or with "", that its restore is complete."""
    status = tx.get(STATUS, id)
    if status and status.volatile.get(volatile.UNFINISHED_RESTORE, "") != backup:
        changed = without_empty(status.volatile | {volatile.UNFINISHED_RESTORE: backup})
        tx.put(STATUS, id, msgspec.structs.replace(status, volatile=changed))


def _pool(view: View, options: RestoreOptions, saved: str) -> str:
    if options.pool:
        return view.get_by_name(POOLS, options.pool)[1].name
    return importer.choose_pool(view, options.project, saved)


def _volume_record(view: View, saved: Volume, pool: str, project: str, name: str) -> Volume:
    """Return the record of a restored volume, with the keys that its new pool supports."""
    config = keys.known_volume_keys(saved.keys_of(view.get_by_name(POOLS, pool)[1].driver), saved.config)
    if saved.is_mapped:  # Volumes from earlier versions are ID-mapped without the key.
        config.setdefault(keys.SHIFTED, "true")
    return msgspec.structs.replace(saved, name=name, project=project, prefix=volume_prefix(project), config=config)


def _without_missing_profiles(view: View, spec: InstanceSpec, saved: SavedInstance) -> InstanceSpec:
    """Turn the settings of the profiles that no longer exist into the instance's own."""
    owner = effective_project(view, spec.project, PROFILES_FEATURE)
    missing = [profile for profile in saved.profiles if view.find(PROFILES.kind, profile.name, owner) is None]
    config = {key: saved.expanded_config[key] for profile in missing for key in profile.config}
    devices = {name: saved.expanded_devices[name] for profile in missing for name in profile.devices}
    profiles = [profile.name for profile in saved.profiles if profile not in missing]
    config, devices = applicability.select(spec.type, config, devices)
    config |= spec.config
    devices |= saved.own.devices
    return replace(spec, config=config, devices=devices, profiles=profiles, source_config=(config, devices))


def _change(spec: InstanceSpec, current: Expanded) -> dict[str, Any]:
    """Return the update that gives an existing instance a saved configuration. It keeps its addresses and ID maps."""
    return {
        "config": volatile.split(spec.config)[0] | current.status.volatile,
        "devices": spec.devices,
        "profiles": spec.profiles,
        "description": spec.description,
        "ephemeral": spec.ephemeral,
        "architecture": spec.architecture,
        "is_restored": True,
    }


def _has_alias(view: View, project: str, name: str) -> bool:
    try:
        image_db.find_alias(view, project, name)
    except NotFound:
        return False
    return True
