"""Goes through a tree of files, however deep: `os.walk` recurses, and a tree that is deep enough ends the daemon.

Owns the way; refuses to follow links, and to change anything. Blocks: call it from a worker thread."""

import errno
import os
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

_DIRECTORY = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC
_GONE = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP)


@dataclass
class Directory:
    """What is in a directory. `descriptor`: the open directory, while its turn lasts."""

    descriptor: int
    directories: list[str]

    def names(self) -> Iterator[str]:
        """Of all that is in it, one at a time: a container can make more links than the host has memory for."""
        with os.scandir(self.descriptor) as entries:
            yield from (entry.name for entry in entries)


def upwards(root: Path) -> Iterator[Directory]:
    """Every directory of a tree, after those in it. One that goes meanwhile is left out. OSError."""
    here = os.open(root, _DIRECTORY)
    try:
        way = [_Level.of(here)]
        while way:
            if way[-1].left:
                if (below := _enter(way[-1].left.pop(), here)) is not None:
                    os.close(here)
                    here = below
                    way.append(_Level.of(here))
                continue
            yield Directory(here, way[-1].directories)
            way.pop()
            if way:
                above = os.open("..", _DIRECTORY, dir_fd=here)
                os.close(here)
                here = above
                way[-1].check(here, root)
    finally:
        os.close(here)


def _enter(name: str, directory: int) -> int | None:
    try:
        return os.open(name, _DIRECTORY, dir_fd=directory)
    except OSError as error:
        if error.errno in _GONE:
            return None
        raise


@dataclass
class _Level:
    identity: tuple[int, int]
    directories: list[str]
    left: list[str]

    @classmethod
    def of(cls, descriptor: int) -> "_Level":
        with os.scandir(descriptor) as entries:
            directories = [entry.name for entry in entries if entry.is_dir(follow_symlinks=False)]
        return cls(_identity(descriptor), directories, list(directories))

    def check(self, descriptor: int, root: Path) -> None:
        """OSError when the way up leads elsewhere: somebody has moved the directory that was below."""
        if _identity(descriptor) != self.identity:
            raise OSError(errno.EBUSY, "Directories were moved meanwhile", str(root))


def _identity(descriptor: int) -> tuple[int, int]:
    status = os.fstat(descriptor)
    return status.st_dev, status.st_ino
