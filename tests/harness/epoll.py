"""Inspect the epoll instances of a process through /proc."""

import re
from contextlib import suppress
from pathlib import Path

_ENTRY = re.compile(r"^tfd: +(\d+) .* ino:([0-9a-f]+) ", re.MULTILINE)


def stale_registrations(pid: int) -> set[tuple[int, int]]:
    """Return (descriptor number, inode) of each epoll entry whose number is closed or belongs to another file."""
    stale = set()
    for info in Path(f"/proc/{pid}/fdinfo").iterdir():
        with suppress(FileNotFoundError):
            entries = {(int(number), int(inode, 16)) for number, inode in _ENTRY.findall(info.read_text())}
            stale |= {(number, inode) for number, inode in entries if _inode(pid, number) != inode}
    return stale


def _inode(pid: int, number: int) -> int | None:
    try:
        return Path(f"/proc/{pid}/fd/{number}").stat().st_ino
    except FileNotFoundError:
        return None
