"""Sources of disks that lie in a pool, where containers, images and backups choose what is a link.

Owns the way to such a source; refuses to mount it. Functions block, and raise OSError."""

import os
import stat
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from lxdnode.drivers.errors import DriverError

_MOST_STEPS = 4096
"""Names on one way, those in links included: links may form a circle."""


def in_pool(source: Path, pools: Path) -> tuple[Path, list[str]] | None:
    """The pool into which a path leads by links of the host, and the names that are left from there. None when it leads
    into none. `pools`: where they are mounted; the host may have them in other places, too."""
    tops = {_identity(pool) for pool in pools.glob("*")}
    here, names = Path("/"), list(source.absolute().parts)
    for _step in range(_MOST_STEPS):
        if not names or not here.exists():
            return None
        if _identity(here) in tops:
            return here, names
        following = here / names.pop(0)
        if following.is_symlink():
            names[:0] = following.readlink().parts
        else:
            here = following
    raise DriverError(f"The way to {source} has too many links")


def _identity(path: Path) -> tuple[int, int]:
    found = path.stat()
    return found.st_dev, found.st_ino


@contextmanager
def pinned(pool: Path, names: list[str]) -> Iterator[Path]:
    """A path of what the names lead to, which nobody can have lead elsewhere during the block. DriverError for a link
    among them: it could name anything of the host."""
    with ExitStack() as opened:
        found = os.open(pool, os.O_PATH | os.O_CLOEXEC)
        opened.callback(os.close, found)
        for count, name in enumerate(names, 1):
            found = os.open(name, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=found)
            opened.callback(os.close, found)
            if stat.S_ISLNK(os.fstat(found).st_mode):
                raise DriverError(f"{pool.joinpath(*names[:count])} is a link in a storage pool: no disk follows it")
        yield Path(f"/proc/self/fd/{found}")
