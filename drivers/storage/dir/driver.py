"""Storage pools that are a plain directory, with one subdirectory per volume.

Quotas need a file system that enforces project quotas. Existing data is never overwritten, and is used only if
`source.recover` is set.
"""

import os
import re
from collections.abc import Callable, Collection, Sequence
from functools import cached_property, partial
from pathlib import Path
from typing import ClassVar, TypeVar

import structlog
import trio

from lxdnode.drivers.command import run
from lxdnode.drivers.config import is_true
from lxdnode.drivers.errors import DriverError, InvalidSetting, RestoreRefused
from lxdnode.drivers.linux import inode_flags, project_quota
from lxdnode.drivers.rollback import Rollback
from lxdnode.drivers.storage import fsutil
from lxdnode.drivers.storage.base import (
    DIRECTORIES,
    NO_PROJECT_QUOTAS,
    POOLS,
    Capabilities,
    Driver,
    Freezer,
    Hook,
    ImageContent,
    Kind,
    Resources,
    Volume,
    no_hook,
    restrict_to_root,
)
from lxdnode.drivers.storage.usage import Gauge, Space, of_file_system, space_of_file_system

logger = structlog.get_logger(__name__)
T = TypeVar("T")
_DELETE_CONCURRENCY = 4
"""Number of volumes to delete concurrently. Each deletion mostly waits for the disk."""
_POOL_ENTRIES = {
    *(directory for directory, _mode in DIRECTORIES.values()),
    *("custom-metadata", "lost+found"),
    *("buckets", "containers-snapshots", "virtual-machines", "virtual-machines-snapshots"),  # LXD's.
}
"""What the top directory of a pool can contain, besides hidden files."""
_IMAGE_VOLUME = re.compile(r"[0-9a-f]{64}|\..+")
"""Matches the names in a pool's `images`: a fingerprint, or the hidden name of a replica or a temporary volume."""
REPLACED = ".replaced-"
"""Prefix of the directories at the top of a pool that hold the files which a refresh has replaced."""
FULL_VOLUME_RATIO = 1.05
"""Usage, relative to the quota, that a full volume or a copy of it may have because of metadata."""


