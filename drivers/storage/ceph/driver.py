"""Storage pools on Ceph, where each volume is an RBD image in an OSD pool."""

import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from hashlib import sha256
from pathlib import Path
from typing import ClassVar
from urllib.parse import unquote

import structlog
import trio

from lxdnode.drivers.config import is_false, is_true, parse_size, split_list, without_empty
from lxdnode.drivers.errors import DriverError, RestoreRefused
from lxdnode.drivers.rollback import Rollback
from lxdnode.drivers.storage import read_only_mount
from lxdnode.drivers.storage.base import FILES, SCRATCH, Capabilities, Driver, Freezer, Kind, Resources, Volume
from lxdnode.drivers.storage.base_block import BlockDriver
from lxdnode.drivers.storage.base_mounted import holder_of
from lxdnode.drivers.storage.base_recoverable import DescribeLxdSnapshot, RecoverableDriver
from lxdnode.drivers.storage.ceph import devices, recovery
from lxdnode.drivers.storage.ceph.cli import CephCli
from lxdnode.drivers.storage.ceph.devices import RbdDevices
from lxdnode.drivers.storage.ceph.images import DESCRIPTION, FILESYSTEM, MOUNT_OPTIONS, RbdImages, name_of
from lxdnode.drivers.storage.ceph.osd_pool import PRISTINE, REUSE_ID, OsdPool
from lxdnode.drivers.storage.fsutil import sync

logger = structlog.get_logger(__name__)
_SIZE_GRANULARITY = 1 << 20
_ATTACH_TIMEOUT = 30
"""Seconds to wait for the OSD pool when mounting. A starting daemon serves none of its other pools until then."""


