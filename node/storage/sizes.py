"""What the `size` of a custom volume means on the host."""

from lxdnode.drivers.config import parse_size
from lxdnode.drivers.storage import block
from lxdnode.drivers.storage.base import Driver
from lxdnode.node.storage.records import Volume, on_host


async def apply_size(driver: Driver, volume: Volume) -> None:
    """Gives the disk of a block volume its size, or limits another volume where the pool can. DriverError."""
    if volume.is_block:
        await block.grow(driver.path(on_host(volume)), block.size_of(volume.config))
    elif driver.capabilities.quotas:
        await driver.set_quota(on_host(volume), parse_size(volume.config.get("size", "")))
