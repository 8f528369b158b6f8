"""Parse /proc/PID/mountinfo and find the block device that backs a path.

Paths are treated as arbitrary bytes, because any user can create a FUSE mount with any name.
"""

import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from lxdnode.drivers.errors import DriverError

_SYS_BLOCK = Path("/sys/dev/block")
_ESCAPED = re.compile(r"\\([0-7]{3})")


class MountEntry(NamedTuple):
    """One line of mountinfo: mount ID, device number, root within the file system, mount point and source."""

    number: str
    device: str
    root: str
    point: Path
    source: Path


def table(process: int | str = "self") -> Iterator[MountEntry]:
    """Yield the mounts visible to a process (by default this one), in mount order."""
    for line in os.fsdecode(Path(f"/proc/{process}/mountinfo").read_bytes()).split("\n")[:-1]:
        before, _, after = line.partition(" - ")
        number, _, device, root, point = before.split(" ")[:5]
        yield MountEntry(number, device, str(_unescape(root)), _unescape(point), _unescape(after.split(" ")[1]))


def mounts(process: int | str = "self") -> Iterator[tuple[Path, Path]]:
    """Yield (mount point, source) for each mount visible to a process."""
    return ((mount.point, mount.source) for mount in table(process))


def _unescape(field: str) -> Path:
    return Path(_ESCAPED.sub(lambda match: chr(int(match[1], 8)), field))


def disk_of(path: Path) -> str:
    """Return `MAJOR:MINOR` of the whole disk that backs a path, block device or partition.

    Raises:
        DriverError: The file system has no block device of its own (tmpfs, overlayfs, ZFS).
    """
    number = path.stat().st_rdev if path.is_block_device() else path.stat().st_dev
    if os.major(number) == 0:  # btrfs gives each subvolume an anonymous device number.
        source = _mounted_source(path)
        if source is None or not source.is_block_device():
            raise DriverError(f"Block device doesn't support quotas: {os.major(number)}:{os.minor(number)}")
        number = source.stat().st_rdev
    entry = _SYS_BLOCK / f"{os.major(number)}:{os.minor(number)}"
    if (entry / "partition").exists():
        return (entry.resolve().parent / "dev").read_text().strip()
    return entry.name


def _mounted_source(path: Path) -> Path | None:
    """Return the source of the mount that contains a path."""
    best, best_mount = -1, None
    resolved = path.resolve()
    for point, source in mounts():
        if resolved.is_relative_to(point) and len(point.parts) >= best:
            best, best_mount = len(point.parts), source
    return best_mount


def writability() -> dict[str, bool]:
    """Return for each mount point whether it is writable. Unlike statvfs, this neither hangs nor keeps a mount busy."""
    writable = {}
    for line in os.fsdecode(Path("/proc/self/mountinfo").read_bytes()).split("\n")[:-1]:
        fields = line.split(" ")
        options = f"{fields[5]},{fields[-1]}".split(",")
        writable[str(_unescape(fields[4]))] = {"ro", "emergency_ro", "shutdown"}.isdisjoint(options)
    return writable
