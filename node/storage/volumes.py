"""Create, update, rename and delete this member's custom volumes and image volumes, with crash recovery."""

import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TypeVar

import msgspec
import structlog
import trio

from lxdnode.drivers.config import parse_size
from lxdnode.drivers.images.disks import ISO, DiskImage, convert
from lxdnode.drivers.linux import large_files
from lxdnode.drivers.rollback import Rollback
from lxdnode.drivers.storage import fsutil, initial_owner, keys
from lxdnode.drivers.storage.base import Driver, ImageContent, Kind
from lxdnode.drivers.storage.base import Volume as HostVolume
from lxdnode.node.errors import Invalid, NodeError, NotFound, Unavailable
from lxdnode.node.machinery.local_state import LocalState, StateKind, log_recovery_errors
from lxdnode.node.machinery.locks import Action
from lxdnode.node.machinery.work_queue import JobKind
from lxdnode.node.members.db import find_member
from lxdnode.node.operations.cancellation import interruptible, point_of_no_return
from lxdnode.node.projects import limits, restrictions, trash
from lxdnode.node.reconcile.loop import Reconciler
from lxdnode.node.records.deletions import Moved, RecordedReason
from lxdnode.node.records.storage import (
    POOLS,
    VOLUME_BACKUPS,
    VOLUME_SNAPSHOTS,
    VOLUMES,
    Volume,
    VolumeKind,
    name_index,
    to_driver_volume,
    volume_backup_path,
)
from lxdnode.node.records.trash import TrashedObject
from lxdnode.node.state import Node
from lxdnode.node.storage import deletions, disks, locking, name_reservations, volumes_db
from lxdnode.node.storage.deletions import Reason, Requested, Scratch
from lxdnode.node.storage.pools import Pools, apply_size, recover_volume_rename
from lxdnode.node.storage.retirement import NoOriginal, Retirement
from lxdnode.node.storage.trash_volumes import TrashVolumes
from lxdnode.node.storage.volume_snapshots import FILE_INTENTS, VolumeSnapshots
from lxdnode.node.store.tables import Tx, View

T = TypeVar("T")
logger = structlog.get_logger(__name__)
_UNDO_CREATION = JobKind("undo the creation of", VOLUMES.name)


class _RenameIntent(msgspec.Struct):
    """Intent record for a volume rename. On the host, the volume has one of the two names."""

    names: tuple[str, str]


class _UpdateIntent(msgspec.Struct):
    """Intent record for a volume update. On the host, the volume has either the recorded or the new configuration."""


_RENAMES = StateKind("renames", _RenameIntent)
_CHANGES = StateKind("volume-changes", _UpdateIntent)
"""Kinds of intent records, keyed by volume ID."""


def volumes_with_intents(local_state: LocalState) -> set[str]:
    """Return the IDs of the custom volumes that have unfinished work on this host, such as a rename or a restore."""
    return {id for kind in (_RENAMES, _CHANGES, *FILE_INTENTS) for id in local_state.names(kind)}


