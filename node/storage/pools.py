"""Create, mount and delete storage pools on this member, and look up their drivers.

Also maintains the symlinks from the state directory to instance volumes, and has the rename and resize helpers
that all kinds of volumes share.
"""

from collections.abc import Collection, Iterable, Iterator
from contextlib import AbstractAsyncContextManager, contextmanager, suppress
from functools import partial
from pathlib import Path

import structlog
import trio

from lxdnode.drivers.config import is_true, parse_size
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage.base import NO_PROJECT_QUOTAS, Driver, Kind
from lxdnode.drivers.storage.base import Volume as HostVolume
from lxdnode.drivers.storage.base_recoverable import RecoverableDriver
from lxdnode.drivers.storage.registry import find
from lxdnode.node.errors import NodeError
from lxdnode.node.members.db import check_not_witness
from lxdnode.node.projects import trash
from lxdnode.node.reconcile.per_member import ResourceReconciler
from lxdnode.node.records.storage import NOUN, POOLS, RECOVER, Pool, Volume, to_driver_volume
from lxdnode.node.state import Node
from lxdnode.node.storage import deletions, recovery_files
from lxdnode.node.storage.deletions import Requested, Scratch
from lxdnode.node.storage.disk_limits import DiskLimit
from lxdnode.node.store.tables import View

logger = structlog.get_logger(__name__)
INSTANCES = "containers"


