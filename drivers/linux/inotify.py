"""Watch host directories for created, deleted and renamed entries, using inotify."""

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
_MODIFY = 0x002
_BUFFER = 65536
_POLL_INTERVAL = 5.0
"""Polling interval in seconds when inotify is unavailable."""
_libc = ctypes.CDLL(None, use_errno=True)


class DirectoryWatch:
    """An inotify watch on a set of directories.

    Falls back to polling every few seconds if inotify is unavailable, because a container can exhaust the host's
    inotify limits.

    Args:
        writes: Also report writes to the files in the directories.
    """

    def __init__(self, *, writes: bool = False) -> None:
        self._mask = _CREATE | _DELETE | _MOVED | _SELF | _ONLY_DIRECTORIES | (_MODIFY if writes else 0)
        self._descriptor = _libc.inotify_init1(os.O_CLOEXEC | os.O_NONBLOCK)
        self._is_polling = self._descriptor < 0

    def add(self, paths: Iterable[Path]) -> None:
        """Watch the nearest existing parent directory of each path."""
        for path in paths:
            self._is_polling |= not self._watch_parent(path)

    def _watch_parent(self, path: Path) -> bool:
        for parent in path.parents:
            if _libc.inotify_add_watch(self._descriptor, os.fsencode(parent), self._mask) >= 0:
                return True
            # The directory exists, so watching its parent would not help.
            if ctypes.get_errno() not in (errno.ENOENT, errno.ENOTDIR):
                break
        return False

    async def wait(self) -> None:
        """Wait until a watched directory may have changed. The caller must check what changed."""
        if self._is_polling:
            await trio.sleep(_POLL_INTERVAL)
            return
        await trio.lowlevel.wait_readable(self._descriptor)
        with suppress(BlockingIOError):  # Spurious wakeup.
            os.read(self._descriptor, _BUFFER)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._descriptor >= 0:
            os.close(self._descriptor)