class Dir(Driver):
    """The `dir` storage driver.

    `source` defaults to the pool's mount point; any other directory is bind-mounted there.
    """

    name: ClassVar[str] = "dir"
    version: ClassVar[str] = "1"
    clones_volumes = False

    @property
    def capabilities(self) -> Capabilities:
        return Capabilities(quotas=project_quota.is_enforced(self.mount_point))

    @cached_property
    def source(self) -> Path:
        """The directory that holds the pool's data."""
        given = self.config.get("source", "")
        return Path(os.path.normpath(given)) if given else self.mount_point

    @property
    def _is_recovered(self) -> bool:
        return is_true(self.config.get("source.recover"))

    async def create(self) -> dict[str, str]:
        self._check_source()
        async with Rollback() as undo:
            if self._is_recovered:
                self._require_pool_layout(self.source)
            elif not self.source.exists():
                undo.add(f"remove {self.source}", self._remove, self.source)
                self.source.parent.mkdir(parents=True, exist_ok=True)
                await self._make(self.source)
            elif any(self.source.iterdir()):
                raise DriverError(
                    "The provided directory is not empty: the source of a new storage pool must be an empty directory. "
                    "To use the volumes in it, set source.recover=true"
                )
            undo.add(f"unmount {self.mount_point}", self.unmount)
            await self.mount()
        return {**self.config, "source": str(self.source)}

    def _require_pool_layout(self, directory: Path) -> None:
        """Raise `DriverError` if a directory to recover has other files, which would be deleted with the pool."""
        names = [path.name for path in directory.iterdir()] if directory.is_dir() else []  # Else mounting fails.
        if foreign := sorted(name for name in names if name not in _POOL_ENTRIES and not name.startswith(".")):
            raise DriverError(
                f'Cannot recover the pool: {self.source} has "{foreign[0]}", which is not part of a storage pool. Set '
                "source to the pool's own directory, or move the other files away"
            )

    def _check_source(self) -> None:
        if not self.source.is_absolute():
            raise InvalidSetting('invalid "source" property')
        if self.source.is_relative_to(self._state) and self.source != self.mount_point:
            raise DriverError(
                f'DIR storage pool requests in LXD directory "{self._state}" are only valid under '
                f'"{self._state / POOLS}" (e.g. source={self.mount_point})'
            )
        if self.source.exists() and not self.source.is_dir():
            raise DriverError(f'The source "{self.source}" is not a directory')

    async def delete(self) -> None:
        is_in_use = await self._has_foreign_files()
        await self.unmount()
        if not is_in_use:
            await self._remove(self.source)

    async def _has_foreign_files(self) -> bool:
        """Return whether a mounted pool has files of another program, and log them. The pool's data is then kept."""
        foreign = await trio.to_thread.run_sync(_foreign_files, self.mount_point) if self.is_mounted else []
        if foreign:
            logger.warning("keeping storage pool data on disk: it has other files", pool=self.pool, files=foreign[:10])
        return bool(foreign)

    async def _make(self, path: Path) -> None:
        """Create the directory of the pool or of a volume."""
        await trio.Path(path).mkdir(mode=0o700)

    async def _remove(self, path: Path) -> None:
        """Recursively delete the directory of the pool or of a volume, if it exists."""
        await fsutil.remove_in_threads(path)

    async def mount(self) -> None:
        if not self.source.is_dir():
            raise DriverError(f'The source "{self.source}" of storage pool "{self.pool}" does not exist')
        self.mount_point.parent.mkdir(mode=0o711, parents=True, exist_ok=True)
        self.mount_point.mkdir(mode=0o700, exist_ok=True)
        if not self.is_mounted:
            await run("mount", "--bind", self.source, self.mount_point)
        restrict_to_root(self.mount_point)

    async def unmount(self) -> None:
        if self.source == self.mount_point or not self.mount_point.exists():
            return
        if self.is_mounted:
            await run("umount", self.mount_point)
        self.mount_point.rmdir()

    @property
    def is_mounted(self) -> bool:
        if self.source == self.mount_point:
            return self.source.exists()
        return self.source.exists() and self.mount_point.exists() and self.mount_point.samefile(self.source)

    async def resources(self) -> Resources:
        space = await trio.to_thread.run_sync(os.statvfs, self.mount_point)
        return Resources(
            used=(space.f_blocks - space.f_bfree) * space.f_frsize,
            total=space.f_blocks * space.f_frsize,
            inodes_used=space.f_files - space.f_ffree,
            inodes_total=space.f_files,
        )

    async def gauges(self) -> list[Gauge]:
        return await of_file_system(self.mount_point)

    async def _own_space(self) -> Space:
        return await space_of_file_system(self.mount_point)

    async def create_volume(self, volume: Volume, *, image: ImageContent | None = None) -> Path:
        path = self.path(volume)
        async with Rollback() as undo:
            await self._make_directory(volume)
            undo.add(f"remove {path}", self._remove, path)
            if image is None:
                await fsutil.sync_directories(path.parent)
            else:
                await image.unpack(path)
                await fsutil.sync(path)
        return path

    async def copy_volume(
        self, source: Volume, target: Volume, *, origin: Driver | None = None, freezer: Freezer | None = None
    ) -> Path:
        pool = origin or self
        path = self.path(target)
        async with Rollback() as undo:
            await self._make_directory(target)
            undo.add(f"remove {path}", self._remove, path)
            async with pool.mounted(source) as files:
                await fsutil.copy_into_empty(files, path, limit=pool.config.get("rsync.bwlimit", ""), freezer=freezer)
            await fsutil.sync(path)
        return path

    async def _make_directory(self, volume: Volume) -> None:
        path = await self._prepare_path(volume)
        await self._make(path)
        if project_quota.is_enforced(self.mount_point):  # Now, because symlinks cannot be given a project later.
            await self._run_in_parent(volume, partial(project_quota.assign, path))
        await self._run_in_parent(volume, partial(path.chmod, 0o700 if volume.kind is Kind.IMAGE else 0o711))

    async def _run_in_parent(self, volume: Volume, call: Callable[[], T]) -> T:
        """Run a call that accesses a volume's parent directory, in a worker thread if it is a custom volume.

        A container can keep the custom volumes' directory locked. Other types skip the thread, which speeds up
        container creation.
        """
        return await trio.to_thread.run_sync(call) if volume.kind is Kind.CUSTOM else call()

    async def _prepare_path(self, volume: Volume) -> Path:
        """Create a volume's parent directories and return its path, or raise `DriverError` if that already exists."""
        return await self._run_in_parent(volume, partial(self._make_parents, volume))

    def _make_parents(self, volume: Volume) -> Path:
        path = self.path(volume)
        for above in reversed(path.parents[: volume.name.count("/") + 1]):
            if not above.exists():
                above.mkdir(exist_ok=True)
                above.chmod(DIRECTORIES[volume.kind][1])
        if path.exists():
            raise DriverError(f"Cannot create {volume}: {path} already exists")
        return path

    async def check_restore(
        self, snapshot: Volume, volume: Volume, size: int, deleted: Collection[Volume], *, keeps_old: bool = False
    ) -> None:
        # An instance's refresh makes no copy, and its restore is dropped if the copy fails.
        if self.clones_volumes or volume.kind is not Kind.CUSTOM:
            return
        space = await trio.to_thread.run_sync(os.statvfs, self.mount_point)
        free = space.f_bfree * space.f_frsize
        if space.f_bfree > space.f_blocks // 2:  # A copy of everything fits, so there is no need to measure.
            return
        is_copied_by_cp = self.config.get("rsync.bwlimit", "") in ("", "0")
        if is_copied_by_cp and await trio.to_thread.run_sync(fsutil.supports_reflinks, self.mount_point):
            return
        needed = await fsutil.allocated_size(self.path(snapshot))
        if needed > free:
            raise self._no_room_to_restore(volume, needed, free, "Free some space first")

    async def restore_volume(self, snapshot: Volume, volume: Volume, *, before_change: Hook = no_hook) -> None:
        path = self.path(volume)
        # No volume can have these names.
        fresh = Volume(volume.kind, f".{volume.name}.fresh")
        before = path.with_name(f".{volume.name}.before")
        await trio.to_thread.run_sync(_undo_half_replacement, path, before)
        try:
            await trio.to_thread.run_sync(fsutil.require_no_mounts, path)
            await self._remove(before)
            await self._remove(self.path(fresh))
            async with Rollback() as undo:
                await self.copy_volume(snapshot, fresh)
                undo.add(f"remove {fresh}", self._remove, self.path(fresh))
                await before_change()
                await trio.to_thread.run_sync(_replace, path, self.path(fresh), before)
        except (DriverError, OSError) as error:
            await trio.to_thread.run_sync(_undo_half_replacement, path, before)
            raise RestoreRefused(f"Cannot replace the files of {volume}, which are unchanged: {error}") from error
        await fsutil.sync_directories(path.parent)
        await self._remove(before)
        await fsutil.sync_directories(path.parent)  # Nothing would delete old files that a power cut brings back.

    async def delete_volume(self, volume: Volume) -> None:
        await self.delete_volumes([volume])

    async def delete_volumes(self, volumes: Sequence[Volume]) -> None:
        limiter, failures = trio.CapacityLimiter(_DELETE_CONCURRENCY), list[Exception]()

        async def remove(volume: Volume) -> None:
            try:
                async with limiter:
                    await self._remove(self.path(volume))
            except (DriverError, OSError) as error:
                failures.append(error)

        async with trio.open_nursery() as nursery:
            for volume in volumes:
                nursery.start_soon(remove, volume)
        if failures:
            raise failures[0]
        for directory, volume in {self.path(volume).parent: volume for volume in volumes}.items():
            if directory.is_dir():
                await self._clean_up_parent(volume)

    async def _clean_up_parent(self, volume: Volume) -> None:
        """Sync a removed volume's parent directory, deleting a container's snapshot directory once it is empty."""
        parent = self.path(volume).parent
        if volume.kind is Kind.SNAPSHOT and not any(parent.iterdir()):
            parent.rmdir()
            parent = parent.parent
        await fsutil.sync_directories(parent)

    async def rename_volume(self, volume: Volume, name: str) -> None:
        renamed = Volume(volume.kind, name)
        if await self._run_in_parent(renamed, self.path(renamed).exists):
            raise DriverError(f"Cannot rename {volume}: {self.path(renamed)} already exists")
        self.path(renamed).parent.mkdir(mode=DIRECTORIES[volume.kind][1], exist_ok=True)
        # Renames across directories take a file-system-wide lock, which a container can hold forever.
        await trio.to_thread.run_sync(_rename, self.path(volume), self.path(renamed))
        await self._clean_up_parent(volume)

    async def has_volume(self, volume: Volume) -> bool:
        return await self._run_in_parent(volume, self.path(volume).is_dir)

    async def configure_volume(self, volume: Volume) -> None:
        """Do nothing: volumes of this driver have no settings other than their size."""

    async def set_quota(self, volume: Volume, size: int) -> None:
        if not self.capabilities.quotas:
            raise DriverError(f"Cannot limit {volume}: {NO_PROJECT_QUOTAS}")
        if not await trio.to_thread.run_sync(project_quota.set_limit, self.path(volume), size) and size:
            raise DriverError(
                f"Cannot limit {volume}: it was created without project quotas. Copy it, and set the size on the copy"
            )

    async def usage(self, volume: Volume) -> int | None:
        if not self.capabilities.quotas:
            return None  # Running du is too expensive for a state request. LXD omits it too.
        return await trio.to_thread.run_sync(project_quota.usage, self.path(volume))

    async def exceeds(self, volume: Volume, size: int) -> bool:
        return (await self.usage(volume) or 0) > size * FULL_VOLUME_RATIO


