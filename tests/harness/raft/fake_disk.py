"""In-memory disks and disk workers that simulate power loss, process kills and I/O errors."""

import contextlib
import errno
import random
from collections.abc import Callable, Collection

from lxdnode.raft.storage.framing import SECTOR, CorruptionError
from lxdnode.raft.storage.io_worker import Done, Job
from lxdnode.raft.storage.log import RaftLog
from lxdnode.raft.storage.snapshot_file import RECEIVED_NAME


class Stopped(Exception):
    """A simulated kill or power loss interrupted a job."""


class _File:
    """A file's page cache and on-disk content. Until a sync, sectors reach the disk in any order."""

    def __init__(self) -> None:
        self.data = bytearray()
        self.disk = bytearray()
        self._dirty: set[int] = set()

    def write(self, offset: int, data: bytes) -> None:
        self.data[offset : offset + len(data)] = data
        self._dirty.update(range(offset // SECTOR, (offset + len(data) - 1) // SECTOR + 1))

    def truncate(self, size: int) -> None:
        del self.data[size:]
        self.disk = self.data.copy()
        self._dirty.clear()

    def sync(self) -> None:
        self._store(self._dirty)
        self._dirty.clear()

    def fail_sync(self) -> None:
        """Simulate a failed fsync: the kernel marks the unwritten pages clean."""
        self._dirty.clear()

    def evict(self) -> None:
        if not self._dirty:
            self.data = self.disk + bytes(len(self.data) - len(self.disk))

    def cut_power(self, chance: random.Random) -> None:
        """Keep a random prefix of the unsynced data, possibly with holes."""
        missing = chance.choice((0.0, 0.3))
        del self.data[chance.randint(min(len(self.disk), len(self.data)), len(self.data)) :]
        self._store({sector for sector in sorted(self._dirty) if chance.random() >= missing})
        self.data = self.disk.copy()
        self._dirty.clear()

    def _store(self, sectors: Collection[int]) -> None:
        self.disk.extend(bytes(max(0, len(self.data) - len(self.disk))))
        for start in (sector * SECTOR for sector in sectors):
            self.disk[start : start + SECTOR] = self.data[start : start + SECTOR]


class MemoryDisk:
    """An in-memory directory whose unsynced entry changes reach the disk in order.

    `off` names durability mechanisms to disable, so that tests can show that they are needed.
    """

    def __init__(self, chance: random.Random, off: Collection[str] = ()) -> None:
        self._rng = chance
        self._off = off
        self._files: dict[str, _File] = {}
        self._durable: dict[str, _File] = {}
        self._changes: list[dict[str, _File | None]] = []  # Unsynced entry changes; None is a removal.
        self.full = self.was_full = False
        self.copy_on_write = False  # Copy-on-write: metadata changes also need free space.
        self.failing = self.was_failing = False  # Every sync fails with EIO.
        self.slowness = 1.0
        self.received: set[str] = set()  # Snapshots received from other members.
        self.crash_countdown: int | None = None  # Operations left until the simulated crash.

    def names(self) -> list[str]:
        return list(self._files)

    def size(self, name: str) -> int:
        return len(self._files[name].data)

    def read(self, name: str, offset: int = 0, size: int = -1) -> bytes:
        data = self._files[name].data
        return bytes(data[offset:] if size < 0 else data[offset : offset + size])

    def append(self, name: str, data: bytes) -> None:
        self._count_operation()
        if name not in self._files:
            self._rename({name: _File()})
        file = self._files[name]
        refused = self.full and self._rng.random() < 0.7
        room = self._rng.randrange(len(data)) if refused and data else len(data)
        file.write(len(file.data), data[:room])
        if refused:
            self._raise_enospc()

    def truncate(self, name: str, size: int) -> None:
        self._count_operation()
        self._check_space()
        self._check_sync(name)
        if "torn_ends_are_cut" not in self._off:
            self._files[name].truncate(size)

    def sync(self, name: str) -> None:
        self._count_operation()
        self._check_sync(name)
        self._files[name].sync()

    def rewrite_and_sync(self, name: str, start: int, data: bytes) -> None:
        if "starts_renew" not in self._off:
            self._count_operation()
            self._files[name].write(start, data)
            self.sync(name)
            self._sync_names()

    def publish(self, name: str, target: str) -> None:
        if name == RECEIVED_NAME:
            self.received.add(target)
        self.sync(name)
        self._check_space()
        self._rename({target: self._files[name], name: None})
        self._count_operation()
        self._check_space()
        self._sync_names()

    def remove(self, name: str) -> None:
        self._count_operation()
        if name in self._files:
            self._check_space()
            self._rename({name: None})

    def release(self, name: str) -> None:
        """Do nothing: no file is held open."""

    def close(self) -> None:
        """Do nothing: no file is held open."""

    def _count_operation(self) -> None:
        if self.crash_countdown is not None:
            if self.crash_countdown == 0:
                raise Stopped
            self.crash_countdown -= 1

    def _check_space(self) -> None:
        if self.copy_on_write and self.full and self._rng.random() < 0.5:
            self._raise_enospc()

    def _raise_enospc(self) -> None:
        self.was_full = True
        raise OSError(errno.ENOSPC, "no space left on device")

    def _check_sync(self, name: str) -> None:
        file = self._files[name]
        lacks_room = self.full and (self.copy_on_write or len(file.data) > len(file.disk))
        if self.failing or lacks_room:
            file.fail_sync()
            self.was_failing = True
        if self.failing:
            raise OSError(errno.EIO, "input/output error")
        if lacks_room:
            self._raise_enospc()

    def _rename(self, change: dict[str, _File | None]) -> None:
        self._changes.append(change)
        _change(self._files, change)

    def _sync_names(self) -> None:
        self._durable, self._changes = self._files.copy(), []

    def flip(self, name: str, size: int | None = None) -> None:
        """Flip one random bit in the first `size` bytes of a file, also on disk."""
        data = bytearray(self.read(name))
        data[self._rng.randrange(size or len(data))] ^= 1 << self._rng.randrange(8)
        self.set_content(name, bytes(data))

    def set_content(self, name: str, data: bytes) -> None:
        """Set a file's content, also on disk."""
        file = self._files[name] = self._durable[name] = _File()
        file.write(0, data)
        file.sync()

    def stop_in(self, job: Job, operations: int) -> None:
        """Run a job and interrupt it after `operations` disk operations."""
        self.crash_countdown = operations
        with contextlib.suppress(Stopped, CorruptionError, OSError):
            job()
        self.crash_countdown = None

    def evict(self) -> None:
        """Drop clean pages from the page cache."""
        for file in self._files.values():
            file.evict()

    def cut_power(self) -> None:
        """Lose some or all unsynced sectors and a random suffix of the unsynced entry changes."""
        for change in self._changes[: self._rng.randint(0, len(self._changes))]:
            _change(self._durable, change)
        for file in self._durable.values():
            file.cut_power(self._rng)
        self._files = self._durable.copy()
        self._changes = []


def _change(names: dict[str, _File], change: dict[str, _File | None]) -> None:
    for name, file in change.items():
        if file is None:
            names.pop(name, None)
        else:
            names[name] = file


class SimulatedWorker:
    """A disk worker that runs jobs in order after random delays, and can crash in the middle of one."""

    def __init__(
        self,
        after: Callable[[float, Callable[[], None]], None],
        delay: Callable[[], float],
        finished: Callable[[], None],
    ) -> None:
        self._after = after
        self._delay = delay
        self._tell = finished
        self._jobs: list[tuple[Job, Done]] = []
        self._finished: list[tuple[Done, BaseException | None]] = []
        self._dead = False

    def submit(self, job: Job, done: Done) -> None:
        self._jobs.append((job, done))
        if len(self._jobs) == 1:
            self._after(self._delay(), self._work)

    def _work(self) -> None:
        if self._dead:
            return
        job, done = self._jobs.pop(0)
        self._finished.append((done, _failure_of(job)))
        self._tell()
        if self._jobs:
            self._after(self._delay(), self._work)

    def collect(self) -> None:
        finished, self._finished = self._finished, []
        for done, failure in finished:
            done(failure)

    def die(self, disk: MemoryDisk, chance: random.Random) -> None:
        self._dead = True
        if self._jobs and chance.random() < 0.7:
            disk.stop_in(self._jobs[0][0], chance.randint(0, 3))
        self._jobs.clear()  # A resyncing member still has the workers of its previous run, and can be killed again.


def assume_durable(journal: RaftLog, off: Collection[str]) -> None:
    """Treat the data read at startup as durable if `starts_renew` is disabled."""
    if "starts_renew" in off:
        journal.mark_durable()


class HeldWorker:
    """A disk worker that runs jobs when they are collected, unless the test sets `held`."""

    def __init__(self) -> None:
        self.held = False
        self._jobs: list[tuple[Job, Done]] = []

    def submit(self, job: Job, done: Done) -> None:
        self._jobs.append((job, done))

    def collect(self) -> None:
        while self._jobs and not self.held:
            job, done = self._jobs.pop(0)
            done(_failure_of(job))

    def die(self, disk: MemoryDisk, operations: int) -> None:
        disk.stop_in(self._jobs[0][0], operations)


def _failure_of(job: Job) -> BaseException | None:
    try:
        job()
    except Exception as error:
        return error
    return None
