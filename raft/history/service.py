"""Async interface for reading, backfilling and pruning the on-disk change history."""

import errno
from collections.abc import Callable, Iterable
from typing import TypeVar

import trio

from lxdnode.raft.consensus.proposals import MIN_FREE_BYTES
from lxdnode.raft.consensus.raw_node import DISK_RETRY
from lxdnode.raft.history import files as history_files
from lxdnode.raft.history.files import Chunk, HistoryWriter
from lxdnode.raft.storage.disk import Directory, Disk
from lxdnode.raft.storage.io_worker import Worker

T = TypeVar("T")
FLUSH_LIMIT = 2.0
SPARE = 64 * 1024 * 1024  # Minimum free bytes for backfill. The gap may have been made to free disk space.


class HistoryService:
    """Async access to the change history of one Raft node. `wake` triggers a Raft step."""

    def __init__(self, disk: Directory, writer: HistoryWriter, worker: Worker, wake: Callable[[], None]) -> None:
        self._disk = disk
        self._archive = writer
        self._worker = worker
        self._wake = wake
        self._shed_at: float | None = None  # None if the last write found enough free space.

    def check_free_space(self) -> int:
        """Return the free disk space in bytes, and start deleting old history if it is low.

        Transactions rejected for lack of space never reach the write-ahead log, so its full-disk handling would not be
        triggered.
        """
        free, now = self._disk.free, trio.current_time()
        if free >= MIN_FREE_BYTES:
            self._shed_at = None
        elif self._shed_at is None or now - self._shed_at >= DISK_RETRY:
            self._shed_at = now
            self._archive.free_space()
        return free

    @property
    def is_low_on_space(self) -> bool:
        """Whether the disk is still nearly full after the check before the last write found it so."""
        return self._shed_at is not None and self._disk.free < MIN_FREE_BYTES

    @property
    def read_error(self) -> OSError | None:
        """Error that prevented reading the newest history file at startup, or None."""
        return self._archive.files.read_error

    async def read(self, job: Callable[[Disk], T]) -> T:
        """Flush the history to disk, then run `job` on the history files in a thread and return its result.

        The files include everything applied before the call, unless writing them fails.

        Raises:
            OSError: The Raft node is closed.
        """
        await self._flush()
        return await trio.to_thread.run_sync(job, self._disk)

    async def page(self, after: int) -> list[Chunk]:
        """Return the next page of history after log index `after`, or an empty list at the end."""
        return await self.read(lambda disk: next(history_files.read_oldest_first(disk, after), []))

    async def gaps(self) -> list[tuple[int, int]]:
        """Return the log index ranges (start, end] that are missing from the local history."""
        return await self.read(lambda disk: history_files.gaps(disk, self._archive.written))

    async def insert(self, chunks: Iterable[Chunk]) -> None:
        """Fill a gap in the history with consecutive chunks from another member.

        Raises:
            OSError: The write failed, or the disk is nearly full.
        """
        if self._disk.free < SPARE:
            raise OSError(errno.ENOSPC, "not enough free disk space on this member to store the history")
        kept = list(chunks)
        await self._run_in_worker(lambda: self._archive.files.insert(kept))

    async def prune(self, before: float) -> None:
        """Delete the history segments that are entirely older than the Unix time `before`."""
        await self._run_in_worker(lambda: self._archive.files.prune(before))

    async def _flush(self) -> None:
        """Wait until all applied changes are in the history files, a write fails, or the flush times out."""
        wanted = self._archive.last
        with trio.move_on_after(FLUSH_LIMIT):
            while self._archive.written < wanted:
                self._archive.request_flush()
                self._wake()
                await self._run_in_worker(lambda: None)
                if self._archive.failure is not None:
                    return

    async def _run_in_worker(self, job: Callable[[], None]) -> None:
        """Run a job in the disk thread after all jobs already queued, and wait for it."""
        ended = trio.Event()
        failures: list[BaseException | None] = []

        def done(failure: BaseException | None) -> None:
            failures.append(failure)
            ended.set()

        self._worker.submit(job, done)
        await ended.wait()
        if failures[0] is not None:
            raise failures[0]
