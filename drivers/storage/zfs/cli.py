"""Run the `zfs` command. Functions take full dataset names, and raise `DriverError` on failure."""

import os
import re

from lxdnode.drivers.command import retry_while_busy, run
from lxdnode.drivers.errors import DriverError

NONE = "-"
"""How `zfs` prints a property that has no value."""
BUSY = re.compile(r"is busy")
_SNAPSHOT_IN_USE = re.compile(r"cannot destroy snapshot .*: dataset is busy")


async def zfs(*args: str) -> list[list[str]]:
    """Run `zfs` and return its output as rows of tab-separated fields, or raise `DriverError`."""
    return [line.split("\t") for line in os.fsdecode(await run("zfs", *args)).splitlines()]


async def exists(dataset: str) -> bool:
    """Return whether a ZFS dataset exists."""
    try:
        await zfs("list", "-H", "-o", "name", dataset)
    except DriverError as error:
        if "does not exist" in str(error):
            return False
        raise
    return True


async def is_empty(dataset: str) -> bool:
    """Return whether a dataset has no children, snapshots or bookmarks."""
    return len(await zfs("list", "-H", "-d", "1", "-t", "all", "-o", "name", dataset)) == 1


async def get(dataset: str, *properties: str) -> list[str]:
    """Return the values of a dataset's properties, with sizes in bytes."""
    [values] = await zfs("list", "-H", "-p", "-o", ",".join(properties), dataset)
    return values


async def destroy(*args: str) -> None:
    """Run `zfs destroy`, retrying for a few seconds while the dataset is busy."""
    await retry_while_busy(lambda: zfs("destroy", *args), BUSY)


async def release(snapshot: str) -> bool:
    """Destroy a snapshot as soon as it has no clones or holds. Return False if it is being sent, or is mounted."""
    try:
        await zfs("destroy", "-d", snapshot)
    except DriverError as error:
        if _SNAPSHOT_IN_USE.search(str(error)):
            return False
        raise
    return True


async def destroy_with_snapshots(dataset: str) -> bool:
    """Destroy a dataset and its snapshots. Return False if one that has to go is being sent, or is mounted.

    That can last for hours, so only a dataset that is busy itself is retried, as by `destroy`.
    """

    async def attempt() -> bool:
        try:
            await zfs("destroy", "-r", dataset)
        except DriverError as error:
            if _SNAPSHOT_IN_USE.search(str(error)) or (BUSY.search(str(error)) and await _is_origin_in_use(dataset)):
                return False
            raise
        return True

    return await retry_while_busy(attempt, BUSY)


async def _is_origin_in_use(dataset: str) -> bool:
    """Return whether a dataset is the clone of a released snapshot that is being sent, or is mounted.

    ZFS destroys such a snapshot with its last clone, and reports the clone as busy if it cannot. No property shows
    that a snapshot is in use, but releasing the snapshot again does, and changes nothing.
    """
    [origin] = await get(dataset, "origin")
    return origin != NONE and await get(origin, "defer_destroy") == ["on"] and not await release(origin)


async def roll_back(*args: str) -> None:
    """Run `zfs rollback`, retrying for a few seconds while the dataset is busy."""
    await retry_while_busy(lambda: zfs("rollback", *args), BUSY)


async def sync(dataset: str) -> None:
    """Wait until the usage that ZFS reports for a dataset includes all earlier writes."""
    await run("zpool", "sync", dataset.partition("/")[0])


def send_command(snapshot: str, base: str = "") -> list[str]:
    """Return the command that writes a snapshot as a stream, or only its difference from the snapshot `base`.

    Without `-L`, records above 128 KiB are split. When the receiver later sends an increment back, its small records
    land on the large ones of the original, and ZFS silently replaces most of each file with zeros. The option has no
    effect on a dataset that has never had large records, so any pool can receive those.
    """
    return ["zfs", "send", "-L", *(("-i", base) if base else ()), snapshot]


def dataset_of(snapshot: str) -> str:
    """Return the dataset that a ZFS snapshot belongs to."""
    return snapshot.partition("@")[0]
