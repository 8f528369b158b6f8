"""Pools that are a directory, and volumes that are directories in it.

Owns where the directory is and that nothing foreign is taken into use or removed; refuses quotas, which a plain
directory does not have."""

import os
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import ClassVar, TypeVar

import trio

from lxdnode.drivers.command import run
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.host import inode_flags
from lxdnode.drivers.storage import tree
from lxdnode.drivers.storage.base import (
    DIRECTORIES,
    POOLS,
    Capabilities,
    Driver,
    ImageContent,
    Kind,
    Resources,
    Still,
    Volume,
    close_pool,
)
from lxdnode.drivers.storage.gauges import Gauge, of_file_system
from lxdnode.drivers.undo import Undo

T = TypeVar("T")
_AT_A_TIME = 4
"""How many volumes are removed together: each waits for the disk most of the time."""


class Dir(Driver):
    """A pool in the directory `source`, by default the mount point itself; another one is bound there."""

    name: ClassVar[str] = "dir"
    version: ClassVar[str] = "1"
    capabilities = Capabilities()

    @property
    def source(self) -> Path:
        """The directory that holds the pool."""
        given = self.config.get("source", "")
        return Path(os.path.normpath(given)) if given else self.mount_point

    async def create(self) -> dict[str, str]:
        self._check_source()
        async with Undo() as undo:
            if not self.source.exists():
                undo.add(f"remove {self.source}", self._remove, self.source)
                self.source.parent.mkdir(parents=True, exist_ok=True)
                await self._make(self.source)
            elif any(self.source.iterdir()):
                raise DriverError("The provided directory is not empty")
            undo.add(f"unmount {self.mount_point}", self.unmount)
            await self.mount()
        return {**self.config, "source": str(self.source)}

    def _check_source(self) -> None:
        if not self.source.is_absolute():
            raise DriverError('invalid "source" property')
        if self.source.is_relative_to(self._state) and self.source != self.mount_point:
            raise DriverError(
                f'DIR storage pool requests in LXD directory "{self._state}" are only valid under '
                f'"{self._state / POOLS}" (e.g. source={self.mount_point})'
            )
        if self.source.exists() and not self.source.is_dir():
            raise DriverError(f'The source "{self.source}" is not a directory')

    async def delete(self) -> None:
        await self.unmount()
        await self._remove(self.source)

    async def _make(self, path: Path) -> None:
        """Makes the directory of the pool or of a volume."""
        await trio.Path(path).mkdir(mode=0o700)

    async def _remove(self, path: Path) -> None:
        """Removes such a directory with all that is in it; nothing when there is none."""
        await tree.remove_in_threads(path)

    async def mount(self) -> None:
        if not self.source.is_dir():
            raise DriverError(f'The source "{self.source}" of storage pool "{self.pool}" does not exist')
        self.mount_point.parent.mkdir(mode=0o711, parents=True, exist_ok=True)
        self.mount_point.mkdir(mode=0o700, exist_ok=True)
        if not self.is_mounted:
            await run("mount", "--bind", self.source, self.mount_point)
        close_pool(self.mount_point)

    async def unmount(self) -> None:
        if self.source == self.mount_point or not self.mount_point.exists():
            return
        if self.is_mounted:
            await run("umount", self.mount_point)
        self.mount_point.rmdir()

    @property
    def is_mounted(self) -> bool:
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

    async def create_volume(self, volume: Volume, *, image: ImageContent | None = None) -> Path:
        path = self.path(volume)
        async with Undo() as undo:
            await self._make_directory(volume)
            undo.add(f"remove {path}", self._remove, path)
            if image is None:
                await tree.sync_names(path.parent)
            else:
                await image.unpack(path)
                await tree.sync(path)
        return path

    async def copy_volume(
        self, source: Volume, target: Volume, *, origin: Driver | None = None, still: Still | None = None
    ) -> Path:
        pool = origin or self
        path = self.path(target)
        async with Undo() as undo:
            await self._make_directory(target)
            undo.add(f"remove {path}", self._remove, path)
            async with pool.mounted(source) as files:
                await tree.fill(files, path, limit=pool.config.get("rsync.bwlimit", ""), still=still)
            await tree.sync(path)
        return path

    async def _make_directory(self, volume: Volume) -> None:
        path = await self._make_way(volume)
        await self._make(path)
        await self._look(volume, partial(path.chmod, 0o700 if volume.kind is Kind.IMAGE else 0o711))

    async def _look(self, volume: Volume, call: Callable[[], T]) -> T:
        """Makes a call that looks into the directory above a volume. A container can keep that of custom volumes locked
        (drivers/DESIGN.md). The others are spared the thread: containers are made faster."""
        return await trio.to_thread.run_sync(call) if volume.kind is Kind.CUSTOM else call()

    async def _make_way(self, volume: Volume) -> Path:
        """Makes the directories above that of a volume; returns where the volume is to be. DriverError when something
        is there."""
        return await self._look(volume, partial(self._make_parents, volume))

    def _make_parents(self, volume: Volume) -> Path:
        path = self.path(volume)
        for above in reversed(path.parents[: volume.name.count("/") + 1]):
            if not above.exists():
                above.mkdir(exist_ok=True)
                above.chmod(DIRECTORIES[volume.kind][1])
        if path.exists():
            raise DriverError(f"{path} exists already; it is not taken over as {volume}")
        return path

    async def restore_volume(self, snapshot: Volume, volume: Volume) -> None:
        await tree.restore(self.path(snapshot), self.path(volume), limit=self.config.get("rsync.bwlimit", ""))

    async def delete_volume(self, volume: Volume) -> None:
        await self.delete_volumes([volume])

    async def delete_volumes(self, volumes: Sequence[Volume]) -> None:
        limiter, failures = trio.CapacityLimiter(_AT_A_TIME), list[Exception]()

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
        for folder, volume in {self.path(volume).parent: volume for volume in volumes}.items():
            if folder.is_dir():
                await self._leave(volume)

    async def _leave(self, volume: Volume) -> None:
        """After a volume has gone from its place. The directory of a container's snapshots goes with the last one."""
        parent = self.path(volume).parent
        if volume.kind is Kind.SNAPSHOT and not any(parent.iterdir()):
            parent.rmdir()
            parent = parent.parent
        await tree.sync_names(parent)

    async def rename_volume(self, volume: Volume, name: str) -> None:
        renamed = Volume(volume.kind, name)
        if await self._look(renamed, self.path(renamed).exists):
            raise DriverError(f"{self.path(renamed)} exists already; {volume} keeps its name")
        self.path(renamed).parent.mkdir(mode=DIRECTORIES[volume.kind][1], exist_ok=True)
        # A file system moves one thing at a time to another directory, and a container can keep its turn for ever.
        await trio.to_thread.run_sync(_rename, self.path(volume), self.path(renamed))
        await self._leave(volume)

    async def has_volume(self, volume: Volume) -> bool:
        return await self._look(volume, self.path(volume).is_dir)

    async def configure_volume(self, volume: Volume) -> None:
        """Volumes have no keys here but their size."""

    async def set_quota(self, volume: Volume, size: int) -> None:
        raise DriverError("the directory container backend doesn't support quotas")

    async def usage(self, volume: Volume) -> int | None:
        # du over a whole tree is no bearable price for a state request; LXD leaves it out as well.
        return None


def _rename(path: Path, new: Path) -> None:
    # A privileged container can make the top directory of a custom volume immutable.
    with inode_flags.suspended(path):
        path.rename(new)
