"""Storage pools that all cluster members share, such as Ceph.

One member creates and deletes the backing store. Each member activates only the volumes that the database assigns to
it, and the driver ensures that no other member has them active.
"""

from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from functools import partial

import msgspec
import structlog
import trio

from lxdnode.drivers.config import is_true
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.rollback import Rollback
from lxdnode.drivers.storage import keys
from lxdnode.drivers.storage.base import Driver, Kind
from lxdnode.drivers.storage.base import Volume as HostVolume
from lxdnode.drivers.storage.base_recoverable import RecoverableDriver
from lxdnode.drivers.storage.registry import find
from lxdnode.node.errors import NodeError, NotFound
from lxdnode.node.machinery.locks import Action
from lxdnode.node.members.db import is_clustered
from lxdnode.node.reconcile.loop import Reconciler
from lxdnode.node.records.storage import KIND, NOUN, POOLS, RECOVER, VOLUMES, Pool, to_driver_volume
from lxdnode.node.state import Node
from lxdnode.node.storage import deletions, disks, locking, pools_db, recovery_files, volumes_db
from lxdnode.node.storage.deletions import Requested, Scratch
from lxdnode.node.storage.pools import Pools
from lxdnode.node.storage.volume_snapshots import check_no_pending_shift, is_being_restored
from lxdnode.node.store.tables import Tx

logger = structlog.get_logger(__name__)
_BACKING_STORE_KEY = "ceph.osd.pool_name"
"""Configuration key that names a shared pool's backing store."""
_DATA_STORE_KEY = "ceph.osd.data_pool_name"
"""Configuration key that names a second backing store, which can be the first of another pool."""
_CLUSTER_KEY = "ceph.cluster_name"
_MAX_CONCURRENT_ACTIVATIONS = 8
"""Number of volumes activated concurrently. Each activation spends most of its time waiting."""