class Volumes:
    """Manager for the custom volumes and image volumes on this member."""

    def __init__(self, node: Node, pools: Pools, retirement: Retirement) -> None:
        self._node = node
        self._retirement = retirement
        self._pools = pools
        self.snapshots = VolumeSnapshots(node, pools)
        self.trash = TrashVolumes(node, pools)

    async def create(self, pool: str, volume: Volume, requestor: str, new_id: str = "") -> None:
        """Create an empty custom volume.

        Raises:
            NodeError: The request is invalid. Messages match LXD's.
        """
        if volume.content_type == "iso":
            raise Invalid('An ISO volume cannot be empty. Use "lxd-node storage volume import POOL FILE NAME"')
        driver = self._pools.driver(pool)
        has_own_mapping = volume.is_block or volume.config.keys() & {keys.SHIFTED, keys.UNMAPPED}
        inherited = keys.SNAPSHOT_KEYS if has_own_mapping else keys.CUSTOM_ONLY
        defaults = {key: value for key in inherited if (value := driver.config.get(f"volume.{key}"))}
        if volume.is_block and (size := driver.config.get("volume.size")):
            defaults["size"] = size
        elif driver.capabilities.quotas:
            defaults |= keys.default_size(driver.name, driver.config)
        volume = msgspec.structs.replace(volume, config=defaults | volume.config)
        target = to_driver_volume(volume)

        async def make(driver: Driver, _id: str) -> None:
            path = await driver.create_volume(target)
            if any(map(volume.config.get, initial_owner.INITIAL_KEYS)):
                async with Rollback() as undo:
                    undo.add(f"delete {target}", deletions.delete_volume, driver, target, Scratch())
                    await trio.to_thread.run_sync(initial_owner.apply, path, volume.config)
                    await fsutil.sync(path)

        await self.create_with(pool, volume, requestor, make, new_id=new_id)

    async def import_disk(self, pool: str, volume: Volume, image: DiskImage, requestor: str) -> None:
        """Create an ISO volume from an ISO image, or a block volume from a disk image, with that image's size."""
        is_iso = image.format == ISO
        volume = msgspec.structs.replace(
            volume, content_type="iso" if is_iso else "block", config={"size": str(image.size)}
        )
        target = to_driver_volume(volume)

        async def make(driver: Driver, _id: str) -> None:
            path = await driver.create_volume(target)
            async with Rollback() as undo:
                undo.add(f"delete {target}", deletions.delete_volume, driver, target, Scratch())
                with interruptible():
                    await (driver.copy_disk(target, image.path) if is_iso else convert(image, path))
                await fsutil.sync(path)
                point_of_no_return()

        await self.create_with(pool, volume, requestor, make)

    async def unpack(self, pool: str, image: ImageContent, requestor: str) -> None:
        """Create an image volume by unpacking an image.

        Existing data at its path is deleted first: it is for the same image, and without a record it may be incomplete.
        """
        volume = Volume(name=image.fingerprint, member=self._node.member, kind="image")

        async def make(driver: Driver, _id: str) -> None:
            await deletions.delete_volume(driver, to_driver_volume(volume), Scratch())
            config = {"size": str(image.size)} if image.size else {}
            await driver.create_volume(replace(to_driver_volume(volume), config=config), image=image)

        view = self._node.store.view()
        if left := view.find(name_index(view.get_by_name(POOLS, pool)[0], volume), volume.name):
            await self.reconcile(left)
        await self.create_with(pool, volume, requestor, make)

    async def create_with(
        self,
        pool: str,
        volume: Volume,
        requestor: str,
        create_data: Callable[[Driver, str], Awaitable[object]],
        on_confirm: Callable[[Tx, str], None] = lambda tx, id: None,
        new_id: str = "",
    ) -> None:
        """Create a volume's record and data, rolling both back on failure.

        Args:
            create_data: Creates the data, given the driver and the volume ID.
            on_confirm: Runs in the transaction that marks the volume as created, and also receives the volume ID.
            new_id: The ID that the volume gets, if the caller has chosen one.
        """
        driver = self._pools.driver(pool)
        fresh = msgspec.structs.replace(
            volume,
            member=self._node.member,
            incarnation=self._incarnation(),
            created_at=volume.created_at or time.time(),
        )
        request = f"create volume {volume.name}"

        def reserve(tx: Tx) -> tuple[str, str]:
            pool_id, record = tx.get_by_name(POOLS, pool)
            return pool_id, volumes_db.reserve(tx, pool_id, record, fresh, new_id)

        def confirm(tx: Tx) -> None:
            volumes_db.mark_created(tx, pool_id, id)
            on_confirm(tx, id)

        if fresh.kind == "custom" and not fresh.is_block:
            self._pools.disk_limit(pool, fresh.project).check_pool()
        await self._check_no_orphan(driver, fresh)
        pool_id, id = await self._node.store.transact(
            reserve, requestor=requestor, request=request, waits=True, pure=True
        )
        created: list[HostVolume] = []  # If `create_data` fails, what has the name is not ours to delete.
        async with locking.hold(self._node, id, Action.CREATE, fresh.kind), Rollback() as undo:
            undo.add(f"delete volume {volume.name}", self._undo_creation, driver, pool_id, created, id, fresh.kind)
            await create_data(driver, id)
            created.append(to_driver_volume(fresh))
            await self._resize(driver, fresh)  # A copy inherits the quota of its source.
            await self._transact(requestor, request, confirm, undo)
        await self._node.watermark.advance()  # Crash recovery from an older database state would delete the volume.

    async def _undo_creation(
        self, driver: Driver, pool_id: str, created: list[HostVolume], id: str, kind: VolumeKind
    ) -> None:
        """Delete the data of a locked, pending volume, and only then the record that keeps its name from reuse."""

        async def retry(_id: str) -> None:
            async with locking.hold(self._node, id, Action.CLEAN_UP, kind):
                await self._node.store.confirm()
                if (volume := self._node.store.view().get(VOLUMES, id, pool_id)) and volume.phase == "pending":
                    await self._undo_creation(driver, pool_id, created, id, kind)

        with self._node.jobs.retry_on_error(_UNDO_CREATION, id, retry):
            for volume in created:
                await deletions.delete_volume(driver, volume, Scratch())
            await self.snapshots.remove_all(id, Scratch())
            await self._delete_records(pool_id, id, f"member:{self._node.member}")

    async def _resize(self, driver: Driver, volume: Volume) -> None:
        """Apply a volume's size, and raise Forbidden if its project has a disk limit and its files do not fit."""
        await apply_size(driver, volume)
        if not volume.is_block:
            limit = self._pools.disk_limit(driver.pool, volume.project)
            await limit.check_fits(to_driver_volume(volume), parse_size(volume.config.get("size", "")), volume.name)

    async def _check_no_orphan(self, driver: Driver, fresh: Volume) -> None:
        """Raise NodeError if an orphaned volume exists at the path of a new custom volume.

        Otherwise the cleanup of a failed creation would delete it.
        """
        if fresh.kind == "custom" and await driver.has_volume(to_driver_volume(fresh)):
            self._node.store.dry_run(lambda tx: volumes_db.reserve(tx, *tx.get_by_name(POOLS, driver.pool), fresh))
            location = driver.location(to_driver_volume(fresh))
            raise NodeError(
                f'Cannot create volume "{fresh.name}": {location} exists already but has no database record. Choose '
                "another name, or recover the existing data with lxd-node adopt"
            )

    async def update(
        self, pool: str, id: str, content: Callable[[Volume], tuple[str, Mapping[str, str]]], requestor: str
    ) -> None:
        """Update a volume's description and configuration, and apply its size on the host.

        Args:
            content: Computes the new (description, configuration) from the current record.
        """
        driver, pool_id = self._pools.driver(pool), self._node.store.view().get_by_name(POOLS, pool)[0]

        def replace(tx: Tx) -> None:
            volumes_db.replace(tx, tx.get_by_name(POOLS, pool), id, *content(volumes_db.get(tx, pool_id, id)))

        await self._node.wait_until_ready()
        async with locking.locked(self._node, id, Action.CHANGE) as volume, Rollback() as undo:
            await self._node.store.dry_run_pure(replace)
            changed = msgspec.structs.replace(volume, config=dict(content(volume)[1]))
            await self._node.local_state.put(_CHANGES, id, _UpdateIntent())
            undo.add("delete the intent record", self._node.local_state.delete, _CHANGES, id)
            if changed.config.get("size", "") != volume.config.get("size", ""):
                undo.add(f"restore the previous size of volume {volume.name}", apply_size, driver, volume)
                await self._resize(driver, changed)
            undo.add(
                f"restore the previous configuration of volume {volume.name}",
                driver.configure_volume,
                to_driver_volume(volume),
            )
            await driver.configure_volume(to_driver_volume(changed))
            await self._transact(requestor, f"change volume {volume.name}", replace, undo)
        await self._node.local_state.delete(_CHANGES, id)

    async def rename(self, pool: str, id: str, old_name: str, name: str, requestor: str) -> None:
        """Rename a custom volume on this member.

        Raises:
            Superseded: The volume no longer has `old_name`, by which it was requested.
        """
        # Recovering an intent record from a previous daemon process requires an up-to-date database.
        await self._node.wait_until_ready()
        # Before the lock, which aborts a backup of the volume.
        await self._node.store.dry_run_pure(lambda tx: volumes_db.rename(tx, tx.get_by_name(POOLS, pool), id, name))
        try:
            async with locking.locked(self._node, id, Action.RENAME, name=old_name) as old:
                await self._rename(pool, id, old, name, requestor)
        # Not on cancellation: the data may keep the new name until the next daemon process recovers it.
        except Exception:
            if id in name_reservations.volumes_with_reservations(self._node.store.view()):
                with suppress(Unavailable):
                    await self._node.deletion_retries.run_or_enqueue(self._release, id)
            raise

    async def _rename(self, pool: str, id: str, old: Volume, name: str, requestor: str) -> None:
        await self._recover_rename(id)
        driver = self._pools.driver(pool)
        new, request = msgspec.structs.replace(old, name=name), f"rename volume {old.name}"
        before, after = to_driver_volume(old), to_driver_volume(new)

        def reserve_name(tx: Tx) -> None:
            volumes_db.locate_on_member(tx, id, self._node.member)
            name_reservations.reserve(tx, tx.get_by_name(POOLS, pool), id, new)

        def rename(tx: Tx) -> None:
            volumes_db.rename(tx, tx.get_by_name(POOLS, pool), id, name)

        await self._node.store.dry_run_pure(rename)
        async with Rollback() as undo:
            await self._node.local_state.put(_RENAMES, id, _RenameIntent((before.name, after.name)))
            undo.add("delete the intent record", self._node.local_state.delete, _RENAMES, id)
            await self._transact(requestor, request, reserve_name, undo)
        async with Rollback() as undo:
            undo.add(f"rename volume {old.name} back", self._revert_rename, id, driver, before, after)
            await driver.rename_volume(before, after.name)
            await self._transact(requestor, request, rename, undo)
        await self._node.local_state.delete(_RENAMES, id)

    async def _revert_rename(self, id: str, driver: Driver, before: HostVolume, after: HostVolume) -> None:
        """Roll back a volume rename on the host.

        A driver can fail after renaming the data, so the intent record and reservation are kept until the old name is
        back.
        """
        await recover_volume_rename(driver, before, after)
        await self._node.local_state.delete(_RENAMES, id)

    async def _release(self, id: str) -> None:
        """Release the new name reserved for a volume rename, unless the rename still needs crash recovery."""

        def release(tx: Tx) -> None:
            with suppress(NotFound):
                pool, volume = volumes_db.locate(tx, id)
                if volume.member == self._node.member and id not in self._node.local_state.names(_RENAMES):
                    name_reservations.release(tx, tx.get_by_name(POOLS, pool)[0], id)

        await self._transact(f"member:{self._node.member}", "release name reservation", release)

    async def exists(self, pool: str, fingerprint: str) -> bool:
        """Return whether an image's volume exists in a pool on this host."""
        return await self._pools.driver(pool).has_volume(HostVolume(Kind.IMAGE, fingerprint))

    async def delete(
        self,
        pool: str,
        id: str,
        requestor: str,
        *,
        reason: RecordedReason | None = None,
        to_trash: bool = False,
        despite_profiles: bool = False,
    ) -> None:
        """Delete an unused volume on this member.

        Args:
            reason: Why the volume is deleted, unless `requestor` has asked for that.
            to_trash: Keep a custom volume in the trash, if its project has a retention period.
            despite_profiles: See `volumes_db.mark_deleting`.
        """
        self._pools.driver(pool)  # Fail before the volume is marked if its pool is unavailable.
        deletion = reason or Requested(requestor)
        record = volumes_db.locate(self._node.store.view(), id)[1]
        if record.kind == "custom":
            await self._node.wait_until_ready()
            # Before the lock, which aborts a backup of the volume.
            await self._node.store.dry_run_pure(
                lambda tx: volumes_db.mark_deleting(tx, tx.get_by_name(POOLS, pool), id, deletion, despite_profiles)
            )
        if to_trash:
            await self.trash.wait_for_deletions(record.project)
        request = f"delete volume {self._name(self._node.store.view().get_by_name(POOLS, pool)[0], id)}"
        async with self._locked_for_deletion(pool, id, record):

            def mark_deleting(tx: Tx) -> tuple[str, Volume]:
                pool_record = tx.get_by_name(POOLS, pool)
                volume = volumes_db.get(tx, pool_record[0], id)
                if volume.kind == "custom":  # This member may not know yet that the volume has moved.
                    volumes_db.locate_on_member(tx, id, self._node.member)
                if to_trash and volume.kind == "custom":
                    trash.add(tx, id, volume, pool, limits.of_volume(pool, volume), requestor)
                volumes_db.mark_deleting(tx, pool_record, id, deletion, despite_profiles)
                return pool_record[0], volumes_db.get(tx, pool_record[0], id)

            def destroyed(tx: Tx) -> list[HostVolume]:
                own, *snapshots = volumes_db.with_snapshots(tx, id, mark_deleting(tx)[1])
                return [] if trash.keeping(tx, id) else [*snapshots, own]

            if record.kind == "custom":
                await self._pools.driver(pool).check_delete(await self._node.store.evaluate(destroyed))
            pool_id, volume = await self._transact(requestor, request, mark_deleting)
            await self._remove(pool_id, pool, id, volume, requestor)

    @asynccontextmanager
    async def _locked_for_deletion(self, pool: str, id: str, requested: Volume) -> AsyncIterator[None]:
        if requested.kind == "custom":
            async with locking.locked(self._node, id, Action.DELETE, name=requested.name):
                yield
        else:  # An image volume does not keep its pool from being deleted.
            async with locking.hold(self._node, id, Action.DELETE, requested.kind), self._pools.mount_lock(pool):
                yield

    async def _remove(self, pool_id: str, pool: str, id: str, volume: Volume, requestor: str) -> None:
        """Delete the data of a locked volume, or move it to its trash entry, and then delete its records."""
        try:
            reason = await self._reason_to_remove(pool_id, id, volume)
        except NoOriginal:
            await self._keep_as_orphan(pool_id, pool, id, volume, requestor)
            return
        if entry := trash.keeping(self._node.store.view(), id):
            await self.trash.move_in(id, entry, to_driver_volume(volume).name)
        else:
            await deletions.delete_volume(self._pools.driver(pool), to_driver_volume(volume), reason)
        await self.snapshots.remove_all(id, reason)
        await self._delete_records(pool_id, id, requestor)

    async def _reason_to_remove(self, pool_id: str, id: str, volume: Volume) -> Reason:
        """Return why a pending or deleting volume may be deleted now. For the errors, see `Retirement.retire`."""
        if isinstance(volume.deletion, Moved):
            check = partial(_check_same_deletion, pool_id=pool_id, id=id, volume=volume)
            return await self._retirement.retire([volume.deletion.successor], check, f"retire volume {volume.name}")
        return volume.deletion or Scratch()

    async def _keep_as_orphan(self, pool_id: str, pool: str, id: str, volume: Volume, requestor: str) -> None:
        """Delete only the records of a moved volume whose successor is lost, so that its data can be adopted."""
        _check_same_deletion(self._node.store.view(), pool_id, id, volume)
        logger.warning(
            'keeping the old copy of a moved volume, because the new copy is lost: see "lxd-node adopt"',
            pool=pool,
            volume=str(to_driver_volume(volume)),
        )
        await self._delete_records(pool_id, id, requestor)

    def reserve_from_trash(self, tx: Tx, project: str, id: str, name: str) -> tuple[TrashedObject, Volume]:
        """Write the pending record of a volume that is restored from the trash, under its old name if `name` is ""."""
        entry, contents = trash.begin_restore(tx, project, id, self._node.member)
        assert contents.volume is not None, "the entry is that of a volume"
        volume = msgspec.structs.replace(
            contents.volume,
            name=name or entry.name,
            project=project,
            member=self._node.member,
            incarnation=self._incarnation(),
        )
        volumes_db.check_new("custom", volume.name)
        if tx.peek.raw_records(VOLUME_SNAPSHOTS.name, id):
            restrictions.check_action(tx, project, restrictions.SNAPSHOTS)
        volumes_db.reserve(tx, *tx.get_by_name(POOLS, trash.pool_name(tx, entry)), volume, id)
        return entry, volume

    async def restore_from_trash(self, project: str, id: str, name: str, requestor: str) -> None:
        """Restore a custom volume with its snapshots. After a failure or a crash, it is in the trash again."""
        entry = trash.get(self._node.store.view(), project, id)[0]
        pool = trash.pool_name(self._node.store.view(), entry)
        request = f"restore volume {entry.name} from the trash"

        def abort(tx: Tx) -> None:
            pending = volumes_db.get(tx, entry.pool, id)
            tx.put(VOLUMES, id, msgspec.structs.replace(pending, phase="deleting", deletion=Scratch()), entry.pool)

        async def roll_back() -> None:  # As a deletion, which the reconciler repeats if it fails.
            await self._node.store.transact_until_committed(abort, requestor=requestor, request=f"roll back {request}")
            await self._remove(entry.pool, pool, id, volumes_db.get(self._node.store.view(), entry.pool, id), requestor)

        def confirm(tx: Tx) -> None:
            volumes_db.mark_created(tx, entry.pool, id)
            trash.finish_restore(tx, id, volume.name)

        async with locking.hold(self._node, id, Action.CREATE), Rollback() as undo:
            await self.trash.check_exists(id, trash.get(self._node.store.view(), project, id)[0])
            reserve = partial(self.reserve_from_trash, project=project, id=id, name=name)
            entry, volume = await self._node.store.transact(
                reserve, requestor=requestor, request=request, waits=True, pure=True
            )
            undo.add("move the volume back to the trash", roll_back)
            if not volume.is_block:
                self._pools.disk_limit(pool, project).check_pool()
            await self.trash.move_out(id, entry, to_driver_volume(volume).name)
            await self._resize(self._pools.driver(pool), volume)
            await self._transact(requestor, request, confirm, undo)
        await self._node.watermark.advance()

    async def _delete_records(self, pool_id: str, id: str, requestor: str) -> None:
        """Delete a volume's records, and the files of its backups."""
        for backup, _record in self._node.store.view().all(VOLUME_BACKUPS, id):
            large_files.unlink(volume_backup_path(self._node.directory, backup))
        request = f"delete record of volume {self._name(pool_id, id)}"
        await self._transact(requestor, request, lambda tx: volumes_db.delete_records(tx, pool_id, id))

    def _name(self, pool_id: str, id: str) -> str:
        record = self._node.store.view().get(VOLUMES, id, pool_id)
        return record.name if record else id

    async def _transact(self, requestor: str, request: str, rule: Callable[[Tx], T], undo: Rollback | None = None) -> T:
        return await self._node.store.transact(rule, requestor=requestor, request=request, undo=undo, pure=True)

    def _incarnation(self) -> int:
        member = find_member(self._node.store.view(), self._node.member)
        return member.incarnation if member else 0

    def find_for_disk(self, project: str, device: Mapping[str, str], owner: int = 0) -> tuple[Volume, Path]:
        """Return the record and path of the custom volume that a disk device in a project refers to.

        Args:
            owner: ID of the member that has the record, if not this one. In a live move, the data arrives first.

        Raises:
            NotFound: This member has no such volume.
            Invalid: Its content type does not fit the device.
        """
        view = self._node.store.view()
        pool_id = view.get_by_name(POOLS, device["pool"])[0]
        owner = owner or self._node.member
        [disk] = disks.resolve(view, project, owner, {"": device})
        if not disk.volume or disk.member != owner:
            raise disks.not_found(view, disk)
        volume = volumes_db.get(view, pool_id, disk.volume)
        volumes_db.check_attachable(volume, device)
        return volume, self._pools.driver(disk.pool).path(to_driver_volume(volume))

    # Crash recovery

    async def recover(self) -> None:
        """Recover interrupted volume renames, updates and restores, so that the host matches the database.

        The database must be up to date.
        """
        for id in self._node.local_state.names(_RENAMES):
            async with locking.hold(self._node, id, Action.RENAME):
                with log_recovery_errors(volume=id):
                    await self._recover_rename(id)
        for id in name_reservations.volumes_with_reservations(self._node.store.view()):
            with log_recovery_errors(volume=id):
                await self._node.deletion_retries.run_or_enqueue(self._release, id)
        for id in self._node.local_state.names(_CHANGES):
            async with locking.hold(self._node, id, Action.CHANGE):
                with log_recovery_errors(volume=id):
                    with suppress(NotFound):
                        await self._apply_recorded_config(id)
                    await self._node.local_state.delete(_CHANGES, id)
        await self.snapshots.recover_and_expire()

    async def _apply_recorded_config(self, id: str) -> None:
        pool, volume = volumes_db.locate_on_member(self._node.store.view(), id, self._node.member)
        driver = self._pools.driver(pool)
        await apply_size(driver, volume)
        await driver.configure_volume(to_driver_volume(volume))

    async def _recover_rename(self, id: str) -> None:
        if intent := self._node.local_state.get(_RENAMES, id):
            with suppress(NotFound):
                await self._apply_recorded_name(id, intent.names)
            await self._node.local_state.delete(_RENAMES, id)

    async def _apply_recorded_name(self, id: str, names: tuple[str, str]) -> None:
        pool, volume = volumes_db.locate_on_member(self._node.store.view(), id, self._node.member)
        driver, right = self._pools.driver(pool), to_driver_volume(volume)
        await recover_volume_rename(driver, right, HostVolume(Kind.CUSTOM, names[right.name == names[0]]))

    def reconciler(self) -> Reconciler:
        """Return a reconciler that deletes volumes left partly created or partly deleted by a daemon crash."""
        return Reconciler("apply the configuration of", VOLUMES.name, self._ids, self.reconcile)

    def _ids(self) -> Iterable[str]:
        view = self._node.store.view()
        return [id for pool_id, _pool in view.all(POOLS) for id, _volume in view.all(VOLUMES, pool_id)]

    async def reconcile(self, id: str) -> None:
        """Delete a volume if a previous daemon process left it pending, or if its deletion was interrupted."""
        self.snapshots.resume_deletions(id)
        if left := self._leftover(id):
            async with locking.hold(self._node, id, Action.CLEAN_UP, left[2].kind), self._pools.mount_lock(left[1]):
                await self._confirm_leftover(id)
                if record := self._leftover(id):  # No other task was about to delete it.
                    pool_id, pool, volume = record
                    await self._remove(pool_id, pool, id, volume, f"member:{self._node.member}")

    async def _confirm_leftover(self, id: str) -> None:
        """Bring the local database up to date before deleting a partly created or partly deleted volume.

        The caller must hold the volume's lock. A stale database may show a deletion that has already completed, after
        which another volume took the name. The previous lock holder may also not have learned that its last transaction
        committed.
        """
        if self._leftover(id) and await self._node.store.barrier() is not None:
            raise Unavailable(
                "Cannot clean up a partly created or partly deleted volume, because this member cannot reach the "
                "cluster's quorum. Try again when a majority of the members is online"
            )

    def _leftover(self, id: str) -> tuple[str, str, Volume] | None:
        """Return (pool ID, pool name, record) of a local volume left partly created or deleted, else None."""
        view = self._node.store.view()
        for pool_id, pool in view.all(POOLS):
            volume = view.get(VOLUMES, id, pool_id)
            if volume is not None and volume.member == self._node.member:
                is_lost = volume.phase == "pending" and volume.incarnation < self._incarnation()
                return (pool_id, pool.name, volume) if is_lost or volume.phase == "deleting" else None
        return None


def _check_same_deletion(view: View, pool_id: str, id: str, volume: Volume) -> None:
    """Raise Unavailable if the successor of a moved volume has been moved or deleted since `volume` was read."""
    if volumes_db.get(view, pool_id, id).deletion != volume.deletion:
        raise Unavailable(
            f'The old copy of volume "{volume.name}" is kept for now, because its new copy has just been moved or '
            "deleted. Try again"
        )
