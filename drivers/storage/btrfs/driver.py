"""Storage pools on btrfs, with a dedicated file system or in a directory of an existing one.

The driver extends the `dir` driver with subvolume snapshots and quotas.
"""

import hashlib
import os
from collections.abc import Callable, Collection, Mapping
from contextlib import nullcontext, suppress
from functools import cached_property, partial
from pathlib import Path
from typing import ClassVar
from uuid import UUID

import structlog
import trio

from lxdnode.drivers.command import run
from lxdnode.drivers.config import is_true, parse_size, without_empty
from lxdnode.drivers.errors import DriverError, InvalidSetting
from lxdnode.drivers.linux import large_files
from lxdnode.drivers.rollback import Rollback
from lxdnode.drivers.storage import backing_device
from lxdnode.drivers.storage.base import Capabilities, Driver, Freezer, Kind, Volume, loop_file_path, restrict_to_root
from lxdnode.drivers.storage.btrfs import backing_filesystem, nesting, quotas, space, staging, subvolumes
from lxdnode.drivers.storage.dir.driver import FULL_VOLUME_RATIO, Dir
from lxdnode.drivers.storage.keys import PREALLOCATE
from lxdnode.drivers.storage.usage import Category, Usage

logger = structlog.get_logger(__name__)


class Btrfs(Dir):
    """The `btrfs` storage driver.

    `source` is a directory on btrfs, a loop file (the default) or a block device. A device is stored by its file system
    UUID, because device names can change.
    """

    name: ClassVar[str] = "btrfs"
    version: ClassVar[str] = os.uname().release
    capabilities = Capabilities(quotas=True, optimized_images=True, subvolumes=True)
    clones_volumes = True
    stream_format = "btrfs"

    @cached_property
    def _file(self) -> Path:
        return loop_file_path(self._state, self.pool)

    @property
    def _uuid(self) -> str:
        given = self.config.get("source", "")
        return "" if "/" in given else given

    @property
    def _is_on_device(self) -> bool:
        return bool(self._uuid) or self.source.is_block_device()

    @property
    def _is_preallocated(self) -> bool:
        return is_true(self.config.get(PREALLOCATE)) and not self._is_on_device

    @property
    def _is_in_directory(self) -> bool:
        return self.config.get("source", "") not in ("", str(self._file)) and not self._is_on_device

    async def create(self) -> dict[str, str]:
        if self._is_in_directory:
            return await self._create_in_directory()
        own, is_new = await self._make_file_system()
        async with Rollback() as undo:
            undo.add(f"remove the storage pool {self.pool}", own.delete if is_new else own.unmount)
            await own.mount()
            if self._is_recovered:
                own._require_pool_layout(own.mount_point)
            elif any(own.mount_point.iterdir()):
                raise DriverError(
                    f"{own.source} contains volumes of another pool. Move it away, or set source.recover=true"
                )
            if self._uuid:
                await backing_filesystem.reserve_device_end(own.mount_point)
        return own.config

    async def _make_file_system(self) -> tuple["Btrfs", bool]:
        """Create the pool's btrfs file system, or find the existing one.

        Returns:
            A driver with the pool's final configuration, and whether the file system was newly created.
        """
        if self._uuid:
            if not await backing_filesystem.exists(self._uuid):
                raise InvalidSetting('invalid "source" property')
            return self, False
        if self._is_recovered:
            return await self._find_file_system(), False
        if self._is_on_device:
            if self.mount_point.is_mount():  # Mounted by a daemon that died before recording the pool.
                return self._with_config(source=await backing_filesystem.uuid_of(self.mount_point), size=""), False
            label = f"lxd-node:{self.pool}"
            if uuid := await backing_filesystem.find(
                self.source, label
            ):  # Likewise. `create` accepts it only if it is empty.
                return self._with_config(source=uuid, size=""), False
            return self._with_config(
                source=await backing_filesystem.create_on_device(self.source, label), size=""
            ), True
        is_new, size = (
            not self._file.exists(),
            self.config.get("size") or f"{backing_device.default_size_gib(self._state)}GiB",
        )
        await backing_filesystem.create_in_file(
            self._file, parse_size(size), self.pool, preallocate=self._is_preallocated
        )
        return self._with_config(source=str(self._file), size=size), is_new

    async def _find_file_system(self) -> "Btrfs":
        """Return a driver for the existing file system in the pool's device or loop file."""
        if self._is_on_device:
            if uuid := await backing_device.probe(self.source, "UUID", ("btrfs",)):
                return self._with_config(source=uuid, size="")
            raise DriverError(f"Cannot recover the pool: {self.source} has no btrfs file system")
        return self._with_config(source=str(self._file), size=backing_device.require_loop_file(self._file))

    async def _create_in_directory(self) -> dict[str, str]:
        """Create the pool in a directory of an existing btrfs file system.

        If the directory exists and is empty, it is replaced by a subvolume, which can be listed and deleted.
        """
        if self._is_recovered and self.source.is_file():
            raise DriverError(f"Cannot recover the pool: move {self.source} to {self._file}, and do not set a source")
        self._check_source()
        if await backing_filesystem.uuid_of(self.source):
            raise DriverError(f'The source "{self.source}" is the root of a file system. Specify a directory inside it')
        async with Rollback() as undo:
            if self.source.is_dir() and not subvolumes.is_subvolume(self.source) and not any(self.source.iterdir()):
                undo.add(f"recreate {self.source}", self.source.mkdir)
                self.source.rmdir()
            return await super().create()

    def _with_config(self, **config: str) -> "Btrfs":
        return Btrfs(self._state, self.pool, without_empty({**self.config, **config}))

    async def delete(self) -> None:
        if self._is_in_directory:
            await super().delete()
            return
        is_in_use = await self._has_foreign_files()
        await self.unmount()
        if is_in_use:
            return
        if self._uuid:
            await backing_filesystem.wipe(self._uuid)
        large_files.unlink(self._file)

    async def mount(self) -> None:
        """Mount the pool, or remount it with the current `btrfs.mount_options`.

        A pool in a directory of an existing file system keeps that file system's options.
        """
        if self._is_in_directory:
            await super().mount()
            return
        self.mount_point.parent.mkdir(mode=0o711, parents=True, exist_ok=True)
        self.mount_point.mkdir(mode=0o700, exist_ok=True)
        options = self.config.get("btrfs.mount_options") or "defaults"
        if self._is_preallocated:  # Linux 6.2 discards by default, which would punch holes into the loop file.
            options = f"nodiscard,{options}"
        if self.is_mounted:
            await run("mount", "--options-mode", "ignore", "-o", f"remount,{options}", self.mount_point)
        elif self._uuid:
            await run("mount", "-t", "btrfs", "-o", options, f"UUID={self._uuid}", self.mount_point)
        else:
            await run("mount", "-t", "btrfs", "-o", f"loop,{options}", self._file, self.mount_point)
            await backing_device.enable_direct_io(self._file)
        restrict_to_root(self.mount_point)

    async def grow(self) -> None:
        if self.source == self._file:
            spread = partial(run, "btrfs", "filesystem", "resize", "max", self.mount_point)
            await backing_device.grow(
                self._file, self.config.get("size", ""), spread, preallocate=self._is_preallocated
            )

    @property
    def is_mounted(self) -> bool:
        return super().is_mounted if self._is_in_directory else self.mount_point.is_mount()

    async def unmount(self) -> None:
        if self._is_in_directory:
            await super().unmount()
        elif self.mount_point.exists():
            if self.is_mounted:
                await run("umount", self.mount_point)
            self.mount_point.rmdir()

    async def _make(self, path: Path) -> None:
        await trio.to_thread.run_sync(subvolumes.create, path)

    async def _remove(self, path: Path) -> None:
        if await trio.to_thread.run_sync(subvolumes.is_subvolume, path):
            try:
                await trio.to_thread.run_sync(subvolumes.delete, path)
            except DriverError:  # Even deleting a nested subvolume needs space within the quota.
                await quotas.limit(path, 0)
                await trio.to_thread.run_sync(subvolumes.delete, path)
            if _is_nearly_full(path.parent):
                await space.reclaim(path.parent)
        else:
            await super()._remove(path)

    async def copy_volume(
        self, source: Volume, target: Volume, *, origin: Driver | None = None, freezer: Freezer | None = None
    ) -> Path:
        if origin is None or self.shares_storage_with(origin):
            async with freezer() if freezer else nullcontext():
                if await self._snapshot((origin or self).path(source), await self._prepare_path(target)):
                    return self.path(target)
        return await super().copy_volume(source, target, origin=origin, freezer=freezer)

    async def _snapshot(self, source: Path, target: Path) -> bool:
        """Snapshot a subvolume including nested ones, and return whether that was possible."""
        return await trio.to_thread.run_sync(
            lambda: subvolumes.is_subvolume(source) and _snapshot_and_resume_quotas(source, target)
        )

    def shares_storage_with(self, other: Driver) -> bool:
        if super().shares_storage_with(other):
            return True
        own = subvolumes.file_system(self.mount_point)
        return isinstance(other, Btrfs) and subvolumes.file_system(other.mount_point) == own

    async def snapshot_ids(self, snapshots: Collection[Volume]) -> dict[Volume, str]:
        ids = {}
        for snapshot in snapshots:
            with suppress(DriverError):
                ids[snapshot] = await trio.to_thread.run_sync(_snapshot_id, self.path(snapshot))
        return ids

    async def keep_snapshot_id(self, snapshot: Volume, id: str) -> None:
        try:
            source = UUID(id.partition(".")[0])
        except ValueError:
            return
        await trio.to_thread.run_sync(subvolumes.set_source_uuid, self.path(snapshot), source)

    async def delete_leftovers(self) -> None:
        await staging.delete_stale(self)
        await trio.to_thread.run_sync(quotas.delete_stale_qgroups, self.mount_point)

    async def set_quota(self, volume: Volume, size: int) -> None:
        await quotas.limit(self.path(volume), size)

    def _has_become_read_only(self) -> bool:
        return "ro" not in self.config.get("btrfs.mount_options", "").split(",") and super()._has_become_read_only()

    async def reenable_quotas(self) -> None:
        await trio.to_thread.run_sync(quotas.resume, self.mount_point)

    async def usage(self, volume: Volume) -> int | None:
        return await quotas.usage(self.path(volume))

    async def estimate_usage(self, volume: Volume, previous: Usage | None = None) -> Usage | None:
        known = await super().estimate_usage(volume)
        return known or await space.estimate(self.mount_point, self.path(volume), previous)

    async def space_by_category(self, categorize: Callable[[Volume], Category]) -> Mapping[Category, int]:
        images = await trio.Path(self.path(Volume(Kind.IMAGE, ""))).glob("*")
        volumes = [*await self.list_local_volumes(), *(Volume(Kind.IMAGE, image.name) for image in images)]
        paths = await trio.to_thread.run_sync(lambda: {self.path(volume): categorize(volume) for volume in volumes})
        return await space.by_category(self.mount_point, paths)

    async def exceeds(self, volume: Volume, size: int) -> bool:
        return await quotas.measure(self.path(volume)) > size * FULL_VOLUME_RATIO


