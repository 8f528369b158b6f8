"""Fit the storage of a database backup to the host on which it is restored.

A pool that the server already has stays as it is. A missing pool is created only in the state directory: a device,
dataset or directory that the backup names may hold something else on this host.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

import msgspec

from lxdnode.drivers.config import parse_size, without_empty
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.rollback import Rollback
from lxdnode.drivers.storage import base, registry
from lxdnode.drivers.storage.base import Driver, Kind, Volume
from lxdnode.node.errors import Invalid, NodeError
from lxdnode.node.instances import db as instance_db
from lxdnode.node.instances import snapshot_db
from lxdnode.node.projects import trash
from lxdnode.node.reconcile.per_member_db import required_for_join
from lxdnode.node.records.instances import INSTANCES, SNAPSHOTS
from lxdnode.node.records.members import is_witness
from lxdnode.node.records.per_member import MemberState
from lxdnode.node.records.settings import SETTINGS, member_group
from lxdnode.node.records.storage import (
    NOUN,
    POOLS,
    VOLUME_SNAPSHOTS,
    VOLUMES,
    Pool,
    to_driver_snapshot,
    to_driver_volume,
)
from lxdnode.node.records.trash import TRASH
from lxdnode.node.state import Node
from lxdnode.node.storage import deletions, volumes_db
from lxdnode.node.storage.deletions import Scratch
from lxdnode.node.store.tables import Tx, View


@dataclass
class RestoredPools:
    """The storage pools of a restored database.

    Attributes:
        backup: The unchanged backup.
        member: This server's ID in the restored database.
        is_same_cluster: The server's current database is a state of the backup's cluster.
        missing: The pools that `create_missing` creates, by ID.
    """

    node: Node
    backup: View
    member: int
    is_same_cluster: bool
    missing: dict[str, Pool] = field(default_factory=dict)

    async def adapt(self, tx: Tx) -> None:
        """Give the pools this host's sources, and delete the records of the volumes that this host lacks.

        Args:
            tx: Transaction on the backup, in which this server is already the only member.

        Raises:
            Invalid: The administrator must create some pools first. The message names them.
        """
        if is_witness(tx, self.member):
            return
        kept = self._keep_current(tx)
        unavailable = []
        for name, pool in required_for_join(NOUN, tx).items():
            id, _ = tx.get_by_name(POOLS, name)
            driver = self._driver(pool)
            is_own = pool.member_state(self.member).state == "created"
            saved = pool if is_own else self.backup.get(POOLS, id) or pool
            if self._has_lost_source(driver) if is_own else is_in_state_directory(saved):
                sizes = (part.config.get("size", "") for part in saved.parts.values())
                self.missing[id] = self._with_part(pool, {"size": max(sizes, key=parse_size, default="")})
            elif (is_own and await self._drop_absent(tx, id, driver, may_mount=name not in kept)) or name in kept:
                continue
            elif not self.is_same_cluster:  # Otherwise there may be no quorum with which to create the pool.
                sources = sorted({part.config.get("source", "") for part in saved.parts.values()} - {""})
                unavailable.append(f"{name} ({' '.join([pool.driver, *sources])})")
            for _volume, drop in list(_recorded_volumes(tx, id, name)):
                drop()
        if unavailable:
            raise Invalid(
                f"Cannot restore the backup: this server lacks the storage of these pools: {', '.join(unavailable)}. "
                'Create pools with these names ("lxd-node storage create", with any driver), then restore again'
            )

    async def create_missing(self, tx: Tx, undo: Rollback) -> None:
        """Create the pools that `adapt` has found missing. Those of an interrupted restore are reused.

        Raises:
            NodeError: A pool cannot be created.
        """
        for id, pool in self.missing.items():
            try:
                config = await self._driver(pool).create()
            except (DriverError, OSError) as error:
                raise NodeError(
                    f'Cannot restore the backup: failed to create the {pool.driver} pool "{pool.name}": {error}. '
                    'Create a pool with that name ("lxd-node storage create", with any driver), then restore again'
                ) from error
            created = self._with_part(pool, NOUN.keys.member_keys(config))
            undo.add(f"remove the storage pool {pool.name}", _remove_if_empty, self._driver(created))
            tx.put(POOLS, id, created)

    def _has_lost_source(self, driver: Driver) -> bool:
        """Return whether a pool's loop file or directory is gone from the state directory."""
        source = Path(driver.config.get("source", ""))
        return source.is_relative_to(self.node.directory) and not source.exists() and not driver.is_mounted

    def _keep_current(self, tx: Tx) -> set[str]:
        """Write the pools that this server has now over those of the backup, and return their names."""
        kept = set()
        for current_id, current in self.node.store.view().all(POOLS):
            part = current.member_state(self.node.member)
            if current.phase != "created" or part.state != "created":
                continue
            id = tx.find(NOUN.kind, current.name) or current_id
            saved = tx.get(POOLS, id)
            config = current.config
            if saved is None:
                tx.register_name(NOUN.kind, current.name, id)
            elif id == current_id:
                config = saved.config
            elif saved.driver == current.driver:
                config = {key: value for key, value in saved.config.items() if _is_changeable(key)} | config
            pool = msgspec.structs.replace(saved or current, driver=current.driver, config=config)
            tx.put(POOLS, id, self._with_part(pool, part.config))
            kept.add(pool.name)
        return kept

    async def _drop_absent(self, tx: Tx, id: str, driver: Driver, *, may_mount: bool) -> bool:
        """Delete the records of the volumes that a pool lacks. Return False if the pool cannot be read."""
        was_mounted = driver.is_mounted
        if not was_mounted and not may_mount:
            return False
        try:
            if not was_mounted:
                await driver.mount()
            listed = {*await driver.list_local_volumes(), *await driver.volumes()}
            for volume, drop in list(_recorded_volumes(tx, id, driver.pool)):
                if volume not in listed and not await driver.has_volume(volume):
                    drop()
            if not was_mounted:  # This may be a dry run.
                await driver.unmount()
        except (DriverError, OSError):
            return False
        return True

    def _with_part(self, pool: Pool, config: dict[str, str]) -> Pool:
        parts = {str(self.member): MemberState(state="created", config=without_empty(config))}
        return msgspec.structs.replace(pool, phase="created", replaced=None, parts=parts)

    def _driver(self, pool: Pool) -> Driver:
        return registry.find(pool.driver)(self.node.directory, pool.name, pool.config_for(self.member))


