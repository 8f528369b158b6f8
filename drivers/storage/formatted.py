"""Pools in which each volume is a block device, which gets a file system when it is made.

Owns what follows from the file system: which volumes can be cloned, how they grow and shrink, and with which options
they are mounted. Leaves to drivers where the devices are from, and the words of tools to `filesystems.py`."""

from abc import abstractmethod
from pathlib import Path

from lxdnode.drivers.config import parse_size, show_size
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage import filesystems
from lxdnode.drivers.storage.base import Driver, Volume
from lxdnode.drivers.storage.keys import POOL
from lxdnode.drivers.storage.mounting import Mounting

_ALWAYS, _OVERDRAWN = 2**40, 10
"""Bytes that a volume may have in any pool, and how many times the size of its pool a larger one may have. A backup
or another server chooses the size, and Ceph visits each object that a volume could have in order to remove it."""


class Formatted(Mounting):
    """The methods below are the driver's. Each raises DriverError."""

    @abstractmethod
    async def _allot(self, volume: Volume, size: int, kind: str) -> None:
        """Makes the device of a volume, on which a file system of a `kind` comes."""

    @abstractmethod
    async def _open(self, volume: Volume) -> Path:
        """Has the device of a volume there, and returns it."""

    @abstractmethod
    async def _kind(self, volume: Volume) -> str:
        """Which file system a volume has."""

    @abstractmethod
    async def _options(self, volume: Volume) -> str:
        """The mount options that a volume has of its own, "" for none."""

    @abstractmethod
    async def _size(self, volume: Volume) -> int:
        """That of a volume's device."""

    @abstractmethod
    async def _rounded(self, size: int) -> int:
        """The size that a device gets which is to have `size`."""

    @abstractmethod
    async def _resize(self, volume: Volume, size: int) -> None:
        """Gives the device of a volume another size, whatever is on it."""

    @property
    def _is_zeroed(self) -> bool:
        """Whether what nobody has written yet reads as zeros on a new device."""
        return True

    def _setting(self, key: str) -> str:
        return POOL.value(self.config, key)

    async def _can_clone(self, source: Volume, target: Volume) -> bool:
        kind, size = await self._kind(source), parse_size(target.config.get("size", ""))
        if not filesystems.can_double(kind):
            return False
        return not size or filesystems.can_shrink(kind) or size >= await self._size(source)

    def _kind_for(self, volume: Volume) -> str:
        """Which file system a new volume is to have."""
        return volume.config.get("block.filesystem") or self._setting("volume.block.filesystem")

    async def _make(self, volume: Volume) -> None:
        kind = self._kind_for(volume)
        size = parse_size(volume.config.get("size", "")) or parse_size(self._setting("volume.size"))
        await self._check_size(volume, size)
        await self._allot(volume, size, kind)
        await filesystems.make(await self._open(volume), kind, is_zeroed=self._is_zeroed)
        if volume.config.get("block.mount_options"):
            await self.configure_volume(volume)

    async def _check_size(self, volume: Volume, size: int) -> None:
        if size > _ALWAYS and size > (most := max(_ALWAYS, _OVERDRAWN * (await self.resources()).total)):
            raise DriverError(
                f'The {volume} is far larger than storage pool "{self.pool}": give it {show_size(most)} at most'
            )

    async def _mount(self, volume: Volume, path: Path, options: str) -> None:
        own = await self._options(volume) or self._setting("volume.block.mount_options")
        await filesystems.mount(await self._open(volume), path, f"{own},{options}")

    async def _is_usable(self, volume: Volume) -> bool:
        return not await filesystems.has_given_up(self.path(volume))

    async def _fitted(self, target: Volume, source: Volume, origin: Driver) -> Volume:
        if not isinstance(origin, Formatted) or target.config.get("size"):
            return target
        return Volume(target.kind, target.name, {**target.config, "size": str(await origin._size(source))})

    async def set_quota(self, volume: Volume, size: int) -> None:
        """A volume always has a size: 0 leaves it as it is, like LXD."""
        if not size:
            return
        old, size = await self._size(volume), await self._rounded(size)
        if size >= old:
            if size > old:
                await self._check_size(volume, size)
                await self._resize(volume, size)
            await filesystems.grow(await self._open(volume), self.path(volume))  # A daemon may have died in between.
            return
        async with self._away(volume):
            await filesystems.shrink(await self._open(volume), size)
            await self._resize(volume, size)

    async def usage(self, volume: Volume) -> int | None:
        path = self.path(volume)
        return await filesystems.usage(path) if path.is_mount() else None
