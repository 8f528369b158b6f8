"""Volumes whose rename was broken off: a driver may fail before or after the data have the new name."""

from lxdnode.drivers.storage.base import Driver, Volume


async def give_name(driver: Driver, right: Volume, wrong: Volume) -> None:
    """Has a volume bear the `right` one of its two names. When there are data under both, the others are not its."""
    if not await driver.has_volume(right) and await driver.has_volume(wrong):
        await driver.rename_volume(wrong, right.name)