def _snapshot_id(path: Path) -> str:
    """Return the UUID of the snapshot that a snapshot was first copied from, or else its own. Blocks.

    A digest of the nested subvolumes follows, because a copy in which they have become directories is no usable base.
    """
    if not subvolumes.is_subvolume(path):
        raise DriverError(f"{path} is not a btrfs subvolume")
    id = (subvolumes.source_uuid(path) or subvolumes.own_uuid(path)).hex
    if nested := sorted(os.fsencode(subvolume.path) for subvolume in nesting.find(path)):
        return f"{id}.{hashlib.sha256(bytes(1).join(nested)).hexdigest()[:16]}"
    return id


def _snapshot_and_resume_quotas(source: Path, target: Path) -> bool:
    """Take a snapshot and resume quota accounting, in one thread so that cancellation cannot separate them.

    A snapshot that was rolled back also stops the accounting.
    """
    try:
        return nesting.snapshot(source, target)
    finally:
        try:
            quotas.rescan_after_snapshot(source)
        except DriverError as error:  # The snapshot is still complete.
            logger.error("failed to resume btrfs quota accounting", error=str(error))


def _is_nearly_full(path: Path) -> bool:
    """Return whether at most a tenth of the file system is free."""
    statvfs = os.statvfs(path)
    return statvfs.f_bavail * 10 <= statvfs.f_blocks
