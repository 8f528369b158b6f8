"""Write-ahead log files: append-only segments of framed records, with one sync per record."""

from contextlib import closing
from pathlib import Path

import msgspec

from lxdnode.raft.fsm import transaction
from lxdnode.raft.fsm.transaction import SCHEMA_VERSION, Members
from lxdnode.raft.storage.disk import Directory, Disk, FileAppender, discard, read_required
from lxdnode.raft.storage.framing import CorruptionError, NewerFormat, has_later_frame, is_torn, payloads
from lxdnode.raft.storage.log import (
    FORMAT,
    SEGMENT_LIMIT,
    Batch,
    Identity,
    RaftLog,
    Record,
    SegmentHeader,
    decode,
    encode,
)

FIRST_INDEX = 1
"""Every Raft log starts with pysyncobj's entry at index 1, term 0."""
_PREFIX = "journal-"
_TEMP_SUFFIX = ".new"


def _number(name: str) -> int:
    return int(name.removeprefix(_PREFIX))


def _segment_names(disk: Disk) -> list[str]:
    names = [name for name in disk.names() if name.startswith(_PREFIX)]
    return sorted((name for name in names if not name.endswith(_TEMP_SUFFIX)), key=_number)


class WriteAheadLog:
    """Segment files of the write-ahead log. `write` and `drop` block, so they run in the disk thread."""

    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        self._starts: list[tuple[str, int]] = []  # Each segment's name and the committed index at which it starts.
        self._tail: FileAppender
        self._last_record: tuple[int, bytes] | None = None  # Offset and bytes of the last record read at startup.

    @classmethod
    def create(cls, disk: Disk, head: SegmentHeader) -> "WriteAheadLog":
        """Create the first segment of a new write-ahead log. The directory must not contain one yet."""
        if _segment_names(disk):
            raise FileExistsError("this directory already contains a Raft log")
        segments = cls(disk)
        segments._begin(1, encode(Record(head.index, head=head)), head.index)
        return segments

    def write(self, batch: Batch) -> None:
        """Append a batch to the write-ahead log and sync it. The first call also syncs the data read at startup.

        Raises:
            OSError: The write failed. The same batch can be retried.
        """
        if self._last_record is not None:
            self._disk.rewrite_and_sync(self._tail.name, *self._last_record)
            self._last_record = None
        if batch.begins is not None:
            self._tail.trim()
            self._disk.release(self._tail.name)
            self._begin(_number(self._tail.name) + 1, batch.data, batch.begins)
        elif batch.data:
            self._tail.append(batch.data, sync=True)

    def drop(self, index: int) -> None:
        """Delete the old log segments that are not needed to replay the entries after `index`."""
        while len(self._starts) > 1 and self._starts[1][1] <= index and discard(self._disk, self._starts[0][0]):
            del self._starts[0]

    def _begin(self, number: int, data: bytes, index: int) -> None:
        name = f"{_PREFIX}{number:08d}"
        self._disk.remove(name + _TEMP_SUFFIX)
        self._disk.append(name + _TEMP_SUFFIX, data)
        self._disk.publish(name + _TEMP_SUFFIX, name)
        self._starts.append((name, index))
        self._tail = FileAppender(self._disk, name, len(data))


def create(
    disk: Disk, identity: Identity, members: Members, initial: bytes | None = None, *, lost_term: int = 0
) -> None:
    """Create a new Raft log on disk.

    Args:
        initial: Encoded transaction that becomes the first entry, to be committed by the first voter.
        lost_term: Starting term of a log that replaces a lost one. Its vote counts as already cast, because earlier
            votes are unknown.
    """
    term = 1 if initial is not None else lost_term
    vote = identity.member if term else None
    head = SegmentHeader(identity, FIRST_INDEX, 0, members, term, vote)
    files = WriteAheadLog.create(disk, head)
    if initial is not None:
        journal = RaftLog(head)
        journal.add(transaction.pack([initial], transaction.decode(initial).level), FIRST_INDEX + 1, 1)
        files.write(journal.take_batch())


def create_in(
    directory: Path, identity: Identity, members: Members, initial: bytes | None, *, lost_term: int = 0
) -> None:
    """Create a new Raft log in a directory. See `create` for the arguments."""
    with closing(Directory(directory)) as disk:
        create(disk, identity, members, initial, lost_term=lost_term)


def exists(disk: Disk) -> bool:
    return bool(_segment_names(disk))


def load(disk: Disk, limit: int = SEGMENT_LIMIT) -> tuple[RaftLog, WriteAheadLog]:
    """Load the Raft log from its segment files without writing to disk.

    A torn write at the end of the last segment is ignored. The last record may exist only in the page cache, so it is
    durable only after the `STARTUP_SYNC` batch has been written.

    Raises:
        CorruptionError: A segment is corrupt.
    """
    names = _segment_names(disk)
    if not names:
        raise FileNotFoundError("this directory contains no Raft log")
    segments = WriteAheadLog(disk)
    journal: RaftLog | None = None
    for name in names:
        records, ends, data = _read(disk, name, torn_end_allowed=name == names[-1])
        head = records[0].head
        assert head is not None
        journal = journal or RaftLog(head, limit)
        for record in records:
            journal.replay(record)
        segments._starts.append((name, head.index))
    assert journal is not None
    segments._tail = FileAppender(disk, names[-1], ends[-1], torn=ends[-1] < len(data))
    segments._last_record = ends[-2], data[ends[-2] : ends[-1]]
    journal.segment_size = ends[-1]
    return journal, segments


def _read(disk: Disk, name: str, *, torn_end_allowed: bool) -> tuple[list[Record], list[int], bytes]:
    """Read a log segment and return its records, their boundary offsets (starting with 0) and the raw bytes."""
    data = read_required(disk, name)
    ends, records = [0], []
    for offset, payload in payloads(data):
        ends.append(offset)
        records.append(_decode(name, payload))
    # A record is written only after the previous one was synced, so a valid record after an invalid one means
    # corruption.
    if ends[-1] < len(data) and (
        not torn_end_allowed or has_later_frame(data, ends[-1]) or not is_torn(data, ends[-1])
    ):
        raise _corruption_error(name, f"is damaged at byte {ends[-1]} of {len(data)}")
    if not records or records[0].head is None:
        raise _corruption_error(name, "has no segment header")
    return records, ends, data


def _decode(name: str, payload: bytes) -> Record:
    try:
        record = decode(payload)
    except msgspec.DecodeError as error:
        raise NewerFormat(
            f"{name} cannot be read by this version of lxd-node ({error}): install a newer one", SCHEMA_VERSION + 1
        ) from error
    if record.head is not None and record.head.format > FORMAT:
        raise NewerFormat(
            f"{name} has format version {record.head.format}, but this version of lxd-node supports {FORMAT}",
            SCHEMA_VERSION + 1,
        )
    return record


def _corruption_error(name: str, what: str) -> CorruptionError:
    return CorruptionError(
        f"{name} {what}. This member cannot start, because entries that it acknowledged may be lost: remove "
        "it from the cluster and join again; if no other member is left, restore a backup"
    )
