"""In-memory Raft log: entries, term, vote and membership, and how much of them is on disk.

This module does no I/O. It produces batches for the write-ahead log to write.
"""

from dataclasses import dataclass
from typing import overload

import msgspec

from lxdnode.raft.fsm.transaction import NO_OP, Members, members_of
from lxdnode.raft.storage.framing import CorruptionError, frame, may_hold_frame

FORMAT = 1
SEGMENT_LIMIT = 8 * 1024 * 1024
LogEntry = tuple[bytes, int, int]  # (command, index, term), as in pysyncobj.


class Diverged(Exception):
    """Two members' Raft logs disagree about a committed entry. The local log was left unchanged."""


class Identity(msgspec.Struct, frozen=True):
    """Cluster, epoch and member that a Raft log belongs to.

    Connections and files from another cluster or epoch are rejected.
    """

    cluster: str
    epoch: int
    member: int


class AppliedWatermark(msgspec.Struct, frozen=True):
    """Position of an applied log entry. Passing it in at startup makes the member reapply the log up to there."""

    identity: Identity
    index: int
    term: int


class SegmentHeader(msgspec.Struct, frozen=True):
    """Header of a write-ahead log segment: the Raft state at a committed index.

    It allows earlier segments to be deleted. Entries after that index are repeated in the same record, so a later
    truncation never reaches into an earlier segment.
    """

    identity: Identity
    index: int
    index_term: int
    members: Members
    term: int
    vote: int | None
    format: int = FORMAT


class Reset(msgspec.Struct, frozen=True):
    """Write-ahead log marker that restarts the log after an installed snapshot."""

    index: int
    index_term: int
    members: Members


class Record(msgspec.Struct, frozen=True, omit_defaults=True):
    """Unit written to the write-ahead log by one sync: an optional header or reset, then changes in order.

    A change is a log entry, or an int n meaning that the log was truncated from index n. `commit` is a lower bound for
    the commit index.
    """

    commit: int
    head: SegmentHeader | None = None
    reset: Reset | None = None
    vote: tuple[int, int | None] | None = None
    changes: list[int | LogEntry] = []


@dataclass(frozen=True, slots=True)
class Batch:
    """An encoded write-ahead log record waiting to be written to disk.

    If `begins` is set, the record starts a new segment file, whose entries follow the log index `begins`.
    """

    data: bytes
    begins: int | None = None


STARTUP_SYNC = Batch(b"")
"""Empty batch that syncs the data read at startup."""


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(Record)


def encode(record: Record) -> bytes:
    return frame(_encoder.encode(record))


def decode(payload: bytes) -> Record:
    return _decoder.decode(payload)


