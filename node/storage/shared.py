"""Pools whose volumes all members see.

Owns that one member makes and removes what such a pool stands on, and that each has only its own volumes in use: the
documents say which they are. Drivers see to it that no other one has them as well."""

from collections.abc import AsyncIterator, Iterable, Mapping
from contextlib import asynccontextmanager

import msgspec
import structlog
import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage.base import Driver, Kind
from lxdnode.drivers.storage.base import Volume as HostVolume
from lxdnode.drivers.storage.registry import find
from lxdnode.drivers.undo import Undo
from lxdnode.node.errors import NodeError
from lxdnode.node.members.rules import is_clustered
from lxdnode.node.node import Node
from lxdnode.node.storage import rules, volume_rules
from lxdnode.node.storage.pools import Pools
from lxdnode.node.storage.records import KIND, NOUN, POOLS, Pool, on_host
from lxdnode.node.storage.volume_snapshots import check_owners, is_being_restored

logger = structlog.get_logger(__name__)
_PLACE = "ceph.osd.pool_name"
"""The key that names what a pool stands on."""
_AT_A_TIME = 8
"""How many volumes are brought into use together: each waits for others most of the time."""


class Shared:
    """Methods do nothing for pools of other drivers, and raise DriverError or NodeError."""

    def __init__(self, node: Node, pools: Pools) -> None:
        self._node = node
        self._pools = pools

    def has(self, pool: str) -> bool:
        """Whether a pool is one of these, by name."""
        _id, record = self._node.store.view().named(POOLS, pool)
        return find(record.driver).is_shared

    @asynccontextmanager
    async def made(self, pool: Pool) -> AsyncIterator[Pool]:
        """Has there what a pool stands on that is written in the block; yields the pool with what the driver chose.
        It is removed again when the block fails and leaves no such pool."""
        rules.check(pool)
        if not find(pool.driver).is_shared:
            yield pool
            return
        view, me = self._node.store.view(), self._node.member
        defined = view.get(POOLS, view.find(KIND, pool.name) or "")
        own = defined.part(me).config if defined else {}
        driver = find(pool.driver)(self._node.directory, pool.name, own | pool.config)
        self._node.store.rehearse(lambda draft: rules.begin(draft, pool, me))
        async with Undo() as undo:
            config = await driver.create()
            undo.add(f"remove what {pool.name} stands on", self._remove_unknown, pool, config)
            left = NOUN.keys.member_keys(config) if is_clustered(view) else {}
            yield msgspec.structs.replace(pool, config={key: config[key] for key in config.keys() - left.keys()})

    async def _remove_unknown(self, pool: Pool, config: dict[str, str]) -> None:
        """It stays when the pool may still come to be, once there is a quorum again: whoever asks anew finds it."""
        if await self._is_unneeded(pool.name, config):
            await find(pool.driver)(self._node.directory, pool.name, config).delete()

    async def remove(self, pool: Pool) -> None:
        """Removes what a pool stood on that the members have taken out of use. It stays when another pool has its
        name or its place by now: a member that was cut off hears late that its deletion was committed."""
        if find(pool.driver).is_shared and await self._is_unneeded(pool.name, pool.config):
            await self._pools.driver_of(pool).delete()

    async def _is_unneeded(self, name: str, config: Mapping[str, str]) -> bool:
        """Whether the cluster confirms that no pool has this name, or stands on the same."""
        if await self._node.store.barrier() is not None:
            logger.warning(
                "what a storage pool stands on stays: the cluster cannot say whether it is needed", pool=name
            )
            return False
        pools = (pool for _id, pool in self._node.store.view().all(POOLS) if pool.phase != "deleting")
        return not any(pool.name == name or pool.config.get(_PLACE) == config.get(_PLACE, name) for pool in pools)

    async def bring(self, pool: Pool) -> None:
        """Brings this member's volumes of a pool into use. One that cannot be leaves the others of use."""
        driver, limiter = self._pools.driver_of(pool), trio.CapacityLimiter(_AT_A_TIME)
        if driver.is_shared:
            async with self._pools.held(pool.name), trio.open_nursery() as nursery:
                for volume in volume_rules.of_member(self._node.store.view(), pool.name, self._node.member):
                    nursery.start_soon(_make_ready, driver, volume, limiter)

    async def fetch(self, disks: Iterable[Mapping[str, str]]) -> None:
        """Has the custom volumes among some disks on this member: another one that has them gives them up, or is away.
        NodeError or DriverError while they are used there."""
        for disk in disks:
            if disk.get("type") == "disk" and disk.get("source") and disk.get("pool") and self.has(disk["pool"]):
                view = self._node.store.view()
                pool_id, _pool = view.named(POOLS, disk["pool"])
                found = volume_rules.holders(view, pool_id, disk["source"].removeprefix("custom/"))
                for owner, id in found.items():
                    if owner != self._node.member:
                        await self._fetch(pool_id, owner, id)
                    else:
                        await self._take_back(id)

    async def _take_back(self, id: str) -> None:
        """Has a volume in use again that was given up for a member which never took it: that one may have died."""
        pool, volume = volume_rules.locate(self._node.store.view(), id)
        driver = self._pools.driver(pool)
        if driver.path(on_host(volume)).exists():
            return
        async with self._node.locks.hold(id, "move"):
            view = self._node.store.view()
            _pool, volume = volume_rules.locate_own(view, id, self._node.member)
            for one in reversed(volume_rules.with_snapshots(view, id, volume)):  # Its path says that all is done.
                await driver.make_ready(one)

    async def _fetch(self, pool_id: str, owner: int, id: str) -> None:
        async with self._node.locks.hold(id, "move"):
            if owner in self._node.members.reachable():
                answer = await self._node.peers.request(owner, "POST", f"/internal/volumes/{id}/release")
                answer.metadata()
            pool, volume = volume_rules.locate(self._node.store.view(), id)
            driver = self._pools.driver(pool)
            async with Undo() as undo:
                for one in volume_rules.with_snapshots(self._node.store.view(), id, volume):
                    undo.add(f"give {one} back", driver.release, one)
                    await driver.make_ready(one)
                await self._node.store.transact(
                    lambda draft: volume_rules.change_member(draft, pool_id, id, self._node.member),
                    author=f"member:{self._node.member}",
                    request=f"move volume {volume.name}",
                    undo=undo,
                )

    async def give_up(self, id: str) -> None:
        """Takes a custom volume of this member out of use, for another one to have it. NodeError while it is used."""
        async with self._node.locks.hold(id, "move"):
            pool, volume = volume_rules.locate(self._node.store.view(), id)
            if is_being_restored(self._node.notes, id):
                raise NodeError(f'Storage volume "{volume.name}" is being restored: try again after that')
            check_owners(self._node.notes, id, volume)
            driver = self._pools.driver(pool)
            async with Undo() as undo:
                try:
                    for one in volume_rules.with_snapshots(self._node.store.view(), id, volume):
                        undo.add(f"mount {one} again", driver.make_ready, one)
                        await driver.release(one)
                except DriverError as error:
                    raise NodeError(
                        f'Storage volume "{volume.name}" is in use on another member: stop the containers that use it '
                        f"there ({error})"
                    ) from error

    async def volumes(self, pool: Pool) -> list[HostVolume]:
        """All in such a pool, but unpacked images: none while nobody can tell."""
        driver = self._pools.driver_of(pool)
        if not driver.is_shared or not driver.is_mounted:
            return []
        try:
            return sorted(await driver.volumes(), key=lambda volume: volume.path)
        except DriverError as error:
            logger.warning("nobody can tell what is in a storage pool", pool=pool.name, error=str(error))
            return []

    def containers(self) -> list[tuple[str, str]]:
        """(pool, name) of each container whose volume is in use here, whoever has it by the documents."""
        found = (pool for _id, pool in self._node.store.view().all(POOLS) if find(pool.driver).is_shared)
        folders = ((pool.name, self._pools.driver_of(pool).path(HostVolume(Kind.CONTAINER, ""))) for pool in found)
        return [(pool, path.name) for pool, folder in folders if folder.is_dir() for path in folder.iterdir()]

    def snapshots(self, pool: str, name: str) -> list[str]:
        """The names of the snapshots of such a container that have a place here."""
        folder = self._pools.driver(pool).path(HostVolume(Kind.SNAPSHOT, name))
        return [path.name for path in folder.iterdir()] if folder.is_dir() else []

    async def has_lost(self, pool: str, name: str) -> bool:
        """Whether another host has taken over the volume of such a container."""
        return await self._pools.driver(pool).has_lost(HostVolume(Kind.CONTAINER, name))

    async def take(self, pool: str, name: str, snapshots: Iterable[str]) -> None:
        """Brings the volumes of a container and its snapshots into use here, which no other member has in use."""
        for volume in _volumes(name, snapshots):
            await self._pools.driver(pool).make_ready(volume)

    async def release(self, pool: str, name: str, snapshots: Iterable[str]) -> None:
        """Takes the volumes of a container and its snapshots out of use here."""
        for volume in _volumes(name, snapshots):
            await self._pools.driver(pool).release(volume)


def _volumes(name: str, snapshots: Iterable[str]) -> list[HostVolume]:
    return [HostVolume(Kind.CONTAINER, name), *(HostVolume(Kind.SNAPSHOT, f"{name}/{one}") for one in snapshots)]


async def _make_ready(driver: Driver, volume: HostVolume, limiter: trio.CapacityLimiter) -> None:
    async with limiter:
        try:
            await driver.make_ready(volume)
        except DriverError as error:
            logger.error("a volume cannot be used", pool=driver.pool, volume=volume.name, error=str(error))
