"""Manage an instance's local data: its root volume, symlink and logs.

Each change writes an intent record first, so that it can be completed or rolled back after a crash. This module does
not write to the database.
"""

from collections.abc import AsyncIterator, Iterable, Mapping
from contextlib import asynccontextmanager, nullcontext
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import trio

from lxdnode.drivers.config import parse_size
from lxdnode.drivers.images import disks
from lxdnode.drivers.storage import fsutil
from lxdnode.drivers.storage.base import Kind, Volume
from lxdnode.drivers.storage.keys import QUOTA_DRIVERS
from lxdnode.node.errors import NodeError
from lxdnode.node.instances import db, intents, name_reservations, snapshot_db
from lxdnode.node.instances.intents import VOLUMES, VolumeIntent
from lxdnode.node.instances.locking import locked
from lxdnode.node.instances.running.freeze import freezer_for
from lxdnode.node.instances.running.runner import Runner
from lxdnode.node.instances.volumes import source
from lxdnode.node.instances.volumes.backup_paths import remove as remove_backups
from lxdnode.node.instances.volumes.source import InstanceSource
from lxdnode.node.instances.volumes.volume_layout import layout_of, root_size, root_volume
from lxdnode.node.machinery.local_state import log_recovery_errors
from lxdnode.node.machinery.locks import Action
from lxdnode.node.operations.cancellation import interruptible
from lxdnode.node.projects import restrictions, trash
from lxdnode.node.records.instances import BACKUPS, INSTANCES, SNAPSHOTS, Expanded, Instance, Snapshot, expand
from lxdnode.node.state import Node
from lxdnode.node.storage.deletions import Reason, Scratch
from lxdnode.node.storage.import_checks import validate_volume
from lxdnode.node.storage.instance_snapshots import instance_volumes
from lxdnode.node.storage.manager import Storage
from lxdnode.node.storage.transfer import TarballSource, has_fixed_sizes


