"""Patches that give a btrfs pool the behaviour of drivers that only the lab has."""

from lxdnode.drivers.storage.base import Driver
from lxdnode.drivers.storage.btrfs.driver import Btrfs


def report_encryption() -> None:
    """Make every btrfs pool count as encrypted."""

    async def is_encrypted(self: Driver) -> bool:
        return True

    Btrfs.is_encrypted = is_encrypted
