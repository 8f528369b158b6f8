"""Schedule Raft snapshots and compact the log, retaining recent entries for lagging followers."""

from collections.abc import Callable, Collection
from dataclasses import dataclass

from lxdnode.raft.consensus.install_snapshot import SnapshotSender
from lxdnode.raft.consensus.pysyncobj_adapter import Consensus, Message
from lxdnode.raft.fsm.state import State
from lxdnode.raft.history import files as history_files
from lxdnode.raft.history.files import HistoryWriter
from lxdnode.raft.storage import snapshot_file
from lxdnode.raft.storage.disk import Disk, discard
from lxdnode.raft.storage.io_worker import Worker
from lxdnode.raft.storage.log import SEGMENT_LIMIT, RaftLog
from lxdnode.raft.storage.snapshot_file import SnapshotHeader, SnapshotWriter, name_of
from lxdnode.raft.storage.wal import WriteAheadLog


@dataclass(frozen=True, slots=True)
class Limits:
    """Thresholds for Raft snapshots, log retention and segment sizes.

    A snapshot is due after `snapshot_entries` entries, or when the applied bytes reach both `snapshot_bytes` and the
    size of the last snapshot. This keeps snapshot work proportional to log traffic and bounds replay at startup. The
    `trail_*` limits set how much log is kept before a snapshot; up to `awaited_bytes` are kept while a follower is
    receiving a snapshot.
    """

    snapshot_entries: int = 50_000
    snapshot_bytes: int = 4 * 1024 * 1024
    trail_entries: int = 4_000
    trail_bytes: int = 4 * 1024 * 1024
    awaited_bytes: int = 32 * 1024 * 1024
    segment_bytes: int = SEGMENT_LIMIT
    history_segment_bytes: int = history_files.SEGMENT_LIMIT
    history_bytes: int = history_files.TOTAL_LIMIT


class SnapshotManager:
    """Writes, sends and deletes Raft snapshots. `index` is that of the newest one on disk, or 0 if there is none."""

    def __init__(
        self,
        disk: Disk,
        segments: WriteAheadLog,
        workers: tuple[Worker, Worker],
        core: Consensus,
        journal: RaftLog,
        archive: HistoryWriter,
        state: Callable[[], State],
        send: Callable[[int, Message], None],
        limits: Limits,
        index: int,
        disabled_checks: Collection[str] = (),
    ) -> None:
        """Set up snapshot management.

        Args:
            workers: The write-ahead log worker and the snapshot worker.
            state: Returns the most recently applied database state.
        """
        self._disk, self._segments = disk, segments
        self._journal_worker, self._worker = workers
        self._core, self._journal, self._archive = core, journal, archive
        self._state = state
        self.limits = limits
        self._disabled_checks = disabled_checks
        self.index = self._attempted = index
        self._size = disk.size(name_of(index)) if index else 0
        self._applied = 0
        self.sender = SnapshotSender(core, disk, self._worker, send, self.on_damaged)
        self._writer = SnapshotWriter(disk, self._worker, self._written)

    def step(self, now: float, connected: set[int]) -> None:
        """Continue sending the newest snapshot to lagging members, and start writing a new one if it is due."""
        self.sender.step(now, self.index, connected)
        if self._is_due() and not self._writer.busy:
            self._write()

    def count(self, size: int) -> None:
        """Count an applied log entry of `size` bytes toward the next snapshot."""
        self._applied += size

    def install(self, head: SnapshotHeader) -> None:
        """Record that a snapshot received from the leader has been stored and installed."""
        self._set_current(head)
        self._attempted, self._applied = head.index, 0

    def abort(self) -> None:
        """Abort the snapshot that is being written."""
        self._writer.abort()

    def on_damaged(self, member: int, index: int) -> None:
        """Replace a snapshot file that turned out to be corrupt by writing a new one from the state in memory."""
        self.sender.on_damaged(member)
        if index == self.index and not self._writer.busy:
            self._write()

    def _is_due(self) -> bool:
        grown = self._core.applied - self._attempted
        threshold = max(self.limits.snapshot_bytes, self._size)
        return grown >= self.limits.snapshot_entries or (grown > 0 and self._applied >= threshold)

    def _write(self) -> None:
        index, state = self._core.applied, self._state()
        self._attempted, self._applied = index, 0
        term = self._journal.term_at(index)
        assert term is not None
        members = self._journal.members_at(index)
        head = SnapshotHeader(self._journal.identity, index, term, members, state.level)
        # Sync the history first: entries before the snapshot are not replayed after a restart.
        self._archive.write(sync=True, then=lambda: self._begin(head, state))

    def _begin(self, head: SnapshotHeader, state: State) -> None:
        if head.index >= self.index:  # Otherwise a newer snapshot was installed in the meantime.
            self._writer.start(head, state)

    def _written(self, head: SnapshotHeader) -> None:
        if head.index >= self.index:
            self._set_current(head)
            self.compact_log(self._compaction_index(head.index))
        self.remove_old()

    def _set_current(self, head: SnapshotHeader) -> None:
        self.index, self._size = head.index, self._disk.size(name_of(head.index))

    def _compaction_index(self, index: int) -> int:
        """Return the index up to which the log can be compacted after a snapshot at `index`.

        Enough entries are kept that slightly lagging followers need no snapshot, and that a follower receiving an older
        snapshot does not need a second one.
        """
        awaited = (
            index if "retain_log_for_transfer" in self._disabled_checks else min(self.sender.in_use, default=index)
        )
        kept = size = 0
        for command, at, _ in reversed(self._journal.entries(self._journal.base + 1, index)):
            kept, size = kept + 1, size + len(command)
            is_over_limit = kept > self.limits.trail_entries or size > self.limits.trail_bytes
            if is_over_limit and (at <= awaited or size > self.limits.awaited_bytes):
                return at
        return self._journal.base

    def compact_log(self, index: int) -> None:
        """Delete the log entries up to `index`, which a snapshot covers, from memory and disk."""
        self._journal.compact(index)
        self._journal_worker.submit(lambda: self._segments.drop(index), _raise)

    def remove_old(self) -> None:
        """Delete the snapshot files older than the current one, except those being sent.

        Newer files are kept, because a received snapshot may be on disk but not yet installed.
        """
        newest, kept = name_of(self.index), {name_of(index) for index in self.sender.in_use}

        def remove() -> None:
            for name in snapshot_file.names(self._disk):
                if name < newest and name not in kept:
                    discard(self._disk, name)

        self._worker.submit(remove, _raise)


def _raise(failure: BaseException | None) -> None:
    if failure is not None:
        raise failure