def _is_changeable(name: str) -> bool:
    key = NOUN.keys.find(name)
    return key is not None and key.live


def is_in_state_directory(pool: Pool) -> bool:
    """Return whether a pool is stored in its default loop file or directory, in the state directory, on all members."""
    defaults = (f"/{base.FILES}/{pool.name}.img", f"/{base.POOLS}/{pool.name}")
    sources = filter(None, (part.config.get("source") for part in pool.parts.values()))
    return not registry.find(pool.driver).is_shared and all(source.endswith(defaults) for source in sources)


async def _remove_if_empty(driver: Driver) -> None:
    """Undo a pool's creation. ZFS and LVM may have taken over a pool with volumes that this host had claimed before."""
    await (driver.unmount() if await driver.volumes() else deletions.delete_pool(driver, Scratch()))


def _recorded_volumes(tx: Tx, pool_id: str, pool: str) -> Iterator[tuple[Volume, Callable[[], None]]]:
    """Yield each volume and snapshot that is recorded in a pool, with a function that deletes its records."""
    for id, entry in tx.all(TRASH):
        if entry.pool == pool_id:
            yield trash.volumes_of(tx, id, entry)[-1], partial(trash.delete_records, tx, id)
    for id, instance in tx.all(INSTANCES):
        if instance.pool == pool:
            name = instance.qualified_name
            for key, snapshot in tx.all(SNAPSHOTS, id):
                yield Volume(Kind.SNAPSHOT, f"{name}/{snapshot.name}"), partial(snapshot_db.delete_record, tx, id, key)
            yield Volume(Kind.CONTAINER, name), partial(instance_db.delete_records, tx, id)
    for id, volume in tx.all(VOLUMES, pool_id):
        for key, _snapshot in tx.all(VOLUME_SNAPSHOTS, id):
            yield to_driver_snapshot(key), partial(tx.delete, VOLUME_SNAPSHOTS, key, id)
        yield to_driver_volume(volume), partial(volumes_db.delete_records, tx, pool_id, id)
        if volume.reserved_by:
            yield (
                to_driver_volume(volume),
                partial(tx.delete, SETTINGS, volume.reserved_by, member_group(volume.member)),
            )
