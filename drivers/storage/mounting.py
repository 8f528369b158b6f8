"""Pools in which each volume is a file system of its own.

Owns where and when volumes are mounted, and that none is half made; leaves to drivers what a volume is kept in. A small
file system lies at the place of the pool, with a directory for each volume."""

import os
import re
from abc import abstractmethod
from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext
from pathlib import Path

import structlog
import trio

from lxdnode.drivers.command import run
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage import tree
from lxdnode.drivers.storage.base import DIRECTORIES, Driver, ImageContent, Kind, Still, Volume, close_pool
from lxdnode.drivers.undo import Undo

logger = structlog.get_logger(__name__)
_LASTING = (Kind.CONTAINER, Kind.CUSTOM)
"""Volumes that are mounted as long as their pool is in use. The others are only while somebody looks into them."""
_turns: defaultdict[Path, trio.Semaphore] = defaultdict(lambda: trio.Semaphore(1))
"""Who looks into a snapshot or image. A semaphore, since a stream that breaks off is closed by another task."""
_brought: set[Path] = set()
"""The pools whose volumes this process has mounted: a daemon that died may have left some in between."""


_FRESH = re.compile(r"\..*\.fresh")
"""The names of volumes with which restores begin. No container can have one."""


class Mounting(Driver):
    """What drivers have in common whose volumes must be mounted. The methods below are theirs; each raises DriverError,
    and can be repeated after a crash."""

    @abstractmethod
    async def _attach(self) -> None:
        """Has what the pool stands on there, after a reboot too."""

    @abstractmethod
    async def _detach(self) -> None:
        """Gives it back. No volume is mounted any more."""

    async def _tidy(self) -> None:
        """Removes what a daemon that died has left which is no volume."""

    @abstractmethod
    async def _all(self) -> list[Volume]:
        """All volumes that there are."""

    @abstractmethod
    async def _make(self, volume: Volume) -> None:
        """Makes an empty file system."""

    @abstractmethod
    async def _mount(self, volume: Volume, path: Path, options: str) -> None:
        """Mounts one, with these options (`nosuid,...`, "" for none) and the pool's."""

    async def _unmount(self, volume: Volume) -> None:
        """Takes a volume from its path; nothing when it is not mounted. DriverError when it is used."""
        path = self.path(volume)
        while await trio.Path(path).is_mount():
            await run("umount", path)

    async def _can_clone(self, source: Volume, target: Volume) -> bool:
        """Whether a volume can be made of another one at once, with the size that it is to have."""
        return True

    async def _fitted(self, target: Volume, source: Volume, origin: Driver) -> Volume:
        """A volume with the keys that it needs to take what another one has, file by file."""
        return target

    @abstractmethod
    async def _clone(self, source: Volume, target: Volume) -> None:
        """Makes one with what another one has at this moment, where that can be."""

    @abstractmethod
    async def _rename(self, volume: Volume, renamed: Volume) -> None:
        """Gives one that is not mounted another name."""

    @abstractmethod
    async def _destroy(self, volume: Volume) -> None:
        """Removes one that is not mounted; nothing when there is none."""

    # The pool.

    async def mount(self) -> None:
        await self._attach()
        if not self.is_mounted:
            self.mount_point.parent.mkdir(mode=0o711, parents=True, exist_ok=True)
            self.mount_point.mkdir(mode=0o700, exist_ok=True)
            options = "mode=0700,size=1m,nosuid,nodev,noexec"
            await run("mount", "-t", "tmpfs", "-o", options, self.name, self.mount_point)
            _brought.discard(self.mount_point)
        close_pool(self.mount_point)
        if self.mount_point not in _brought:
            await self._tidy()
            for volume in [] if self.is_shared else sorted(await self._all(), key=lambda volume: volume.path):
                await self._bring(volume)
            _brought.add(self.mount_point)

    async def _bring(self, volume: Volume) -> None:
        """A volume that cannot be mounted leaves the others of use.

        What a restore was about to put into a container's place is made anew by whoever repeats it."""
        try:
            if volume.kind is Kind.CONTAINER and _FRESH.fullmatch(volume.name):
                await self.delete_volume(volume)
            else:
                await self._appear(volume)
            if volume.kind not in _LASTING:  # A daemon may have died while it looked into it.
                await self._unmount(volume)
        except DriverError as error:
            logger.error("a volume cannot be used", pool=self.pool, volume=str(volume), error=str(error))

    @property
    def is_mounted(self) -> bool:
        return self.mount_point.is_mount()

    async def unmount(self) -> None:
        if self.is_mounted:
            await self._take_down()
            await self._detach()

    async def _take_down(self) -> None:
        if self.is_mounted:
            await run("umount", "--recursive", self.mount_point)
        if self.mount_point.exists():
            self.mount_point.rmdir()

    # Where volumes are.

    async def _appear(self, volume: Volume) -> None:
        """Has a volume at its path: its files, or (a snapshot, an image) a directory for `mounted`. One that cannot be
        mounted has no directory: nobody writes beside it."""
        path = self.path(volume)
        directory, mode = DIRECTORIES[volume.kind]
        for above in reversed(path.relative_to(self.mount_point / directory).parents):
            (self.mount_point / directory / above).mkdir(mode=mode, exist_ok=True)
        path.mkdir(mode=0o700, exist_ok=True)
        if volume.kind in _LASTING and not path.is_mount():
            async with Undo() as undo:
                undo.add(f"remove {path}", self._disappear, volume)
                await self._mount(volume, path, "")

    async def _disappear(self, volume: Volume) -> None:
        path = self.path(volume)
        await self._unmount(volume)
        if path.is_dir():
            path.rmdir()
        if volume.kind is Kind.SNAPSHOT and path.parent.is_dir() and not any(path.parent.iterdir()):
            path.parent.rmdir()

    async def make_ready(self, volume: Volume) -> None:
        if volume.kind in _LASTING and self.path(volume).is_mount() and not await self._is_usable(volume):
            await self._disappear(volume)
        await self._appear(volume)

    async def _is_usable(self, volume: Volume) -> bool:
        """Whether a volume that is mounted can be written."""
        return not os.statvfs(self.path(volume)).f_flag & os.ST_RDONLY

    async def release(self, volume: Volume) -> None:
        await self._disappear(volume)

    @asynccontextmanager
    async def _away(self, volume: Volume) -> AsyncIterator[None]:
        """Has a volume unmounted during the block."""
        async with Undo() as undo:
            undo.add(f"mount {volume} again", self._appear, volume)
            await self._disappear(volume)
            yield
        await self._appear(volume)

    @asynccontextmanager
    async def mounted(self, volume: Volume) -> AsyncIterator[Path]:
        path = self.path(volume)
        if volume.kind in _LASTING:
            yield path
            return
        async with _turns[path]:
            try:
                if not path.is_mount():
                    await self._mount(volume, path, "nosuid,nodev,noexec")
                yield path
            finally:
                with trio.CancelScope(shield=True):
                    await self._unmount(volume)

    # Volumes.

    async def create_volume(self, volume: Volume, *, image: ImageContent | None = None) -> Path:
        async with self._making(volume):
            await self._make(volume)
            await self._appear(volume)
            async with self.mounted(volume) as path:
                path.chmod(DIRECTORIES[volume.kind][1])
                for left in path.iterdir():  # ext4 begins with `lost+found`; its tools make it again when they need it.
                    left.rmdir()
                if image is not None:
                    await image.unpack(path)
                await tree.sync(path)
        return self.path(volume)

    @asynccontextmanager
    async def _making(self, volume: Volume) -> AsyncIterator[None]:
        """Removes a volume again when the block fails. DriverError when there is one already."""
        if await self.has_volume(volume):
            raise DriverError(f"{self.place(volume)} exists already; it is not taken over as {volume}")
        async with Undo() as undo:
            undo.add(f"remove {volume}", self.delete_volume, volume)
            yield

    async def copy_volume(
        self, source: Volume, target: Volume, *, origin: Driver | None = None, still: Still | None = None
    ) -> Path:
        origin = origin or self
        if origin.mount_point == self.mount_point and await self._can_clone(source, target):
            async with self._making(target):
                async with still() if still else nullcontext():
                    await self._clone(source, target)
                await self._appear(target)
            return self.path(target)
        async with Undo() as undo:
            await self.create_volume(await self._fitted(target, source, origin))
            undo.add(f"remove {target}", self.delete_volume, target)
            async with origin.mounted(source) as files, self.mounted(target) as path:
                await tree.fill(files, path, limit=origin.config.get("rsync.bwlimit", ""), still=still)
                await tree.sync(path)
        return self.path(target)

    async def restore_volume(self, snapshot: Volume, volume: Volume) -> None:
        if not await self._can_clone(snapshot, volume):
            async with self.mounted(snapshot) as files:
                await tree.restore(files, self.path(volume), limit=self.config.get("rsync.bwlimit", ""))
            return
        fresh = Volume(volume.kind, f".{volume.name}.fresh", volume.config)
        await self.delete_volume(fresh)
        await self._clone(snapshot, fresh)
        async with self._away(volume):
            await self._destroy(volume)
            await self._rename(fresh, volume)

    async def delete_volume(self, volume: Volume) -> None:
        await self._disappear(volume)
        await self._destroy(volume)

    async def rename_volume(self, volume: Volume, name: str) -> None:
        renamed = Volume(volume.kind, name)
        if await self.has_volume(renamed):
            raise DriverError(f"{self.place(renamed)} exists already; {volume} keeps its name")
        async with Undo() as undo:
            undo.add(f"mount {volume} again", self._appear, volume)
            await self._disappear(volume)
            await self._rename(volume, renamed)
        await self._appear(renamed)

    async def has_volume(self, volume: Volume) -> bool:
        return volume in await self._all()
