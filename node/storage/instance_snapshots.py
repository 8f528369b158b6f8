"""Manage the volumes and symlinks of instance snapshots on this member."""

from collections.abc import AsyncIterator, Iterable, Mapping
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.rollback import Rollback
from lxdnode.drivers.storage.base import Freezer, Hook, Kind, Volume
from lxdnode.node.state import Node
from lxdnode.node.storage import deletions, transfer
from lxdnode.node.storage.deletions import Reason, Scratch
from lxdnode.node.storage.pools import Pools, recover_volume_rename

SNAPSHOTS = "snapshots"


class SnapshotVolumes:
    """Instance snapshot volumes, identified by pool name, instance name and the snapshot's short name.

    A `size` argument is the instance's future quota, which some drivers need at creation. Methods raise DriverError.
    """

    def __init__(self, node: Node, pools: Pools) -> None:
        self._node = node
        self._pools = pools

    @asynccontextmanager
    async def mounted(self, pool: str, instance: str, names: Iterable[str]) -> AsyncIterator[dict[str, Path]]:
        """Mount snapshots of an instance for the duration of the block, and yield their paths by name."""
        driver = self._pools.driver(pool)
        async with AsyncExitStack() as stack:
            yield {name: await stack.enter_async_context(driver.mounted(_volume(instance, name))) for name in names}

    async def sizes(self, pool: str, instance: str, names: Iterable[str]) -> dict[str, int]:
        """Return the disk usage of snapshots in bytes by name, omitting those that the driver cannot measure."""
        sizes = {}
        for name in names:
            with suppress(DriverError, OSError):  # The snapshot is being created, renamed or deleted.
                if (size := await self._pools.driver(pool).usage(_volume(instance, name))) is not None:
                    sizes[name] = size
        return sizes

    async def check_no_orphan(self, pool: str, instance: str, name: str) -> None:
        """Raise DriverError if an orphaned volume already exists under a new snapshot's name.

        Orphaned volumes are never deleted automatically.
        """
        driver, volume = self._pools.driver(pool), _volume(instance, name)
        if await driver.has_volume(volume):
            raise DriverError(
                f"An orphaned volume already exists for {volume}: the pool has data under that name that is not in "
                f"the database. Move {driver.location(volume)} out of the pool, or choose another name"
            )

    async def create(self, pool: str, instance: str, name: str, freeze: Freezer | None = None) -> None:
        """Create a snapshot of an instance's root volume. `freeze` freezes a running instance for the copy."""
        driver, source = self._pools.driver(pool), Volume(Kind.CONTAINER, instance)
        await driver.copy_volume(source, _volume(instance, name), freezer=freeze)
        self.link(pool, instance)

    async def copy_to_instance(
        self, pool: str, name: str, source_pool: str, source: str, snapshot: str, size: str = ""
    ) -> None:
        """Create an instance's root volume as a copy of another instance's snapshot."""
        driver, origin = self._pools.driver(pool), self._pools.driver(source_pool)
        volume = Volume(Kind.CONTAINER, name, {"size": size})
        async with Rollback() as undo:
            await transfer.copy(driver, origin, [_volume(source, snapshot)], [volume])
            undo.add(f"delete {volume}", deletions.delete_volume, driver, volume, Scratch())
            self._pools.link(name, driver.path(volume))

    async def check_restore(self, pool: str, volume: Volume, name: str, deleted: Iterable[str], size: int = 0) -> None:
        """Raise RestoreRefused if an instance's `volume` must not be restored from the snapshot `name`.

        Args:
            deleted: Names of the snapshots that are deleted afterwards.
            size: Bytes that the snapshot's files must fit in, or 0.
        """
        lost = [_volume(volume.name, snapshot) for snapshot in deleted]
        await self._pools.driver(pool).check_restore(_volume(volume.name, name), volume, size, lost)

    async def restore(
        self, pool: str, instance: str, name: str, config: Mapping[str, str], reason: Reason, before_change: Hook
    ) -> None:
        """Restore an instance's root volume from a snapshot, keeping the volume's configuration.

        This is safe to repeat after a crash. Until `before_change` is called, the files are unchanged.
        """
        volume = Volume(Kind.CONTAINER, instance, config)
        await deletions.restore_volume(self._pools.driver(pool), _volume(instance, name), volume, reason, before_change)

    async def check_delete(self, pool: str, instance: str, name: str) -> None:
        """Raise DriverError if another program still needs an instance snapshot's volume."""
        await self._pools.driver(pool).check_delete([_volume(instance, name)])

    async def delete(self, pool: str, instance: str, name: str, reason: Reason) -> None:
        """Delete an instance snapshot's volume, if it exists."""
        await deletions.delete_volume(self._pools.driver(pool), _volume(instance, name), reason)
        self.link(pool, instance)

    async def rename(self, pool: str, old: tuple[str, str], new: tuple[str, str]) -> None:
        """Rename a snapshot volume, unless it is already renamed. `old` and `new` are (instance, snapshot) names."""
        driver = self._pools.driver(pool)
        if await driver.has_volume(_volume(*old)):
            await driver.rename_volume(_volume(*old), "/".join(new))
        self.link(pool, old[0])
        self.link(pool, new[0])

    async def recover_rename(self, pool: str, stale_name: tuple[str, str], right: tuple[str, str]) -> None:
        """Complete or revert an interrupted snapshot rename, so that the volume has the name `right`."""
        await recover_volume_rename(self._pools.driver(pool), _volume(*right), _volume(*stale_name))
        self.link(pool, stale_name[0])
        self.link(pool, right[0])

    def link(self, pool: str, instance: str) -> None:
        """Create the symlink `snapshots/INSTANCE` if an instance has snapshots, and remove it otherwise.

        The symlink is in the state directory.
        """
        volumes = self._pools.driver(pool).path(Volume(Kind.SNAPSHOT, instance))
        link = self._node.directory / SNAPSHOTS / instance
        if volumes.is_dir():
            link.parent.mkdir(mode=0o700, exist_ok=True)
            if not link.is_symlink():
                link.symlink_to(volumes)
        else:
            link.unlink(missing_ok=True)


def instance_volumes(instance: str, snapshots: Iterable[str], size: str = "") -> list[Volume]:
    """Return the volumes of the named snapshots, followed by their instance's root volume."""
    return [*(_volume(instance, name, size) for name in snapshots), Volume(Kind.CONTAINER, instance, {"size": size})]


def _volume(instance: str, name: str, size: str = "") -> Volume:
    return Volume(Kind.SNAPSHOT, f"{instance}/{name}", {"size": size})
