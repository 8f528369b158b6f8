"""Hold back a little space in a ZFS pool, so that an instance can still leave the pool or start there when it is full.

ZFS refuses snapshots and clones as soon as it refuses writes. The ballast is a `refreservation` of the dataset that
contains the images, which has no files of its own. No other dataset can use that space, not even its children.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress

import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage.zfs.cli import get, sync, zfs

_SIZE = 32 << 20
_MARGIN = 1 << 20
"""Bytes that stay free when only a part of the ballast fits, because ZFS refuses to reserve the very last ones."""


def _holder(base: str) -> str:
    return f"{base}/images"


async def restore(base: str) -> None:
    """Reserve as much of the ballast as fits into the pool with the root dataset `base`. Raises DriverError."""
    reserved, available = map(int, await get(_holder(base), "refreservation", "available"))
    wanted = min(_SIZE, available - _MARGIN)  # `available` includes the dataset's own reservation.
    if wanted > reserved:
        with suppress(DriverError):  # A writer has taken the space meanwhile. The periodic check tries again.
            await zfs("set", f"refreservation={wanted}", _holder(base))


async def release(base: str) -> None:
    """Make the ballast available to all datasets, until the next `restore`. Raises DriverError."""
    await zfs("set", "refreservation=none", _holder(base))
    await sync(base)


async def borrowing(base: str, action: Callable[[], Awaitable[object]]) -> None:
    """Run an atomic action. If it fails for lack of space, release the ballast for a second attempt."""
    try:
        await action()
    except DriverError as error:
        if "out of space" not in str(error):
            raise
        try:
            await release(base)
            await action()
        finally:
            with trio.CancelScope(shield=True):
                await restore(base)
