"""Storage pools on LVM, in a new volume group or in the free space of an existing one."""

import re
from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import ClassVar

import trio

from lxdnode.drivers.command import run
from lxdnode.drivers.config import is_false, parse_size, without_empty
from lxdnode.drivers.errors import DriverError, RestoreRefused
from lxdnode.drivers.rollback import Rollback
from lxdnode.drivers.storage import filesystems, fsutil, read_only_mount
from lxdnode.drivers.storage.base import Capabilities, Resources, Volume
from lxdnode.drivers.storage.base_block import BlockDriver
from lxdnode.drivers.storage.base_recoverable import DescribeLxdSnapshot, RecoverableDriver
from lxdnode.drivers.storage.lvm import recovery
from lxdnode.drivers.storage.lvm.backing import LvmBacking
from lxdnode.drivers.storage.lvm.names import name_of, volume_of
from lxdnode.drivers.storage.lvm.volume_group import VolumeGroup, striping_options
from lxdnode.drivers.storage.usage import Gauge

_STRIPE_KEYS = ("lvm.stripes", "lvm.stripes.size")
_NO_EXTENTS = re.compile(r"has insufficient free space|Insufficient suitable allocatable extents")
_MAKE_ROOM = 'delete volumes or snapshots, or extend its volume group ("vgextend")'
_IDLE_TIMEOUT = 5.0
"""Seconds to wait for the kernel to unmount a stopped container's file systems, or for udev to probe a device."""


