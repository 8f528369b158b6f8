"""Stage the new files of a container that is being refreshed, without changing its current files.

The stage is a volume that starts with the container's files, so that rsync transfers only the difference. It replaces
the container's volume when it is complete. Rejected: running rsync on the container's volume, as LXD does, which leaves
a mixture of two versions if it is interrupted.
"""

import uuid
from collections.abc import Awaitable, Callable
from pathlib import Path

import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage import fsutil, rsync
from lxdnode.drivers.storage.base import Driver, Volume, is_directory
from lxdnode.drivers.storage.dir.driver import REPLACED, Dir

Transfer = Callable[[rsync.Destination], Awaitable[None]]
"""Callable that makes a destination identical to the source of a refresh, with one run of rsync."""
_WORK = ".refresh"
"""Temporary directory in the container's volume, on a `dir` pool."""


class Stage:
    """A stage that is a clone of the container's volume. Methods raise `DriverError`.

    The caller must delete `volume` in the end, after calling `clean_up`, and then call `delete_replaced_files`.
    """

    def __init__(self, driver: Driver, container: Volume, volume: Volume) -> None:
        self.driver = driver
        self._container = container
        self.volume = volume

    async def create(self) -> None:
        """Create the stage's volume."""
        await self.driver.copy_volume(self._container, self.volume)

    async def update(self, transfer: Transfer, *, is_repeated: bool = False) -> None:
        """Update the staged files.

        Args:
            is_repeated: This is the second pass over a running source, which is frozen and waiting.
        """
        async with self.driver.mounted(self.volume) as path:
            if not is_repeated:
                await fsutil.prepare_for_rsync(path)
            await transfer(rsync.Destination(path))

    async def commit(self) -> None:
        """Replace the container's files with the staged ones. This can be repeated after a crash."""
        await self.driver.restore_volume(self.volume, self._container)

    async def clean_up(self) -> None:
        """Delete temporary data other than the stage's volume."""


class _HardLinkStage(Stage):
    """A stage on a `dir` pool, where a copy would be slow. Unchanged files are hard links to the container's files.

    Each pass fills an empty directory, because rsync would change the attributes of an existing link in place. Links
    cannot cross the sandbox's mounts, so that directory is inside the container's volume.
    """

    @property
    def _work(self) -> Path:
        return self.driver.path(self._container) / _WORK

    @property
    def _replaced(self) -> Path:
        """Where the container's previous files are after the commit."""
        return self.driver.path(Volume(self.volume.kind, f"{self.volume.name}.old"))

    async def create(self) -> None:
        await self.driver.create_volume(self.volume)

    async def update(self, transfer: Transfer, *, is_repeated: bool = False) -> None:
        stage, work = self.driver.path(self.volume), self._work
        await fsutil.remove(work)
        await trio.Path(work).mkdir(mode=0o700)
        is_first = not any(await trio.Path(stage).iterdir())
        if is_first:  # With project quotas, the new directory cannot be moved into the container's project.
            await fsutil.remove(stage)
        else:
            await trio.to_thread.run_sync(_rename, stage, work / "previous")
        bases = (".",) if is_first else (f"{_WORK}/previous", ".")
        await transfer(rsync.Destination(work.parent, f"{_WORK}/next", bases))
        # rsync gives a single file the destination's name, so a source could make this a symlink to another volume.
        if not (is_directory(work) and is_directory(work / "next")):
            raise DriverError("Cannot refresh: the source did not send a directory")
        await trio.to_thread.run_sync(_rename, work / "next", stage)

    async def commit(self) -> None:
        stage, container = self.driver.path(self.volume), self.driver.path(self._container)
        await trio.to_thread.run_sync(_replace, container, stage, self._replaced)
        await fsutil.sync_directories(container.parent, stage.parent)

    async def clean_up(self) -> None:
        await fsutil.remove(self._work)
        if await trio.Path(self._replaced).exists():
            await trio.to_thread.run_sync(
                _rename, self._replaced, self.driver.mount_point / f"{REPLACED}{uuid.uuid4()}"
            )


def stage_for(driver: Driver, container: Volume, volume: Volume) -> Stage:
    """Return the stage for refreshing the volume `container`, whose files are kept in the snapshot volume `volume`."""
    return (_HardLinkStage if driver.name == Dir.name else Stage)(driver, container, volume)


async def delete_replaced_files(driver: Driver) -> None:
    """Delete the trees that refreshes have replaced in a `dir` pool. No container has to wait for this."""
    for path in await trio.Path(driver.mount_point).glob(f"{REPLACED}*"):
        await fsutil.remove(Path(path))


def _replace(container: Path, stage: Path, replaced: Path) -> None:
    """Move `stage` to `container`, and what was there to `replaced`, continuing wherever a crash has stopped this."""
    if not replaced.exists() and stage.exists():
        _rename(container, replaced)
    if not container.exists():
        try:
            _rename(stage, container)
        except DriverError:
            _rename(replaced, container)
            raise


def _rename(path: Path, new: Path) -> None:
    try:
        path.rename(new)
    except OSError as error:
        raise DriverError(f"Failed to rename {path} to {new}: {error.strerror}") from None
