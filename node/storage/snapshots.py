"""The volumes of snapshots on this member, beside the root volumes of their containers (spec/storage.md 4 and 6).

Owns their names and the link that leads to them; refuses to know which snapshots there are: documents do."""

from collections.abc import AsyncIterator, Iterable, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage.base import Kind, Still, Volume
from lxdnode.drivers.undo import Undo
from lxdnode.node.node import Node
from lxdnode.node.storage.halfway import give_name
from lxdnode.node.storage.pools import Pools
from lxdnode.node.storage.strangers import Fill, Look, admit

SNAPSHOTS = "snapshots"


class Snapshots:
    """Snapshots by pool (its name), container and the part of their name after the slash. `size`: what their container
    will be limited to, for drivers that have to know before. Methods raise DriverError."""

    def __init__(self, node: Node, pools: Pools) -> None:
        self._node = node
        self._pools = pools

    @asynccontextmanager
    async def mounted(self, pool: str, container: str, names: Iterable[str]) -> AsyncIterator[dict[str, Path]]:
        """Has the files of some snapshots of a container during the block: where they are, by name."""
        driver = self._pools.driver(pool)
        async with AsyncExitStack() as stack:
            yield {name: await stack.enter_async_context(driver.mounted(_volume(container, name))) for name in names}

    async def check_free(self, pool: str, container: str, name: str) -> None:
        """DriverError when there are data under the name: what no document knows is nobody's to remove."""
        driver, volume = self._pools.driver(pool), _volume(container, name)
        if await driver.has_volume(volume):
            raise DriverError(f"Data of an unknown {volume} are in the way: move {driver.place(volume)} away")

    async def create(self, pool: str, container: str, name: str, still: Still | None = None) -> None:
        """Makes a snapshot of what a container has on the disk now; one that runs stands `still` for it."""
        driver, source = self._pools.driver(pool), Volume(Kind.CONTAINER, container)
        await driver.copy_volume(source, _volume(container, name), still=still)
        self.link(pool, container)

    async def fill(
        self, pool: str, container: str, name: str, fill: Fill, size: str = "", look: Look | None = None
    ) -> None:
        """Makes a snapshot with what `fill(path)` puts there (see `admit`)."""
        driver, volume = self._pools.driver(pool), _volume(container, name, size)
        async with Undo() as undo:
            await driver.create_volume(volume)
            undo.add(f"delete {volume}", driver.delete_volume, volume)
            async with driver.mounted(volume) as path:
                await admit(path, fill, look)
            self.link(pool, container)

    async def become_container(
        self, pool: str, name: str, source_pool: str, source: str, snapshot: str, size: str = ""
    ) -> None:
        """Makes the root volume of a container with the content of a snapshot of another one."""
        driver, origin = self._pools.driver(pool), self._pools.driver(source_pool)
        volume = Volume(Kind.CONTAINER, name, {"size": size})
        async with Undo() as undo:
            await driver.copy_volumes([_volume(source, snapshot)], [volume], origin=origin)
            undo.add(f"delete {volume}", driver.delete_volume, volume)
            self._pools.link(name, driver.path(volume))

    async def restore(self, pool: str, container: str, name: str, config: Mapping[str, str]) -> None:
        """Gives a container the files of its snapshot again; the keys of its volume stay. Can be repeated after a
        crash."""
        volume = Volume(Kind.CONTAINER, container, config)
        await self._pools.driver(pool).restore_volume(_volume(container, name), volume)

    async def delete(self, pool: str, container: str, name: str) -> None:
        """Removes a snapshot; nothing when there is none."""
        await self._pools.driver(pool).delete_volume(_volume(container, name))
        self.link(pool, container)

    async def rename(self, pool: str, old: tuple[str, str], new: tuple[str, str]) -> None:
        """Renames a snapshot, as (container, name); nothing when it bears the new name already."""
        driver = self._pools.driver(pool)
        if await driver.has_volume(_volume(*old)):
            await driver.rename_volume(_volume(*old), "/".join(new))
        self.link(pool, old[0])
        self.link(pool, new[0])

    async def name_back(self, pool: str, wrong: tuple[str, str], right: tuple[str, str]) -> None:
        """Ends a `rename` that was broken off, whichever way it went."""
        await give_name(self._pools.driver(pool), _volume(*right), _volume(*wrong))
        self.link(pool, wrong[0])
        self.link(pool, right[0])

    def link(self, pool: str, container: str) -> None:
        """D/snapshots/CT leads to the volumes of the snapshots, while there are any (spec/storage.md 4)."""
        volumes = self._pools.driver(pool).path(Volume(Kind.SNAPSHOT, container))
        link = self._node.directory / SNAPSHOTS / container
        if volumes.is_dir():
            link.parent.mkdir(mode=0o700, exist_ok=True)
            if not link.is_symlink():
                link.symlink_to(volumes)
        else:
            link.unlink(missing_ok=True)


def volumes_of(container: str, snapshots: Iterable[str], size: str = "") -> list[Volume]:
    """Those of some snapshots, then that of their container."""
    return [*(_volume(container, name, size) for name in snapshots), Volume(Kind.CONTAINER, container, {"size": size})]


def _volume(container: str, name: str, size: str = "") -> Volume:
    return Volume(Kind.SNAPSHOT, f"{container}/{name}", {"size": size})
