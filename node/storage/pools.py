"""This member's part of the pools.

Owns which driver holds which pool, and the links from the state directory into the pools; refuses to know what lies in
them (`storage.py` and `volumes.py` do)."""

from collections.abc import Iterable
from contextlib import AbstractAsyncContextManager, suppress
from pathlib import Path

import structlog

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage.base import Driver
from lxdnode.drivers.storage.registry import find
from lxdnode.node.definitions.keeper import Keeper
from lxdnode.node.errors import NodeError
from lxdnode.node.node import Node
from lxdnode.node.storage.records import NOUN, POOLS, Pool
from lxdnode.node.store.documents import View

logger = structlog.get_logger(__name__)
CONTAINERS = "containers"


class Pools(Keeper[Pool]):
    """The pools on this member. Methods raise DriverError with the host's words."""

    entity = "storage-pool"

    def __init__(self, node: Node) -> None:
        super().__init__(node, NOUN)
        self._drivers: dict[str, Driver] = {}
        """By the name of their pool. One creation asks several times, and paths are slow to build."""

    async def make(self, record: Pool) -> dict[str, str]:
        member = self._node.member
        pool = self.driver_of(record)
        if record.part(member).state == "created" or pool.is_shared:
            async with self.held(record.name):  # It mounts each volume that it has found, also one that goes meanwhile.
                await pool.mount()
            await pool.grow()
            return record.part(member).config
        return NOUN.keys.member_keys(await pool.create())

    async def unmake(self, record: Pool) -> None:
        # One that was never made may lie over somebody's data: those stay. A shared one goes once (`shared.py`).
        pool = self.driver_of(record)
        async with self.held(record.name):
            is_own = record.part(self._node.member).state == "created" and not pool.is_shared
            if is_own and not await self._has_unknown(record):
                await pool.delete()
            else:
                await pool.unmount()
        self._drivers.pop(record.name, None)

    async def _has_unknown(self, record: Pool) -> bool:
        """Whether a pool that nobody uses by the documents has volumes all the same. Then it stays on the disk."""
        pool = self.driver_of(record)
        if not pool.is_mounted:
            try:
                await pool.mount()
            except DriverError as error:  # Rejected: to refuse. One that is half removed could never be deleted.
                logger.warning("a storage pool goes without a look into it", pool=record.name, error=str(error))
        if found := [str(volume) for volume in await pool.found()]:
            logger.warning("a storage pool stays on the disk: it has unknown data", pool=record.name, volumes=found)
        return bool(found)

    def held(self, name: str) -> AbstractAsyncContextManager[None]:
        """Keeps a pool from being mounted or unmounted during a block. It is for work in the background, of which a
        start, or the client that deletes the pool, knows nothing."""
        return self._node.locks.hold(f"mounted:{name}", "clean up")

    def driver(self, name: str) -> Driver:
        """The driver of a pool that this member has. NotFound; NodeError when it is not ready here."""
        _id, record = self._node.store.view().named(POOLS, name)
        part = record.part(self._node.member)
        if part.state != "created":
            raise NodeError(f'storage pool "{name}" is not ready on this member: {part.reason or record.phase}')
        driver = self.driver_of(record)
        if not driver.is_mounted:
            raise NodeError(f'storage pool "{name}" is not mounted on this member: {part.reason or "see its log"}')
        return driver

    def usable(self) -> list[Driver]:
        """The drivers of the pools that this member has in use."""
        mine = (pool for _id, pool in self._node.store.view().all(POOLS))
        drivers = [self.driver_of(pool) for pool in mine if pool.part(self._node.member).state == "created"]
        return [driver for driver in drivers if driver.is_mounted]

    def driver_of(self, record: Pool) -> Driver:
        """The driver of a pool, whatever its phase."""
        config, known = record.whole(self._node.member), self._drivers.get(record.name)
        if known is None or (known.name, known.config) != (record.driver, config):
            known = self._drivers[record.name] = find(record.driver)(self._node.directory, record.name, config)
        return known

    def in_use(self, view: View | None = None) -> Iterable[tuple[str, str]]:
        """(driver, version) of every pool, for the environment of GET /1.0."""
        found = (view or self._node.store.view()).all(POOLS)
        return [(pool.driver, find(pool.driver).version) for _id, pool in found]

    def link(self, name: str, path: Path) -> None:
        """D/containers/NAME leads to the volume, as in LXD's layout (spec/storage.md 4)."""
        link = self._node.directory.joinpath(CONTAINERS, name)
        with suppress(FileExistsError, FileNotFoundError):
            link.symlink_to(path)
            return
        link.parent.mkdir(mode=0o711, exist_ok=True)
        if link.exists() and not link.is_symlink():
            raise DriverError(f"{link} is no link: move it away")
        link.unlink(missing_ok=True)
        link.symlink_to(path)

    def unlink(self, name: str) -> None:
        """Removes that link; nothing when there is none."""
        (self._node.directory / CONTAINERS / name).unlink(missing_ok=True)