class Lvm(BlockDriver, RecoverableDriver):
    """The `lvm` storage driver.

    `source` is a volume group, a loop file (the default) or a block device. For a device, the name of the group created
    on it is stored instead.
    """

    name: ClassVar[str] = "lvm"
    version: ClassVar[str] = "2"
    _max_description: ClassVar[int] = 1000  # The metadata of a whole volume group must fit in about 500 KiB.

    @property
    def capabilities(self) -> Capabilities:
        return Capabilities(quotas=True, optimized_images=bool(self._thin_pool))

    @property
    def _backing(self) -> LvmBacking:
        return LvmBacking(self._state, self.pool, self.config)

    @property
    def _group(self) -> VolumeGroup:
        return self._backing.group

    @property
    def _thin_pool(self) -> str:
        """The thin pool's name, or "" if regular logical volumes are used, which cannot be cloned."""
        return "" if is_false(self.config.get("lvm.use_thinpool")) else self._setting("lvm.thinpool_name")

    # The pool.

    async def create(self) -> dict[str, str]:
        await self._backing.attach()
        is_new = not await self._backing.is_claimed()
        own = Lvm(self._state, self.pool, without_empty({**self.config, **await self._backing.claim(self._thin_pool)}))
        async with Rollback() as undo:
            undo.add(f"remove the storage pool {self.pool}", own.delete if is_new else own.unmount)
            await own._group.check_stripes(int(self.config.get("volume.lvm.stripes") or 1))
            if self._thin_pool:
                await own._backing.claim_thin_pool(self._thin_pool, self._striping({}))
            await own.mount()
        return own.config

    async def recover(self, describe: DescribeLxdSnapshot) -> dict[str, str]:
        async with Rollback() as undo:
            if not await self._backing.is_attached():
                undo.add("detach the loop file", self._backing.detach)
            config = {**self.config, **await self._backing.find_existing()}
            found = LvmBacking(self._state, self.pool, config)
            is_from_lxd = await found.is_from_lxd()
            config["lvm.thinpool_name"] = await recovery.find_thin_pool(found.group, config, is_from_lxd=is_from_lxd)
            own = Lvm(self._state, self.pool, without_empty(config))
            if not (self.is_mounted and await own._backing.is_claimed()):  # Else an interrupted attempt mounted it.
                await own._backing.take_over()
                await recovery.convert_lxd_layout(own._group, describe)
            undo.add(f"unmount the storage pool {self.pool}", own.unmount)
            await own.mount()
        return own.config

    async def delete(self) -> None:
        await self._backing.attach()
        await self._backing.rename(self._thin_pool)  # Complete a rename that may have been interrupted.
        await self._unmount_all()
        await self._backing.release()

    async def _attach(self) -> None:
        await self._backing.attach()
        await self._backing.require_not_taken_over()
        await self._backing.rename(self._thin_pool)
        if self._backing.is_reused and self._thin_pool and self._thin_pool != await self._group.thin_pool():
            raise DriverError(
                f'The thin pool "{self._thin_pool}" is missing, and with lvm.vg.force_reuse lxd-node does not rename '
                "an existing thin pool. Set lvm.thinpool_name to the thin pool's present name"
            )
        await self._group.activate(True)

    async def _detach(self) -> None:
        if not self._backing.is_reused:  # Otherwise other programs may use its thin pool too.
            await self._group.activate(False)
        await self._backing.detach()

    async def grow(self) -> None:
        await self._backing.grow(self._thin_pool)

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
    async def _explain_full_pool(self) -> AsyncIterator[None]:
        """Add an explanation to a `DriverError` if the pool is full. File systems report only an I/O error."""
        try:
            yield
        except DriverError as error:
            if _NO_EXTENTS.search(str(error)):
                raise DriverError(
                    f'Storage pool "{self.pool}" has no room for another logical volume, which a restore or a shrink '
                    f"needs too: {_MAKE_ROOM}"
                ) from error
            if self._thin_pool:
                for gauge in await self.gauges():
                    if gauge.fraction >= 1 and (warning := gauge.warning(self.pool)) not in str(error):
                        raise DriverError(f"{warning} ({error})") from None
            raise

    # Volumes.

    @asynccontextmanager
    async def mounted(self, volume: Volume) -> AsyncIterator[Path]:
        async with self._explain_full_pool(), super().mounted(volume) as path:
            # A reader without the volume's lock would take the bare mount point for an empty volume.
            if not await trio.to_thread.run_sync(fsutil.is_mount, path):
                raise DriverError(f"The {volume} is not mounted. If it is being resized, try again afterwards")
            yield path

    @asynccontextmanager
    async def _mounted_read_only(self, volume: Volume) -> AsyncIterator[Path]:
        async with read_only_mount.mounted(await self._open(volume), self.mount_point) as path:
            yield path

    async def activate(self, volume: Volume) -> None:
        async with self._explain_full_pool():
            await super().activate(volume)

    async def _unmount_failed(self, volume: Volume) -> None:
        async with Rollback() as undo:
            undo.add(f"mount {volume} again", self._expose, volume)
            await self._unexpose(volume)
            try:
                await self._require_idle(volume)  # Otherwise a new mount would share the failed file system.
            except DriverError:
                raise DriverError(
                    f'The {volume} has become read-only, probably because storage pool "{self.pool}" was full. '
                    "Stop all instances that use the volume, and then start them again"
                ) from None

    async def _make(self, volume: Volume) -> None:
        async with self._explain_full_pool():
            await super()._make(volume)

    async def _fit(self, draft: Volume, size: int) -> None:
        async with self._explain_full_pool():  # Before the draft is deleted, which frees space.
            await super()._fit(draft, size)

    @property
    def _is_zeroed(self) -> bool:
        return bool(self._thin_pool)

    async def _can_clone(self, source: Volume, target: Volume) -> bool:
        return bool(self._thin_pool) and await super()._can_clone(source, target)

    async def _list_volumes(self) -> list[Volume]:
        volumes = [volume_of(name) for name in await self._group.volumes()]
        return [volume for volume in volumes if volume is not None]

    async def _encoded_descriptions(self, volumes: Collection[Volume]) -> dict[Volume, str]:
        descriptions = await self._group.descriptions()
        return {volume: descriptions[name] for volume in volumes if (name := name_of(volume)) in descriptions}

    async def _store_description(self, volume: Volume, encoded: str) -> None:
        await self._group.set_description(name_of(volume), encoded)

    async def _create_device(self, volume: Volume, size: int, kind: str) -> None:
        if self._thin_pool and any(key.startswith("lvm.stripes") for key in volume.config):
            raise DriverError("A thin volume has no stripes of its own: set volume.lvm.stripes when creating the pool")
        async with self._explain_full_pool():
            await self._group.create_volume(name_of(volume), size, self._thin_pool, self._striping(volume.config))

    def _striping(self, config: Mapping[str, str]) -> list[str]:
        """Return the striping options for a volume configuration, with the pool's defaults."""
        stripes, size = (config.get(key) or self.config.get(f"volume.{key}", "") for key in _STRIPE_KEYS)
        return striping_options(stripes, parse_size(size))

    async def _open(self, volume: Volume) -> Path:
        return self._group.device(name_of(volume))

    async def _filesystem_type(self, volume: Volume) -> str:
        return await filesystems.kind_of(await self._open(volume))

    async def _options(self, volume: Volume) -> str:
        return await self._group.options(name_of(volume))

    async def _size(self, volume: Volume) -> int:
        return await self._group.size(name_of(volume))

    async def _rounded(self, volume: Volume, size: int) -> int:
        return await self._group.rounded(size, 1 if self._thin_pool else await self._group.stripes(name_of(volume)))

    async def _resize(self, volume: Volume, size: int) -> None:
        if self._thin_pool and size < await self._size(volume):  # LVM would keep the blocks beyond the end allocated.
            with suppress(DriverError):  # An existing thin pool can be set to ignore discards.
                await run("blkdiscard", "--force", "--offset", str(size), await self._open(volume))
        await self._group.resize(name_of(volume), size)

    async def _clone(self, source: Volume, target: Volume) -> None:
        async with self._explain_full_pool():
            await self._group.snapshot(name_of(source), name_of(target))
        await self.configure_volume(target)

    async def _require_idle(self, volume: Volume) -> None:
        device = await self._open(volume)
        deadline = trio.current_time() + _IDLE_TIMEOUT
        while filesystems.is_in_use(device):  # The kernel sends no event when a mount namespace releases a device.
            if trio.current_time() > deadline:
                raise DriverError(f"{device} is in use. Stop whatever uses it first")
            await trio.sleep(0.1)

    async def check_restore(
        self, snapshot: Volume, volume: Volume, size: int, deleted: Collection[Volume], *, keeps_old: bool = False
    ) -> None:
        try:
            await self.check_delete([volume, *deleted])
        except DriverError as error:
            raise RestoreRefused(str(error)) from error
        if self._thin_pool:
            return
        needed = size or await self._size(snapshot)
        space = await self.resources()
        if needed > space.total - space.used:
            raise self._no_room_to_restore(volume, needed, space.total - space.used, _MAKE_ROOM.capitalize())

    @asynccontextmanager
    async def _replacing(self, volume: Volume, source: Volume) -> AsyncIterator[Volume]:
        await self.check_delete([volume])
        async with super()._replacing(volume, source) as fresh:
            yield fresh

    async def check_delete(self, volumes: Sequence[Volume]) -> None:
        await self._group.check_delete([name_of(volume) for volume in volumes])

    async def delete_volume(self, volume: Volume) -> None:
        await self.check_delete([volume])  # A refusal must leave the volume mounted.
        await super().delete_volume(volume)

    async def _rename(self, volume: Volume, renamed: Volume) -> None:
        await self._group.rename(name_of(volume), name_of(renamed))

    async def _destroy(self, volume: Volume) -> None:
        async with self._explain_full_pool():
            await self._group.delete(name_of(volume))

    async def configure_volume(self, volume: Volume) -> None:
        await self._group.set_options(name_of(volume), volume.config.get("block.mount_options", ""))
