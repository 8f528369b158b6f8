"""Create, rename and delete backups of this member's instances (API extension `container_backup`).

Backup files are stored in `backups/` on this member only. They are named by record ID, so a rename does not touch them.
Leftovers from a daemon crash are cleaned up at startup. The snapshot scheduler deletes expired backups.
"""

import uuid
from collections.abc import Callable
from contextlib import AsyncExitStack, suppress
from pathlib import Path

import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux import large_files
from lxdnode.drivers.rollback import Rollback
from lxdnode.drivers.storage import archive, fsutil
from lxdnode.drivers.storage.archive import Target
from lxdnode.drivers.storage.base import Freezer
from lxdnode.node.errors import NodeError, instance_busy
from lxdnode.node.exports import format as backup_format
from lxdnode.node.exports import signing
from lxdnode.node.instances import snapshot_db
from lxdnode.node.instances.intents import check_no_pending_shift
from lxdnode.node.instances.locking import locked
from lxdnode.node.instances.running.freeze import freezer_for
from lxdnode.node.instances.running.runner import Runner
from lxdnode.node.instances.volumes.backup_paths import backup_path
from lxdnode.node.instances.volumes.volume_layout import layout_of, root_volume
from lxdnode.node.machinery.local_state import log_recovery_errors
from lxdnode.node.machinery.locks import Action
from lxdnode.node.members.db import name_of
from lxdnode.node.operations.cancellation import interruptible, point_of_no_return
from lxdnode.node.records.instances import BACKUPS, INSTANCES, Backup, Expanded, Snapshot, expand
from lxdnode.node.records.storage import POOLS
from lxdnode.node.state import Node
from lxdnode.node.storage import backup_db
from lxdnode.node.storage.direct_backup import check_streamable
from lxdnode.node.storage.manager import Storage
from lxdnode.node.storage.transfer import temporary_clone
from lxdnode.node.store.tables import Tx, View

_STAGING_PREFIX = ".stage-"


