"""Patches that give a `dir` or btrfs pool the behaviour of drivers that only the lab has."""

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage.base import Driver
from lxdnode.drivers.storage.btrfs.driver import Btrfs
from lxdnode.drivers.storage.dir.driver import Dir
from tests.harness.programs.steps import before, flag


def fail_restores() -> None:
    """Let restores fail while the flag `restore` exists, without the promise that the volume is unchanged."""

    async def fail(*_args: object) -> None:
        if flag("restore").exists():
            raise DriverError("the disk has failed")

    Dir.restore_volume = before(Dir.restore_volume, fail)


def report_encryption() -> None:
    """Make every btrfs pool count as encrypted."""

    async def is_encrypted(self: Driver) -> bool:
        return True

    Btrfs.is_encrypted = is_encrypted
