"""The storage service of a member: its pools, the root volumes of its instances, and orphaned volumes."""

from collections.abc import Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, suppress
from pathlib import Path

import structlog
import trio

from lxdnode.drivers.config import parse_size
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.rollback import Rollback
from lxdnode.drivers.storage.base import POOLS as POOLS_DIRECTORY
from lxdnode.drivers.storage.base import Freezer, ImageContent, Kind, Volume, rootfs_of
from lxdnode.drivers.storage.keys import format_keys
from lxdnode.drivers.storage.stream_format import Subvolume
from lxdnode.drivers.storage.usage import Usage
from lxdnode.node.errors import Invalid, NodeError
from lxdnode.node.images import db as image_db
from lxdnode.node.images.images import Images
from lxdnode.node.machinery.local_state import log_recovery_errors
from lxdnode.node.machinery.lock_order import Rank
from lxdnode.node.machinery.trio_util import Sliced
from lxdnode.node.members.db import name_of
from lxdnode.node.migration_protocol.session import Sink
from lxdnode.node.projects import limits, trash
from lxdnode.node.reconcile.loop import Reconciler
from lxdnode.node.records.images import IMAGES, image_group
from lxdnode.node.records.instances import Expanded, Instance
from lxdnode.node.records.projects import qualify, split_qualified
from lxdnode.node.records.storage import KIND, POOLS, VOLUMES, Pool, to_driver_volume
from lxdnode.node.state import Node
from lxdnode.node.storage import backup_db, deletions, disks, transfer, volumes_db
from lxdnode.node.storage.daemon_storage import DaemonStorage
from lxdnode.node.storage.deletions import Reason, Scratch
from lxdnode.node.storage.free_space import FreeSpace
from lxdnode.node.storage.image_volumes import ImageVolumes
from lxdnode.node.storage.import_checks import CheckpointValidator
from lxdnode.node.storage.instance_snapshots import SnapshotVolumes, instance_volumes
from lxdnode.node.storage.optimized_transfer import OptimizedTransfer
from lxdnode.node.storage.pool_contents import PoolContents
from lxdnode.node.storage.pool_health import PoolHealth
from lxdnode.node.storage.pools import Pools, recover_volume_rename
from lxdnode.node.storage.retirement import Retirement
from lxdnode.node.storage.shared_pools import SharedPools
from lxdnode.node.storage.usage_estimates import UsageEstimates
from lxdnode.node.storage.usage_monitor import UsageMonitor
from lxdnode.node.storage.volume_backups import VolumeBackups
from lxdnode.node.storage.volume_copies import VolumeCopies
from lxdnode.node.storage.volume_migrations import VolumeMigrations
from lxdnode.node.storage.volume_scheduler import VolumeScheduler
from lxdnode.node.storage.volumes import Volumes
from lxdnode.node.store.tables import Tx, View

logger = structlog.get_logger(__name__)

_VOLUME_LOCK_TIMEOUT = 10.0
"""Seconds for which a start waits for a busy custom volume, before it uses the volume as it is."""


