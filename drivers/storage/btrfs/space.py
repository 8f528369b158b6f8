"""Measure the space that btrfs volumes take, and free that of deleted volumes. Functions raise `DriverError`.

Measuring needs no quotas, and has low priority.
"""

import hashlib
import os
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import trio

from lxdnode.drivers.command import run, running
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux import mount_api
from lxdnode.drivers.linux.directories import open_directory
from lxdnode.drivers.storage.btrfs import extent_counter, subvolumes
from lxdnode.drivers.storage.usage import Category, Usage

# Not the idle class for I/O, which can starve a process while it reads a tree block that others wait for.
_LOW_PRIORITY = ("nice", "-n", "19", "ionice", "-c", "2", "-n", "7")
_VOLUME_TIMEOUT = 600.0
"""Seconds after which a volume is given up, so that one with countless extents cannot hold up the others for long."""
_POOL_TIMEOUT = 3600.0
_RECLAIM_TIMEOUT = 5.0
"""Seconds to wait for a deleted volume's space. The kernel keeps freeing it afterwards."""


async def estimate(pool: Path, volume: Path, previous: Usage | None) -> Usage:
    """Return what a volume and its nested subvolumes take, including data that they share with other volumes.

    Args:
        previous: An earlier result. If the volume has not changed since, it is not read again.
    """
    now = time.time()
    number, version = await trio.to_thread.run_sync(_version, volume)
    if previous and version and previous.version == version:
        return Usage(previous.used, now, version)
    [(extents, inline)] = await _count(pool, [number], _VOLUME_TIMEOUT)
    return Usage(extents + inline, now, version)


def _version(volume: Path) -> tuple[int, bytes]:
    """Return a volume's subvolume ID, and a value that changes with its files, or b"" while it is being changed."""
    digest = hashlib.sha256()
    with subvolumes.wrap_errors(f"Failed to measure {volume}"), open_directory(volume) as top:
        if not subvolumes.is_subvolume(volume):
            raise DriverError(f"Failed to measure {volume}: it is not a btrfs subvolume")
        own = subvolumes.identify_open(top).number
        try:
            for number in (own, *subvolumes.nested_ids(top)):
                with subvolumes.open_by_id(top, number) as subvolume:
                    identity = subvolumes.identify_open(subvolume)
                    # More writes can follow in an open transaction, and would not change the ID again.
                    if identity.changed > subvolumes.last_commit(subvolume):
                        return own, b""
                digest.update(b"%b%d," % (identity.uuid, identity.changed))
        except OSError:  # The container has just deleted a nested subvolume.
            return own, b""
    return own, digest.digest()


async def taken_by(pool: Path, paths: Sequence[Path]) -> int:
    """Return the bytes that some subvolumes take together, including data that they share with others."""
    numbers = await trio.to_thread.run_sync(lambda: [subvolumes.identify(path).number for path in paths])
    return sum(map(sum, await _count(pool, numbers, _VOLUME_TIMEOUT)))


async def by_category(pool: Path, volumes: Mapping[Path, Category]) -> Counter[Category]:
    """Return the bytes of file data in each category of volumes. The volumes in `OTHER` are not read."""
    ordered = await trio.to_thread.run_sync(_in_order, volumes)
    sizes = await _count(pool, [number for _category, number in ordered], _POOL_TIMEOUT)
    totals = Counter[Category]()
    for (category, _number), (extents, _inline) in zip(ordered, sizes, strict=True):
        totals[category] += extents
    return totals


def _in_order(volumes: Mapping[Path, Category]) -> list[tuple[Category, int]]:
    """Return (category, subvolume ID) for each volume that still exists, by category and then oldest first."""
    found = []
    for path, category in volumes.items():
        with suppress(DriverError, FileNotFoundError):
            if category is not Category.OTHER and subvolumes.is_subvolume(path):
                found.append((category, subvolumes.identify(path).number))
    return sorted(found)


async def _count(pool: Path, numbers: Sequence[int], timeout: float) -> list[tuple[int, int]]:
    """Run `extent_counter` for some subvolume IDs, and return its two numbers for each."""
    name = f"measuring the volumes in {pool}"
    with subvolumes.wrap_errors(f"Failed to open {pool}"):
        # An open directory in the pool's own mount would prevent unmounting the pool.
        mount = await trio.to_thread.run_sync(mount_api.open_tree, pool)
    argv = (*_LOW_PRIORITY, sys.executable, "-IS", extent_counter.__file__, *map(str, (mount, *numbers)))
    try:
        with trio.fail_after(timeout):
            async with running(*argv, name=name, stdout=subprocess.PIPE, pass_fds=[mount]) as process:
                assert process.stdout is not None
                output = b"".join([data async for data in process.stdout])
    except trio.TooSlowError:
        raise DriverError(f"{name} took more than {timeout:g} seconds and was given up") from None
    finally:
        with trio.CancelScope(shield=True):  # If the pool has been unmounted meanwhile, this waits for the disk.
            await trio.to_thread.run_sync(os.close, mount)
    return [(int(extents), int(inline)) for extents, inline in map(bytes.split, output.splitlines())]


async def reclaim(path: Path) -> None:
    """Make the kernel free the space of deleted subvolumes now.

    Otherwise it starts up to 30 seconds later, and a full file system stays unwritable until then.
    """
    await trio.to_thread.run_sync(subvolumes.sync, path)
    with trio.move_on_after(_RECLAIM_TIMEOUT):
        await run("btrfs", "subvolume", "sync", "-s", "1", path)
    await trio.to_thread.run_sync(subvolumes.sync, path)
