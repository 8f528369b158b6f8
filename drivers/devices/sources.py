"""Paths of the host in devices that lead into a pool, where containers, images and backups choose what is a link.

Owns the way there; refuses to use what it finds. Functions block, and raise OSError."""

import errno
import os
import stat
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from lxdnode.drivers.runtime.files import Root

_MOST_STEPS = 4096
"""Names on one way, those in links included: links may form a circle."""


class Host(Root):
    """The files of the host, of which `at` follows no link in a pool."""

    def __init__(self, pools: Path | None) -> None:
        super().__init__("/", ())
        self._pools = pools

    @contextmanager
    def at(self, path: str) -> Iterator[int]:
        way = in_pool(Path("/", path), self._pools)
        with pinned(*way) if way else super().at(path) as found:
            yield found


def in_pool(source: Path, pools: Path | None) -> tuple[Path, list[str]] | None:
    """The pool into which a path leads by links of the host, and the names that are left from there. None when it leads
    into none. `pools`: where they are mounted; the host may have them in other places, too."""
    tops = {_identity(pool) for pool in pools.glob("*")} if pools else set()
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
    raise OSError(errno.ELOOP, f"The way to {source} has too many links")


def _identity(path: Path) -> tuple[int, int]:
    found = path.stat()
    return found.st_dev, found.st_ino


def exists(source: Path, pools: Path | None) -> bool:
    """Whether something is there. OSError for a link in a pool: it could lead to files that never answer."""
    way = in_pool(source, pools)
    if way is None:
        return source.exists()
    try:
        with pinned(*way):
            return True
    except (FileNotFoundError, NotADirectoryError):
        return False


def volume_of(source: Path, pools: Path | None) -> Path:
    """The volume in which a path lies, which no container can exchange. The path itself when it leads into no pool."""
    way = in_pool(source, pools)
    return way[0].joinpath(*way[1][:2]) if way else source


@contextmanager
def pinned(pool: Path, names: list[str]) -> Iterator[int]:
    """A descriptor of what the names lead to. OSError for a link among them: it could name anything of the host."""
    with ExitStack() as opened:
        found = os.open(pool, os.O_PATH | os.O_CLOEXEC)
        opened.callback(os.close, found)
        for count, name in enumerate(names, 1):
            found = os.open(name, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=found)
            opened.callback(os.close, found)
            if stat.S_ISLNK(os.fstat(found).st_mode):
                link = pool.joinpath(*names[:count])
                raise OSError(errno.ELOOP, f"{link} is a link in a storage pool: no device follows it")
        yield found
