"""What takes the space in a storage pool, and the fill levels of the resources that the pool can run out of.

A pool counts as full when writes fail, which can be long before `lxc storage info` shows it.
"""

import os
from dataclasses import dataclass
from enum import IntEnum, auto
from pathlib import Path

import msgspec
import trio

_MAX_RESERVE = 10 << 30
_SMALLEST_USEFUL = 32 << 20
"""Free bytes below which programs fail already: a database allocates its log in files of 16 MiB."""


class Space(msgspec.Struct, frozen=True, array_like=True):
    """The bytes that a pool can hold, and how many of those are free for files."""

    total: int
    free: int

    @property
    def reserve(self) -> int:
        """The bytes that replicas leave to the instances that run in the pool."""
        return min(self.total // 10, _MAX_RESERVE)

    @property
    def room(self) -> int:
        """The free bytes beyond the reserve. Negative if the reserve is in use."""
        return self.free - self.reserve

    @property
    def minimum(self) -> int:
        """The free bytes at which writes fail, or are about to. They are a small part of the reserve."""
        return min(max(self.reserve // 10, _SMALLEST_USEFUL), self.reserve)

    @property
    def is_full(self) -> bool:
        """Whether no more than the `minimum` is free."""
        return self.free <= self.minimum


class Category(IntEnum):
    """What a volume is for. Data that volumes of several categories share counts for the first of those categories."""

    IMAGES = auto()
    INSTANCES = auto()
    VOLUMES = auto()
    SNAPSHOTS = auto()
    REPLICAS = auto()
    DIVERGED_DATA = auto()
    TRASH = auto()
    OTHER = auto()


@dataclass(frozen=True)
class Usage:
    """The bytes that a volume uses.

    Attributes:
        measured_at: The Unix time at which an estimate was last known to be right, or 0 for a present value.
        version: Tells the driver whether the volume has changed since then.
    """

    used: int
    measured_at: float = 0.0
    version: bytes = b""


@dataclass(frozen=True)
class Gauge:
    """The fill level of one pool resource, such as space or inodes. `fraction` is the used fraction; 1 means full."""

    fraction: float
    resource: str = "space"
    advice: str = (
        'delete instances, snapshots, volumes or images from it, or increase its "size" or grow the underlying storage'
    )

    def warning(self, pool: str) -> str:
        """Return the warning for a pool that is running out of this resource."""
        return f'Storage pool "{pool}" has used {min(self.fraction, 1):.0%} of its {self.resource}: {self.advice}'


async def of_file_system(path: Path) -> list[Gauge]:
    """Return the space and inode fill levels of a file system, computed as `df` does.

    Free space that files cannot use is excluded: a small btrfs can be full at half of its size.
    """
    statvfs = await trio.to_thread.run_sync(os.statvfs, path)
    blocks, inodes = statvfs.f_blocks - statvfs.f_bfree, statvfs.f_files - statvfs.f_ffree
    return [Gauge(blocks / (blocks + statvfs.f_bavail or 1)), Gauge(inodes / (statvfs.f_files or 1), "inodes")]


async def space_of_file_system(path: Path) -> Space:
    """Return the space of a file system. Like `of_file_system`, this counts only free space that files can use."""
    statvfs = await trio.to_thread.run_sync(os.statvfs, path)
    return Space(statvfs.f_blocks * statvfs.f_frsize, statvfs.f_bavail * statvfs.f_frsize)