class Storage(Pools):
    """Entry point to storage on this member: the pools, inherited from `Pools`, and the volumes in them.

    Methods raise DriverError if a host operation fails.
    """

    def __init__(self, node: Node, images: Images) -> None:
        super().__init__(node)
        self.retirement = Retirement(node, self)
        self.volumes = Volumes(node, self, self.retirement)
        self.copies = VolumeCopies(node, self, self.volumes)
        self.migrations = VolumeMigrations(node, self.volumes.snapshots, self.copies)
        self.estimates = UsageEstimates(node, self)
        self.contents = PoolContents(node, self)
        self.usage_monitor = UsageMonitor(self.mounted_drivers, self.contents.describe)
        self.free_space = FreeSpace(node, self, self.contents)
        self.health = PoolHealth(node, self)
        self.shared = SharedPools(node, self)
        self._image_volumes = ImageVolumes(node, self, images, self.volumes)
        self.snapshots = SnapshotVolumes(node, self)
        self.streams = OptimizedTransfer(node, self)
        self.backups = VolumeBackups(node, self.volumes.snapshots, self.copies, self.streams)
        self.scheduler = VolumeScheduler(node, self.volumes.snapshots)
        self.daemon_storage = DaemonStorage(node, self)

    async def start(self) -> None:
        await super().start()
        await self.daemon_storage.start()

    async def shut_down(self) -> None:
        """Release the storage pools that must be released before the host shuts down. Failures are logged."""
        for driver in self.mounted_drivers():
            try:
                await driver.shut_down()
            except DriverError as error:
                logger.warning("failed to release storage pool", pool=driver.pool, error=str(error))

    async def ensure_on_host(self, record: Pool) -> dict[str, str]:
        config = await super().ensure_on_host(record)
        await self.shared.activate_volumes(record)
        return config

    def reconcilers(self) -> list[Reconciler]:
        """Return the reconcilers for pools and volumes."""
        return [
            *super().reconcilers(),
            self.volumes.reconciler(),
            self.shared.reconciler(),
            self._image_volumes.reconciler(),
        ]

    def custom_volumes(self, view: View, number: int) -> list[str]:
        """Return the sorted names of a member's custom volumes."""
        volumes = (volume for pool_id, _pool in view.all(POOLS) for _id, volume in view.all(VOLUMES, pool_id))
        return sorted(
            qualify(volume.project, volume.name)
            for volume in volumes
            if volume.member == number and volume.kind == "custom"
        )

    def check_removable(self, view: View, number: int) -> None:
        """Raise NodeError if a member still has custom volumes or their backups, which would be lost by removing it."""
        if names := self.custom_volumes(view, number):
            raise NodeError(f"node still has the following custom volumes: {', '.join(names)}")
        backups = backup_db.volume_backups_on(view, number)
        names = [
            f"{volumes_db.locate(view, id)[1].name}/{backup.name}"
            for id, _, backup in backups
            if backup.phase == "created"
        ]
        if names:
            raise NodeError(f"The member still stores volume backups. Download and delete them: {', '.join(names)}")

    def remove_member(self, tx: Tx, number: int) -> None:
        """Delete a removed member's per-member pool state and its volume records."""
        super().remove_member(tx, number)
        self.delete_volume_records(tx, number)
        for volume, id, _backup in backup_db.volume_backups_on(tx, number):
            backup_db.volumes.delete_record(tx, volume, id)

    def delete_volume_records(self, tx: Tx, number: int) -> None:
        """Delete the records of a member's volumes, leaving the data in place."""
        for pool_id, _pool in list(tx.all(POOLS)):
            for id, volume in list(tx.all(VOLUMES, pool_id)):
                if volume.member == number:
                    volumes_db.delete_records(tx, pool_id, id)

    async def local_orphans(self, view: View) -> list[tuple[str, Volume]]:
        """Return (pool name, volume) for each orphaned volume on this host, meaning one without a database record.

        A missing record is never a reason to delete data.
        """
        orphans: list[tuple[str, Volume]] = []
        for pool_id, pool in _live_pools(view):
            if pool.member_state(self._node.member).state != "created":
                continue
            existing = await self.driver_of(pool).list_local_volumes()
            # Also count volumes that were created during the scan.
            recorded = await self._recorded_volumes(view, pool_id, pool)
            recorded |= await self._recorded_volumes(self._node.store.view(), pool_id, pool)
            orphans += [(pool.name, volume) for volume in existing if volume not in recorded]
        return orphans

    async def check_no_orphans(self, pool: str) -> None:
        """Check that a pool has no orphaned volumes before it is deleted.

        Members that do not respond are skipped and keep their data on disk. Shared pools are skipped because their
        driver preserves orphaned volumes.

        Raises:
            Invalid: A member has volumes in the pool with no database record.
        """
        view, local_member = self._node.store.view(), self._node.member
        if view.find(KIND, pool) is None or self.shared.is_shared(pool):
            return
        for number in sorted(self._node.members.reachable() | {local_member}):
            paths = await self.orphan_paths(view) if number == local_member else await self._orphan_paths_of(number)
            if pool_paths := [path for path in paths if f"/{POOLS_DIRECTORY}/{pool}/" in path]:
                raise Invalid(
                    f'storage pool "{pool}" has volumes with no database record on {name_of(view, number)}: '
                    f'{", ".join(pool_paths)}. On that member, recover the volumes with "lxd-node adopt", or delete '
                    'them with "lxd-node forget"'
                )

    async def _orphan_paths_of(self, number: int) -> list[str]:
        with suppress(NodeError):
            response = await self._node.peers.query(number, "/internal/cluster/status")
            return list(response.metadata()["unknown"])
        return []

    async def all_orphans(self, view: View) -> list[tuple[str, Volume]]:
        """Return the orphaned volumes on this host, plus those in shared pools that are not active on any member."""
        orphans = await self.local_orphans(view)
        for pool_id, pool in _live_pools(view):
            known = await self._recorded_volumes(view, pool_id, pool) | {
                volume for name, volume in orphans if name == pool.name
            }
            orphans += [(pool.name, volume) for volume in await self.shared.volumes(pool) if volume not in known]
        return orphans

    async def _recorded_volumes(self, view: View, pool_id: str, pool: Pool) -> set[Volume]:
        """Return this member's volumes in a pool that have database records.

        For a shared pool, the volumes of all members are returned.
        """
        is_shared, local_member = self.shared.is_shared(pool.name), self._node.member
        known = {
            to_driver_volume(volume)
            async for volume in Sliced(volumes_db.root_volumes(view, pool.name))
            if is_shared or volume.member == local_member
        }
        for id, volume in view.all(VOLUMES, pool_id):
            if is_shared or volume.member == local_member:
                known.update(volumes_db.with_snapshots(view, id, volume))
        async for trashed in Sliced(trash.volumes_in_pool(view, pool_id, None if is_shared else local_member)):
            known.add(trashed)
        return known

    async def orphan_paths(self, view: View) -> list[str]:
        """Return the paths of the orphaned volumes on this host."""
        return [str(self.driver(pool).path(volume)) for pool, volume in await self.local_orphans(view)]

    def unmounted(self, view: View) -> list[str]:
        """Return a description of each pool on this member that is not mounted and so cannot be scanned."""
        local_pools = (pool for _id, pool in view.all(POOLS) if pool.member_state(self._node.member).state == "created")
        return [f"storage pool {pool.name}, not mounted" for pool in local_pools if not self.driver_of(pool).is_mounted]

    # Instance root volumes, by qualified name. `size` is the future quota, which some drivers need at creation.

    async def create_instance(
        self, pool: str, name: str, *, image: str | None = None, size: str = "", config: Mapping[str, str] | None = None
    ) -> Path:
        """Create an instance's root volume and return its path.

        Args:
            image: Full fingerprint of the image to create the volume from, or None for an empty volume.
            config: The volume's configuration.
        """
        own_format = format_keys(config or {})
        driver = self.driver(pool)
        volume = Volume(Kind.CONTAINER, name, own_format | {"size": size})
        project = split_qualified(name)[0]
        async with Rollback() as undo:
            if image is not None and not own_format and self.uses_image_volume(pool, project, image):
                path = await driver.copy_volume(await self._image_volumes.ensure(pool, image), volume)
            else:
                content = await self._image_volumes.content(image) if image is not None else None
                content = content and self.disk_limit(pool, project).bounded(content, volume, parse_size(size))
                path = await driver.create_volume(volume, image=content)
            undo.add(f"delete {volume}", deletions.delete_volume, driver, volume, Scratch())
            self.link(name, path)
        return path

    def uses_image_volume(self, pool: str, project: str, fingerprint: str) -> bool:
        """Return whether a project's instances are cloned from an image's volume, instead of unpacking the image.

        The image's volume has no size and counts towards no limit. A project with a disk limit can therefore use that
        volume only for an image that was added to a project without a disk limit. Any client can cause an image to be
        cached.
        """
        view = self._node.store.view()
        owners = [
            owner
            for owner in image_db.projects_with(view, fingerprint)
            if (image := view.get(IMAGES, fingerprint, image_group(owner))) and not image.cached
        ]
        is_limited = all(limits.disk_limit_key(view, owner, pool) for owner in (project, *owners))
        return self.driver(pool).capabilities.optimized_images and not is_limited

    async def image_volume(self, pool: str, fingerprint: str) -> Volume:
        """Return an image's volume in a pool with optimized images, creating it if necessary."""
        return await self._image_volumes.ensure(pool, fingerprint)

    async def image_content(self, fingerprint: str) -> ImageContent:
        """Return an image as the content for a new volume. It is fetched from another member if necessary."""
        return await self._image_volumes.content(fingerprint)

    async def copy_instance(
        self,
        pool: str,
        name: str,
        source: Instance,
        snapshots: Sequence[str],
        size: str,
        freeze: Freezer | None = None,
    ) -> None:
        """Create the volumes of an instance and its snapshots by copying those of another local instance.

        Args:
            freeze: Freezes the source instance if it is running.
        """
        sources, targets = instance_volumes(source.qualified_name, snapshots), instance_volumes(name, snapshots, size)
        project, own_name = split_qualified(name)
        await self.disk_limit(pool, project).check_source(
            self.driver(source.pool), sources[-1], parse_size(size), own_name
        )
        await transfer.copy(self.driver(pool), self.driver(source.pool), sources, targets, freezer=freeze)
        self.link_all(pool, name)

    async def receive_instance(
        self,
        pool: str,
        name: str,
        snapshots: Sequence[str],
        size: str,
        source: transfer.Source,
        validate: transfer.Validate,
    ) -> None:
        """Create the volumes of an instance and its snapshots, oldest first, from the files of a source."""
        if len(set(snapshots)) < len(snapshots):
            raise NodeError("The source server sent two snapshots with the same name")
        parts = dict(zip([*snapshots, ""], instance_volumes(name, snapshots, size), strict=True))
        is_limited = self.disk_limit(pool, split_qualified(name)[0]).needs_transfer_quota
        sizes = {"": parse_size(size)} if is_limited else {}
        await transfer.Receiver(self.driver(pool), source, validate, sizes).receive(parts)
        self.link_all(pool, name)

    async def unpack_instance(
        self,
        pool: str,
        name: str,
        tarball: Path,
        backend: str,
        snapshots: Sequence[str],
        inner: Sequence[Subvolume],
        size: str = "",
    ) -> None:
        """Create the volumes of an instance and its snapshots from the send streams in an optimized backup."""
        await self.streams.unpack(pool, name, tarball, backend, snapshots, inner, size)
        self.link_all(pool, name)

    async def receive_from_server(
        self, pool: str, name: str, sink: Sink, checkpoint_validators: Mapping[str, CheckpointValidator], size: str = ""
    ) -> None:
        """Create the volumes of an instance and its snapshots from the send streams of another server."""
        await self.streams.receive_from_server(pool, name, sink, checkpoint_validators, size)
        self.link_all(pool, name)

    def link_all(self, pool: str, name: str) -> None:
        """Create the symlinks in the state directory for an instance and its snapshots."""
        self.link(name, self.instance_path(pool, name))
        self.snapshots.link(pool, name)

    async def recover(self) -> None:
        """Clean up transfers and volume operations that a daemon crash interrupted."""
        await self.streams.recover()
        for driver in self.mounted_drivers():
            with log_recovery_errors(pool=driver.pool):
                await transfer.delete_stale(driver)
        await self.volumes.recover()

    async def delete_stale_scratch(self) -> None:
        """Delete the temporary volumes that nothing uses any longer. A pool that fails does not hold up the others."""
        failures = []
        for driver in self.mounted_drivers():
            try:
                async with self.mount_lock(driver.pool):
                    await transfer.delete_stale(driver)
            except (DriverError, OSError) as error:
                failures.append(error)
        if failures:
            raise failures[0]

    async def delete_instance(self, pool: str, name: str, snapshots: Iterable[str], reason: Reason) -> None:
        """Delete the volumes of an instance and the named snapshots, ignoring any that do not exist."""
        await deletions.delete_volumes(self.driver(pool), instance_volumes(name, snapshots), reason)
        self.snapshots.link(pool, name)
        self.unlink(name)

    async def rename_instance(self, pool: str, name: str, new: str) -> None:
        """Rename an instance's root volume and update its symlink. Safe to repeat if the volume is already renamed."""
        driver = self.driver(pool)
        if await driver.has_volume(Volume(Kind.CONTAINER, name)):
            await driver.rename_volume(Volume(Kind.CONTAINER, name), new)
        self.unlink(name)
        self.link(new, driver.path(Volume(Kind.CONTAINER, new)))

    async def recover_rename(self, pool: str, stale_name: str, right: str, snapshots: Iterable[str]) -> None:
        """Complete or revert an interrupted rename, so that an instance's volumes have the name `right`."""
        await recover_volume_rename(
            self.driver(pool), Volume(Kind.CONTAINER, right), Volume(Kind.CONTAINER, stale_name)
        )
        self.unlink(stale_name)
        self.link(right, self.instance_path(pool, right))
        for snapshot in snapshots:
            await self.snapshots.recover_rename(pool, (stale_name, snapshot), (right, snapshot))

    async def usage(self, id: str, instance: Instance) -> Usage | None:
        """Return the disk usage of an instance's root volume, or None if that is unknown."""
        volume = Volume(Kind.CONTAINER, instance.qualified_name, instance.volume)
        return await self.estimates.usage(instance.pool, id, volume)

    def instance_path(self, pool: str, name: str) -> Path:
        """Return the path of an instance's root volume."""
        return self.driver(pool).path(Volume(Kind.CONTAINER, name))

    def mounted(self, pool: str, name: str) -> AbstractAsyncContextManager[Path]:
        """Mount the volume of an instance or a `INSTANCE/SNAPSHOT` for the duration of a block, yielding its path."""
        return self.driver(pool).mounted(Volume(Kind.SNAPSHOT if "/" in name else Kind.CONTAINER, name))

    def root(self, pool: str, name: str) -> Path:
        """Return the path of a container's rootfs.

        Raises:
            DriverError: The rootfs is not a real directory.
        """
        return rootfs_of(self.instance_path(pool, name))

    async def make_ready(self, pool: str, name: str) -> None:
        """Activate an instance's root volume before a start, if it is not already active."""
        await self.driver(pool).activate(Volume(Kind.CONTAINER, name))

    async def prepare_start(self, instance: Expanded) -> None:
        """Activate all volumes of an instance: its root volume, and its local and shared custom volumes.

        A volume may have been unavailable when its pool was mounted, or have become read-only while the pool was full.
        """
        await self.make_ready(instance.record.pool, instance.qualified_name)
        for disk in disks.local(self._node.store.view(), instance):
            volumes_db.check_not_in_takeover(self._node.store.view(), disk.volume, disk.name)
            if self._node.locks.holder(disk.volume):  # A restore or a resize may have unmounted it on purpose.
                continue
            async with AsyncExitStack() as held:
                # The caller may hold other volumes, as the restore of a stack does, so this wait must have a limit.
                with trio.move_on_after(_VOLUME_LOCK_TIMEOUT) as wait:
                    await held.enter_async_context(self._node.locks.hold_briefly(disk.volume, Rank.VOLUME))
                if wait.cancelled_caught:
                    continue
                pool, volume = volumes_db.locate(self._node.store.view(), disk.volume)
                if volume.phase == "created":
                    await self.driver(pool).activate(to_driver_volume(volume))
        await self.shared.acquire_custom_volumes(instance.project, instance.devices)


def _live_pools(view: View) -> list[tuple[str, Pool]]:
    """Return the pools that are not being deleted. The name of a pool being deleted may already have been reused."""
    return [(id, pool) for id, pool in view.all(POOLS) if pool.phase != "deleting"]
