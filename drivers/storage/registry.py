"""Look up storage drivers by name."""

import shutil
from dataclasses import dataclass

from lxdnode.drivers.errors import DriverError, with_remedy
from lxdnode.drivers.storage import keys
from lxdnode.drivers.storage.base import Driver
from lxdnode.drivers.storage.btrfs.backups import BtrfsFormat
from lxdnode.drivers.storage.btrfs.driver import Btrfs
from lxdnode.drivers.storage.btrfs.replicas import BtrfsReplicas
from lxdnode.drivers.storage.ceph.driver import Ceph
from lxdnode.drivers.storage.dir.driver import Dir
from lxdnode.drivers.storage.lvm.driver import Lvm
from lxdnode.drivers.storage.replicas import Replicas
from lxdnode.drivers.storage.stream_format import StreamFormat
from lxdnode.drivers.storage.zfs.backups import ZfsFormat
from lxdnode.drivers.storage.zfs.driver import Zfs
from lxdnode.drivers.storage.zfs.replicas import ZfsReplicas

_DRIVERS: dict[str, type[Driver]] = {driver.name: driver for driver in (Btrfs, Ceph, Dir, Lvm, Zfs)}
DRIVER_NAMES = tuple(_DRIVERS)
_PROGRAMS = {Btrfs: "btrfs", Ceph: "rbd", Lvm: "lvm", Zfs: "zpool"}
REPLICATING = (Btrfs.name, Zfs.name)
"""The drivers that can replicate volumes incrementally to another member."""
CACHING_MOVES = (Btrfs.name,)
"""Those that keep the parents of a move for the way back. On ZFS, they would count towards the volume's size."""
STREAM_FORMATS: dict[str, type[StreamFormat]] = {Btrfs.stream_format: BtrfsFormat, Zfs.stream_format: ZfsFormat}
"""The formats of optimized backups and migrations, by the name that a backup gives as its `backend`."""
_DESCRIPTIONS = {
    Zfs: ("ZFS", "Instant snapshots and copies, size limits, and replicas for failover", "ZFS pool or dataset"),
    Btrfs: ("Btrfs", "Instant snapshots and copies, size limits, and replicas for failover", "btrfs directory"),
    Lvm: ("LVM", "Instant snapshots, and a block device for each volume", "volume group"),
    Ceph: ("Ceph", "Shared by all members. It needs a Ceph cluster", "OSD pool"),
    Dir: ("Directory", "Plain files. Snapshots and copies are slow", "directory"),
}
"""The `title`, `description` and `existing_storage` of each driver, in the order in which we recommend them."""


@dataclass(frozen=True)
class StorageDriver:
    """What a client needs to know about a storage driver.

    Attributes:
        title: The driver's name for people.
        description: What the driver is good for.
        existing_storage: What the storage is called that a new pool can take as its `source`, such as "volume group".
        installed: This member has the driver's programs.
        shared: All members see the same volumes, so instances fail over without replicas.
        replicated: Volumes can be replicated to another member, so instances fail over without shared storage.
        takes_disk: A pool can be created on a blank disk or in a loop file.
        preallocates: The pool key `source.preallocate` reserves all space of a loop file at once.
    """

    name: str
    title: str
    description: str
    existing_storage: str
    installed: bool
    shared: bool
    replicated: bool
    takes_disk: bool
    preallocates: bool


def describe_all() -> list[StorageDriver]:
    """Describe all storage drivers for clients, the most recommended first."""
    present = installed()
    return [
        StorageDriver(
            driver.name,
            *texts,
            installed=driver in present,
            shared=driver.is_shared,
            replicated=driver.name in REPLICATING,
            takes_disk=keys.is_pool_key_of(driver.name, "size"),
            preallocates=keys.is_pool_key_of(driver.name, keys.PREALLOCATE),
        )
        for driver, texts in _DESCRIPTIONS.items()
    ]


def installed() -> list[type[Driver]]:
    """Return the storage drivers whose tools are installed on this host."""
    return [driver for driver in _DRIVERS.values() if driver not in _PROGRAMS or shutil.which(_PROGRAMS[driver])]


def replicas_of(pool: Driver) -> Replicas | None:
    """Return the standby replicas in a pool, or None if its driver is not in `REPLICATING`."""
    if isinstance(pool, Zfs):
        return ZfsReplicas(pool)
    return BtrfsReplicas(pool) if isinstance(pool, Btrfs) else None


def needs_trust(stream_format: str) -> bool:
    """Return whether streams of the named format must only be accepted from a trusted source."""
    return stream_format in STREAM_FORMATS and STREAM_FORMATS[stream_format].needs_trust


def find(name: str) -> type[Driver]:
    """Return the storage driver class with the given name, or raise `DriverError` if it is unknown."""
    if name not in _DRIVERS:
        raise DriverError(with_remedy("Unknown driver", f"Use one of {', '.join(_DRIVERS)}"))
    return _DRIVERS[name]