class SharedPools:
    """Operations on shared storage pools. Methods skip local pools, and raise DriverError or NodeError."""

    def __init__(self, node: Node, pools: Pools) -> None:
        self._node = node
        self._pools = pools

    def is_shared(self, pool: str) -> bool:
        """Return whether the named pool is shared between members."""
        _id, record = self._node.store.view().get_by_name(POOLS, pool)
        return find(record.driver).is_shared

    @asynccontextmanager
    async def creating(self, pool: Pool) -> AsyncIterator[Pool]:
        """Create a shared pool's backing store, and yield the pool with the configuration that the driver chose.

        The block must write the pool record. If the block fails and no such pool exists, the backing store is deleted.
        An existing backing store is taken over if `source.recover` is set in the request or for any member.
        """
        pools_db.check(pool)
        if not find(pool.driver).is_shared:
            yield pool
            return
        view, local_member = self._node.store.view(), self._node.member
        defined = view.get(POOLS, view.find(KIND, pool.name) or "")
        own = defined.member_state(local_member).config if defined else {}
        driver = find(pool.driver)(self._node.directory, pool.name, own | pool.config)
        member_parts = defined.parts.values() if defined else ()
        configs = [pool.config, *(part.config for part in member_parts)]
        pool = msgspec.structs.replace(pool, config={key: pool.config[key] for key in pool.config.keys() - {RECOVER}})
        self._node.store.dry_run(lambda tx: pools_db.begin(tx, pool, local_member))
        self._check_store_is_unambiguous(driver)
        async with Rollback() as undo:
            if isinstance(driver, RecoverableDriver) and any(is_true(config.get(RECOVER)) for config in configs):
                config = await self._recover(driver, pool)
            else:
                config = await driver.create()
                undo.add(f"delete the backing store of pool {pool.name}", self._delete_if_unused, pool, config)
            left = NOUN.keys.member_keys(config) if is_clustered(view) else {}
            yield msgspec.structs.replace(pool, config={key: config[key] for key in config.keys() - left.keys()})

    def _check_store_is_unambiguous(self, driver: Driver) -> None:
        """Raise NodeError if a pool of another Ceph cluster has an OSD pool of the same name as a new pool.

        A host finds its mapped devices by the names of the OSD pool and the image, so it would confuse their volumes.
        """
        store = _backing_store(driver)
        for other in self._users_of(store):
            if keys.POOL.value(other.config, _CLUSTER_KEY) != keys.POOL.value(driver.config, _CLUSTER_KEY):
                raise NodeError(
                    f'Cannot create the pool: storage pool "{other.name}" uses an OSD pool named "{store}" in another '
                    f'Ceph cluster. Choose a different name with "{_BACKING_STORE_KEY}"'
                )

    def _users_of(self, store: str) -> list[Pool]:
        """Return the pools that have a backing store with the name `store`."""
        pools = (pool for _id, pool in self._node.store.view().all(POOLS))
        return [pool for pool in pools if pool.config.get(_BACKING_STORE_KEY) == store]

    async def _recover(self, driver: RecoverableDriver, pool: Pool) -> dict[str, str]:
        """Take over an existing backing store that no pool of this cluster uses, and return the configuration."""
        store = _backing_store(driver)
        if users := self._users_of(store):
            raise NodeError(
                f'Cannot recover the pool: storage pool "{users[0].name}" uses the OSD pool "{store}" already'
            )
        return await driver.recover(partial(recovery_files.describe_lxd_snapshot, pool))

    async def _delete_if_unused(self, pool: Pool, config: dict[str, str]) -> None:
        """Delete the backing store of a pool whose creation failed.

        Without quorum it is kept, because the creation may still commit. A repeated request reuses it.
        """
        if await self._is_unused(pool.name, config):
            await deletions.delete_pool(find(pool.driver)(self._node.directory, pool.name, config), Scratch())

    async def remove(self, pool: Pool, trashed: Sequence[HostVolume]) -> None:
        """Delete a shared pool's backing store after all members have released the pool.

        It is kept if another pool now has the same name or uses the backing store. A partitioned member can learn late
        that its deletion was committed.

        Args:
            trashed: The volumes that the trash had in the pool, which are deleted first.
        """
        if find(pool.driver).is_shared and await self._is_unused(pool.name, pool.config):
            await deletions.delete_volumes(self._pools.driver_of(pool), trashed, Requested())
            store = pool.config.get(_BACKING_STORE_KEY, pool.name)
            if any(other.config.get(_DATA_STORE_KEY) == store for _id, other in self._node.store.view().all(POOLS)):
                logger.warning("keeping the backing store of a storage pool: it is a data pool", pool=pool.name)
            else:
                await deletions.delete_pool(self._pools.driver_of(pool), Requested())

    async def _is_unused(self, name: str, config: Mapping[str, str]) -> bool:
        """Return whether the cluster confirms that no pool has this name or uses the same backing store."""
        if await self._node.store.barrier() is not None:
            logger.warning(
                "keeping the backing store of a storage pool: cannot confirm with the cluster that it is unused",
                pool=name,
            )
            return False
        pools = (pool for _id, pool in self._node.store.view().all(POOLS) if pool.phase != "deleting")
        return not any(
            pool.name == name or pool.config.get(_BACKING_STORE_KEY) == config.get(_BACKING_STORE_KEY, name)
            for pool in pools
        )

    async def activate_volumes(self, pool: Pool) -> None:
        """Activate this member's volumes in a shared pool. A failure of one volume does not affect the others."""
        driver, limiter = self._pools.driver_of(pool), trio.CapacityLimiter(_MAX_CONCURRENT_ACTIVATIONS)
        if driver.is_shared:
            async with self._pools.mount_lock(pool.name), trio.open_nursery() as nursery:
                for volume in volumes_db.member_volumes(self._node.store.view(), pool.name, self._node.member):
                    nursery.start_soon(_make_ready, driver, volume, limiter)

    def reconciler(self) -> Reconciler:
        """Return a reconciler that releases the shared custom volumes which other members have taken over.

        A former owner was not asked to release them if it was offline. It may even have activated them again, because
        a host that boots without quorum activates the volumes that its stale database assigns to it.
        """
        return Reconciler("release", VOLUMES.name, self._foreign_volumes, self._release_taken_over, self._is_foreign)

    def _foreign_volumes(self) -> list[str]:
        view = self._node.store.view()
        ids = (id for pool_id, _pool in view.all(POOLS) for id, _volume in view.all(VOLUMES, pool_id))
        return [id for id in ids if self._is_foreign(id)]

    def _is_foreign(self, id: str) -> bool:
        """Return whether the volume with an ID is a custom volume of another member in a shared pool."""
        try:
            pool, volume = volumes_db.locate(self._node.store.view(), id)
        except NotFound:
            return False
        return volume.kind == "custom" and volume.member != self._node.member and self.is_shared(pool)

    def _is_left_active(self, id: str) -> bool:
        """Return whether the volume with an ID belongs to another member, but has a mount point on this host."""
        if not self._is_foreign(id):
            return False
        view = self._node.store.view()
        pool, volume = volumes_db.locate(view, id)
        try:
            return self._pools.driver_of(view.get_by_name(POOLS, pool)[1]).path(to_driver_volume(volume)).exists()
        except OSError:  # The file system has failed, because the new owner has cut this host off.
            return True

    async def _release_taken_over(self, id: str) -> None:
        """Release a custom volume that is active on this host although it belongs to another member.

        Raises:
            Unavailable: There is no quorum to confirm the owner.
            DriverError: The volume is still in use, as by an instance that is about to be stopped.
        """
        if not self._is_foreign(id):
            return
        pool = volumes_db.locate(self._node.store.view(), id)[0]
        async with self._pools.mount_lock(pool):  # `activate_volumes` may be working from an older database.
            if not self._is_left_active(id):
                return
        async with locking.hold(self._node, id, Action.MOVE):  # `_acquire` activates a volume before it owns it.
            await self._node.store.confirm()
            if self._is_left_active(id):
                view = self._node.store.view()
                # The volume goes last: its mount point shows that there is work left.
                for part in reversed(volumes_db.with_snapshots(view, id, volumes_db.locate(view, id)[1])):
                    await self._pools.driver(pool).release(part)

    async def acquire_custom_volumes(self, project: str, devices: Mapping[str, Mapping[str, str]]) -> None:
        """Take over the shared custom volumes that disk devices in a project refer to.

        The current owner is asked to release them, unless it is offline.

        Raises:
            NodeError: The owner is still using a volume.
            DriverError: A volume cannot be activated here.
        """
        member = self._node.member
        attached = disks.resolve(self._node.store.view(), project, member, devices)
        for disk in {disk.volume: disk for disk in attached if disk.volume and disk.is_shared}.values():
            volumes_db.check_not_in_takeover(self._node.store.view(), disk.volume, disk.name)
            if disk.member == member:
                await self._reactivate(disk.volume)
            else:
                await self._acquire(self._node.store.view().get_by_name(POOLS, disk.pool)[0], disk.volume)

    async def _reactivate(self, id: str) -> None:
        """Reactivate a shared custom volume that this member released but still owns.

        This happens if the member that asked for the volume never took it over, perhaps because of a crash.
        """
        pool, volume = volumes_db.locate(self._node.store.view(), id)
        driver = self._pools.driver(pool)
        if driver.path(to_driver_volume(volume)).exists():
            return
        async with locking.locked(self._node, id, Action.MOVE) as volume:
            view = self._node.store.view()
            # The volume goes last: its path marks completion.
            for vol in reversed(volumes_db.with_snapshots(view, id, volume)):
                await driver.activate(vol)

    async def _acquire(self, pool_id: str, id: str) -> None:
        def take(tx: Tx) -> None:
            if (current := volumes_db.get(tx, pool_id, id)).phase == "deleting":
                raise NodeError(f'Storage volume "{current.name}" has been moved or deleted: try again')
            volumes_db.change_member(tx, pool_id, id, self._node.member)

        async with locking.hold(self._node, id, Action.MOVE):
            owner = volumes_db.locate(self._node.store.view(), id)[1].member
            if owner == self._node.member:  # Another instance that attaches the volume has started at the same time.
                return
            if owner in self._node.members.reachable():
                response = await self._node.peers.request(owner, "POST", f"/internal/volumes/{id}/release")
                response.metadata()
            pool, volume = volumes_db.locate(self._node.store.view(), id)
            driver = self._pools.driver(pool)
            async with Rollback() as undo:
                for vol in volumes_db.with_snapshots(self._node.store.view(), id, volume):
                    undo.add(f"release {vol}", driver.release, vol)
                    await driver.activate(vol)
                await self._node.store.transact(
                    take,
                    requestor=f"member:{self._node.member}",
                    request=f"move volume {volume.name}",
                    undo=undo,
                )

    async def release_custom_volume(self, id: str) -> None:
        """Deactivate a shared custom volume so that another member can take it over.

        Raises:
            NodeError: The volume is in use, or is being moved.
        """
        await self._node.wait_until_ready()
        if self._node.locks.holder(id) is Action.MOVE_TO_POOL:
            name = volumes_db.locate(self._node.store.view(), id)[1].name
            raise NodeError(f'Storage volume "{name}" is being moved: try again when the move has finished')
        async with locking.hold(self._node, id, Action.MOVE):  # A former owner may still have the volume mounted.
            pool, volume = volumes_db.locate(self._node.store.view(), id)
            volumes_db.check_not_in_takeover(self._node.store.view(), id, volume.name)
            if is_being_restored(self._node.local_state, id):
                raise NodeError(
                    f'Storage volume "{volume.name}" is being restored: try again when the restore has finished'
                )
            check_no_pending_shift(self._node.local_state, id, volume)
            driver = self._pools.driver(pool)
            async with Rollback() as undo:
                try:
                    for vol in volumes_db.with_snapshots(self._node.store.view(), id, volume):
                        undo.add(f"mount {vol} again", driver.activate, vol)
                        await driver.release(vol)
                except DriverError as error:
                    raise NodeError(
                        f'Storage volume "{volume.name}" is in use on another member: stop the instances that use it '
                        f"there ({error})"
                    ) from error

    async def volumes(self, pool: Pool) -> list[HostVolume]:
        """Return all volumes in a shared pool except image volumes, or an empty list if they cannot be listed."""
        driver = self._pools.driver_of(pool)
        if not driver.is_shared or not driver.is_mounted:
            return []
        try:
            return sorted(await driver.volumes(), key=lambda volume: volume.path)
        except DriverError as error:
            logger.warning("failed to list the volumes of a storage pool", pool=pool.name, error=str(error))
            return []

    def active_instances(self) -> list[tuple[str, str]]:
        """Return (pool, name) for each instance whose volume in a shared pool is active on this host.

        The owner recorded in the database is ignored.
        """
        pools = (pool for _id, pool in self._node.store.view().all(POOLS) if find(pool.driver).is_shared)
        directories = ((pool.name, self._pools.driver_of(pool).path(HostVolume(Kind.CONTAINER, ""))) for pool in pools)
        return [
            (pool, path.name) for pool, directory in directories if directory.is_dir() for path in directory.iterdir()
        ]

    def snapshots(self, pool: str, name: str) -> list[str]:
        """Return the names of an instance's shared snapshot volumes that have a mount point on this host."""
        directory = self._pools.driver(pool).path(HostVolume(Kind.SNAPSHOT, name))
        return [path.name for path in directory.iterdir()] if directory.is_dir() else []

    async def is_taken_over(self, pool: str, name: str) -> bool:
        """Return whether another host has taken over an instance's shared volume."""
        return await self._pools.driver(pool).is_taken_over(HostVolume(Kind.CONTAINER, name))

    async def acquire(self, pool: str, name: str, snapshots: Iterable[str]) -> None:
        """Activate the volumes of an instance and its snapshots on this host. No other member may have them active."""
        for volume in _volumes(name, snapshots):
            await self._pools.driver(pool).activate(volume)

    async def release(self, pool: str, name: str, snapshots: Iterable[str]) -> None:
        """Deactivate the volumes of an instance and its snapshots on this host."""
        for volume in _volumes(name, snapshots):
            await self._pools.driver(pool).release(volume)


def _backing_store(driver: Driver) -> str:
    """Return the name of the backing store that a new pool asks for."""
    return driver.config.get(_BACKING_STORE_KEY) or driver.config.get("source") or driver.pool


def _volumes(name: str, snapshots: Iterable[str]) -> list[HostVolume]:
    return [
        HostVolume(Kind.CONTAINER, name),
        *(HostVolume(Kind.SNAPSHOT, f"{name}/{snapshot}") for snapshot in snapshots),
    ]


async def _make_ready(driver: Driver, volume: HostVolume, limiter: trio.CapacityLimiter) -> None:
    async with limiter:
        try:
            await driver.activate(volume)
        except DriverError as error:
            logger.error("failed to activate volume", pool=driver.pool, volume=volume.name, error=str(error))
