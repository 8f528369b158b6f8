"""Parse /proc/PID/mountinfo.

Paths are treated as arbitrary bytes, because any user can create a FUSE mount with any name.
"""

import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

_ESCAPED = re.compile(r"\\([0-7]{3})")


class MountEntry(NamedTuple):
    """One line of mountinfo: mount ID, device number, root within the file system, mount point, source and type.

    `options` are those of the file system, separated by commas.
    """

    number: str
    device: str
    root: str
    point: Path
    source: Path
    kind: str
    options: str


def table(process: int | str = "self") -> Iterator[MountEntry]:
    """Yield the mounts visible to a process (by default this one), in mount order."""
    for line in os.fsdecode(Path(f"/proc/{process}/mountinfo").read_bytes()).split("\n")[:-1]:
        before, _, after = line.partition(" - ")
        number, _, device, root, point = before.split(" ")[:5]
        kind, source, options = after.split(" ")[:3]
        yield MountEntry(number, device, str(_unescape(root)), _unescape(point), _unescape(source), kind, options)


def mounts(process: int | str = "self") -> Iterator[tuple[Path, Path]]:
    """Yield (mount point, source) for each mount visible to a process."""
    return ((mount.point, mount.source) for mount in table(process))


def _unescape(field: str) -> Path:
    return Path(_ESCAPED.sub(lambda match: chr(int(match[1], 8)), field))


def containing(path: Path) -> MountEntry | None:
    """Return the mount that contains a path. In a chroot there may be none."""
    resolved = path.resolve()
    above = [mount for mount in table() if resolved.is_relative_to(mount.point)]
    return max(reversed(above), key=lambda mount: len(mount.point.parts), default=None)


def writability() -> dict[str, bool]:
    """Return for each mount point whether it is writable. Unlike statvfs, this neither hangs nor keeps a mount busy."""
    writable = {}
    for line in os.fsdecode(Path("/proc/self/mountinfo").read_bytes()).split("\n")[:-1]:
        fields = line.split(" ")
        options = f"{fields[5]},{fields[-1]}".split(",")
        writable[str(_unescape(fields[4]))] = {"ro", "emergency_ro", "shutdown"}.isdisjoint(options)
    return writable
