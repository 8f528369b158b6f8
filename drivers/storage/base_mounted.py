"""Base class for storage drivers in which each volume is a separately mounted file system.

It decides where and when volumes are mounted, and rolls back partly created ones. The pool's mount point is a small
tmpfs with one directory per volume.
"""

import os
import re
from abc import abstractmethod
from collections import defaultdict
from collections.abc import AsyncIterator, Collection
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext
from pathlib import Path

import structlog
import trio

from lxdnode.drivers.command import run
from lxdnode.drivers.errors import DriverError, RestoreRefused
from lxdnode.drivers.linux import mountinfo
from lxdnode.drivers.rollback import Rollback
from lxdnode.drivers.storage import fsutil, read_only_mount
from lxdnode.drivers.storage.base import (
    DIRECTORIES,
    Driver,
    Freezer,
    Hook,
    ImageContent,
    Kind,
    Volume,
    no_hook,
    restrict_to_root,
)

logger = structlog.get_logger(__name__)
_ALWAYS_MOUNTED = (Kind.CONTAINER, Kind.CUSTOM)
"""Volume types that stay mounted while their pool is in use. Others are mounted only on demand."""
_mount_locks: defaultdict[Path, trio.Semaphore] = defaultdict(lambda: trio.Semaphore(1))
"""Serializes access to each snapshot or image. A semaphore, because an aborted stream is closed by another task."""
_initialized_pools: set[Path] = set()
"""Pools whose volumes this process has mounted. A previous daemon may have left that half done."""
_activation_locks: defaultdict[Path, trio.Semaphore] = defaultdict(lambda: trio.Semaphore(1))
"""Keeps a volume from being activated while an operation needs it unmounted."""
_SWAP_NAME = re.compile(r"\.(.+)\.(?:fresh|old)")
"""Matches the temporary volumes of `_replacing`. No project or instance has a name that starts with a dot."""


