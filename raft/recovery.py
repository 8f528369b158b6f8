"""Read and verify a member's database offline, and copy it into a new epoch after quorum is lost.

The caller chooses the best surviving member by `Position` and supplies the new membership as a transaction.
"""

from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import chain
from pathlib import Path
from typing import NoReturn

import msgspec

from lxdnode.raft.fsm.state import ApplyResult, State, apply
from lxdnode.raft.fsm.transaction import (
    SCHEMA_VERSION,
    Members,
    Transaction,
    encode,
    pack,
    required_schema_version,
    unpack,
)
from lxdnode.raft.history import files as history_files
from lxdnode.raft.history.files import Chunk, HistoryEntry
from lxdnode.raft.storage import snapshot_file, wal
from lxdnode.raft.storage.disk import Directory, Disk, is_full
from lxdnode.raft.storage.framing import CorruptionError, NewerFormat
from lxdnode.raft.storage.log import Identity, RaftLog, SegmentHeader
from lxdnode.raft.storage.snapshot_file import TEMP_NAME, SnapshotHeader, name_of

MIN_FREE_BYTES = 8 * 1024 * 1024  # Free bytes to leave when copying the history, so the new epoch can accept writes.


@dataclass(frozen=True, order=True, slots=True)
class Position:
    """Term and index of a member's last log entry. The greater position is the more up-to-date log (Raft, 5.4.1)."""

    term: int
    index: int


@dataclass(frozen=True, slots=True)
class Contents:
    """Database contents read from a Raft directory or a backup.

    `state` includes all log entries, although those above `commit` may never have been acknowledged. The change history
    is on `disk` and continues in `tail`, which is rebuilt from the Raft log. A backup has neither.
    """

    identity: Identity
    position: Position
    commit: int
    state: State
    disk: Disk | None = None
    tail: tuple[Chunk, ...] = ()


