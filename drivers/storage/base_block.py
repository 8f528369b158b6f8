"""Base class for storage drivers whose volumes are block devices with their own file system.

It decides which volumes can be cloned, and how they are resized and mounted. Subclasses provide the devices.

A volume is never shrunk or restored in place, because a pool that fills meanwhile would leave it corrupt or mixed. That
work is done on a draft, which replaces the volume when it is complete. A draft is an image volume, so that it is
mounted only on demand and is never listed as an orphan.
"""

import os
import uuid
from abc import abstractmethod
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import structlog
import trio

from lxdnode.drivers.config import format_size, parse_size
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.rollback import Rollback
from lxdnode.drivers.storage import block_volume_files, filesystems, fsutil
from lxdnode.drivers.storage.base import Driver, Hook, Kind, Volume, no_hook
from lxdnode.drivers.storage.base_mounted import MountingDriver
from lxdnode.drivers.storage.keys import POOL

logger = structlog.get_logger(__name__)
_DRAFT = ".draft-"
"""Prefix of the names of drafts."""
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
        """Return a volume's own mount options, or "" if the pool's default options apply."""

    @abstractmethod
    async def _size(self, volume: Volume) -> int:
        """Return the size of a volume's block device in bytes."""

    @abstractmethod
    async def _rounded(self, volume: Volume, size: int) -> int:
        """Round a requested size up to the size that a volume's block device would get."""

    @abstractmethod
    async def _resize(self, volume: Volume, size: int) -> None:
        """Resize a volume's block device without regard to its file system."""

    @property
    def _is_zeroed(self) -> bool:
        """Whether unwritten areas of a new block device read as zeros."""
        return True

    def _setting(self, key: str) -> str:
        return POOL.value(self.config, key)

    async def _delete_stale(self) -> None:
        try:
            for volume in await self._list_volumes():
                if volume.kind is Kind.IMAGE and volume.name.startswith(_DRAFT):
                    await self.delete_volume(volume)
        except DriverError as error:
            logger.warning("failed to delete a temporary volume", pool=self.pool, error=str(error))

    async def _can_clone(self, source: Volume, target: Volume) -> bool:
        kind, size = await self._filesystem_type(source), _device_size(target)
        if not filesystems.can_mount_clone(kind):
            return False
        return not size or filesystems.can_shrink(kind) or not await self.exceeds(source, size)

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
        own = await self._effective_options(volume)
        if volume.kind is Kind.IMAGE or volume.kind.is_snapshot:  # These are filled even if their volume has `ro`.
            own += ",rw"
        await filesystems.mount(await self._open(volume), path, f"{own},{options}")

    async def _effective_options(self, volume: Volume) -> str:
        """Return a volume's own mount options if it has any, and otherwise the pool's default options."""
        return await self._options(volume) or self._setting("volume.block.mount_options")

    async def _is_usable(self, volume: Volume) -> bool:
        if not await filesystems.needs_remount(self.path(volume)):
            return True
        return "ro" in (await self._effective_options(volume)).split(",")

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
        old = await self._size(volume)
        size = await self._rounded(volume, size)
        if size < old:
            if not filesystems.can_shrink(await self._filesystem_type(volume)):
                raise DriverError(
                    "Only volumes with ext4 can be shrunk. Copy this volume's contents to a smaller volume instead"
                )
            await self._resize_by_replacing(volume, size)
        elif size > old and await self._has_errors(volume):
            try:
                await self._resize_by_replacing(volume, size)
            except DriverError as error:
                raise DriverError(
                    f"Cannot grow {volume}: its file system has recorded an error and must be checked first. {error}"
                ) from error
        else:
            await self._grow(volume, size)

    async def _has_errors(self, volume: Volume) -> bool:
        async with self.mounted(volume):
            return await filesystems.has_errors(await self._open(volume))

    async def _grow(self, volume: Volume, size: int) -> None:
        """Grow a volume's device to `size` bytes, and its file system to fill the device.

        After a failure, the device is not shrunk again, because the file system may already use part of the new space.
        """
        is_larger = size > await self._size(volume)
        async with self.mounted(volume) as path:
            if is_larger:
                await self._check_size(volume, size)
                if await filesystems.needs_remount(path):
                    raise DriverError(
                        f"Cannot grow {volume}: it is read-only. If its storage pool was full, make room, and restart "
                        "the instances that use the volume"
                    )
                await self._resize(volume, size)
            # Even if the size is unchanged: a daemon may have died between the two steps.
            await filesystems.grow(await self._open(volume), path)
            if is_larger:
                await fsutil.sync(path)

    async def _resize_by_replacing(self, volume: Volume, size: int) -> None:
        """Replace an unused volume with a checked copy of `size` bytes."""
        kind = await self._filesystem_type(volume)
        config = {"size": str(size), "block.filesystem": kind, "block.mount_options": await self._options(volume)}
        async with self._replacing(Volume(volume.kind, volume.name, {**volume.config, **config}), volume):
            pass

    async def restore_volume(self, snapshot: Volume, volume: Volume, *, before_change: Hook = no_hook) -> None:
        """Restore a volume with the `size` in its configuration, or without one, with the size of the snapshot.

        A disk is never shrunk. The volume keeps its file system type, which a file-by-file snapshot may not have.
        """
        size = _device_size(volume)
        if volume.is_block or not size:
            size = max(size, await self._size(snapshot))
        kind = await self._filesystem_type(volume) if volume in await self._list_volumes() else ""
        config = {"size": str(size), "block.filesystem": kind or await self._filesystem_type(snapshot)}
        sized = Volume(volume.kind, volume.name, {**volume.config, **config})
        await super().restore_volume(snapshot, sized, before_change=before_change)

    async def _make_replacement(self, source: Volume, fresh: Volume) -> None:
        """Create `fresh` with the files of `source`, and with its configured `size` and `block.filesystem`."""
        kind = fresh.config["block.filesystem"]
        old = await self._size(source)
        size = await self._rounded(source, _device_size(fresh))
        can_clone = kind == await self._filesystem_type(source) and await self._can_clone(source, fresh)
        if can_clone and size == old:
            await self._clone(source, fresh)
            return
        draft = Volume(Kind.IMAGE, f"{_DRAFT}{uuid.uuid4().hex}", fresh.config)
        async with Rollback() as undo:
            undo.add(f"remove {draft}", self.delete_volume, draft)
            if can_clone:
                await self._clone(source, draft)
                await self._fit(draft, size)
            elif source.kind.is_snapshot:
                await self._copy_files(source, draft, self, None)
            else:  # A shrink must also keep what a copy of the files would lose, such as their immutable flags.
                await self._expose(source)  # Replay its journal, or the copy would miss blocks that only that lists.
                await self._unexpose(source)
                await self._create_device(draft, old, kind)
                await self.configure_volume(draft)
                await filesystems.copy_blocks(await self._open(source), await self._open(draft))
                await self._fit(draft, size)
            await self._unexpose(draft)
            await self._rename(draft, fresh)

    async def _fit(self, draft: Volume, size: int) -> None:
        """Grow or shrink a draft and its file system to `size` bytes."""
        await self._expose(draft)
        if await self.exceeds(draft, size):
            async with self._repaired(draft) as device:
                await filesystems.shrink(device, size)
                await self._resize(draft, size)
                await filesystems.verify(device)
            return
        if await self._has_errors(draft):
            async with self._repaired(draft):
                pass
        await self._grow(draft, size)

    @asynccontextmanager
    async def _repaired(self, draft: Volume) -> AsyncIterator[Path]:
        """Repair a draft's ext4 file system and yield its unmounted device. No new `lost+found` is left afterwards."""
        async with self.mounted(draft) as path:
            top = await trio.Path(path).stat()
            has_lost_and_found = await trio.to_thread.run_sync(os.path.lexists, path / filesystems.LOST_AND_FOUND)
        device = await self._open(draft)
        await filesystems.repair(device)
        yield device
        if not has_lost_and_found:
            async with self.mounted(draft) as path:
                await filesystems.remove_lost_and_found(path, top)

    async def grow_disk(self, volume: Volume) -> None:
        await self.set_quota(volume, max(_device_size(volume), await self._size(volume)))
        await super().grow_disk(volume)

    async def usage(self, volume: Volume) -> int | None:
        path = self.path(volume)
        return await filesystems.usage(path) if await trio.to_thread.run_sync(os.path.ismount, path) else None

    async def exceeds(self, volume: Volume, size: int) -> bool:
        return await self._size(volume) > await self._rounded(volume, size)


def _device_size(volume: Volume) -> int:
    """Return the bytes that a volume's configuration calls for, or 0. A disk image needs a file system around it."""
    if volume.is_block:
        return block_volume_files.capacity_for(block_volume_files.size_of(volume.config))
    return parse_size(volume.config.get("size", ""))
