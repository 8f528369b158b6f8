"""How full a pool is, in each thing that can run out in it.

Owns the words for that; refuses to say how full is too full."""

import os
from dataclasses import dataclass
from pathlib import Path

import trio


@dataclass(frozen=True)
class Gauge:
    """`share`: how much is taken; at 1 nothing more fits."""

    share: float
    what: str = "space"
    advice: str = 'delete containers, snapshots, volumes or images in it, or enlarge its "size" or what it lies on'

    def words(self, pool: str) -> str:
        """What to tell of a pool in which this runs out."""
        return f'Storage pool "{pool}" has used {min(self.share, 1):.0%} of its {self.what}: {self.advice}'


async def of_file_system(path: Path) -> list[Gauge]:
    """As `df` counts, without what is free and not for files: a small btrfs is full with half of its bytes. OSError."""
    found = await trio.to_thread.run_sync(os.statvfs, path)
    blocks, inodes = found.f_blocks - found.f_bfree, found.f_files - found.f_ffree
    return [Gauge(blocks / (blocks + found.f_bavail or 1)), Gauge(inodes / (found.f_files or 1), "inodes")]
