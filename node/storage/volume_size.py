"""Apply the `size` key of a custom volume on the host."""

from lxdnode.drivers.config import parse_size
from lxdnode.drivers.storage import block
from lxdnode.drivers.storage.base import Driver
from lxdnode.node.storage.records import Volume, to_driver_volume


async def apply_size(driver: Driver, volume: Volume) -> None:
    """Grow a block volume to its configured size, or set a file system volume's quota if the pool supports it.

    Raises:
        DriverError: The size could not be applied.
    """
    if volume.is_block:
        await block.grow(driver.path(to_driver_volume(volume)), block.size_of(volume.config))
    elif driver.capabilities.quotas:
        await driver.set_quota(to_driver_volume(volume), parse_size(volume.config.get("size", "")))