class _ReadOnlyDisk:
    """Read-only `Disk` for a directory that a running daemon may be using."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def names(self) -> list[str]:
        return [path.name for path in self._path.iterdir()]

    def size(self, name: str) -> int:
        return (self._path / name).stat().st_size

    def read(self, name: str, offset: int = 0, size: int = -1) -> bytes:
        with (self._path / name).open("rb") as file:
            file.seek(offset)
            return file.read(size)

    def _refuse(self, name: str, *_: object) -> NoReturn:
        raise PermissionError(f"{name} is opened read-only")

    append = truncate = sync = rewrite_and_sync = publish = release = remove = _refuse

    def close(self) -> None:
        """Do nothing: no files are kept open."""


def read(directory: Path) -> Contents:
    """Read the database in a Raft directory, verifying all checksums. The directory may be in use.

    Raises:
        FileNotFoundError: The directory contains no Raft log.
        CorruptionError: The files are corrupt. The message describes how to recover.
    """
    disk = _ReadOnlyDisk(directory)
    journal, _files = wal.load(disk)
    state = State(index=journal.base)
    if (loaded := snapshot_file.load(disk, journal)) is not None:
        _name, head, state = loaded
        journal.align(head.index, head.term, head.members)
    known = next((page[-1].index for page in history_files.read_newest_first(disk, lenient=True) if page), 0)
    after, at, entries = max(known, state.index), 0.0, list[HistoryEntry]()
    for command, applied in _replay(journal, state):
        state, at = applied.state, max(at, applied.at)
        if applied.replaced and state.index > known:
            entries.append(HistoryEntry(state.index, command, applied.replaced))
    position = Position(journal.last_term, journal.last)
    tail = (Chunk(after, state.index, at, tuple(entries)),) if state.index > after else ()
    return Contents(journal.identity, position, journal.commit, state, disk, tail)


def stored_schema_version(directory: Path) -> int:
    """Return the schema version of the database in a Raft directory, or 0 if it is empty.

    No record is decoded and nothing is written, so this is safe for a database of any version.

    Raises:
        FileNotFoundError: The directory contains no Raft log.
        CorruptionError: The Raft log is corrupt.
    """
    disk = _ReadOnlyDisk(directory)
    journal, _files = wal.load(disk)
    entries = journal.entries(journal.base + 1, journal.last)
    levels = [required_schema_version(command) for command, _index, _term in entries]
    if head := snapshot_file.newest_header(disk):
        levels.append(head.level)
    return max(levels, default=0)


def _replay(journal: RaftLog, state: State) -> Iterator[tuple[bytes, ApplyResult]]:
    """Apply the log entries that follow `state`, yielding each command with its result."""
    for command, index, _term in journal.entries(state.index + 1, journal.last):
        if required_schema_version(command) > SCHEMA_VERSION:
            needed = required_schema_version(command)
            raise NewerFormat(
                f"log entry {index} requires schema version {needed}, "
                f"but this version of lxd-node supports {SCHEMA_VERSION}",
                needed,
            )
        applied = apply(state, index, unpack(command).transactions)
        state = applied.state
        yield command, applied


def read_backup(data: bytes) -> Contents:
    """Decode and verify a database backup.

    Raises:
        CorruptionError: The data is not a backup, or is incomplete.
    """
    try:
        head, state = snapshot_file.decode(data, "the backup")
    except msgspec.DecodeError as error:
        raise CorruptionError(f"not a valid database backup: {error}") from error
    return Contents(head.identity, Position(head.term, head.index), head.index, state)


def back_up(identity: Identity, journal: RaftLog, state: State) -> Iterator[bytes]:
    """Encode a database state as a backup for `read_backup`, yielding after about each millisecond of work."""
    term = journal.term_at(state.index)
    assert term is not None, "the Raft log contains the last applied entry"
    return snapshot_file.encode(
        SnapshotHeader(identity, state.index, term, journal.members_at(state.index), state.level), state
    )


def start_new_epoch(target: Path, contents: Contents, epoch: int, change: Transaction) -> None:
    """Create the Raft log of a recovered cluster in `target`, from a surviving member's database.

    The member that owns `contents` becomes the only voter. `epoch` is the cluster's new generation number; members of
    older epochs can no longer connect.

    Args:
        change: Transaction that records the new membership, applied on top of the recovered state.

    Raises:
        ValueError: `change` conflicts with the recovered state.
    """
    index = contents.state.index + 1
    applied = apply(contents.state, index, [change])
    if not applied.keys:
        raise ValueError(f"cannot start the new epoch: the transaction was rejected: {applied.outcomes[0]}")
    identity = Identity(contents.identity.cluster, epoch, contents.identity.member)
    term, members = contents.position.term + 1, Members((identity.member,))
    disk = Directory(target)
    try:
        for frame in snapshot_file.encode(
            SnapshotHeader(identity, index, term, members, applied.state.level), applied.state
        ):
            disk.append(TEMP_NAME, frame)
        disk.publish(TEMP_NAME, name_of(index))
        wal.WriteAheadLog.create(disk, SegmentHeader(identity, index, term, members, term, None))
        _write_history(disk, contents, Chunk(index - 1, index, change.at, (_archived(index, change, applied),)))
    finally:
        disk.close()


def _archived(index: int, change: Transaction, applied: ApplyResult) -> HistoryEntry:
    return HistoryEntry(index, pack([encode(change)], change.level), applied.replaced)


def _write_history(disk: Directory, contents: Contents, last: Chunk) -> None:
    """Copy the old database's history up to the recovered state, then append the recovery change `last`."""
    files = history_files.HistoryFiles(disk)
    pages = history_files.read_oldest_first(contents.disk, 0, lenient=True) if contents.disk else iter(())
    before = (history_files.clip(page, 0, contents.state.index) for page in pages)
    for chunks in chain(before, [[*contents.tail, last]]):
        _write_what_fits(disk, files, deque(chunks))


def _write_what_fits(disk: Directory, files: history_files.HistoryFiles, chunks: deque[Chunk]) -> None:
    """Write history chunks. If disk space is low, delete older history, and failing that, skip the chunks.

    Nothing is lost, because the old database is kept.
    """
    for _ in range(2):
        try:
            if disk.free >= MIN_FREE_BYTES + sum(len(history_files.encode(chunk)) for chunk in chunks):
                files.write(chunks, sync=True)
                return
        except OSError as error:
            if not is_full(error):
                raise
        files.free_space()
