"""A host's disks: what has been synced and so survives a power cut, and pools that can be full.

A power cut loses these changes:

* In the Raft log, whatever was appended to a file since its last sync.
* In the local state (`notes`), the entries that were created or deleted since the last sync of their directory, and
  the contents that were never synced.
* In a pool, all changes since its last sync. As with a journal, any fsync keeps the names of all files in the pool, but
  only the data of the synced file.

The other files of the state directory, such as logs and images, lose nothing.
"""

import ctypes
import os
import shutil
from pathlib import Path

from tests.harness.chaos.random_workload.model import POOLS
from tests.harness.chaos.simulation import trees
from tests.harness.chaos.simulation.world import world

POOL_BYTES = 1 << 30
_POOL_SIZE = f"size={POOL_BYTES},nr_inodes=100k"
_WRITEBACK_INTERVAL = 30
"""Seconds after which the kernel has written everything by itself."""
_MS_REMOUNT = 0x20
_MNT_DETACH = 2
_libc = ctypes.CDLL(None, use_errno=True)
_disks: dict[Path, "Disk"] = {}
mounted_pools: set[Path] = set()
"""The mount points of the btrfs pools that count as mounted. Their files are there in any case."""


def mount_tmpfs(path: Path, options: str, flags: int = 0) -> None:
    """Mount a tmpfs without starting a process. Raises OSError."""
    if _libc.mount(b"tmpfs", bytes(path), b"tmpfs", ctypes.c_ulong(flags), options.encode()):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), str(path))


def unmount(path: Path) -> None:
    """Detach a file system, even if a killed daemon still has files open in it."""
    _libc.umount2(bytes(path), _MNT_DETACH)


class _SyncedPool:
    """The state of a pool as of its last sync."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._data: dict[int, trees.Extents] = {}
        self._tree = trees.directory()
        self.sync_all()

    def sync_all(self) -> None:
        self._tree = trees.read(self._path, keeps_subvolumes=True, read_file=self._read_file)

    def sync(self, path: Path) -> None:
        if path.is_file():
            self._read_file(str(path), path.stat())
        self._tree = trees.read(self._path, keeps_subvolumes=True, read_file=self._synced_data)

    def _read_file(self, path: str, status: os.stat_result) -> trees.Extents:
        self._data[status.st_ino] = trees.read_extents(path, status)
        return self._data[status.st_ino]

    def _synced_data(self, _path: str, status: os.stat_result) -> trees.Extents:
        return self._data.get(status.st_ino, ())

    def restore(self) -> None:
        for path in self._path.iterdir():
            shutil.rmtree(path) if path.is_dir() else path.unlink()
        trees.write(self._tree, self._path)


class Disk:
    """The state directory of a host, with a tmpfs for each pool."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self.pools = [directory / "storage-pools" / name for name in POOLS]
        self._log_sizes: dict[int, int] = {}
        self._notes: dict[Path, dict[str, bytes]] = {}
        self._note_contents: dict[int, bytes] = {}
        self._synced_pools: dict[str, _SyncedPool] = {}
        for pool in self.pools:
            pool.mkdir(parents=True)
            mount_tmpfs(pool, _POOL_SIZE)
        _disks[directory] = self
        self._write_back()

    def destroy(self) -> None:
        """Delete everything."""
        del _disks[self._directory]
        for pool in self.pools:
            unmount(pool)
        shutil.rmtree(self._directory)

    def set_full(self, is_full: bool) -> None:
        """Shrink the pools to what they contain, or give them their size back."""
        for pool in self.pools:
            space = os.statvfs(pool)
            size = max(space.f_blocks - space.f_bfree, 1) * space.f_frsize
            inodes = space.f_files - space.f_ffree + 1  # Extended attributes use a fraction of an inode.
            mount_tmpfs(pool, f"size={size},nr_inodes={inodes}" if is_full else _POOL_SIZE, _MS_REMOUNT)

    def expect_power_cut(self, is_expected: bool) -> None:
        """Begin or end keeping the synced state of the pools, which is too slow to do all the time."""
        self._synced_pools = {pool.name: _SyncedPool(pool) for pool in self.pools if is_expected}

    def lose_unsynced(self) -> None:
        """Undo the changes that have not been synced."""
        for file in self._directory.glob("raft*/*"):
            os.truncate(file, min(self._log_sizes.get(file.stat().st_ino, 0), file.stat().st_size))
        for directory in self._directory.glob("notes/*/"):
            for file in directory.iterdir():
                file.unlink()
            for name, content in self._notes.get(directory, {}).items():
                (directory / name).write_bytes(content)
        for pool in self._synced_pools.values():
            pool.restore()
        self.sync_all()  # The files are new ones.

    def sync(self, path: Path, *, whole_file_system: bool) -> None:
        """Note that a file or directory has been synced, or the file system that contains it."""
        top, *below = path.relative_to(self._directory).parts or ("",)
        if top.startswith("raft") and below:
            status = path.stat()
            self._log_sizes[status.st_ino] = status.st_size
        elif top == "notes" and len(below) == 2:
            self._note_contents[path.stat().st_ino] = path.read_bytes()
        elif top == "notes" and below:
            self._notes[path] = {file.name: self._note_contents.get(file.stat().st_ino, b"") for file in path.iterdir()}
        elif top == "storage-pools" and below and (pool := self._synced_pools.get(below[0])):
            pool.sync_all() if whole_file_system else pool.sync(path)

    def sync_all(self) -> None:
        """Note that everything has been written."""
        for pattern in ("raft*/*", "notes/*/*", "notes/*/", "storage-pools/*/"):
            for path in self._directory.glob(pattern):
                self.sync(path, whole_file_system=True)

    def _write_back(self) -> None:
        if _disks.get(self._directory) is self:
            self.sync_all()
            world.after(_WRITEBACK_INTERVAL, self._write_back)


def sync(path: Path, *, whole_file_system: bool = False) -> None:
    """Note a sync on the disk that has a path, if any has."""
    for directory, disk in _disks.items():
        if f"{path}/".startswith(f"{directory}/"):
            disk.sync(path, whole_file_system=whole_file_system)


def sync_descriptor(descriptor: int) -> None:
    """Stand in for `os.fsync`."""
    if os.fstat(descriptor).st_nlink:
        sync(Path(f"/proc/self/fd/{descriptor}").readlink())
