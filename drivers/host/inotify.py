"""Names that appear and disappear in directories of this host, told by the kernel.

Owns the inotify descriptor; refuses to read what a file says."""

import ctypes
import errno
import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from types import TracebackType
from typing import Self

import trio

_CREATE, _DELETE, _MOVED, _SELF, _ONLY_DIRECTORIES = 0x100, 0x200, 0x0C0, 0xC00, 0x01000000
_BUFFER = 65536
_PAUSE = 5.0
"""Seconds between two looks where the kernel tells of nothing."""
_libc = ctypes.CDLL(None, use_errno=True)


class Watch:
    """What happens in a set of directories, from its making on. Root in a container can use up all that the kernel
    gives of it to the host's: then it counts as if something happened every few seconds."""

    def __init__(self) -> None:
        self._descriptor = _libc.inotify_init1(os.O_CLOEXEC | os.O_NONBLOCK)
        self._is_blind = self._descriptor < 0

    def add(self, paths: Iterable[Path]) -> None:
        """Watches, for each path, the nearest directory above it that exists."""
        for path in paths:
            self._is_blind |= not self._add_above(path)

    def _add_above(self, path: Path) -> bool:
        mask = _CREATE | _DELETE | _MOVED | _SELF | _ONLY_DIRECTORIES
        for parent in path.parents:
            if _libc.inotify_add_watch(self._descriptor, os.fsencode(parent), mask) >= 0:
                return True
            if ctypes.get_errno() not in (errno.ENOENT, errno.ENOTDIR):  # It is there: none above tells of its names.
                break
        return False

    async def wait(self) -> None:
        """Returns when something has happened; what, the caller looks for himself."""
        if self._is_blind:
            await trio.sleep(_PAUSE)
            return
        await trio.lowlevel.wait_readable(self._descriptor)
        with suppress(BlockingIOError):  # The kernel may wake somebody for nothing.
            os.read(self._descriptor, _BUFFER)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._descriptor >= 0:
            os.close(self._descriptor)
