"""Storage pools on LVM, in a new volume group or in the free space of an existing one."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import ClassVar

from lxdnode.drivers.config import filled, is_false
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage import filesystems
from lxdnode.drivers.storage.base import Capabilities, Resources, Volume
from lxdnode.drivers.storage.formatted import Formatted
from lxdnode.drivers.storage.gauges import Gauge
from lxdnode.drivers.storage.lvm.group import Group
from lxdnode.drivers.storage.lvm.names import name_of, volume_of
from lxdnode.drivers.storage.lvm.place import Place
from lxdnode.drivers.undo import Undo


class Lvm(Formatted):
    """The `lvm` storage driver.

    `source` is a volume group, a loop file (the default) or a block device. For a device, the name of the group created
    on it is stored instead.
    """

    name: ClassVar[str] = "lvm"
    version: ClassVar[str] = "2"

    @property
    def capabilities(self) -> Capabilities:
        return Capabilities(quotas=True, optimized_images=bool(self._thin_pool))

    @property
    def _place(self) -> Place:
        return Place(self._state, self.pool, self.config)

    @property
    def _group(self) -> Group:
        return self._place.group

    @property
    def _thin_pool(self) -> str:
        """The thin pool's name, or "" if regular logical volumes are used, which cannot be cloned."""
        return "" if is_false(self.config.get("lvm.use_thinpool")) else self._setting("lvm.thinpool_name")

    # The pool.

    async def create(self) -> dict[str, str]:
        await self._place.attach()
        is_new = not await self._place.is_taken()
        own = Lvm(self._state, self.pool, filled({**self.config, **await self._place.take(self._thin_pool)}))
        async with Undo() as undo:
            undo.add(f"remove the storage pool {self.pool}", own.delete if is_new else own.unmount)
            if self._thin_pool and self._thin_pool not in await own._group.volumes():
                await own._group.make_thin_pool(self._thin_pool)
            await own.mount()
        return own.config

    async def delete(self) -> None:
        await self._place.attach()
        await self._place.rename(self._thin_pool)  # Complete a rename that may have been interrupted.
        await self._take_down()
        await self._place.release(self._thin_pool)

    async def _attach(self) -> None:
        await self._place.attach()
        await self._place.rename(self._thin_pool)
        await self._group.activate(True)

    async def _detach(self) -> None:
        await self._group.activate(False)
        await self._place.detach()

    async def grow(self) -> None:
        await self._place.grow(self._thin_pool)

    async def resources(self) -> Resources:
        usage = await self._group.usage(self._thin_pool)
        return Resources(usage.used, usage.total)

    async def gauges(self) -> list[Gauge]:
        usage = await self._group.usage(self._thin_pool)
        advice = (
            'extend its volume group ("vgextend"), then run "lvextend --poolmetadatasize +SIZE '
            f'{self._group.name}/{self._thin_pool}"'
        )
        return [Gauge(usage.used / usage.total), Gauge(usage.metadata, "metadata space", advice)]

    @asynccontextmanager
    async def _explained(self) -> AsyncIterator[None]:
        """Add an explanation to a `DriverError` if the thin pool is full. File systems report only an I/O error."""
        try:
            yield
        except DriverError as error:
            for gauge in await self.gauges() if self._thin_pool else ():
                if gauge.share >= 1 and (words := gauge.words(self.pool)) not in str(error):
                    raise DriverError(f"{words} ({error})") from None
            raise

    # Volumes.

    @asynccontextmanager
    async def mounted(self, volume: Volume) -> AsyncIterator[Path]:
        async with self._explained(), super().mounted(volume) as path:
            yield path

    async def make_ready(self, volume: Volume) -> None:
        async with self._explained():
            await super().make_ready(volume)

    async def _make(self, volume: Volume) -> None:
        async with self._explained():
            await super()._make(volume)

    @property
    def _is_zeroed(self) -> bool:
        return bool(self._thin_pool)

    async def _can_clone(self, source: Volume, target: Volume) -> bool:
        return bool(self._thin_pool) and await super()._can_clone(source, target)

    async def _all(self) -> list[Volume]:
        found = [volume_of(name) for name in await self._group.volumes()]
        return [volume for volume in found if volume is not None]

    async def _allot(self, volume: Volume, size: int, kind: str) -> None:
        await self._group.make(name_of(volume), size, self._thin_pool)

    async def _open(self, volume: Volume) -> Path:
        return self._group.device(name_of(volume))

    async def _kind(self, volume: Volume) -> str:
        return await filesystems.kind_of(await self._open(volume))

    async def _options(self, volume: Volume) -> str:
        return await self._group.options(name_of(volume))

    async def _size(self, volume: Volume) -> int:
        return await self._group.size(name_of(volume))

    async def _rounded(self, size: int) -> int:
        return await self._group.rounded(size)

    async def _resize(self, volume: Volume, size: int) -> None:
        await self._group.resize(name_of(volume), size)

    async def _clone(self, source: Volume, target: Volume) -> None:
        async with self._explained():
            await self._group.snapshot(name_of(source), name_of(target))
        await self.configure_volume(target)

    async def _rename(self, volume: Volume, renamed: Volume) -> None:
        await self._group.rename(name_of(volume), name_of(renamed))

    async def _destroy(self, volume: Volume) -> None:
        async with self._explained():
            await self._group.delete(name_of(volume))

    async def configure_volume(self, volume: Volume) -> None:
        await self._group.set_options(name_of(volume), volume.config.get("block.mount_options", ""))
