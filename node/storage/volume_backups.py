"""Export and import custom volumes as backup tarballs in LXD's layout (API extension `custom_volume_backup`).

An export holds plain files, which any pool can import, or if it is optimized, send streams.
"""

import math
import time
import uuid
from collections.abc import AsyncIterator, Mapping
from contextlib import AsyncExitStack, aclosing, asynccontextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import trio

from lxdnode.drivers.cpu_work import compute
from lxdnode.drivers.rollback import Rollback
from lxdnode.drivers.storage import archive, fsutil
from lxdnode.drivers.storage.base import Driver
from lxdnode.drivers.storage.base import Volume as HostVolume
from lxdnode.drivers.storage.refresh import Stage
from lxdnode.drivers.storage.registry import STREAM_FORMATS
from lxdnode.node.errors import Invalid
from lxdnode.node.machinery.local_state import log_recovery_errors
from lxdnode.node.machinery.locks import Action
from lxdnode.node.migration_protocol.messages import MAX_SNAPSHOTS
from lxdnode.node.operations.cancellation import interruptible, point_of_no_return
from lxdnode.node.records.storage import (
    POOLS,
    VOLUME_BACKUPS,
    Volume,
    VolumeBackup,
    VolumeSnapshot,
    to_driver_snapshot,
    to_driver_volume,
    volume_backup_path,
)
from lxdnode.node.state import Node
from lxdnode.node.storage import backup_db, deletions, locking, snapshots_db, volume_backup_format, volumes_db
from lxdnode.node.storage.deletions import Scratch
from lxdnode.node.storage.direct_backup import check_streamable
from lxdnode.node.storage.optimized_transfer import OptimizedTransfer
from lxdnode.node.storage.transfer import Receiver, TarballSource, size_of
from lxdnode.node.storage.volume_backup_format import VolumeIndex
from lxdnode.node.storage.volume_copies import CopyTarget, VolumeContent, VolumeCopies
from lxdnode.node.storage.volume_migrations import drop_unsupported_keys, validated_snapshots
from lxdnode.node.storage.volume_snapshots import VolumeSnapshots