class MountingDriver(Driver):
    """A storage driver whose volumes must be mounted individually.

    The methods that subclasses implement raise `DriverError` on failure, and can be repeated after a crash.
    """

    @abstractmethod
    async def _attach(self) -> None:
        """Make the pool's backing storage available, including after a reboot."""

    @abstractmethod
    async def _detach(self) -> None:
        """Release the pool's backing storage. All volumes are already unmounted."""

    async def _delete_stale(self) -> None:
        """Delete leftovers of a previous daemon process that are not volumes."""

    @abstractmethod
    async def _list_volumes(self) -> list[Volume]:
        """Return all volumes in the pool."""

    @abstractmethod
    async def _make(self, volume: Volume) -> None:
        """Create a volume with an empty file system."""

    @abstractmethod
    async def _mount(self, volume: Volume, path: Path, options: str) -> None:
        """Mount a volume with the pool's mount options plus the comma-separated `options`, which may be empty."""

    async def _unmount(self, volume: Volume) -> None:
        """Unmount a volume if it is mounted, or raise `DriverError` if it is busy."""
        path = self.path(volume)
        while await trio.to_thread.run_sync(fsutil.is_mount, path):
            await run("umount", path)

    async def _can_clone(self, source: Volume, target: Volume) -> bool:
        """Return whether `target`, with its configured size, can be created as a clone of `source`."""
        return True

    @abstractmethod
    async def _clone(self, source: Volume, target: Volume) -> None:
        """Create `target` as a point-in-time clone of `source`."""

    async def _make_replacement(self, source: Volume, fresh: Volume) -> None:
        """Create the unmounted volume `fresh` for `_replacing`, with the files of `source`."""
        await self._clone(source, fresh)

    async def _require_idle(self, volume: Volume) -> None:
        """Raise `DriverError` if a volume that is not mounted here is used by another mount namespace or host."""

    @abstractmethod
    async def _rename(self, volume: Volume, renamed: Volume) -> None:
        """Rename an unmounted volume."""

    @abstractmethod
    async def _destroy(self, volume: Volume) -> None:
        """Delete an unmounted volume if it exists."""

    # The pool.

    async def mount(self) -> None:
        await self._attach()
        if not self.is_mounted:
            self.mount_point.parent.mkdir(mode=0o711, parents=True, exist_ok=True)
            self.mount_point.mkdir(mode=0o700, exist_ok=True)
            options = "mode=0700,size=1m,nosuid,nodev,noexec"
            await run("mount", "-t", "tmpfs", "-o", options, self.name, self.mount_point)
            _initialized_pools.discard(self.mount_point)
        restrict_to_root(self.mount_point)
        if self.mount_point not in _initialized_pools:
            await read_only_mount.remove_leftovers(self.mount_point)
            await self._delete_stale()
            listed = set() if self.is_shared else set(await self._list_volumes())
            for volume in sorted(set(map(_subject_of, listed)), key=lambda volume: volume.path):
                await self._set_up_volume(volume, listed)
            _initialized_pools.add(self.mount_point)

    async def _set_up_volume(self, volume: Volume, listed: Collection[Volume]) -> None:
        """Set up one volume when its pool is mounted. Failures are logged, so that the other volumes stay usable."""
        try:
            await self._recover_and_expose(volume, listed)
            if volume.kind not in _ALWAYS_MOUNTED:  # A daemon may have died while it was mounted.
                await self._unmount(volume)
        except DriverError as error:
            logger.error("failed to mount a volume", pool=self.pool, volume=str(volume), error=str(error))

    @property
    def is_mounted(self) -> bool:
        return self.mount_point.is_mount()

    async def is_readable(self, volume: Volume) -> bool:
        is_listed = await super().is_readable(volume)
        return is_listed and await trio.to_thread.run_sync(os.path.ismount, self.path(volume))

    def _has_become_read_only(self) -> bool:
        """Return whether the volumes of all containers are read-only. A fault of only some is not the pool's."""
        prefix = f"{self.mount_point.resolve() / DIRECTORIES[Kind.CONTAINER][0]}/"
        states = {is_writable for point, is_writable in mountinfo.writability().items() if point.startswith(prefix)}
        return states == {False}

    async def unmount(self) -> None:
        if self.is_mounted:
            await self._unmount_all()
            await self._detach()

    async def _unmount_all(self) -> None:
        if self.is_mounted:
            await run("umount", "--recursive", self.mount_point)
        if self.mount_point.exists():
            self.mount_point.rmdir()

    # Volume mount points.

    async def _expose(self, volume: Volume) -> None:
        """Create a volume's mount point, and mount it unless it is a snapshot or image.

        If mounting fails, the directory is removed so that nothing is written to it.
        """
        path = self.path(volume)
        if fsutil.is_mount(path):
            return
        directory, mode = DIRECTORIES[volume.kind]
        for above in reversed(path.relative_to(self.mount_point / directory).parents):
            (self.mount_point / directory / above).mkdir(mode=mode, exist_ok=True)
        path.mkdir(mode=0o700, exist_ok=True)
        if volume.kind in _ALWAYS_MOUNTED:
            async with Rollback() as undo:
                undo.add(f"remove {path}", self._unexpose, volume)
                await self._mount(volume, path, "")

    async def _unexpose(self, volume: Volume) -> None:
        path = self.path(volume)
        await self._unmount(volume)
        if path.is_dir():
            path.rmdir()
        if volume.kind is Kind.SNAPSHOT and path.parent.is_dir() and not any(path.parent.iterdir()):
            path.parent.rmdir()

    async def activate(self, volume: Volume) -> None:
        if volume.kind not in _ALWAYS_MOUNTED:
            await self._expose(volume)
            return
        async with _activation_locks[self.path(volume)]:
            if fsutil.is_mount(self.path(volume)) and not await self._is_usable(volume):
                await self._unmount_failed(volume)
            if not fsutil.is_mount(self.path(volume)):
                await self._recover_and_expose(volume, await self._list_volumes())

    async def _unmount_failed(self, volume: Volume) -> None:
        """Unmount a volume that is not usable, so that it can be mounted anew."""
        await self._unexpose(volume)

    async def _is_usable(self, volume: Volume) -> bool:
        """Return whether a mounted volume is writable."""
        return not os.statvfs(self.path(volume)).f_flag & os.ST_RDONLY

    async def release(self, volume: Volume) -> None:
        await self._unexpose(volume)

    @asynccontextmanager
    async def _unmounted(self, volume: Volume) -> AsyncIterator[None]:
        """Keep a volume unmounted during the `async with` block."""
        async with _activation_locks[self.path(volume)]:
            async with Rollback() as undo:
                undo.add(f"mount {volume} again", self._expose, volume)
                await self._unexpose(volume)
                yield
            await self._expose(volume)

    @asynccontextmanager
    async def mounted(self, volume: Volume) -> AsyncIterator[Path]:
        path = self.path(volume)
        if volume.kind in _ALWAYS_MOUNTED:
            yield path
            return
        async with _mount_locks[path], self._mounted_with(volume, "nosuid,nodev,noexec"):
            yield path

    @asynccontextmanager
    async def read_only(self, volume: Volume) -> AsyncIterator[Path]:
        path = self.path(volume)
        if volume.kind in _ALWAYS_MOUNTED and path.is_mount():
            yield path
            return
        async with _mount_locks[path], self._mounted_read_only(volume) as files:
            yield files

    def _mounted_read_only(self, volume: Volume) -> AbstractAsyncContextManager[Path]:
        """Mount a volume during the `async with` block without writing to it, and yield the mount point."""
        return self._mounted_with(volume, "ro,nosuid,nodev,noexec")

    @asynccontextmanager
    async def _mounted_with(self, volume: Volume, options: str) -> AsyncIterator[Path]:
        path = self.path(volume)
        try:
            if not path.is_mount():
                await self._mount(volume, path, options)
            yield path
        finally:
            with trio.CancelScope(shield=True):
                await self._unmount(volume)

    # Replacing a volume.

    @asynccontextmanager
    async def _replacing(self, volume: Volume, source: Volume) -> AsyncIterator[Volume]:
        """Yield an unmounted copy of `source`, which replaces `volume` if the `async with` block succeeds.

        `source` may be `volume` itself, which is unmounted meanwhile. The copy gets the configuration of `volume`.

        The swap is two renames: the volume is set aside, and the copy takes its name. Until the second rename, a
        failure leaves the old contents. So does a crash, because whichever host next activates a container or custom
        volume renames the old contents back. Rejected: deleting the volume first, which `rbd` does in several steps.
        Rejected: going on with the copy after a crash, because the database still describes the old contents.
        """
        fresh, old = _swap_volumes(volume)
        async with self._unmounted(volume):
            await self._settle_swap(volume)
            exists = await self.has_volume(volume)  # A restore also recreates a volume that has been lost.
            if exists:
                await self._require_idle(volume)
            async with Rollback() as undo:
                undo.add(f"remove the replacement of {volume}", self._settle_swap, volume)
                await self._make_replacement(source, fresh)
                yield fresh
                await self._unexpose(fresh)
                if exists:
                    await self._require_idle(volume)  # Another host may have taken it over by now.
                    await self._rename(volume, old)
                    await self._require_idle(old)  # Only now can no other host find it by its name.
                await self._rename(fresh, volume)
            await self._discard([old])

    async def _revert_swap(self, volume: Volume, listed: Collection[Volume]) -> list[Volume]:
        """Give a volume its name back if an interrupted swap has set it aside, and return the swap's other leftovers.

        Args:
            listed: The result of `_list_volumes`.
        """
        fresh, old = _swap_volumes(volume)
        leftovers = [leftover for leftover in (fresh, old) if leftover in listed]
        if holder_of(volume, listed) == old:
            await self._rename(old, volume)
            leftovers.remove(old)
        return leftovers

    async def _settle_swap(self, volume: Volume) -> None:
        """Revert a swap that did not complete, and delete its temporary volumes."""
        for leftover in await self._revert_swap(volume, await self._list_volumes()):
            await self._unexpose(leftover)
            await self._destroy(leftover)

    async def _recover_and_expose(self, volume: Volume, listed: Collection[Volume]) -> None:
        """Like `_expose`, but also recover from an interrupted swap. `listed` is the result of `_list_volumes`."""
        leftovers = await self._revert_swap(volume, listed) if volume.kind in _ALWAYS_MOUNTED else []
        await self._expose(volume)
        await self._discard(leftovers)  # Last, because only the mount shows that no other host has the volume.

    async def _discard(self, leftovers: Collection[Volume]) -> None:
        """Delete the temporary volumes of a swap. A failure is only logged, because the volume itself is usable."""
        for leftover in leftovers:
            try:
                await self._unexpose(leftover)
                await self._destroy(leftover)
            except DriverError as error:
                logger.warning("failed to delete a volume", pool=self.pool, volume=str(leftover), error=str(error))

    # Volumes.

    async def create_volume(self, volume: Volume, *, image: ImageContent | None = None) -> Path:
        async with self._creating(volume):
            await self._make(volume)
            await self._expose(volume)
            async with self.mounted(volume) as path:
                path.chmod(DIRECTORIES[volume.kind][1])
                for left in path.iterdir():  # Remove ext4's `lost+found`. Its tools recreate it when needed.
                    left.rmdir()
                if image is not None:
                    await image.unpack(path)
                await fsutil.sync(path)
        return self.path(volume)

    @asynccontextmanager
    async def _creating(self, volume: Volume) -> AsyncIterator[None]:
        """Delete a new volume if the `async with` block fails. Raises `DriverError` if the volume already exists."""
        if await self.has_volume(volume):
            raise DriverError(f"Cannot create {volume}: {self.location(volume)} already exists")
        async with Rollback() as undo:
            undo.add(f"remove {volume}", self.delete_volume, volume)
            yield

    async def copy_volume(
        self, source: Volume, target: Volume, *, origin: Driver | None = None, freezer: Freezer | None = None
    ) -> Path:
        origin = origin or self
        if origin.mount_point == self.mount_point and await self._can_clone(source, target):
            async with self._creating(target):
                async with freezer() if freezer else nullcontext():
                    await self._clone(source, target)
                await self._expose(target)
            return self.path(target)
        await self._copy_files(source, await self.sized_for_copy(target, source, origin), origin, freezer)
        return self.path(target)

    async def _copy_files(self, source: Volume, target: Volume, origin: Driver, freezer: Freezer | None) -> None:
        """Create `target` with a new file system, and copy the files of `source` in the pool `origin` into it."""
        async with Rollback() as undo:
            await self.create_volume(target)
            undo.add(f"remove {target}", self.delete_volume, target)
            async with origin.mounted(source) as files, self.mounted(target) as path:
                await fsutil.copy_into_empty(files, path, limit=origin.config.get("rsync.bwlimit", ""), freezer=freezer)
                await fsutil.sync(path)

    async def restore_volume(self, snapshot: Volume, volume: Volume, *, before_change: Hook = no_hook) -> None:
        may_have_swapped = False
        try:
            async with self._replacing(volume, snapshot):
                await before_change()
                may_have_swapped = True
        except DriverError as error:
            if may_have_swapped or isinstance(error, RestoreRefused):
                raise
            raise RestoreRefused(f"{error}. The {volume} is unchanged") from error

    async def delete_volume(self, volume: Volume) -> None:
        if volume.kind in _ALWAYS_MOUNTED:  # Otherwise its former contents could return under the same name.
            await self._settle_swap(volume)
        await self._unexpose(volume)
        await self._destroy(volume)

    async def rename_volume(self, volume: Volume, name: str) -> None:
        renamed = Volume(volume.kind, name)
        if await self.has_volume(renamed):
            raise DriverError(f"Cannot rename {volume}: {self.location(renamed)} already exists")
        if volume.kind in _ALWAYS_MOUNTED:
            await self._settle_swap(volume)
        async with Rollback() as undo:
            undo.add(f"mount {volume} again", self._expose, volume)
            await self._unexpose(volume)
            await self._rename(volume, renamed)
        await self._expose(renamed)

    async def volumes(self) -> list[Volume]:
        return [volume for volume in await self._existing_volumes() if volume.kind is not Kind.IMAGE]

    async def has_volume(self, volume: Volume) -> bool:
        return volume in await self._existing_volumes()

    async def _existing_volumes(self) -> list[Volume]:
        """Return the pool's volumes. The temporary volumes of a swap count as the volume that is being replaced."""
        return list(dict.fromkeys(map(_subject_of, await self._list_volumes())))


def _swap_volumes(volume: Volume) -> tuple[Volume, Volume]:
    """Return the temporary volumes that hold the new and the old contents of a volume during a swap."""
    return Volume(volume.kind, f".{volume.name}.fresh", volume.config), Volume(volume.kind, f".{volume.name}.old")


def holder_of(volume: Volume, listed: Collection[Volume]) -> Volume:
    """Return the one among a pool's stored volumes that has the contents of `volume`.

    That is `volume` itself, unless an interrupted swap has set it aside.
    """
    _fresh, old = _swap_volumes(volume)
    return old if old in listed and volume not in listed else volume


def _subject_of(volume: Volume) -> Volume:
    """Return the volume that a temporary volume of a swap belongs to. Any other volume is returned unchanged."""
    match = _SWAP_NAME.fullmatch(volume.name) if volume.kind in _ALWAYS_MOUNTED else None
    return Volume(volume.kind, match[1]) if match else volume
