"""Walk a directory tree of any depth without following symlinks.

`os.walk` is recursive, so a deep enough tree would crash the daemon. Blocks; call from a worker thread.
"""

import errno
import os
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

_DIRECTORY = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC
_GONE = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP)


@dataclass
class Directory:
    """A directory visited during a walk. `descriptor` is valid only until the next iteration."""

    descriptor: int
    directories: list[str]

    def names(self) -> Iterator[str]:
        """Yield the directory's entry names lazily. A container can create more entries than fit in memory."""
        with os.scandir(self.descriptor) as entries:
            yield from (entry.name for entry in entries)


def walk_bottom_up(root: Path) -> Iterator[Directory]:
    """Yield every directory of a tree, children first. Directories deleted during the walk are skipped.

    Raises:
        OSError: A directory could not be read or was moved during the walk.
    """
    here = os.open(root, _DIRECTORY)
    try:
        stack = [_Level.of(here)]
        while stack:
            if stack[-1].remaining:
                if (below := _enter(stack[-1].remaining.pop(), here)) is not None:
                    os.close(here)
                    here = below
                    stack.append(_Level.of(here))
                continue
            yield Directory(here, stack[-1].directories)
            stack.pop()
            if stack:
                above = os.open("..", _DIRECTORY, dir_fd=here)
                os.close(here)
                here = above
                stack[-1].check(here, root)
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
    remaining: list[str]

    @classmethod
    def of(cls, descriptor: int) -> "_Level":
        with os.scandir(descriptor) as entries:
            directories = [entry.name for entry in entries if entry.is_dir(follow_symlinks=False)]
        return cls(_identity(descriptor), directories, list(directories))

    def check(self, descriptor: int, root: Path) -> None:
        """Raise `OSError` if `..` did not lead back to this directory, because a subdirectory was moved."""
        if _identity(descriptor) != self.identity:
            raise OSError(errno.EBUSY, "A directory was moved while its tree was being traversed. Try again", str(root))


def _identity(descriptor: int) -> tuple[int, int]:
    status = os.fstat(descriptor)
    return status.st_dev, status.st_ino