class RaftLog:
    """In-memory Raft log that implements pysyncobj's journal interface.

    `self[0]` is a placeholder with the index and term that precede the first entry. The real entries follow it.
    """

    def __init__(self, head: SegmentHeader, segment_limit: int = SEGMENT_LIMIT) -> None:
        self.identity = head.identity
        self._segment_limit = segment_limit
        self.segment_size = 0
        self.term = head.term
        self.vote = head.vote
        self.commit = head.index
        self.commit_durable = self._commit_taken = head.index
        self._restart(head.index, head.index_term, head.members)
        self._vote_changes = self._votes_durable = self._votes_taken = 0
        self._reset: Reset | None = None
        self._changes: list[int | LogEntry] = []

    def _restart(self, index: int, term: int, members: Members) -> None:
        self._log: list[LogEntry] = [(NO_OP, index, term)]
        self._members: list[tuple[int, Members]] = [(index, members)]
        self.durable = self._taken = index

    # Interface for pysyncobj. Positions are relative to the base.

    @overload
    def __getitem__(self, position: int) -> LogEntry: ...
    @overload
    def __getitem__(self, position: slice) -> list[LogEntry]: ...
    def __getitem__(self, position: int | slice) -> LogEntry | list[LogEntry]:
        return self._log[position]

    def __len__(self) -> int:
        return len(self._log)

    def add(self, command: bytes, idx: int, term: int) -> None:
        if idx != self.last + 1:
            raise Diverged(f"log entry {idx} does not directly follow the last entry, {self.last}")
        self._log.append((command, idx, term))
        self._changes.append((command, idx, term))
        members = members_of(command)
        if members is not None:
            self._members.append((idx, members))

    def deleteEntriesFrom(self, position: int) -> None:
        self.truncate_from(self.base + position)

    def setCurrentTerm(self, term: int, vote: int | None) -> None:
        if (term, vote) != (self.term, self.vote):
            self.term, self.vote = term, vote
            self._vote_changes += 1

    def getCurrentTerm(self) -> int:
        return self.term

    def getVotedForNodeId(self) -> int | None:
        return self.vote

    def getRaftCommitIndex(self) -> int:
        return self.commit

    def setRaftCommitIndex(self, index: int) -> None:
        """Ignore pysyncobj's commit index. The adapter sets `commit` by its own rule."""

    def onOneSecondTimer(self) -> None:
        """Do nothing: this log has no periodic work."""

    # Interface for the rest of the package. Arguments are log indexes.

    @property
    def base(self) -> int:
        """Log index that precedes the first retained entry."""
        return self._log[0][1]

    @property
    def last(self) -> int:
        return self._log[-1][1]

    @property
    def last_term(self) -> int:
        return self._log[-1][2]

    @property
    def members(self) -> Members:
        """Newest membership configuration in the log. It is effective even before it is committed (Raft, section 6)."""
        return self._members[-1][1]

    def members_at(self, index: int) -> Members:
        return next(members for since, members in reversed(self._members) if since <= index)

    def term_at(self, index: int) -> int | None:
        """Return the term of the entry at `index` (which may be the base), or None if it is outside the log."""
        position = index - self.base
        return self._log[position][2] if 0 <= position < len(self._log) else None

    def entries(self, start: int, end: int) -> list[LogEntry]:
        """Return the log entries from index `start` through `end`, inclusive."""
        return self._log[start - self.base : end - self.base + 1] if start <= end else []

    def truncate_from(self, index: int) -> None:
        """Truncate the log from `index` onward because those entries conflict with the leader's."""
        if index <= self.commit:
            raise Diverged(
                f"committed entry {index} conflicts with the leader's log (the commit index is {self.commit})"
            )
        del self._log[index - self.base :]
        while self._members[-1][0] >= index:
            self._members.pop()
        self._changes.append(index)
        self.durable = min(self.durable, index - 1)
        self._taken = min(self._taken, index - 1)

    def compact(self, index: int) -> None:
        """Drop the log entries up to `index` from memory once a snapshot covers them."""
        position = index - self.base
        if position <= 0:
            return
        self._log[: position + 1] = [(NO_OP, index, self._log[position][2])]
        kept = self.members_at(index)
        self._members = [(index, kept), *(change for change in self._members if change[0] > index)]

    def align(self, index: int, term: int, members: Members) -> None:
        """Align the log with the durable snapshot at `index`, restarting the log if it lacks that entry."""
        if self.base > index:
            raise CorruptionError(
                f"the Raft log starts after index {self.base}, but the newest snapshot is at index {index}: "
                "the entries in between are missing. Remove this member from the cluster and join again, or "
                "restore a backup"
            )
        if self.term_at(index) != term:
            self._restart(index, term, members)
            self._reset, self._changes = Reset(index, term, members), []
        self.commit = max(self.commit, index)

    def watermark(self, applied: int) -> AppliedWatermark | None:
        """Return a marker of the applied log index `applied`, so that a restart can apply the log up to it.

        Returns None for a sole voter that has the entry on disk, because it applies its whole log at startup.
        """
        term = self.term_at(applied)
        assert term is not None
        own = (self.identity.member,)
        is_alone = applied <= self.durable and self.members.voters == self.members_at(applied).voters == own
        return None if is_alone else AppliedWatermark(self.identity, applied, term)

    def restore_watermark(self, bookmark: AppliedWatermark | None) -> None:
        """Advance the commit index to the last entry applied before a restart, as recorded in `bookmark`.

        Does nothing unless the log contains that entry (Raft, 5.3).
        """
        if bookmark and bookmark.identity == self.identity and self.term_at(bookmark.index) == bookmark.term:
            self.commit = max(self.commit, bookmark.index)

    @property
    def safe_index(self) -> int:
        """Highest log index that no future leader can truncate. Valid at startup.

        For a sole voter this is the whole log, even if the entry that made it the sole voter is uncommitted: a member
        without that entry would need this member's vote and would not get it.
        """
        return self.last if self.members.voters == (self.identity.member,) else self.commit

    # Persistence.

    @property
    def vote_is_durable(self) -> bool:
        """Whether the current term and vote are on disk. No vote may be sent or requested until they are."""
        return self._votes_durable == self._vote_changes

    @property
    def pending(self) -> bool:
        return bool(self._changes or self._reset or self._votes_taken != self._vote_changes)

    @property
    def commit_pending(self) -> bool:
        """Whether the commit index has advanced since it was last included in a disk write.

        This alone triggers a write only when the log is idle.
        """
        return self.commit > self._commit_taken

    def take_batch(self) -> Batch:
        """Return all unwritten log changes as one batch. Call `mark_durable()` before taking the next batch."""
        voted = (self.term, self.vote) if self._votes_taken != self._vote_changes else None
        batch = Batch(encode(Record(self.commit, reset=self._reset, vote=voted, changes=self._changes)))
        if self.segment_size >= self._segment_limit or may_hold_frame(batch.data):
            batch = self._begin_segment()
        self.segment_size += len(batch.data)
        self._reset, self._changes = None, []
        self._taken, self._votes_taken, self._commit_taken = self.last, self._vote_changes, self.commit
        return batch

    def _begin_segment(self) -> Batch:
        """Return a batch that starts a new log segment and includes all pending changes.

        The segment starts after the last entry that is both committed and in an earlier segment. With a slow disk the
        log's base may be higher; a snapshot then covers the difference.
        """
        index = max(self.base, min(self.commit, self._taken))
        term = self.term_at(index)
        assert term is not None
        head = SegmentHeader(self.identity, index, term, self.members_at(index), self.term, self.vote)
        changes: list[int | LogEntry] = [*self.entries(index + 1, self.last)]
        self.segment_size = 0
        return Batch(encode(Record(self.commit, head=head, changes=changes)), begins=index)

    def mark_durable(self) -> None:
        """Record that the log changes last returned by `take_batch` have been synced to disk."""
        self.durable = max(self.durable, self._taken)
        self._votes_durable, self.commit_durable = self._votes_taken, self._commit_taken

    def replay(self, record: Record) -> None:
        """Replay a write-ahead log record at startup.

        All earlier records were durable when this one was written, but this one may not be. It counts as a taken batch,
        so `mark_durable()` must follow.
        """
        self.mark_durable()
        if record.head is not None:
            self._replay_head(record.head)
        if record.reset is not None:
            self.commit = record.reset.index
            self._restart(record.reset.index, record.reset.index_term, record.reset.members)
        for change in record.changes:
            if isinstance(change, int):
                self.truncate_from(change)
            else:
                self.add(*change)
        if record.vote is not None:
            self.term, self.vote = record.vote
        self.commit = max(self.commit, min(record.commit, self.last))
        self._changes = []
        self._taken, self._commit_taken = self.last, self.commit
        self._vote_changes += 1
        self._votes_taken = self._vote_changes

    def _replay_head(self, head: SegmentHeader) -> None:
        if self.term_at(head.index) != head.index_term:  # A snapshot was installed since the previous segment.
            self._restart(head.index, head.index_term, head.members)
            self.commit = head.index
        elif head.index < self.last:
            self.truncate_from(head.index + 1)
        self.commit = max(self.commit, head.index)
        self.term, self.vote = head.term, head.vote