class Ceph(BlockDriver, RecoverableDriver):
    """The `ceph` storage driver. `source` is the name of the OSD pool."""

    name: ClassVar[str] = "ceph"
    version: ClassVar[str] = "1"
    is_shared: ClassVar[bool] = True
    capabilities = Capabilities(quotas=True, optimized_images=True)
    _max_description: ClassVar[int] = 32_000

    @property
    def _cli(self) -> CephCli:
        pool = self.config.get("ceph.osd.pool_name") or self.config.get("source") or self.pool
        return CephCli(self._setting("ceph.cluster_name"), self._setting("ceph.user.name"), pool)

    @property
    def _images(self) -> RbdImages:
        features = tuple(split_list(self._setting("ceph.rbd.features")))
        data_pool = self._setting("ceph.osd.data_pool_name")
        return RbdImages(self._cli, self._member_id, features, data_pool, self._setting(REUSE_ID))

    @property
    def _devices(self) -> RbdDevices:
        return RbdDevices(self._cli, self._state / FILES / f"{self.pool}.devices")

    # The pool.

    async def _check_config(self) -> None:
        source, access = self.config.get("source"), self._cli
        if source and source != access.pool:
            raise DriverError(
                'The "source" and "ceph.osd.pool_name" property must not differ for CEPH OSD storage pools'
            )
        await devices.require()
        data_pool = self._images.data_pool
        if data_pool and not await RbdImages(replace(access, pool=data_pool)).has_pool():
            raise DriverError(f'The OSD pool "{data_pool}" of ceph.osd.data_pool_name does not exist: create it first')

    async def create(self) -> dict[str, str]:
        await self._check_config()
        config, access = self.config, self._cli
        async with Rollback() as undo:
            if PRISTINE not in config:
                osd_pool = OsdPool(access, self._images.data_pool)
                reuses = is_true(self.config.get("ceph.osd.force_reuse"))
                groups = str(parse_size(self._setting("ceph.osd.pg_num")))
                claimed = await osd_pool.claim(groups, f"{self._member_id}/{self.pool}", force_reuse=reuses)
                undo.add(f"release the OSD pool {access.pool}", osd_pool.release, {**config, **claimed})
                config = {**config, "source": access.pool, "ceph.osd.pool_name": access.pool, **claimed}
            own = Ceph(self._state, self.pool, without_empty(config))
            undo.add(f"unmount the storage pool {self.pool}", own.unmount)
            await own.mount()
        return own.config

    async def recover(self, describe: DescribeLxdSnapshot) -> dict[str, str]:
        await self._check_config()
        lxd_volumes = await recovery.check(self._images, self._devices)
        claimed = await OsdPool(self._cli, self._images.data_pool).take_over()
        await recovery.convert(self._images, lxd_volumes, describe)
        return without_empty({**self.config, "source": self._cli.pool, "ceph.osd.pool_name": self._cli.pool, **claimed})

    async def delete(self) -> None:
        await self._unmount_all()
        await OsdPool(self._cli).release(self.config)

    async def resources(self) -> Resources:
        return await self._cli.resources()

    async def _attach(self) -> None:
        await devices.require()
        try:
            with trio.fail_after(_ATTACH_TIMEOUT):  # This also fails if Ceph does not respond or the OSD pool is gone.
                is_taken_over = await OsdPool(self._cli).is_taken_over(self.config)
        except trio.TooSlowError:
            raise self._cli.stuck_error(f"Ceph did not respond within {_ATTACH_TIMEOUT} seconds") from None
        if is_taken_over:
            raise DriverError(f'Another pool has taken over the OSD pool "{self._cli.pool}" from pool "{self.pool}"')

    async def _unmount_all(self) -> None:
        await super()._unmount_all()
        await self._devices.close_all()

    async def _detach(self) -> None:
        """Do nothing: an OSD pool has no host resources to release."""

    async def _delete_stale(self) -> None:
        try:
            for name in self._devices.names():
                volume = _volume_of(name, self._suffix)
                if volume and (volume.kind.is_snapshot or volume.kind is Kind.IMAGE):
                    await self._unmount(volume)
            await self._images.delete_stale()
            await super()._delete_stale()
            for volume in await self._list_volumes():  # After a reboot, no directory shows that they exist.
                if volume.kind is Kind.IMAGE and volume.name.startswith(SCRATCH):
                    await self.delete_volume(volume)
        except DriverError as error:
            logger.warning("failed to clean up after a previous daemon process", pool=self.pool, error=str(error))

    # Volumes.

    async def _list_volumes(self) -> list[Volume]:
        volumes = [_volume_of(name, self._suffix) for name in await self._images.names()]
        return [volume for volume in volumes if volume is not None]

    def _name(self, volume: Volume) -> str:
        return name_of(volume) + (self._suffix if volume.kind is Kind.IMAGE else "")

    async def _encoded_descriptions(self, volumes: Collection[Volume]) -> dict[Volume, str]:
        listed = set(await self._list_volumes())
        return {
            volume: (await self._images.metadata(self._name(holder))).get(DESCRIPTION, "")
            for volume in volumes
            if (holder := holder_of(volume, listed)) in listed
        }

    async def _store_description(self, volume: Volume, encoded: str) -> None:
        await self._images.set_metadata(self._name(volume), DESCRIPTION, encoded)

    def location(self, volume: Volume) -> str:
        return f"the RBD image {self._cli.image(self._name(volume))}"

    @property
    def _suffix(self) -> str:
        """Name suffix of this member's image volumes. Each member unpacks and deletes its own."""
        return f"_{self._member_id}"

    @property
    def _member_id(self) -> str:
        """An ID that distinguishes this member among all users of the OSD pool, including its other storage pools."""
        return sha256(f"{socket.gethostname()}:{self._state}:{self._setting(REUSE_ID)}".encode()).hexdigest()[:8]

    async def _create_device(self, volume: Volume, size: int, kind: str) -> None:
        await self._images.create(self._name(volume), await self._rounded(volume, size))
        await self._images.set_metadata(self._name(volume), FILESYSTEM, kind)

    async def _open(self, volume: Volume) -> Path:
        return await self._devices.open(self._name(volume))

    @asynccontextmanager
    async def mounted(self, volume: Volume) -> AsyncIterator[Path]:
        """Mount a volume during the `async with` block, activating it temporarily if it is not active on this host."""
        is_here = self.path(volume).exists()
        try:
            if not is_here:
                await self.activate(volume)
            async with super().mounted(volume) as path:
                yield path
        finally:
            if not is_here:
                with trio.CancelScope(shield=True):
                    await self.release(volume)

    @asynccontextmanager
    async def _mounted_read_only(self, volume: Volume) -> AsyncIterator[Path]:
        holder = holder_of(volume, await self._list_volumes())
        async with (
            self._devices.read_only(self._name(holder)) as device,
            read_only_mount.mounted(device, self.mount_point) as path,
        ):
            yield path

    async def is_taken_over(self, volume: Volume) -> bool:
        return not await self._devices.is_open(self._name(volume))

    async def evict(self, volume: Volume, confirm: Callable[[], Awaitable[None]]) -> None:
        await self._devices.evict(self._name(volume), confirm)

    async def _is_usable(self, volume: Volume) -> bool:
        return await super()._is_usable(volume) and not await self.is_taken_over(volume)

    async def _unmount(self, volume: Volume) -> None:
        await super()._unmount(volume)
        await self._devices.close(self._name(volume))

    async def _filesystem_type(self, volume: Volume) -> str:
        return (await self._images.metadata(self._name(volume))).get(FILESYSTEM, "")

    async def _options(self, volume: Volume) -> str:
        return (await self._images.metadata(self._name(volume))).get(MOUNT_OPTIONS, "")

    async def configure_volume(self, volume: Volume) -> None:
        await self._images.set_metadata(self._name(volume), MOUNT_OPTIONS, volume.config.get(MOUNT_OPTIONS, ""))

    async def usage(self, volume: Volume) -> int | None:
        used = await super().usage(volume)
        if used is None and is_true(self._setting("ceph.rbd.du")):
            return await self._images.usage(self._name(volume))
        return used

    async def _size(self, volume: Volume) -> int:
        return await self._images.size(self._name(volume))

    async def _rounded(self, volume: Volume, size: int) -> int:
        return -(-size // _SIZE_GRANULARITY) * _SIZE_GRANULARITY

    async def _resize(self, volume: Volume, size: int) -> None:
        await self._images.resize(self._name(volume), size)

    async def _clone(self, source: Volume, target: Volume) -> None:
        if self.path(source).is_mount():  # Flush this host's pending writes to the RBD image.
            await sync(self.path(source))
        await self._images.clone(self._name(source), self._name(target))
        # Otherwise it keeps the mount options of its source.
        if target.config.get(MOUNT_OPTIONS) or source.kind is not Kind.IMAGE:
            await self.configure_volume(target)

    async def copy_volume(
        self, source: Volume, target: Volume, *, origin: Driver | None = None, freezer: Freezer | None = None
    ) -> Path:
        path = await super().copy_volume(source, target, origin=origin, freezer=freezer)
        if source.kind is not Kind.IMAGE and not target.kind.is_snapshot:
            is_apart = source.kind is target.kind and is_false(self.config.get("ceph.rbd.clone_copy"))
            async with Rollback() as undo:
                undo.add(f"remove {target}", self.delete_volume, target)
                await self._images.flatten_if_needed(self._name(target), always=is_apart)
        return path

    async def check_restore(
        self, snapshot: Volume, volume: Volume, size: int, deleted: Collection[Volume], *, keeps_old: bool = False
    ) -> None:
        await super().check_restore(snapshot, volume, size, deleted, keeps_old=keeps_old)
        await self._check_replaceable(volume, [volume, *deleted])

    async def _check_replaceable(self, volume: Volume, deleted: Collection[Volume]) -> None:
        """Raise `RestoreRefused` if replacing a volume would take something foreign with the images of `deleted`."""
        for part in deleted:
            if obstacle := await self._images.deletion_obstacle(self._name(part)):
                raise RestoreRefused(f"Cannot replace {volume}: {obstacle}")

    @asynccontextmanager
    async def _replacing(self, volume: Volume, source: Volume) -> AsyncIterator[Volume]:
        await self._check_replaceable(volume, [volume])
        async with super()._replacing(volume, source) as fresh:
            yield fresh
            await self._images.flatten_if_needed(self._name(fresh), always=False)

    async def _require_idle(self, volume: Volume) -> None:
        await self._devices.wait_until_unused(self._name(volume))

    async def adopt_volume(self, volume: Volume) -> None:
        await self._revert_swap(volume, await self._list_volumes())
        await self._images.mark(self._name(volume))

    async def _rename(self, volume: Volume, renamed: Volume) -> None:
        await self._images.rename(self._name(volume), self._name(renamed))

    async def check_delete(self, volumes: Sequence[Volume]) -> None:
        for volume in volumes:
            if obstacle := await self._images.deletion_obstacle(self._name(volume)):
                raise DriverError(f"Cannot delete {volume}: {obstacle}")

    async def _destroy(self, volume: Volume) -> None:
        await self._images.delete(self._name(volume))


def _volume_of(name: str, suffix: str) -> Volume | None:
    """Return the volume that an RBD image name stands for, or None if it is not one of this member's volumes."""
    kind, _, rest = name.partition("_")
    if kind not in set(Kind):
        return None
    if kind == Kind.IMAGE:
        return Volume(Kind.IMAGE, rest.removesuffix(suffix)) if rest.endswith(suffix) else None
    return Volume(Kind(kind), unquote(rest))
