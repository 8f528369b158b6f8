"""Keep a member's images or backups in a custom volume (API extension `daemon_storage`)."""

from collections.abc import Collection
from pathlib import Path

import msgspec
import structlog
import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage.relocation import relocate
from lxdnode.node.errors import Invalid, NodeError
from lxdnode.node.records.storage import POOLS, VOLUME_SNAPSHOTS, VOLUMES, to_driver_volume
from lxdnode.node.settings.keys import DAEMON_STORAGE
from lxdnode.node.settings.settings import value_of
from lxdnode.node.state import Node
from lxdnode.node.storage import volumes_db
from lxdnode.node.storage.pools import Pools
from lxdnode.node.store.tables import DEFAULT_PROJECT, Tx

logger = structlog.get_logger(__name__)


class DaemonStorage:
    """Applies this member's `storage.images_volume` and `storage.backups_volume`."""

    def __init__(self, node: Node, pools: Pools) -> None:
        self._node = node
        self._pools = pools

    def record(self, tx: Tx, changed: Collection[str], *, is_rollback: bool = False) -> None:
        """Reserve and release the volumes of the changed settings, in the transaction that has written them.

        Args:
            is_rollback: The volume is the previous one, which still has the files.

        Raises:
            Invalid: A volume cannot be used.
        """
        for key in sorted(DAEMON_STORAGE.keys() & changed):
            for pool_id, _pool in tx.all(POOLS):
                for id, volume in list(tx.all(VOLUMES, pool_id)):
                    if (volume.member, volume.reserved_by) == (self._node.member, key):
                        tx.put(VOLUMES, id, msgspec.structs.replace(volume, reserved_by=""), pool_id)
            if value := value_of(tx, self._node.member, key):
                self._reserve(tx, key, value, is_rollback)

    def _reserve(self, tx: Tx, key: str, value: str, is_rollback: bool) -> None:
        pool, name = value.split("/")
        pool_id = tx.find(POOLS.kind, pool) or ""
        id = volumes_db.ids_by_member(tx, pool_id, DEFAULT_PROJECT, name).get(self._node.member)
        if id is None:
            raise Invalid(f'Cannot set {key}: this member has no custom volume "{name}" in a storage pool "{pool}"')
        volume, driver = volumes_db.get(tx, pool_id, id), self._pools.driver(pool)
        obstacles = {
            "is not ready": volume.phase != "created" or self._node.locks.holder(id) is not None,
            "is a block volume": volume.is_block,
            "is in a shared pool": driver.is_shared,
            "is in use": volumes_db.used_by(tx, pool, volume),
            "has snapshots": tx.raw_records(VOLUME_SNAPSHOTS.name, id),
            "has a snapshots.schedule. Unset that key first": volume.config.get("snapshots.schedule")
            and not is_rollback,
        }
        for obstacle in (text for text, applies in obstacles.items() if applies):
            raise Invalid(f'Cannot set {key}: the volume "{name}" {obstacle}')
        if not is_rollback and any(driver.path(to_driver_volume(volume)).iterdir()):
            raise Invalid(f'Cannot set {key}: the volume "{name}" is not empty')
        tx.put(VOLUMES, id, msgspec.structs.replace(volume, reserved_by=key), pool_id)

    async def apply(self) -> None:
        """Move the images and backups to where the settings say, or raise NodeError."""
        async with self._node.locks.hold_named("daemon storage", "move"):
            for key, directory in DAEMON_STORAGE.items():
                try:
                    await trio.to_thread.run_sync(relocate, self._node.directory / directory, self._target(key))
                except (OSError, DriverError) as error:
                    raise NodeError(f"Cannot move the {directory} for {key}: {error}") from None

    async def start(self) -> None:
        """Complete a move that a crash has interrupted. Call this once the pools are mounted."""
        try:
            await self.apply()
        except NodeError as error:
            logger.error("failed to set up the volume for images or backups", error=str(error))

    def _target(self, key: str) -> Path | None:
        view = self._node.store.view()
        for pool_id, pool in view.all(POOLS):
            for _id, volume in view.all(VOLUMES, pool_id):
                if (volume.member, volume.reserved_by) == (self._node.member, key):
                    return self._pools.driver(pool.name).path(to_driver_volume(volume))
        return None
