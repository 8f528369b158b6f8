"""On-disk change history: applied log entries together with the values that their writes replaced.

Commits never wait for these files. Data lost in a crash is rewritten when the Raft log is replayed. A gap (after a
snapshot install or a full disk) appears as a chunk that does not start where the previous one ends.
"""

import contextlib
import errno
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import pairwise

import msgspec

from lxdnode.raft.fsm.state import Replaced
from lxdnode.raft.fsm.transaction import Transaction, unpack
from lxdnode.raft.fsm.watch import Change
from lxdnode.raft.storage.disk import Disk, FileAppender, discard, is_full
from lxdnode.raft.storage.framing import frame, payloads
from lxdnode.raft.storage.io_worker import Worker

SEGMENT_LIMIT = 4 * 1024 * 1024
TOTAL_LIMIT = 256 * 1024 * 1024
SEGMENT_SECONDS = 24 * 3600.0  # Segments are deleted whole, so history may outlive its retention period by this much.
CHUNK_BYTES = 256 * 1024
CHUNK_SECONDS = 1.0  # Changes newer than this exist only in memory.
BACKLOG_BYTES = 8 * 1024 * 1024  # Maximum history buffered in memory while disk writes fail or lag.
FIRST_LOG_INDEX = 1  # Index of the first entry of every log. That entry is empty.

_PREFIX = "history-"
_TEMP_NAME = "history.new"


class HistoryEntry(msgspec.Struct, frozen=True):
    """A log entry that changed the database. `command` has the same encoding as in the Raft log."""

    index: int
    command: bytes
    replaced: tuple[Replaced, ...]

    def transactions(self) -> Iterator[tuple[Transaction, tuple[bytes | None, ...]]]:
        """Yield each committed transaction of this entry, with the values that its writes replaced."""
        transactions = unpack(self.command).transactions
        for position, before in self.replaced:
            yield transactions[position], before

    def change(self) -> Change:
        """Convert this history entry to a `Change` notification: the keys written and the events emitted."""
        done = [transaction for transaction, _ in self.transactions()]
        keys = {(write.table, write.group, write.name): None for item in done for write in item.writes}
        events = tuple(event for item in done for event in item.attributed_events)
        return Change(self.index, tuple(keys), events, max(item.at for item in done))


class Chunk(msgspec.Struct, frozen=True):
    """One frame of a history file: all changes with a log index in the range (`after`, `index`].

    `at` is the Unix time of the chunk's last change or, if the chunk is empty, of the last change before it.
    """

    after: int
    index: int
    at: float
    entries: tuple[HistoryEntry, ...] = ()


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(Chunk)


def encode(chunk: Chunk) -> bytes:
    return frame(_encoder.encode(chunk))


def decode(data: bytes) -> Iterator[Chunk]:
    """Decode history chunks from framed data, stopping at the first incomplete or corrupt frame."""
    for _, payload in payloads(data):
        yield _decoder.decode(payload)


def clip(chunks: Iterable[Chunk], after: int, until: int) -> list[Chunk]:
    """Trim history chunks to the log index range (`after`, `until`]."""
    return [
        Chunk(
            max(chunk.after, after),
            min(chunk.index, until),
            chunk.at,
            tuple(entry for entry in chunk.entries if after < entry.index <= until),
        )
        for chunk in chunks
        if chunk.index > after and chunk.after < until
    ]


# Reading. These functions work whether or not a daemon is writing the files.


def _names(disk: Disk) -> list[str]:
    return sorted(name for name in disk.names() if name.startswith(_PREFIX))


def _after(name: str) -> int:
    return int(name.split("-")[1])


def _start_time(name: str) -> float:
    return float(name.split("-")[2])


def _read(disk: Disk, name: str, lenient: bool) -> bytes:
    try:
        return disk.read(name)
    except FileNotFoundError:
        return b""  # The segment expired and was deleted after the directory was listed.
    except OSError as error:
        if lenient and error.errno == errno.EIO:
            return b""
        raise


def read_oldest_first(disk: Disk, after: int, *, lenient: bool = False) -> Iterator[list[Chunk]]:
    """Yield the history chunks after a log index, one list per segment file, oldest first.

    With `lenient`, a segment that fails with EIO is treated as a gap.
    """
    for name, following in pairwise([*_names(disk), ""]):
        if following and _after(following) <= after:
            continue
        if chunks := [chunk for chunk in decode(_read(disk, name, lenient)) if chunk.index > after]:
            yield chunks


