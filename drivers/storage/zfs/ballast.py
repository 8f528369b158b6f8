"""Hold back a little space in a ZFS pool, so that an instance can still leave the pool or start there when it is full.

ZFS refuses snapshots and clones as soon as it refuses writes. The ballast is a `refreservation` of the dataset that
contains the images, which has no files of its own. No other dataset can use that space, not even its children.
It is released in portions, because any instance may use up what has been released. Functions raise `DriverError`.
"""

from contextlib import suppress

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.storage.zfs.cli import get, sync, zfs

_SIZE = 32 << 20
_PORTION = 4 << 20


async def _read(base: str) -> tuple[int, int]:
    """Return the bytes of the ballast, and the bytes that are free beside it."""
    [reserved] = await get(f"{base}/images", "refreservation")
    [free] = await get(base, "available")
    return int(reserved), int(free)


async def _write(base: str, size: int) -> None:
    await zfs("set", f"refreservation={size or 'none'}", f"{base}/images")


async def restore(base: str) -> None:
    """Reserve as much of the ballast as fits into the pool with the root dataset `base`, except a released portion."""
    reserved, free = await _read(base)
    wanted = min(_SIZE, reserved + free - 2 * _PORTION)
    if wanted > reserved:
        with suppress(DriverError):  # A writer has taken the space meanwhile. The periodic check tries again.
            await _write(base, wanted)


async def release_portion(base: str) -> None:
    """If the pool with the root dataset `base` is full, make room for a few snapshots and clones."""
    reserved, free = await _read(base)
    if reserved and free < _PORTION // 2:
        await _write(base, max(reserved - _PORTION, 0))
        await sync(base)
