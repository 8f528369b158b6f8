"""Keep the data of volumes within their sizes in projects that have a disk limit.

A project's limit is a sum of sizes (`projects/limits.py`), so it holds only if no volume has more data than its size.
btrfs and project quotas accept a size below the usage, and their new volumes are filled before they get one.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from lxdnode.drivers.config import format_size
from lxdnode.drivers.storage.base import NO_PROJECT_QUOTAS, Driver, ImageContent, Volume
from lxdnode.drivers.storage.keys import QUOTA_DRIVERS
from lxdnode.node.errors import Forbidden
from lxdnode.node.projects import limits
from lxdnode.node.store.tables import View

TRANSFER_QUOTA_FACTOR = 2
"""Quota of a volume during a transfer, as a multiple of its size. rsync writes each new file next to the old one."""


class DiskLimit:
    """Enforces a project's disk limit on file system volumes in one pool. Without a limit, the methods do nothing.

    Sizes are in bytes. Methods raise DriverError if a host operation fails.

    Attributes:
        key: The project key that limits the pool, or "".
    """

    def __init__(self, view: View, project: str, driver: Driver) -> None:
        self._project = project
        self._driver = driver
        self.key = limits.disk_limit_key(view, project, driver.pool)

    @property
    def needs_transfer_quota(self) -> bool:
        """Whether a new volume must get a quota before it is filled. A block device has its size from the start."""
        return bool(self.key) and self._driver.name in QUOTA_DRIVERS and self._driver.capabilities.quotas

    def check_pool(self) -> None:
        """Raise Forbidden if the pool cannot enforce the size of a new volume."""
        if self.key and not self._driver.capabilities.quotas:
            raise Forbidden(
                f'Project "{self._project}" has the limit "{self.key}", but storage pool "{self._driver.pool}" cannot '
                f"enforce sizes: {NO_PROJECT_QUOTAS}. Use another pool"
            )

    async def check_fits(self, volume: Volume, size: int, name: str) -> None:
        """Raise Forbidden if a volume or snapshot takes more than `size`, the size of the instance or volume `name`."""
        if self.key and size and await self._driver.exceeds(volume, size):
            raise self._too_large(size, name)

    async def check_source(self, origin: Driver, source: Volume, size: int, name: str) -> None:
        """Raise Forbidden if the source of a local copy is far larger than the `size` of the new volume.

        This is checked in advance, because no quota applies while the copy runs.
        """
        if size and self.needs_transfer_quota and (await origin.usage(source) or 0) > TRANSFER_QUOTA_FACTOR * size:
            raise self._too_large(size, name)

    def _too_large(self, size: int, name: str) -> Forbidden:
        return Forbidden(
            f'The data of "{name}" does not fit into its size of {format_size(size)}, which counts towards '
            f'"{self.key}" of project "{self._project}". Choose a larger size, or delete files'
        )

    @asynccontextmanager
    async def filling(self, volume: Volume, size: int) -> AsyncIterator[None]:
        """Limit how much the block can write to a new volume, with a temporary quota.

        Afterwards, the caller sets the final quota and calls `check_fits`.
        """
        if self.needs_transfer_quota:
            await self._driver.set_quota(volume, TRANSFER_QUOTA_FACTOR * size)
        yield
        # A stage must not pass this quota on. Other volumes keep it, because a migration can have a further pass.
        if self.needs_transfer_quota and volume.kind.is_snapshot:
            await self._driver.set_quota(volume, 0)

    def bounded(self, image: ImageContent, volume: Volume, size: int) -> ImageContent:
        """Wrap an image so that unpacking it into `volume` is limited in the same way as by `filling`."""

        async def unpack(path: Path) -> None:
            async with self.filling(volume, size):
                await image.unpack(path)

        return ImageContent(image.fingerprint, unpack)
