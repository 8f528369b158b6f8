"""Patches for storage drivers. Most give a `dir` or btrfs pool the behaviour of drivers that only the lab has."""

from functools import partial

import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage.base import Driver, Volume
from lxdnode.drivers.storage.btrfs.driver import Btrfs
from lxdnode.drivers.storage.ceph.driver import Ceph
from lxdnode.drivers.storage.dir.driver import Dir
from tests.harness.programs.steps import after, before, flag, held_once


def fail_restores() -> None:
    """Let restores fail or wait.

    They fail without the promise that the volume is unchanged: at the beginning while the flag `restore` exists, and at
    the end while the flag `restored` exists. While the flag `refuse` exists, their copy fails, so the driver refuses
    them. The flags `copy` and `swapped` hold a restore before its copy and at its end.
    """

    async def fail(name: str, *_args: object) -> None:
        if flag(name).exists():
            raise DriverError("the disk has failed")

    hold = held_once(trio.lowlevel.checkpoint, "swapped")
    Dir.copy_volume = before(held_once(Dir.copy_volume, "copy"), partial(fail, "refuse"))
    Dir.restore_volume = before(Dir.restore_volume, partial(fail, "restore"))
    Dir.restore_volume = after(Dir.restore_volume, partial(fail, "restored"))
    Dir.restore_volume = after(Dir.restore_volume, lambda *_args: hold())


def report_encryption() -> None:
    """Make every btrfs pool count as encrypted."""

    async def is_encrypted(self: Driver) -> bool:
        return True

    Btrfs.is_encrypted = is_encrypted


def hang_in_ceph_swap() -> None:
    """Create the flag `swapping` and hang, once a swap has set the old contents of a volume aside."""

    async def hang(_pool: Ceph, _volume: Volume, renamed: Volume) -> None:
        if renamed.name.endswith(".old"):
            flag("swapping").touch()
            await trio.sleep_forever()

    Ceph._rename = after(Ceph._rename, hang)