def read_newest_first(disk: Disk, *, lenient: bool = False) -> Iterator[list[Chunk]]:
    """Yield all history chunks, one list per segment file, newest segment first."""
    for name in reversed(_names(disk)):
        yield list(decode(_read(disk, name, lenient)))


def gaps(disk: Disk, last: int) -> list[tuple[int, int]]:
    """Return the log index ranges (start, end] up to `last` that are missing from the local history."""
    newer_chunks, known = [], FIRST_LOG_INDEX
    for chunks in read_oldest_first(disk, 0):
        for chunk in chunks:
            if chunk.after > known:
                newer_chunks.append((known, chunk.after))
            known = max(known, chunk.index)
    return [*newer_chunks, (known, last)] if last > known else newer_chunks


class HistoryFiles:
    """Writer of history segment files, used by the disk worker thread.

    Appends after the last complete frame of the newest segment. If that segment cannot be read, it is left untouched,
    the error is stored in `read_error`, and a new segment is started.
    """

    def __init__(self, disk: Disk, segment_limit: int = SEGMENT_LIMIT, total_limit: int = TOTAL_LIMIT) -> None:
        self._disk = disk
        self._segment_limit, self._total_limit = segment_limit, total_limit
        self._tail: FileAppender | None = None
        self.index = 0
        self.at = 0.0
        self.read_error: OSError | None = None
        try:
            any(self._resume(name) for name in reversed(_names(self._disk)))
        except OSError as error:  # The history is not authoritative, so a member can start without it.
            self.read_error = error

    def _resume(self, name: str) -> bool:
        """Reopen a history segment for appending. If it has no complete frame, delete it and return False."""
        data, end = self._disk.read(name), 0
        for offset, payload in payloads(data):
            end, chunk = offset, _decoder.decode(payload)
        if end == 0:
            discard(self._disk, name)
            return False
        self._tail = FileAppender(self._disk, name, end, torn=end < len(data))
        self.index, self.at = chunk.index, chunk.at
        return True

    def write(self, chunks: deque[Chunk], *, sync: bool) -> None:
        """Append history chunks to disk, removing each from the queue once it is written.

        Raises:
            OSError: A write failed. The unwritten chunks remain in the queue.
        """
        while chunks:
            self._append(chunks[0])
            self.index, self.at = chunks[0].index, chunks[0].at
            chunks.popleft()
        if sync and self._tail:
            self._disk.sync(self._tail.name)

    def insert(self, chunks: Sequence[Chunk]) -> None:
        """Fill a gap in the history with consecutive chunks that are older than the last chunk written."""
        self._publish(chunks[0], b"".join(encode(chunk) for chunk in chunks))
        self._drop(0.0)

    def prune(self, before: float) -> None:
        """Delete the history segments that contain only changes older than the Unix time `before`."""
        self._drop(before)
        if self._tail and self.at < before and discard(self._disk, self._tail.name):
            self._tail = None

    def free_space(self) -> None:
        """Free disk space by deleting the older half of the history segments. The active segment is kept."""
        names = _names(self._disk)
        # Stop at the first failure, to avoid a gap.
        all(discard(self._disk, name) for name in names[: len(names) // 2])

    def _append(self, chunk: Chunk) -> None:
        data = encode(chunk)
        if self._tail and self._fits(self._tail, chunk):
            self._tail.append(data, sync=False)
            return
        if self._tail:
            self._disk.sync(self._tail.name)
            self._disk.release(self._tail.name)
        self._tail = FileAppender(self._disk, self._publish(chunk, data), len(data))
        self._drop(0.0)

    def _fits(self, tail: FileAppender, chunk: Chunk) -> bool:
        """Return whether a chunk can be appended to the active segment."""
        is_recent = chunk.at < _start_time(tail.name) + SEGMENT_SECONDS
        return is_recent and chunk.after == self.index and tail.size < self._segment_limit

    def _publish(self, first: Chunk, data: bytes) -> str:
        name = f"{_PREFIX}{first.after:016d}-{int(first.at):012d}"
        self._disk.remove(_TEMP_NAME)
        try:
            self._disk.append(_TEMP_NAME, data)
            self._disk.publish(_TEMP_NAME, name)
        except OSError:
            discard(self._disk, _TEMP_NAME)  # The partial file may have filled the disk.
            raise
        return name

    def _drop(self, before: float) -> None:
        """Delete the oldest history segments that exceed the total size limit or have expired.

        A segment has expired if a later one started before the Unix time `before`.
        """
        names = _names(self._disk)
        total = sum(self._disk.size(name) for name in names)
        first_recent = next((at for at in range(len(names) - 1, 0, -1) if 0 < _start_time(names[at]) < before), 0)
        for at, name in enumerate(names[:-1]):
            if at >= first_recent and total <= self._total_limit:
                return
            total -= self._disk.size(name)
            if not discard(self._disk, name):
                return


class HistoryWriter:
    """Buffer that batches applied log entries into chunks and writes them to the history files.

    A chunk is written after one second, or earlier if it is large. Write failures are not fatal: the write is retried,
    and the backlog is dropped if it grows too large.
    """

    def __init__(self, disk: Disk, worker: Worker, index: int, limit: int, total: int) -> None:
        self._worker = worker
        self.files = HistoryFiles(disk, limit, total)
        self.last = self._after = max(self.files.index, index)
        self.written = self.last
        self._at = self.files.at
        self._entries: list[HistoryEntry] = []
        self._chunks: deque[Chunk] = deque()
        self._submitted: deque[Chunk] = deque()  # Owned by the worker thread, which removes written chunks.
        self._bytes = 0
        self._flush_requested = False
        self._busy = 0  # Number of pending worker jobs.
        self.due = float("inf")
        self.failure: OSError | None = None

    def add(self, index: int, command: bytes, replaced: tuple[Replaced, ...], at: float) -> None:
        """Add an applied log entry to the history. Entries already recorded are ignored during log replay."""
        if index <= self.last:
            return
        self.last = index
        if replaced:
            self._at = max(self._at, at)
            self._entries.append(HistoryEntry(index, command, replaced))
            before = sum(len(value) for _, values in replaced for value in values if value is not None)
            self._bytes += len(command) + before

    def skip(self, index: int) -> None:
        """Leave a gap in the history up to `index`, because a snapshot was installed."""
        if index > self.last:
            self._close_chunk()
            self.last = self._after = index

    def request_flush(self) -> None:
        """Request that the next step write all buffered history to disk."""
        self._flush_requested = True

    def step(self, now: float) -> None:
        """Submit buffered history to the worker thread if it is due, and set `due` to the next deadline."""
        if self.last == self._after and not self._chunks and not self._submitted:
            self._flush_requested, self.due = False, float("inf")
            if not self._busy:
                self.written = self.last  # Count gaps as written, or waiters would block forever.
            return
        self.due = min(self.due, now + CHUNK_SECONDS)
        is_full = self._bytes >= CHUNK_BYTES and self.failure is None
        if self._bytes > BACKLOG_BYTES:
            self._drop_backlog()
        elif self._busy:
            self.due = float("inf")  # Completion of the job triggers the next step.
        elif self._flush_requested or is_full or now >= self.due:
            self.write(sync=False)

    def write(self, *, sync: bool, then: Callable[[], None] | None = None) -> None:
        """Submit all buffered history to the worker thread.

        Chunks left over from a failed job are written first, so that no gap appears.

        Args:
            then: Called after success or a permanent failure. Not called if the disk is full, which is temporary.
        """
        self._close_chunk()
        self._submitted.extend(self._chunks)
        self._chunks.clear()
        size, self._bytes, written = self._bytes, 0, self.last
        self._busy, self._flush_requested, self.due = self._busy + 1, False, float("inf")

        def done(failure: BaseException | None) -> None:
            self._busy -= 1
            self._record_failure(failure)
            if failure is None:
                self.written = written
            else:
                self._bytes += size
            if then is not None and not is_full(failure):
                then()

        self._worker.submit(lambda: self.files.write(self._submitted, sync=sync), done)

    def free_space(self) -> None:
        """Delete old history to free space for new writes when the disk is full."""
        self._worker.submit(self.files.free_space, self._record_failure)

    def finish(self) -> None:
        """Write the remaining history synchronously after the worker thread has stopped cleanly."""
        self._close_chunk()
        with contextlib.suppress(OSError):  # Log replay restores it.
            self.files.write(self._submitted + self._chunks, sync=False)

    def _record_failure(self, failure: BaseException | None) -> None:
        if failure is not None and not isinstance(failure, OSError):
            raise failure
        self.failure = failure

    def _close_chunk(self) -> None:
        if self.last > self._after:
            self._chunks.append(Chunk(self._after, self.last, self._at, tuple(self._entries)))
            self._after, self._entries = self.last, []

    def _drop_backlog(self) -> None:
        self._entries, self._bytes, self._after = [], 0, self.last
        self._chunks.clear()
        if not self._busy:
            self._submitted.clear()