class VolumeBackups:
    """Manager for the backups of this member's custom volumes.

    Methods take volume and backup IDs, and raise NodeError, or DriverError if a host operation fails.
    """

    def __init__(
        self, node: Node, snapshots: VolumeSnapshots, copies: VolumeCopies, streams: OptimizedTransfer
    ) -> None:
        self._node = node
        self._snapshots = snapshots
        self._copies = copies
        self._streams = streams

    def path(self, id: str) -> Path:
        """Return the path of a backup's tarball."""
        return volume_backup_path(self._node.directory, id)

    def _stage(self, id: str) -> Path:
        return self.path(id).with_suffix(".streams")

    async def create(self, volume_id: str, backup: VolumeBackup, compressor: str, key: bytes, requestor: str) -> None:
        """Create a backup of a volume, even if it is in use.

        Args:
            compressor: Defaults to the project's setting.
            key: Signs an optimized backup. As in LXD, a pool without send streams gets a plain one instead.
        """
        id = str(uuid.uuid4())
        async with self._snapshots.locked(volume_id, Action.BACKUP) as (driver, volume), Rollback() as undo:
            compressor = self._compressor(volume, compressor)
            transact = partial(self._node.store.transact, requestor=requestor, request=f"back up volume {volume.name}")
            await transact(lambda tx: backup_db.volumes.reserve(tx, volume_id, id, backup))
            undo.add("delete the backup", self._remove, volume_id, id)
            stage = self._stage(id)
            await self._write(volume_id, (driver, volume), backup, self.path(id), stage, compressor, key, requestor)
            point_of_no_return()
            await transact(lambda tx: backup_db.volumes.update(tx, volume_id, id, phase="created"), undo=undo)

    async def stream(
        self, volume_id: str, backup: VolumeBackup, compressor: str, key: bytes, requestor: str, pipe: int
    ) -> None:
        """Like `create`, but write the tarball to a pipe, and record nothing."""
        # The next daemon deletes the hidden files in this directory.
        stage = self.path("").with_name(f".streams-{uuid.uuid4()}")
        async with self._snapshots.locked(volume_id, Action.BACKUP) as locked, Rollback() as undo:
            compressor = self._compressor(locked[1], compressor)
            check_streamable(compressor)
            backup_db.volumes.check_allowed(self._node.store.view(), volume_id)
            undo.add("remove the staged streams", fsutil.remove, stage)
            await self._write(volume_id, locked, backup, pipe, stage, compressor, key, requestor)
            point_of_no_return()

    def _compressor(self, volume: Volume, requested: str) -> str:
        return requested or self._node.settings.in_project(volume.project, "backups.compression_algorithm")

    async def _write(
        self,
        volume_id: str,
        locked: tuple[Driver, Volume],
        backup: VolumeBackup,
        target: archive.Target,
        stage: Path,
        compressor: str,
        key: bytes,
        requestor: str,
    ) -> None:
        driver, volume = locked
        view = self._node.store.view()
        snapshots = {} if backup.volume_only else snapshots_db.list_snapshots(view, volume_id)
        pool = view.get_by_name(POOLS, driver.pool)[1]
        is_optimized = backup.optimized_storage and bool(driver.stream_format)
        index = await compute(volume_backup_format.encode, pool, volume, snapshots.values(), is_optimized)
        parts = {snapshot.name: to_driver_snapshot(snapshot_id) for snapshot_id, snapshot in snapshots.items()}
        stage.parent.mkdir(mode=0o700, exist_ok=True)
        if is_optimized:
            parts[""] = to_driver_volume(volume)
            with interruptible():
                streams = await self._streams.save_volumes(driver.pool, parts, stage)
                await archive.pack_streams(target, stage, streams, {archive.INDEX: index}, compressor, key)
            await fsutil.remove(stage)
        else:
            async with self._stable_copy(volume_id, driver, volume, requestor) as files, AsyncExitStack() as stack:
                parts[""] = files
                opened = driver.disk if volume.is_block else driver.mounted
                paths = {name: await stack.enter_async_context(opened(part)) for name, part in parts.items()}
                with interruptible():
                    await archive.pack_volume(target, paths, index, compressor, is_block=volume.is_block)

    @asynccontextmanager
    async def _stable_copy(self, id: str, driver: Driver, volume: Volume, requestor: str) -> AsyncIterator[HostVolume]:
        """Yield a temporary snapshot of a volume if the pool can clone it, and otherwise the volume itself."""
        if not driver.capabilities.optimized_images:
            yield to_driver_volume(volume)
            return
        copy = to_driver_snapshot(str(uuid.uuid4()), volume.config, volume.content_type)
        async with Rollback() as undo:
            undo.add("delete the temporary snapshot", self._snapshots.delete_incomplete, id)
            await self._snapshots.reserve(id, {copy.name: VolumeSnapshot(name="")}, requestor)
            await driver.copy_volume(to_driver_volume(volume), copy)
            yield copy
        await self._snapshots.delete_incomplete(id)

    async def rename(self, volume_id: str, id: str, name: str, requestor: str) -> None:
        """Rename a backup."""
        rename = partial(backup_db.volumes.update, owner=volume_id, id=id, name=name)
        await self._node.store.transact(rename, requestor=requestor, request="rename volume backup")

    async def delete(self, volume_id: str, id: str, requestor: str) -> None:
        """Delete a backup's file and record."""
        mark_deleting = partial(backup_db.volumes.update, owner=volume_id, id=id, phase="deleting")
        async with locking.hold(self._node, id, Action.DELETE):
            await self._node.store.transact(mark_deleting, requestor=requestor, request="delete volume backup")
            await self._remove(volume_id, id)

    async def _remove(self, volume_id: str, id: str) -> None:
        await fsutil.remove(self._stage(id))
        await trio.Path(self.path(id)).unlink(missing_ok=True)
        delete = partial(backup_db.volumes.delete_record, owner=volume_id, id=id)
        await self._node.delete_records(delete, "delete record of volume backup")

    async def expire(self) -> float:
        """Delete the expired and the abandoned backups, and return the seconds until the next one expires."""
        view, earliest = self._node.store.view(), math.inf
        for volume_id in sorted(view.state.groups(VOLUME_BACKUPS.name)):
            for id, _backup in view.all(VOLUME_BACKUPS, volume_id):
                if (due := self._due_time(volume_id, id)) > time.time():
                    earliest = min(earliest, due)
                    continue
                with log_recovery_errors(backup=id):
                    await self._remove(volume_id, id)
        return earliest - time.time()

    def _due_time(self, volume_id: str, id: str) -> float:
        """Return the Unix time at which this member must delete a backup, or infinity."""
        backup = self._node.store.view().get(VOLUME_BACKUPS, id, volume_id)
        if backup is None or backup.member != self._node.member:
            return math.inf
        if backup.phase == "created":
            return backup.expires_at if backup.expires_at > 0 else math.inf
        return math.inf if self._node.locks.holder(volume_id) or self._node.locks.holder(id) else 0

    async def prepare_import(
        self, tarball: Path, pool: str, project: str, name: str, requestor: str
    ) -> tuple[CopyTarget, VolumeIndex]:
        """Validate an uploaded backup, and return the volume to create from it, with the backup's index.

        Args:
            name: Name of the new volume, or "" for the name in the backup.
        """
        text = await archive.read(tarball, archive.INDEX) or b""
        index = await compute(volume_backup_format.decode, text)
        saved = index.config.volume
        volumes_db.check_new("custom", name := name or index.name)
        if len(index.config.volume_snapshots) > MAX_SNAPSHOTS:
            raise Invalid(f"The backup has more than {MAX_SNAPSHOTS} snapshots")
        if index.optimized and (index.backend not in STREAM_FORMATS or await self._has_nested_subvolumes(tarball)):
            raise Invalid(
                "An optimized backup of a custom volume must be from btrfs or ZFS, without nested subvolumes. Export "
                "the volume again without --optimized-storage"
            )
        volume = Volume(
            name=name,
            member=self._node.member,
            description=saved.description,
            config=saved.config,
            project=project,
            content_type=saved.content_type,
        )
        driver = volume.keys_of(self._node.store.view().get_by_name(POOLS, pool)[1].driver)
        target = drop_unsupported_keys(CopyTarget(pool, volume, requestor), driver)
        await self._node.store.dry_run_pure(
            lambda tx: volumes_db.reserve(tx, *tx.get_by_name(POOLS, pool), target.volume)
        )
        return target, index

    async def _has_nested_subvolumes(self, tarball: Path) -> bool:
        header = await archive.read(tarball, archive.HEADER) or b""
        return header.count(b"path:") > header.count(b"path: /\n")

    async def restore(self, plain: Path, target: CopyTarget, index: VolumeIndex) -> None:
        """Create a volume and its snapshots from a decompressed backup that `prepare_import` has accepted."""
        driver = target.volume.keys_of(self._node.store.view().get_by_name(POOLS, target.pool)[1].driver)
        saved = [snapshot.to_snapshot() for snapshot in index.config.volume_snapshots]
        snapshots = await compute(validated_snapshots, saved, driver)
        is_limited = self._copies.needs_transfer_quota(target)

        async def unpack(snapshot: str, path: Path) -> None:
            await archive.unpack(plain, archive.volume_member(snapshot), path, with_top=True)

        async def fill(driver: Driver, snapshots: Mapping[str, HostVolume], volume: HostVolume) -> None:
            parts = {**snapshots, "": volume}
            async with Rollback() as undo:
                undo.add(f"delete {volume}", deletions.delete_volume, driver, volume, Scratch())
                with interruptible():
                    if index.optimized:
                        await self._streams.unpack_volumes(driver.pool, plain, index.backend, parts)
                        return
                    source = _DiskImages(plain) if target.volume.is_block else TarballSource(unpack)
                    sizes = {name: size_of(part) for name, part in parts.items() if is_limited}
                    await Receiver(driver, source, sizes=sizes).receive(parts)

        await self._copies.create(target, VolumeContent(snapshots, fill))


@dataclass(frozen=True)
class _DiskImages:
    """The disk images in an uncompressed tarball, as the source of a block volume."""

    plain: Path
    is_incremental = True

    async def transfer(self, stage: Stage, snapshot: str) -> None:
        async with aclosing(archive.stream_member(self.plain, f"{archive.volume_member(snapshot)}.img")) as chunks:
            await stage.driver.write_disk(stage.volume, chunks)