class Pools(ResourceReconciler[Pool]):
    """The storage pools on this member. Methods raise DriverError if a host operation fails."""

    entity = "storage-pool"

    def __init__(self, node: Node) -> None:
        super().__init__(node, NOUN)
        self._drivers: dict[str, Driver] = {}
        """Cached drivers by pool name. One instance creation needs the driver several times, and its paths are slow to
        build.
        """
        self._users: dict[trio.CancelScope, tuple[str, trio.Event]] = {}
        """For each block in `using`, the pool's name and an event that is set at its end."""

    async def ensure_on_host(self, record: Pool) -> dict[str, str]:
        member = self._node.member
        pool = self.driver_of(record)
        if record.member_state(member).state == "created" or pool.is_shared:
            # This mounts every volume it finds, including one that is being deleted concurrently.
            async with self.mount_lock(record.name):
                await pool.mount()
            await pool.grow()
            return record.member_state(member).config
        is_recovered = is_true(pool.config.get(RECOVER))
        if is_recovered and record.phase == "creating" and (part := record.member_state(member)).state == "errored":
            # The client is told of this failure. Another attempt could take the pool over once LXD has unmounted it.
            raise DriverError(part.reason)
        if is_recovered and isinstance(pool, RecoverableDriver):
            return NOUN.keys.member_keys(await pool.recover(partial(recovery_files.describe_lxd_snapshot, record)))
        config = await pool.create()
        if is_recovered:
            await trio.to_thread.run_sync(recovery_files.convert_lxd_layout, pool.mount_point, record)
        return NOUN.keys.member_keys(config)

    async def is_encrypted(self, record: Pool) -> bool:
        return await self.driver_of(record).is_encrypted()

    @contextmanager
    def using(self, name: str, work: str) -> Iterator[None]:
        """Register a block that uses temporary volumes in a pool, which have no database record.

        A deletion of the pool interrupts the block, and waits for it to end.

        Args:
            work: Begins the error message, such as "The backup".

        Raises:
            NodeError: The pool is being deleted.
        """
        with trio.CancelScope() as scope:
            self._users[scope] = (name, trio.Event())
            try:
                yield
            finally:
                self._users.pop(scope)[1].set()
        if scope.cancelled_caught:
            raise NodeError(f'{work} was interrupted by the deletion of storage pool "{name}"')

    async def remove_from_host(self, record: Pool) -> None:
        for scope, (name, ended) in list(self._users.items()):
            if name == record.name:
                scope.cancel()
                await ended.wait()
        # Keep the data under a pool that was never created. A shared pool is deleted only once, for the whole cluster.
        pool = self.driver_of(record)
        async with self.mount_lock(record.name):
            is_own = record.member_state(self._node.member).state == "created" and not pool.is_shared
            if is_own and not await self._has_orphans(record):
                is_failed_join = record.phase != "deleting" and self._leaving_raft is None
                await deletions.delete_pool(pool, Scratch() if is_failed_join else Requested())
            else:
                await pool.unmount()
        self._drivers.pop(record.name, None)

    async def _has_orphans(self, record: Pool) -> bool:
        """Empty the trash in a pool that is being deleted, and return whether volumes remain, which must be kept."""
        pool = self.driver_of(record)
        # No record has ever vouched for the contents of a recovered pool, and some volumes may have failed to mount.
        is_recovered = is_true(pool.config.get(RECOVER))
        if not pool.is_mounted:
            try:
                await pool.mount()
            except DriverError as error:  # Do not fail here, or a partly removed pool could never be deleted.
                if is_recovered:
                    logger.warning("keeping storage pool data on disk", pool=record.name, error=str(error))
                    return True
                logger.warning(
                    "deleting storage pool without checking for orphaned volumes", pool=record.name, error=str(error)
                )
        if pool.is_mounted:
            await self._delete_trash(record, pool)
        volumes = await pool.list_local_volumes() or (await pool.volumes() if is_recovered else [])
        if orphans := [str(volume) for volume in volumes]:
            logger.warning(
                "keeping storage pool data on disk: it has orphaned volumes", pool=record.name, volumes=orphans
            )
        return bool(orphans)

    async def _delete_trash(self, record: Pool, driver: Driver) -> None:
        """Delete this member's trashed volumes from a mounted pool. A new pool may already have its name."""
        view = self._node.store.view()
        for id in (id for id, pool in view.all(POOLS) if (pool.name, pool.phase) == (record.name, record.phase)):
            await deletions.delete_volumes(
                driver, list(trash.volumes_in_pool(view, id, self._node.member)), Requested()
            )

    async def retry_mounts(self, names: Collection[str]) -> None:
        """Try to mount those of the named pools that have failed to mount, without waiting for the next retry.

        Their key may have just been loaded, or their disk attached. Failures are left for `driver` to report.
        """
        for id, record in list(self._node.store.view().all(POOLS)):
            if record.name in names and record.member_state(self._node.member).reason:
                with suppress(DriverError, NodeError, OSError):
                    if not self.driver_of(record).is_mounted:
                        await self.reconcile(id)

    def mount_lock(self, name: str) -> AbstractAsyncContextManager[None]:
        """Prevent a pool from being mounted or unmounted during the block.

        Use this for background work that daemon startup or a pool deletion would not otherwise wait for.
        """
        return self._node.locks.hold_named(f"mounted:{name}", "clean up")

    def driver(self, name: str) -> Driver:
        """Return the driver of a pool that is ready on this member.

        Raises:
            NotFound: The pool does not exist.
            NodeError: The pool is not created or not mounted on this member.
        """
        _id, record = self._node.store.view().get_by_name(POOLS, name)
        part = record.member_state(self._node.member)
        if part.state != "created":
            check_not_witness(self._node.store.view(), self._node.member)
            raise NodeError(f'storage pool "{name}" is not ready on this member: {part.reason or record.phase}')
        driver = self.driver_of(record)
        if not driver.is_mounted:
            raise NodeError(f'storage pool "{name}" is not mounted on this member: {part.reason or "see its log"}')
        return driver

    def disk_limit(self, pool: str, project: str) -> DiskLimit:
        """Return the `DiskLimit` object that enforces a project's disk limit in a mounted pool."""
        return DiskLimit(self._node.store.view(), project, self.driver(pool))

    def mounted_drivers(self) -> list[Driver]:
        """Return the drivers of the pools that are created and mounted on this member."""
        local_pools = (pool for _id, pool in self._node.store.view().all(POOLS))
        drivers = [
            self.driver_of(pool) for pool in local_pools if pool.member_state(self._node.member).state == "created"
        ]
        return [driver for driver in drivers if driver.is_mounted]

    def driver_of(self, record: Pool) -> Driver:
        """Return the driver for a pool record in any phase."""
        config, known = record.config_for(self._node.member), self._drivers.get(record.name)
        if known is None or (known.name, known.config) != (record.driver, config):
            known = self._drivers[record.name] = find(record.driver)(self._node.directory, record.name, config)
        return known

    def driver_versions(self, view: View | None = None) -> Iterable[tuple[str, str]]:
        """Return (driver name, version) for every pool, for the `environment` object of `GET /1.0`."""
        pools = (view or self._node.store.view()).all(POOLS)
        return [(pool.driver, find(pool.driver).version) for _id, pool in pools]

    def link(self, name: str, path: Path) -> None:
        """Point the symlink `containers/NAME` in the state directory at an instance's volume, as in LXD's layout."""
        link = self._node.directory.joinpath(INSTANCES, name)
        with suppress(FileExistsError, FileNotFoundError):
            link.symlink_to(path)
            return
        link.parent.mkdir(mode=0o711, exist_ok=True)
        if link.exists() and not link.is_symlink():
            raise DriverError(
                f"{link} exists and is not a symlink, but lxd-node needs that path for a link to the instance's "
                "volume. Move it to another directory"
            )
        link.unlink(missing_ok=True)
        link.symlink_to(path)

    def unlink(self, name: str) -> None:
        """Remove an instance's symlink `containers/NAME` from the state directory, if it exists."""
        (self._node.directory / INSTANCES / name).unlink(missing_ok=True)


async def recover_volume_rename(driver: Driver, right: HostVolume, stale: HostVolume) -> None:
    """Complete or revert an interrupted volume rename.

    Does nothing if both names exist: the other one is then a different volume.

    Args:
        right: The volume under the name it should have.
        stale: The volume under the name it may still have.
    """
    if not await driver.has_volume(right) and await driver.has_volume(stale):
        await driver.rename_volume(stale, right.name)
    elif stale.kind is Kind.SNAPSHOT:
        with suppress(OSError):  # The interruption may have left the directory of an instance's snapshots empty.
            await trio.Path(driver.path(stale).parent).rmdir()


async def apply_size(driver: Driver, volume: Volume) -> None:
    """Grow a block volume to its configured size, or set a file system volume's quota if the pool supports it.

    Raises:
        DriverError: The size could not be applied.
    """
    if volume.is_block:
        await driver.grow_disk(to_driver_volume(volume))
    elif driver.capabilities.quotas:
        await driver.set_quota(to_driver_volume(volume), parse_size(volume.config.get("size", "")))
    elif parse_size(volume.config.get("size", "")):
        logger.warning("volume size has no effect", pool=driver.pool, volume=volume.name, cause=NO_PROJECT_QUOTAS)