class Backups:
    """Manager for the instance backups on this member.

    Methods take instance and backup IDs. They raise NodeError with LXD's messages, or DriverError if a host operation
    fails.
    """

    def __init__(self, node: Node, storage: Storage, runner: Runner) -> None:
        self._node = node
        self._storage = storage
        self._runner = runner
        self._leftover_files = list(self.directory.glob(".*"))
        """Temporary files left by a previous daemon process. Listed now because new uploads can arrive before cleanup.
        """

    @property
    def directory(self) -> Path:
        """Directory that holds the backup files."""
        return self._node.directory / "backups"

    def path(self, id: str) -> Path:
        """Return the path of a backup's tarball."""
        return backup_path(self._node.directory, id)

    async def create(self, instance: str, backup: Backup, requestor: str, compressor: str = "") -> None:
        """Create a backup of an instance.

        A running instance is first copied, frozen for the last part of the copy, and keeps running while the copy is
        packed. A stopped instance cannot be started during the backup.

        Args:
            compressor: Compression algorithm. Defaults to the server's `backups.compression_algorithm`.
        """
        compressor = self._compressor(instance, compressor)
        await self._node.wait_until_ready()
        self.directory.mkdir(mode=0o700, exist_ok=True)
        id = str(uuid.uuid4())
        stage = self.directory / f"{_STAGING_PREFIX}{id}"
        await self._transact(requestor, "create", lambda tx: backup_db.instances.reserve(tx, instance, id, backup))
        async with AsyncExitStack() as stack, Rollback() as undo:
            # A running instance is unlocked while tar packs. A snapshot deleted then would be exported empty.
            stack.enter_context(self._node.locks.pin(instance, Action.BACKUP))
            undo.add("delete the backup record", self._delete_record, instance, id)
            undo.add("remove the backup file", large_files.unlink, self.path(id))
            undo.add("remove the staging copy", fsutil.remove, stage)
            await self._write(instance, backup, self.path(id), stage, compressor)
            await fsutil.remove(stage)
            point_of_no_return()
            await self._transact(requestor, "create", lambda tx: _mark_created(tx, instance, id), undo)

    async def stream(self, instance: str, backup: Backup, compressor: str, pipe: int) -> None:
        """Like `create`, but write the tarball to a pipe, and record nothing."""
        compressor = self._compressor(instance, compressor)
        check_streamable(compressor)
        await self._node.wait_until_ready()
        backup_db.instances.check_allowed(self._node.store.view(), instance)
        # A client that reads slowly could otherwise keep any number of staging copies.
        if self._node.locks.pinned_by(instance) is Action.BACKUP:
            raise instance_busy(str(Action.BACKUP))
        self.directory.mkdir(mode=0o700, exist_ok=True)
        stage = self.directory / f"{_STAGING_PREFIX}{uuid.uuid4()}"
        with self._node.locks.pin(instance, Action.BACKUP):
            async with Rollback() as undo:
                undo.add("remove the staging copy", fsutil.remove, stage)
                await self._write(instance, backup, pipe, stage, compressor)
                await fsutil.remove(stage)
                point_of_no_return()
                _check_not_deleted(self._node.store.view(), instance)

    def _compressor(self, instance: str, requested: str) -> str:
        project = expand(self._node.store.view(), instance).project
        return requested or self._node.settings.in_project(project, "backups.compression_algorithm")

    async def _write(self, instance: str, backup: Backup, target: Target, stage: Path, compressor: str) -> None:
        pack = self._pack_optimized if self._is_optimized(instance, backup) else self._pack_files
        with interruptible():
            await pack(instance, target, stage, backup.container_only, compressor)

    def _is_optimized(self, instance: str, backup: Backup) -> bool:
        """Return whether to create an optimized backup. As in LXD, pools without support get a plain backup.

        So do virtual machines, for which LXD's streams describe another layout of volumes.
        """
        record = expand(self._node.store.view(), instance).record
        has_streams = layout_of(record.type).has_streams and self._storage.streams.supports_backup(record.pool)
        return backup.optimized_storage and has_streams

    async def _pack_files(
        self, instance_id: str, target: Target, stage: Path, container_only: bool, compressor: str
    ) -> None:
        async with AsyncExitStack() as stack:
            async with locked(self._node, instance_id, Action.BACKUP):
                check_no_pending_shift(self._node.local_state, instance_id)
                instance = expand(self._node.store.view(), instance_id)
                volume = self._storage.instance_path(instance.record.pool, instance.qualified_name)
                if (live := self._runner.live(instance_id)) is None:
                    await self._pack(target, instance, volume, container_only, compressor)
                    return
                copy = await self._capture(stack, instance, stage, freezer_for(live))
            await self._pack(target, instance, copy, container_only, compressor)

    async def _capture(self, stack: AsyncExitStack, instance: Expanded, stage: Path, freezer: Freezer | None) -> Path:
        """Return a consistent copy of a running instance: a clone that lasts as long as `stack`, or `stage`."""
        driver = self._storage.driver(instance.record.pool)
        volume = root_volume(instance.record)
        if driver.capabilities.subvolumes:
            with suppress(DriverError):  # A full pool must not prevent a backup.
                return await stack.enter_async_context(temporary_clone(driver, volume, freezer))
        await trio.Path(stage).mkdir(mode=0o700)
        await fsutil.copy_into_empty(driver.path(volume), stage, freezer=freezer)
        return stage

    async def _pack(
        self, target: Target, instance: Expanded, volume: Path, container_only: bool, compressor: str
    ) -> None:
        snapshots = self._snapshots(instance, container_only)
        index, description = await self._render_metadata(instance, snapshots)
        layout = layout_of(instance.type)
        texts = {archive.INDEX: index, layout.backup_yaml: description}
        names = [snapshot.name for snapshot in snapshots]
        async with self._storage.snapshots.mounted(instance.record.pool, instance.qualified_name, names) as paths:
            key = await signing.ensure_key(self._node.store)
            await layout.pack(target, volume, paths, texts, compressor, key)

    async def _pack_optimized(
        self, instance_id: str, target: Target, stage: Path, container_only: bool, compressor: str
    ) -> None:
        async with AsyncExitStack() as stack:
            async with locked(self._node, instance_id, Action.BACKUP):
                check_no_pending_shift(self._node.local_state, instance_id)
                instance, live = expand(self._node.store.view(), instance_id), self._runner.live(instance_id)
                snapshots = self._snapshots(instance, container_only)
                index, description = await self._render_metadata(instance, snapshots, optimized=True)
                pool, names = instance.record.pool, [snapshot.name for snapshot in snapshots]
                saving = self._storage.streams.saving(
                    pool, instance.qualified_name, names, freezer_for(live), description
                )
                save = await stack.enter_async_context(saving)
            await trio.Path(stage / archive.SNAPSHOTS).mkdir(mode=0o700, parents=True)
            saved = await save(stage)
        texts = {archive.INDEX: index}
        if self._storage.driver(pool).capabilities.subvolumes:
            texts[archive.HEADER] = backup_format.write_header(saved)
        streams = [archive.stream_path(snapshot.snapshot, snapshot.path) for snapshot in saved]
        key = await signing.ensure_key(self._node.store)
        await archive.pack_streams(target, stage, streams, texts, compressor, key)

    def _snapshots(self, instance: Expanded, container_only: bool) -> list[Snapshot]:
        view = self._node.store.view()
        return [] if container_only else [snapshot for _, snapshot in snapshot_db.list_snapshots(view, instance.id)]

    async def _render_metadata(
        self, instance: Expanded, snapshots: list[Snapshot], *, optimized: bool = False
    ) -> tuple[bytes, bytes]:
        view = self._node.store.view()
        pool, location = view.get_by_name(POOLS, instance.record.pool)[1], name_of(view, self._node.member)
        return await backup_format.write(view, instance, snapshots, pool, location, optimized=optimized)

    async def rename(self, instance: str, id: str, new: str, requestor: str) -> None:
        """Rename a backup."""
        await self._transact(requestor, "rename", lambda tx: backup_db.instances.update(tx, instance, id, name=new))

    async def delete(self, instance: str, id: str, requestor: str) -> None:
        """Delete a backup's file and database record."""
        await self._transact(
            requestor, "delete", lambda tx: backup_db.instances.update(tx, instance, id, phase="deleting")
        )
        large_files.unlink(self.path(id))
        await self._delete_record(instance, id)

    async def recover(self) -> None:
        """Clean up backups whose creation or deletion was interrupted by a daemon crash."""
        for path in self._leftover_files:
            with log_recovery_errors(path=str(path)):
                await fsutil.remove(path)
        for instance, id in _unfinished(self._node.store.view(), self._node.member):
            with log_recovery_errors(backup=id):
                large_files.unlink(self.path(id))
                await self._delete_record(instance, id)

    async def _delete_record(self, instance: str, id: str) -> None:
        await self._node.delete_records(
            lambda tx: backup_db.instances.delete_record(tx, instance, id), "delete record of backup"
        )

    async def _transact(
        self, requestor: str, action: str, rule: Callable[[Tx], None], undo: Rollback | None = None
    ) -> None:
        await self._node.store.transact(rule, requestor=requestor, request=f"{action} backup", undo=undo, waits=True)


def _check_not_deleted(view: View, instance: str) -> None:
    if view.get(INSTANCES, instance) is None:  # An ephemeral instance has stopped.
        raise NodeError("Cannot finish the backup: the instance was deleted during the backup")


def _mark_created(tx: Tx, instance: str, id: str) -> None:
    _check_not_deleted(tx, instance)
    backup_db.instances.update(tx, instance, id, phase="created")


def _unfinished(view: View, member: int) -> list[tuple[str, str]]:
    """Return (instance ID, backup ID) for each backup on a member that is being created or deleted."""
    return [
        (owner, id)
        for owner in sorted(view.state.groups(BACKUPS.name))
        if (instance := view.get(INSTANCES, owner)) and instance.member == member
        for id, backup in view.all(BACKUPS, owner)
        if backup.phase != "created"
    ]
