"""Base class for storage drivers whose volumes are block devices with their own file system.

It decides which volumes can be cloned, and how they are resized and mounted. Subclasses provide the devices.
"""

from abc import abstractmethod
from pathlib import Path

from lxdnode.drivers.config import format_size, parse_size
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage import block_volume_files, filesystems
from lxdnode.drivers.storage.base import Driver, Volume
from lxdnode.drivers.storage.base_mounted import MountingDriver
from lxdnode.drivers.storage.keys import POOL

_ALWAYS_ALLOWED_SIZE, _MAX_OVERCOMMIT = 2**40, 10
"""Volume size in bytes that is always allowed, and the multiple of the pool's size allowed beyond that. A backup or
another server may choose the size, and Ceph visits every possible object to delete a volume.
"""


class BlockDriver(MountingDriver):
    """A storage driver with one formatted block device per volume. Methods raise `DriverError` on failure."""

    @abstractmethod
    async def _create_device(self, volume: Volume, size: int, kind: str) -> None:
        """Create a volume's block device, which will be formatted with the file system type `kind`."""

    @abstractmethod
    async def _open(self, volume: Volume) -> Path:
        """Make a volume's block device available and return its path."""

    @abstractmethod
    async def _filesystem_type(self, volume: Volume) -> str:
        """Return a volume's file system type."""

    @abstractmethod
    async def _options(self, volume: Volume) -> str:
        """Return a volume's own mount options, or "" if it has none."""

    @abstractmethod
    async def _size(self, volume: Volume) -> int:
        """Return the size of a volume's block device in bytes."""

    @abstractmethod
    async def _rounded(self, size: int) -> int:
        """Round a requested size up to the size that the block device would get."""

    @abstractmethod
    async def _resize(self, volume: Volume, size: int) -> None:
        """Resize a volume's block device without regard to its file system."""

    @property
    def _is_zeroed(self) -> bool:
        """Whether unwritten areas of a new block device read as zeros."""
        return True

    def _setting(self, key: str) -> str:
        return POOL.value(self.config, key)

    async def _can_clone(self, source: Volume, target: Volume) -> bool:
        kind, size = await self._filesystem_type(source), _device_size(target)
        if not filesystems.can_mount_clone(kind):
            return False
        return not size or filesystems.can_shrink(kind) or size >= await self._size(source)

    async def _make(self, volume: Volume) -> None:
        kind = volume.config.get("block.filesystem") or self._setting("volume.block.filesystem")
        size = _device_size(volume) or parse_size(self._setting("volume.size"))
        await self._check_size(volume, size)
        await self._create_device(volume, size, kind)
        await filesystems.make(await self._open(volume), kind, is_zeroed=self._is_zeroed)
        if volume.config.get("block.mount_options"):
            await self.configure_volume(volume)

    async def _check_size(self, volume: Volume, size: int) -> None:
        if size > _ALWAYS_ALLOWED_SIZE and size > (
            maximum := max(_ALWAYS_ALLOWED_SIZE, _MAX_OVERCOMMIT * (await self.resources()).total)
        ):
            raise DriverError(
                f'The {volume} is far larger than storage pool "{self.pool}". '
                f"Its size can be at most {format_size(maximum)}"
            )

    async def _mount(self, volume: Volume, path: Path, options: str) -> None:
        own = await self._options(volume) or self._setting("volume.block.mount_options")
        await filesystems.mount(await self._open(volume), path, f"{own},{options}")

    async def _is_usable(self, volume: Volume) -> bool:
        return not await filesystems.needs_remount(self.path(volume))

    async def sized_for_copy(self, target: Volume, source: Volume, origin: Driver) -> Volume:
        if not isinstance(origin, BlockDriver) or target.config.get("size") or target.is_block:
            return target
        kind = target.config.get("block.filesystem") or self._setting("volume.block.filesystem")
        size = max(await origin._size(source), filesystems.min_size(kind))  # The source can have another file system.
        return Volume(target.kind, target.name, {**target.config, "size": str(size)})

    async def set_quota(self, volume: Volume, size: int) -> None:
        """Resize a volume and its file system. A block device always has a size, so 0 changes nothing, as in LXD."""
        if not size:
            return
        old, size = await self._size(volume), await self._rounded(size)
        if size >= old:
            if size > old:
                await self._check_size(volume, size)
                await self._resize(volume, size)
            # Even if the size is unchanged: a daemon may have died between the two steps.
            await filesystems.grow(await self._open(volume), self.path(volume))
            return
        async with self._unmounted(volume):
            await filesystems.shrink(await self._open(volume), size)
            await self._resize(volume, size)

    async def grow_disk(self, volume: Volume) -> None:
        await self.set_quota(volume, max(_device_size(volume), await self._size(volume)))
        await super().grow_disk(volume)

    async def usage(self, volume: Volume) -> int | None:
        path = self.path(volume)
        return await filesystems.usage(path) if path.is_mount() else None

    async def exceeds(self, volume: Volume, size: int) -> bool:
        return await self._size(volume) > await self._rounded(size)


def _device_size(volume: Volume) -> int:
    """Return the bytes that a volume's configuration calls for, or 0. A disk image needs a file system around it."""
    if volume.is_block:
        return block_volume_files.capacity_for(block_volume_files.size_of(volume.config))
    return parse_size(volume.config.get("size", ""))
