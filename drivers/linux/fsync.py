"""Flush written data to disk so that it survives a power loss.

All functions block, so call them from a worker thread. Failures raise `OSError`.
"""

import ctypes
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

_SYNC_FILE_RANGE_WRITE = 2
_libc = ctypes.CDLL(None, use_errno=True)


def sync_directory(directory: Path) -> None:
    """Flush a directory's created, renamed and deleted entries to disk. Syncing a file does not do that."""
    with _opened(directory, os.O_DIRECTORY) as descriptor:
        os.fsync(descriptor)


def start_writeback(descriptor: int) -> None:
    """Start writing a file's data to disk, so that a later fsync waits less. That fsync also reports any error."""
    _libc.sync_file_range(descriptor, ctypes.c_int64(0), ctypes.c_int64(0), _SYNC_FILE_RANGE_WRITE)


def sync_device(device: Path) -> None:
    """Flush the cached writes of a block device."""
    with _opened(device) as descriptor:
        os.fsync(descriptor)


def sync_file_system(path: Path) -> None:
    """Flush the entire file system that contains a directory (syncfs(2))."""
    with _opened(path, os.O_DIRECTORY) as descriptor:
        if _libc.syncfs(descriptor):
            code = ctypes.get_errno()
            raise OSError(code, os.strerror(code), str(path))


@contextmanager
def _opened(path: Path, kind: int = 0) -> Iterator[int]:
    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC | kind)
    try:
        yield descriptor
    finally:
        os.close(descriptor)
