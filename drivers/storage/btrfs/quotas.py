"""What a btrfs subvolume occupies, and how much that may be.

Owns the words of the tool; refuses to switch the counting on before somebody wants a limit: it makes a file system with
many snapshots slow."""

from pathlib import Path

import trio

from lxdnode.drivers.command import run
from lxdnode.drivers.storage import tree
from lxdnode.drivers.storage.btrfs import disk, subvolumes


async def usage(path: Path) -> int | None:
    """Bytes that count towards the limit of a subvolume; None where nobody counts. DriverError."""
    return await trio.to_thread.run_sync(_figure, path, "referenced")


async def limit(path: Path, size: int) -> None:
    """Limits all bytes of a subvolume; 0 lifts the limit. DriverError.

    Those that it shares count too, unlike with LXD 5: whoever can write into two would let them share all. The tool is
    given the folder that holds the subvolume: it writes into what it is given, which may have no room by this limit."""
    before = await trio.to_thread.run_sync(_figure, path, "max_referenced")
    if not size and not before:
        return
    if before is None:
        await run("btrfs", "quota", "enable", path)
    number = (await trio.to_thread.run_sync(subvolumes.identify, path)).number
    await run("btrfs", "qgroup", "limit", str(size or "none"), f"0/{number}", path.parent)
    await tree.sync(path)


def _figure(path: Path, name: str) -> int | None:
    """The tool would read those of all subvolumes for it."""
    file = disk.KNOWN / subvolumes.file_system(path) / f"qgroups/0_{subvolumes.identify(path).number}" / name
    try:
        return int(file.read_text())
    except FileNotFoundError:
        return None
