"""Look up storage drivers by name."""

import shutil

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage.base import Driver
from lxdnode.drivers.storage.btrfs.driver import Btrfs
from lxdnode.drivers.storage.ceph.driver import Ceph
from lxdnode.drivers.storage.dir.driver import Dir
from lxdnode.drivers.storage.lvm.driver import Lvm
from lxdnode.drivers.storage.zfs.driver import Zfs

_DRIVERS: dict[str, type[Driver]] = {driver.name: driver for driver in (Btrfs, Ceph, Dir, Lvm, Zfs)}
_PROGRAMS = {Btrfs: "btrfs", Ceph: "rbd", Lvm: "lvm", Zfs: "zpool"}


def installed() -> list[type[Driver]]:
    """Return the storage drivers whose tools are installed on this host."""
    return [driver for driver in _DRIVERS.values() if driver not in _PROGRAMS or shutil.which(_PROGRAMS[driver])]


def find(name: str) -> type[Driver]:
    """Return the storage driver class with the given name, or raise `DriverError` if it is unknown."""
    if name not in _DRIVERS:
        raise DriverError(f"Invalid value: {name} (not one of [{' '.join(_DRIVERS)}])")
    return _DRIVERS[name]
