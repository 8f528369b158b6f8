"""File operations used by the Raft log and snapshots, behind an interface that lets tests simulate power loss."""

import contextlib
import errno
import fcntl
import os
import sys
import time
from pathlib import Path
from typing import Protocol

from lxdnode.raft.histogram import Histogram
from lxdnode.raft.storage.framing import CorruptionError


class Disk(Protocol):
    """A directory of append-only files. Data that was not synced may be lost or torn by a power failure."""

    def names(self) -> list[str]: ...
    def size(self, name: str) -> int: ...
    def read(self, name: str, offset: int = 0, size: int = -1) -> bytes: ...
    def append(self, name: str, data: bytes) -> None: ...
    def truncate(self, name: str, size: int) -> None: ...
    def sync(self, name: str) -> None: ...
    def rewrite_and_sync(self, name: str, start: int, data: bytes) -> None:
        """Rewrite `data` at offset `start` of a file, then sync the file and its directory.

        Used for data that was read at startup, which a killed process may have left only in the page cache. After a
        failed fsync those pages are marked clean, so another fsync alone would skip them. The caller supplies the data
        because the kernel may have evicted the pages since they were read.
        """

    def publish(self, name: str, target: str) -> None:
        """Sync a file, atomically rename it to `target`, and sync the directory."""

    def release(self, name: str) -> None:
        """Close the cached descriptor of a file that will no longer be written."""

    def remove(self, name: str) -> None: ...
    def close(self) -> None: ...


def is_full(failure: BaseException | None) -> bool:
    """Return whether an exception means that the disk is full (ENOSPC or EDQUOT)."""
    return isinstance(failure, OSError) and failure.errno in (errno.ENOSPC, errno.EDQUOT)


def discard(disk: Disk, name: str) -> bool:
    """Try to delete an obsolete file, and return whether that succeeded.

    Some file systems need free space to delete a file. A later cleanup retries.
    """
    try:
        disk.remove(name)
    except OSError:
        return False
    return True


def read_required(disk: Disk, name: str) -> bytes:
    """Read a whole file that is required at startup.

    Raises:
        CorruptionError: The read failed with EIO, which is how most disks report corruption.
    """
    try:
        return disk.read(name)
    except OSError as error:
        if error.errno != errno.EIO:
            raise
        raise CorruptionError(
            f"Cannot read {name} ({error.strerror}): remove this member from the cluster and join again; if "
            "no other member is left, restore a backup"
        ) from error


class FileAppender:
    """Appender that keeps partial writes from ending up in the middle of a file.

    Bytes left beyond `size` by a crash or failed write are truncated before the next append, and nothing is appended
    until that succeeds. Only the end of a file can therefore be torn, which lets readers tell a torn write from
    corruption.
    """

    def __init__(self, disk: Disk, name: str, size: int, *, torn: bool = False) -> None:
        self._disk = disk
        self.name = name
        self.size = size
        self._torn = torn

    def append(self, data: bytes, *, sync: bool) -> None:
        """Append data to the file, first truncating any earlier partial write.

        Raises:
            OSError: The data does not count as written, and the call can be retried.
        """
        self.trim()
        self._torn = True
        self._disk.append(self.name, data)
        if sync:
            self._disk.sync(self.name)
        self._torn = False
        self.size += len(data)

    def trim(self) -> None:
        if self._torn:
            self._disk.truncate(self.name, self.size)
            self._torn = False


class Directory:
    """`Disk` backed by a real directory.

    The directory is held by descriptor, so it can be renamed while in use (as `raft.new` is during a join).
    """

    def __init__(self, path: Path, *, sync: bool = True) -> None:
        """Open and lock the directory, creating it if necessary.

        Args:
            sync: If False, skip fsync. Used by tests that must detect data loss after a power failure.

        Raises:
            BlockingIOError: The directory is already locked, by this or another process.
        """
        if not path.exists():
            path.mkdir(mode=0o700, parents=True, exist_ok=True)
            _sync_directory(path.parent)
        self._directory = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
        try:
            fcntl.flock(self._directory, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(self._directory)
            raise BlockingIOError(f"{path} is in use by another process") from None
        self._open: dict[str, int] = {}
        self._sync = sync
        self.sync_durations = Histogram()

    @property
    def free(self) -> int:
        """Bytes that this process can still write to the file system, or `sys.maxsize` if it reports no size."""
        statvfs = os.statvfs(self._directory)
        # ext4 reports these blocks as free but withholds them even from root.
        withheld = min(4096, statvfs.f_blocks // 50)
        return max(statvfs.f_bavail, statvfs.f_bfree - withheld) * statvfs.f_frsize if statvfs.f_blocks else sys.maxsize

    def names(self) -> list[str]:
        # Use a new descriptor: threads that share one also share its offset, and would miss or repeat names.
        descriptor = os.open(".", os.O_RDONLY | os.O_DIRECTORY, dir_fd=self._directory)
        try:
            return os.listdir(descriptor)  # noqa: PTH208 - of a descriptor
        finally:
            os.close(descriptor)

    def size(self, name: str) -> int:
        return os.stat(name, dir_fd=self._directory).st_size

    def read(self, name: str, offset: int = 0, size: int = -1) -> bytes:
        descriptor = os.open(name, os.O_RDONLY, dir_fd=self._directory)
        with open(descriptor, "rb") as file:
            file.seek(offset)
            return file.read(size)

    def append(self, name: str, data: bytes) -> None:
        _write(self._descriptor(name), data)

    def truncate(self, name: str, size: int) -> None:
        descriptor = self._descriptor(name)
        os.ftruncate(descriptor, size)
        os.fsync(descriptor)

    def sync(self, name: str) -> None:
        if self._sync:
            started = time.monotonic()
            os.fdatasync(self._descriptor(name))
            self.sync_durations.record(time.monotonic() - started)

    def rewrite_and_sync(self, name: str, start: int, data: bytes) -> None:
        if not self._sync:
            return
        descriptor = os.open(name, os.O_RDWR | os.O_CLOEXEC, dir_fd=self._directory)
        try:
            os.lseek(descriptor, start, os.SEEK_SET)
            _write(descriptor, data)
            os.fdatasync(descriptor)
        finally:
            os.close(descriptor)
        os.fsync(self._directory)

    def publish(self, name: str, target: str) -> None:
        if self._sync:
            os.fsync(self._descriptor(name))
        self.release(name)
        self.release(target)
        os.rename(name, target, src_dir_fd=self._directory, dst_dir_fd=self._directory)
        if self._sync:
            os.fsync(self._directory)

    def release(self, name: str) -> None:
        descriptor = self._open.pop(name, None)
        if descriptor is not None:
            os.close(descriptor)

    def remove(self, name: str) -> None:
        self.release(name)
        with contextlib.suppress(FileNotFoundError):
            os.unlink(name, dir_fd=self._directory)

    def close(self) -> None:
        for name in list(self._open):
            self.release(name)
        os.close(self._directory)

    def _descriptor(self, name: str) -> int:
        if name not in self._open:
            flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC
            self._open[name] = os.open(name, flags, 0o600, dir_fd=self._directory)
        return self._open[name]


def _write(descriptor: int, data: bytes) -> None:
    view = memoryview(data)
    while view:
        view = view[os.write(descriptor, view) :]


def _sync_directory(directory: Path) -> None:
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