class RootVolumes:
    """Root volumes and related local data of this member's instances.

    Methods are safe to retry, and raise DriverError or NodeError.
    """

    def __init__(self, node: Node, storage: Storage, runner: Runner) -> None:
        self._node = node
        self._storage = storage
        self._runner = runner
        storage.volumes.trash.kept_intents.append(intents.SHIFTS)

    async def clear_intent(self, id: str) -> None:
        """Delete a root volume's crash recovery record after its operation completed or was rolled back."""
        await self._node.local_state.delete(VOLUMES, id)

    async def create(self, instance: Expanded, origin: InstanceSource) -> tuple[Snapshot, ...]:
        """Create an instance's root volume from its source, and return the snapshots created with it.

        The caller must call `clear_intent` afterwards, or `undo_creation` after any failure.

        Raises:
            NodeError: An orphaned volume with this name exists. Orphaned volumes are never deleted automatically.
        """
        record = instance.record
        volume = Volume(Kind.CONTAINER, instance.qualified_name)
        driver = self._storage.driver(record.pool)
        self._storage.disk_limit(record.pool, record.project).check_pool()
        if await driver.has_volume(volume):
            raise NodeError(
                f"Cannot create instance {instance.name}: an orphaned volume with that name exists. Move "
                f"{driver.location(volume)} away"
            )
        with interruptible():
            created_snapshots = await _source_snapshots(origin, record.pool)
        needed = origin.sink.disk_size if isinstance(origin, source.MigrationSource) else origin.disk_size
        is_image = isinstance(origin, source.ImageSource)
        instance = layout_of(instance.type).sized_for(self._storage, instance, needed, is_image=is_image)
        snapshots = tuple(snapshot.name for snapshot in created_snapshots)
        if snapshots and not restrictions.allows(self._node.store.view(), record.project, restrictions.SNAPSHOTS):
            # Fail before their data arrives, which counts towards no limit.
            self._node.store.dry_run(lambda tx: db.mark_created(tx, instance.id, created_snapshots[:1], {}, {}))
        for snapshot in snapshots:
            await self._storage.snapshots.check_no_orphan(record.pool, instance.qualified_name, snapshot)
        await self._node.local_state.put(
            VOLUMES, instance.id, VolumeIntent("create", record.pool, instance.qualified_name, snapshots=snapshots)
        )
        await self.remove_stale_logs(instance.qualified_name)
        # An image may first be unpacked into a cached volume, which commits transactions and is shared with other
        # instances.
        with nullcontext() if is_image else interruptible():
            await self._fill(instance, origin)
            await layout_of(instance.type).adapt(instance, driver, volume)
        if root_size(instance) or record.volume.get("size"):  # A new volume has no quota to clear.
            await self.apply_quota(instance)
            await self.check_fits(instance)
        return created_snapshots

    async def undo_creation(self, id: str) -> None:
        """Delete whatever `create` has made for an instance, and then the crash recovery record of that creation."""
        if (intent := self._node.local_state.get(VOLUMES, id)) and intent.work == "create":
            await self._remove_unless_name_reused(id, intent)
            await self.clear_intent(id)

    async def initialize(self, instance: Expanded, path: Path) -> None:
        """Fill the new volume at `path` for an instance without an image."""
        await layout_of(instance.type).initialize(instance, path)
        await fsutil.sync_directories(path)

    async def remove_stale_logs(self, name: str) -> None:
        """Remove the logs that an earlier instance has left under a name, before that name is reused here."""
        if (paths := self._runner.paths(name)).logs.exists():
            await trio.to_thread.run_sync(paths.remove_logs)

    async def _fill(self, instance: Expanded, origin: InstanceSource) -> None:
        storage, pool, name, size = self._storage, instance.record.pool, instance.qualified_name, root_size(instance)
        create = partial(storage.create_instance, pool, name, size=size, config=instance.record.volume)
        match origin:
            case source.CopySource():
                await self._copy(pool, name, size, origin)
            case source.SnapshotSource(id=id, snapshot=snapshot):
                async with locked(self._node, id, Action.COPY) as copied:
                    snapshot_db.find(self._node.store.view(), id, snapshot)  # It may have been deleted meanwhile.
                    await storage.snapshots.copy_to_instance(
                        pool, name, copied.pool, copied.qualified_name, snapshot, size
                    )
            case source.MigrationSource():
                await origin.sink.fill(pool, name, size)
                if origin.copied:
                    origin.copied.check_unchanged(self._node.store.view())
            case source.BackupSource():
                await self._unpack(pool, name, size, origin)
            case source.FilesSource():
                await storage.receive_instance(pool, name, (), size, origin.files, origin.validate)
            case source.ImageSource():
                await create(image=origin.fingerprint)
            case source.DiskSource():
                path = await create()
                await disks.convert(origin.image, path)
                await fsutil.sync(path)
            case _:
                await self.initialize(instance, await create())

    async def _copy(self, pool: str, name: str, size: str, origin: source.CopySource) -> None:
        """Copy an instance's volume and snapshots, possibly into another pool."""
        snapshots = [snapshot.name for snapshot in origin.snapshots]
        async with locked(self._node, origin.id, Action.COPY) as copied:
            intents.check_no_pending_shift(self._node.local_state, origin.id)
            origin.check_unchanged(self._node.store.view())
            freeze = None if origin.allow_inconsistent else freezer_for(self._runner.live(origin.id))
            await self._storage.copy_instance(pool, name, copied, snapshots, size, freeze)

    async def _unpack(self, pool: str, name: str, size: str, origin: source.BackupSource) -> None:
        saved = [snapshot.name for snapshot in origin.snapshots]
        if origin.backend:
            await self._storage.unpack_instance(pool, name, origin.path, origin.backend, saved, origin.inner, size)
            return
        await self._storage.receive_instance(
            pool,
            name,
            saved,
            size,
            TarballSource(partial(layout_of(origin.type).unpack, origin.path)),
            lambda path, _snapshot: validate_volume(path, None, origin.type),
        )

    @asynccontextmanager
    async def resizing(self, instance: Expanded, wanted: Mapping[str, Any]) -> AsyncIterator[None]:
        """Keep a crash recovery record during the block if an instance update may resize the root disk.

        The database is updated before the volume, so a crash in between needs recovery.

        Args:
            wanted: The update, with the new `devices` and `profiles`.
        """
        if (wanted["devices"], wanted["profiles"]) == (instance.record.devices, instance.profiles):
            yield
            return
        if self.has_pending_rename(instance.id):  # An instance has only one volume intent record.
            raise NodeError(
                "A previous rename of the instance was interrupted. Start or rename the instance to roll that rename "
                "back"
            )
        await self._node.local_state.put(
            VOLUMES, instance.id, VolumeIntent("resize", instance.record.pool, instance.qualified_name)
        )
        try:
            yield
        finally:
            await self.clear_intent(instance.id)

    async def check_fits(self, instance: Expanded, files: Volume | None = None) -> None:
        """Raise Forbidden if an instance's project has a disk limit and its files exceed its root disk's size.

        Args:
            files: The volume or snapshot that is to become the instance's volume, if not its current one.
        """
        await layout_of(instance.type).check_fits(self._storage, instance, files or root_volume(instance.record))

    async def sized_for_restore(self, instance: Instance, restored: Expanded, files: Volume) -> Volume:
        """Return an instance's volume, with the size that its block device must have after a restore from `files`.

        The driver can then refuse files that do not fit before it replaces the present ones.

        Args:
            restored: The instance with the configuration that it has after the restore.
        """
        volume = root_volume(instance)
        if self._storage.driver(instance.pool).name in QUOTA_DRIVERS:
            return volume
        size = await layout_of(instance.type).device_size(self._storage, restored, files)
        return Volume(volume.kind, volume.name, {**volume.config, "size": str(size)})

    async def resize(self, id: str) -> None:
        """Apply the current size of an instance's root disk, unless `check_fits` refuses it."""
        async with self._node.locks.hold_briefly(f"size:{id}"):  # Most profile changes do not lock the instance.
            instance = expand(self._node.store.view(), id)
            await layout_of(instance.type).check_resize(self._storage, instance)
            await self.apply_quota(instance)
            if (live := self._runner.live(id)) and live.running.alive:
                await live.announce_disk_size(instance)
            await self.check_fits(instance)  # The instance could write until now.

    async def resize_for_profile(self, id: str) -> None:
        """Apply the current size of an instance's root disk, for a caller that does not hold the instance's lock.

        A block device is shrunk by replacing it, which leaves its mount point empty for a moment. That must wait for a
        move or a backup, which would otherwise copy an empty volume. No device of a running instance is replaced.
        """
        if not await self._try_resize(id, is_locked=False):
            async with self._node.locks.hold_briefly(id):
                await self._try_resize(id, is_locked=True)

    async def _try_resize(self, id: str, *, is_locked: bool) -> bool:
        """Resize the root disk of an instance that is still here. Return False if that needs the instance's lock."""
        async with self._node.locks.hold_briefly(f"size:{id}"):  # The instance may stop or leave during this wait.
            instance = self._node.store.view().get(INSTANCES, id)
            if instance is None or instance.member != self._node.member:
                return True
            if not is_locked and not self._runner.live(id) and has_fixed_sizes(self._storage.driver(instance.pool)):
                return False
            await self.resize(id)
            return True

    async def prepare_project_move(self, instance: Expanded, moved: Expanded) -> None:
        """Resize an instance's root disk to the size that it will have in its new project.

        Raises Forbidden if the move would get around that project's disk limit.
        """
        limit = self._storage.disk_limit(instance.record.pool, moved.project)
        limit.check_pool()
        await self.check_fits(moved, root_volume(instance.record))
        if limit.key:
            await self.set_quota(instance.record, root_size(moved), moved.project)

    async def apply_quota(self, instance: Expanded) -> None:
        """Apply the `size` of the root disk device as the volume's quota, and grow a virtual machine's disk."""
        await self.set_quota(instance.record, root_size(instance))
        await layout_of(instance.type).grow(self._storage, instance)

    async def set_quota(self, instance: Instance, size: str, project: str = "") -> None:
        """Set the quota of an instance's root volume. Without `size`, use the size from the pool's `volume.size`.

        The size is not enforced if the storage driver has no quota support. `project` is the project to which the
        instance is moving, if any.
        """
        if self._storage.driver(instance.pool).capabilities.quotas:
            await layout_of(instance.type).set_quota(self._storage, instance, size, project or instance.project)

    async def remove(self, instance: Instance, snapshots: Iterable[str], reason: Reason) -> None:
        """Delete an instance's local data and the named snapshots."""
        await self._storage.delete_instance(instance.pool, instance.qualified_name, snapshots, reason)
        await trio.to_thread.run_sync(self._runner.remove_runtime_files, instance.qualified_name)

    async def acquire_shared(self, instance: Instance, snapshots: Iterable[str]) -> None:
        """Activate on this host the volumes of an instance in a shared pool that another member was using."""
        storage, pool, name = self._storage, instance.pool, instance.qualified_name
        await storage.shared.acquire(pool, name, snapshots)
        storage.link(name, storage.instance_path(pool, name))
        storage.snapshots.link(pool, name)

    async def release(self, instance: Instance, snapshots: Iterable[str], reason: Reason) -> None:
        """Remove the local data of an instance that now belongs to another member.

        Volumes in a shared pool are kept.
        """
        if self._storage.shared.is_shared(instance.pool):
            await self.release_shared(instance, snapshots)
        else:
            await self.remove(instance, snapshots, reason)

    async def release_shared(self, instance: Instance, snapshots: Iterable[str]) -> None:
        """Deactivate the volumes of an instance in a shared pool, and remove its symlinks and runtime files."""
        await self._storage.shared.release(instance.pool, instance.qualified_name, snapshots)
        self._storage.unlink(instance.qualified_name)
        self._storage.snapshots.link(instance.pool, instance.qualified_name)
        await trio.to_thread.run_sync(self._runner.remove_runtime_files, instance.qualified_name)

    async def check_delete(self, id: str, instance: Instance) -> None:
        """Raise DriverError if another program still needs the volume of an instance or of one of its snapshots."""
        volumes = instance_volumes(instance.qualified_name, self.snapshot_names(id))
        await self._storage.driver(instance.pool).check_delete(volumes)

    async def remove_all(self, id: str, instance: Instance, reason: Reason) -> None:
        """Delete an instance's local data, including all snapshots and backups.

        If the instance has a trash entry, its volumes are moved to the trash instead.
        """
        remove_backups(self._node.directory, [backup for backup, _ in self._node.store.view().all(BACKUPS, id)])
        if entry := trash.keeping(self._node.store.view(), id):
            name = instance.qualified_name
            for snapshot in list(self._node.store.view().raw_records(SNAPSHOTS.name, id)):
                await self.recover_snapshot_rename(snapshot)  # Otherwise its volume would be left behind.
            await self._storage.volumes.trash.move_in(id, entry, name)
            self._storage.unlink(name)
            self._storage.snapshots.link(instance.pool, name)
            await trio.to_thread.run_sync(self._runner.remove_runtime_files, name)
            return
        await self.remove(instance, self.snapshot_names(id), reason)
        await self._node.local_state.delete(intents.SHIFTS, id)

    async def check_no_orphans(self, pool: str, name: str, snapshots: list[str]) -> None:
        """Refuse a move if an orphaned volume in `pool` has the name of the instance or of one of its snapshots."""
        driver = self._storage.driver(pool)
        volume = Volume(Kind.CONTAINER, name)
        if await driver.has_volume(volume):
            raise NodeError(
                f"Cannot move instance {name}: an orphaned volume with that name exists. Move "
                f"{driver.location(volume)} away"
            )
        for snapshot in snapshots:
            await self._storage.snapshots.check_no_orphan(pool, name, snapshot)

    async def copy_to_pool(self, instance: Expanded, pool: str, snapshots: Iterable[str]) -> None:
        """Copy a stopped instance's volume and the named snapshots to another pool."""
        record, size = instance.record, root_size(instance)
        limit = self._storage.disk_limit(pool, record.project)
        limit.check_pool()
        await self._storage.copy_instance(pool, instance.qualified_name, record, list(snapshots), size)
        await layout_of(instance.type).adapt(instance, self._storage.driver(pool), root_volume(record))
        await self.set_quota(msgspec.structs.replace(record, pool=pool), size or "0")
        await limit.check_fits(root_volume(record), parse_size(size), record.name)

    async def sync_to_disk(self, pool: str, name: str, snapshots: Iterable[str]) -> None:
        """Flush an instance's volumes to disk before the source is deleted, so a power loss cannot lose both copies."""
        storage = self._storage
        async with storage.snapshots.mounted(pool, name, snapshots) as paths:
            await fsutil.sync(storage.instance_path(pool, name), *paths.values())

    async def delete_from_pool(
        self, pool: str, name: str, snapshots: Iterable[str], instance: Instance, reason: Reason
    ) -> None:
        """Delete the leftover copy of an instance's volumes from `pool`, and restore its symlinks.

        The instance itself must be in another pool.
        """
        await self._storage.delete_instance(pool, name, snapshots, reason)
        self._storage.link(instance.qualified_name, self._storage.instance_path(instance.pool, instance.qualified_name))
        self._storage.snapshots.link(instance.pool, instance.qualified_name)

    def snapshot_names(self, id: str) -> list[str]:
        """Return the names of an instance's snapshots in any phase, oldest first."""
        snapshots = (snapshot for _, snapshot in self._node.store.view().all(SNAPSHOTS, id))
        return [snapshot.name for snapshot in sorted(snapshots, key=lambda snapshot: snapshot.created_at)]

    async def rename(self, id: str, pool: str, old: str, new: str) -> None:
        """Rename an instance's volumes and logs, unless they already have the new name.

        The caller must call `clear_intent` afterwards.
        """
        await self._node.local_state.put(VOLUMES, id, VolumeIntent("rename", pool, old, new))
        await self._storage.rename_instance(pool, old, new)
        for snapshot in self.snapshot_names(id):
            await self._storage.snapshots.rename(pool, (old, snapshot), (new, snapshot))
        await trio.to_thread.run_sync(self._runner.rename, old, new)

    def has_pending_rename(self, id: str) -> bool:
        """Return whether a rename of an instance was begun, and has been neither completed nor rolled back."""
        intent = self._node.local_state.get(VOLUMES, id)
        return intent is not None and intent.work == "rename"

    async def recover_rename(self, id: str) -> None:
        """Recover an interrupted rename by giving the volumes and logs the name in the database.

        The intent record is kept until this succeeds.
        """
        if (intent := self._node.local_state.get(VOLUMES, id)) and intent.work == "rename":
            await self._recover_intent(id, intent, self._node.store.view().get(INSTANCES, id))
            await self.clear_intent(id)

    async def recover_snapshot_rename(self, id: str) -> None:
        """Recover an interrupted snapshot rename by giving the snapshot volume the name in the database."""
        intent = self._node.local_state.get(intents.SNAPSHOTS, id)
        if intent is None or intent.work != "rename":
            return
        view = self._node.store.view()
        owner, snapshot = view.get(INSTANCES, intent.container), view.get(SNAPSHOTS, id, intent.container)
        if owner is not None and snapshot is not None:
            old, new = intent.names
            stale_name = new if snapshot.name == old else old
            if stale_name not in self.snapshot_names(intent.container):
                await self._storage.snapshots.recover_rename(
                    owner.pool, (owner.qualified_name, stale_name), (owner.qualified_name, snapshot.name)
                )
        await self._node.local_state.delete(intents.SNAPSHOTS, id)

    async def recover(self) -> list[str]:
        """Recover volume operations that a daemon crash interrupted.

        Creations and restores from the trash are rolled back. Renames, deletions and resizes are completed.

        Returns:
            The IDs of the instances whose records must now be deleted.
        """
        view = self._node.store.view()
        for id, intent in list(self._node.local_state.all(VOLUMES)):
            with log_recovery_errors(instance=id):
                await self._recover_intent(id, intent, view.get(INSTANCES, id))
                await self.clear_intent(id)
        local = [(id, instance) for id, instance in view.all(INSTANCES) if instance.member == self._node.member]
        pending = [id for id, instance in local if instance.phase == "pending" and not trash.keeping(view, id)]
        for id, instance in local:
            if instance.phase == "deleting" or trash.keeping(view, id):
                with log_recovery_errors(instance=id):
                    async with self._node.locks.hold(id, Action.DELETE):
                        # Otherwise a client has deleted it, and the name may have been reused.
                        if self._node.store.view().get(INSTANCES, id):
                            await self.remove_all(id, instance, instance.deletion or Scratch())
                            pending.append(id)
        return pending

    async def _recover_intent(self, id: str, intent: VolumeIntent, instance: Instance | None) -> None:
        if intent.work == "rename" and instance is not None and instance.pool == intent.pool:
            stale_name = intent.new if instance.qualified_name == intent.name else intent.name
            if not self._is_claimed(id, intent.pool, stale_name):
                await self._storage.recover_rename(
                    intent.pool, stale_name, instance.qualified_name, self.snapshot_names(id)
                )
                await trio.to_thread.run_sync(self._runner.rename, stale_name, instance.qualified_name)
        elif intent.work == "create" and (instance is None or instance.phase == "pending"):
            await self._remove_unless_name_reused(id, intent)
        elif intent.work == "resize" and instance is not None:
            await self.apply_quota(expand(self._node.store.view(), id))

    def _is_claimed(self, id: str, pool: str, name: str) -> bool:
        """Return whether a volume name may belong to another instance.

        The old name can be reused as soon as a rename is committed.
        """
        view = self._node.store.view()
        other = name_reservations.find_owner(view, name)
        owner = view.get(INSTANCES, other) if other and other != id else None
        if owner is None or owner.pool != pool:
            return False
        return owner.member == self._node.member or self._storage.shared.is_shared(pool)

    async def _remove_unless_name_reused(self, id: str, intent: VolumeIntent) -> None:
        """Delete the volumes of an interrupted creation, unless another instance has taken the name since."""
        if name_reservations.find_owner(self._node.store.view(), intent.name) in (None, id):
            created = Instance(name=intent.name, member=self._node.member, pool=intent.pool)
            await self.remove(created, intent.snapshots, Scratch())


async def _source_snapshots(origin: InstanceSource, pool: str) -> tuple[Snapshot, ...]:
    """Return the snapshots that are created together with the instance from its source."""
    match origin:
        case source.MigrationSource():
            return await origin.sink.exchange_headers(pool)
        case source.CopySource() | source.BackupSource():
            return origin.snapshots
    return ()
