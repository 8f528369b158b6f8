"""Recover interrupted volume renames. A storage driver can fail before or after the new name takes effect."""

from lxdnode.drivers.storage.base import Driver, Volume


async def recover_volume_rename(driver: Driver, right: Volume, wrong: Volume) -> None:
    """Complete or revert an interrupted volume rename.

    Does nothing if both names exist: the other one is then a different volume.

    Args:
        right: The volume under the name it should have.
        wrong: The volume under the name it may still have.
    """
    if not await driver.has_volume(right) and await driver.has_volume(wrong):
        await driver.rename_volume(wrong, right.name)