def _foreign_files(pool: Path) -> list[str]:
    """Return the paths in a pool, relative to it, that lxd-node and LXD never create.

    Unknown instance and custom volumes are not included, because those are listed as orphaned volumes.
    """
    images = pool / DIRECTORIES[Kind.IMAGE][0]
    foreign = [path for path in pool.iterdir() if not (path.name in _POOL_ENTRIES or path.name.startswith(REPLACED))]
    if images.is_dir():
        foreign += [path for path in images.iterdir() if not _IMAGE_VOLUME.fullmatch(path.name)]
    return sorted(str(path.relative_to(pool)) for path in foreign)


def _replace(path: Path, fresh: Path, before: Path) -> None:
    """Replace the volume at `path` with `fresh`, moving the old volume to `before`.

    Both renames run in one thread, so that cancellation cannot separate them.
    """
    if path.exists():
        _rename(path, before)
    _rename(fresh, path)


def _undo_half_replacement(path: Path, before: Path) -> None:
    """Put the old volume back if `_replace` was interrupted between its two renames."""
    if before.exists() and not path.exists():
        _rename(before, path)


def _rename(path: Path, new: Path) -> None:
    # A privileged container can make the top directory of a custom volume immutable.
    with inode_flags.suspended(path):
        path.rename(new)
