"""The few things that journal and snapshots ask of a directory, so that the simulation can lose power in between.

Owns durability (what is synced when); refuses to know what the files hold."""

import contextlib
import errno
import fcntl
import os
import sys
from pathlib import Path
from typing import Protocol

from lxdnode.raft.framing import Damaged


class Disk(Protocol):
    """A directory of append-only files. What was neither synced nor published may be gone or torn after a power cut."""

    def names(self) -> list[str]: ...
    def size(self, name: str) -> int: ...
    def read(self, name: str, offset: int = 0, size: int = -1) -> bytes: ...
    def append(self, name: str, data: bytes) -> None: ...
    def truncate(self, name: str, size: int) -> None: ...
    def sync(self, name: str) -> None: ...
    def renew(self, name: str, start: int, data: bytes) -> None:
        """Make durable what a start found at an offset, and the names of all files.

        Written once more in its place: a process that was killed leaves it in the page cache, where after a failed sync
        it counts as written, so that another sync would pass it over. Nor can it be read again: the kernel may have
        dropped it."""

    def publish(self, name: str, target: str) -> None:
        """Sync the file, give it the name `target` in place of what had it, and sync the directory."""

    def release(self, name: str) -> None:
        """Nothing more is written to the file: it need not be held open."""

    def remove(self, name: str) -> None: ...
    def close(self) -> None: ...


def is_full(failure: BaseException | None) -> bool:
    """Whether something failed for want of room, which may come back."""
    return isinstance(failure, OSError) and failure.errno in (errno.ENOSPC, errno.EDQUOT)


def discard(disk: Disk, name: str) -> bool:
    """Remove a file that is in nobody's way. One that cannot be removed (some file systems need room for that) goes
    with the next: False."""
    try:
        disk.remove(name)
    except OSError:
        return False
    return True


def read_needed(disk: Disk, name: str) -> bytes:
    """A whole file that a start needs. Damaged when the disk gives an error for it, as most do for what rots there."""
    try:
        return disk.read(name)
    except OSError as error:
        if error.errno != errno.EIO:
            raise
        raise Damaged(
            f"{name} cannot be read any more ({error.strerror}): remove this member from the cluster and join again; "
            "when no other member is left, restore a backup"
        ) from error


class Tail:
    """The end of a file that grows by whole writes.

    What a crash or a failed write left behind `size` is cut off before anything follows it; while that fails nothing is
    written. So only the end of a file is ever torn, and whoever reads it can tell that from damage."""

    def __init__(self, disk: Disk, name: str, size: int, *, torn: bool = False) -> None:
        self._disk = disk
        self.name = name
        self.size = size
        self._torn = torn

    def append(self, data: bytes, *, sync: bool) -> None:
        """OSError: nothing was added, and the same may be tried again."""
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
    """A real directory, held by descriptor: it may be renamed while it is in use (a joiner's `raft.new`)."""

    def __init__(self, path: Path, *, sync: bool = True) -> None:
        """Raises BlockingIOError while another process, or another Directory of this one, has it open.

        Without `sync` a power cut loses what was written: for tests, which must find that."""
        if not path.exists():
            path.mkdir(mode=0o700, parents=True, exist_ok=True)
            _sync_names(path.parent)
        self._directory = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
        try:
            fcntl.flock(self._directory, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(self._directory)
            raise BlockingIOError(f"{path} is in use by another process") from None
        self._open: dict[str, int] = {}
        self._sync = sync

    @property
    def free(self) -> int:
        """Bytes that this process can still write to the file system; endless for one that tells no size."""
        found = os.statvfs(self._directory)
        withheld = min(4096, found.f_blocks // 50)  # ext4 calls these blocks free, and does not give them even to root
        return max(found.f_bavail, found.f_bfree - withheld) * found.f_frsize if found.f_blocks else sys.maxsize

    def names(self) -> list[str]:
        # A descriptor has one position: threads that list the same one miss names, or get them twice.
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
            os.fdatasync(self._descriptor(name))

    def renew(self, name: str, start: int, data: bytes) -> None:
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


def _sync_names(directory: Path) -> None:
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
