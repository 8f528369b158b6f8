"""File format of Raft snapshots, which are written incrementally and verified as a whole when read.

The format must stay readable by all future versions.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import islice

import msgspec
from immutables import Map

from lxdnode.raft.fsm.dedup import ResultRow, ResultTable
from lxdnode.raft.fsm.state import Group, RawRecord, State
from lxdnode.raft.fsm.transaction import SCHEMA_VERSION, Members
from lxdnode.raft.storage.disk import Disk, discard, read_required
from lxdnode.raft.storage.framing import CorruptionError, NewerFormat, frame, payload_at, payloads
from lxdnode.raft.storage.io_worker import Worker
from lxdnode.raft.storage.log import FORMAT, Identity, RaftLog
from lxdnode.raft.storage.wal import FIRST_INDEX

SLICE = 500  # Records or transaction results per frame.
TEMP_NAME = "snapshot.new"
RECEIVED_NAME = "snapshot.part"
_PREFIX = "snapshot-"
_MAX_HEADER_SIZE = 64 * 1024  # Bytes. The header grows only with the list of member IDs.


class SnapshotHeader(msgspec.Struct, frozen=True):
    """Header of a snapshot file: the index and term of the last entry included, and the membership at that point."""

    identity: Identity  # The member that wrote the snapshot.
    index: int
    term: int
    members: Members
    level: int
    format: int = FORMAT


GroupRow = tuple[str, str, int, list[tuple[str, bytes, int]]]  # (table, group, revision, records)


class Slice(msgspec.Struct, frozen=True, omit_defaults=True):
    """One frame of a snapshot file.

    A large group is split over several rows. The last frame sets `slices` to the number of data frames.
    """

    head: SnapshotHeader | None = None
    groups: list[GroupRow] = []
    answers: list[ResultRow] = []
    slices: int | None = None


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(Slice)


def name_of(index: int) -> str:
    return f"{_PREFIX}{index:016d}"


def names(disk: Disk) -> list[str]:
    return [name for name in disk.names() if name.startswith(_PREFIX)]


def newest(disk: Disk) -> str | None:
    return max(names(disk), default=None)


def load(disk: Disk, journal: RaftLog) -> tuple[str, SnapshotHeader, State] | None:
    """Load the newest snapshot as (file name, header, state), or return None if the Raft log needs none.

    Raises:
        CorruptionError: The snapshot is missing, corrupt, or from another cluster or epoch.
    """
    name = newest(disk)
    if name is None:
        if journal.base != FIRST_INDEX:
            raise CorruptionError(
                f"the Raft log starts after index {journal.base}, but there is no snapshot: remove this "
                "member from the cluster and join again; if no other member is left, restore a backup"
            )
        return None
    head, state = decode(read_required(disk, name), name)
    if (head.identity.cluster, head.identity.epoch) != (journal.identity.cluster, journal.identity.epoch):
        raise CorruptionError(
            f"{name} belongs to cluster {head.identity.cluster}, epoch {head.identity.epoch}, which does not "
            "match the Raft log"
        )
    return name, head, state


def newest_header(disk: Disk) -> SnapshotHeader | None:
    """Read only the header of the newest snapshot. Return None if there is no snapshot, or its header is damaged."""
    name = newest(disk)
    payload = payload_at(disk.read(name, 0, _MAX_HEADER_SIZE), 0) if name else None
    return _decoder.decode(payload).head if payload else None


def remove_others(disk: Disk, kept: str) -> None:
    for name in disk.names():
        if name.startswith("snapshot") and name != kept:
            discard(disk, name)


def encode(head: SnapshotHeader, state: State) -> Iterator[bytes]:
    """Encode a snapshot, yielding a frame or empty bytes after about each millisecond of work."""
    count = 0
    yield frame(_encoder.encode(Slice(head=head)))
    for part in _slices(state):
        if part is not None:
            count += 1
        yield frame(_encoder.encode(part)) if part is not None else b""
    yield frame(_encoder.encode(Slice(slices=count)))


def _slices(state: State) -> Iterator[Slice | None]:
    rows: list[GroupRow] = []
    held = 0
    for row in _group_rows(state):
        rows.append(row)
        held += len(row[3]) + 1
        if held >= SLICE:
            yield Slice(groups=rows)
            rows, held = [], 0
    if rows:
        yield Slice(groups=rows)
    yield from _answer_slices(state)


def _group_rows(state: State) -> Iterator[GroupRow]:
    for table, groups in state.tables.items():
        for name, group in groups.items():
            documents = iter(group.documents.items())
            while part := [(key, document.value, document.revision) for key, document in islice(documents, SLICE)]:
                yield table, name, group.revision, part
            if not group.documents:
                yield table, name, group.revision, []


def _answer_slices(state: State) -> Iterator[Slice | None]:
    rows: list[ResultRow] = []
    held = 0
    for row in state.answers.rows(state.oldest_result_index, state.index):
        if row is None:
            yield None
            continue
        rows.append(row)
        held += len(row[1])
        if held >= SLICE:
            yield Slice(answers=rows)
            rows, held = [], 0
    if rows:
        yield Slice(answers=rows)


def decode(data: bytes, name: str) -> tuple[SnapshotHeader, State]:
    """Decode and verify a complete snapshot file.

    Raises:
        CorruptionError: The file is corrupt, incomplete or from a newer version.
    """
    end, parts = 0, []
    for offset, payload in payloads(data):
        end = offset
        parts.append(_decoder.decode(payload))
    if end != len(data) or len(parts) < 2 or parts[0].head is None or parts[-1].slices != len(parts) - 2:
        raise CorruptionError(
            f"{name} is damaged at byte {end} of {len(data)}: this member cannot start. Remove it from the "
            "cluster and join again; if no other member is left, restore a backup"
        )
    head = parts[0].head
    if head.level > SCHEMA_VERSION or head.format > FORMAT:
        raise NewerFormat(
            f"{name} requires schema version {head.level}, but this version of lxd-node supports {SCHEMA_VERSION}: "
            "install a newer one",
            head.level,
        )
    return head, _assemble(head, parts[1:-1])


def _assemble(head: SnapshotHeader, parts: list[Slice]) -> State:
    groups: dict[tuple[str, str], tuple[int, dict[str, RawRecord]]] = {}
    for part in parts:
        for table, group, revision, documents in part.groups:
            _, held = groups.setdefault((table, group), (revision, {}))
            held.update((name, RawRecord(value, written)) for name, value, written in documents)
    tables: dict[str, dict[str, Group]] = {}
    for (table, group), (revision, held) in groups.items():
        tables.setdefault(table, {})[group] = Group(Map(held), revision)
    persistent: Map[str, Map[str, Group]] = Map({table: Map(rows) for table, rows in tables.items()})
    return State(
        head.index, head.level, persistent, ResultTable.from_rows(row for part in parts for row in part.answers)
    )


@dataclass(slots=True, eq=False)
class _InProgress:
    head: SnapshotHeader
    frames: Iterator[bytes]


class SnapshotWriter:
    """Writes one snapshot at a time, encoding slices in the event loop and doing the I/O in a worker thread.

    A failed snapshot (e.g. on a full disk) is discarded, and the next one is written when due. The Raft log still has
    all the data.
    """

    def __init__(self, disk: Disk, worker: Worker, done: Callable[[SnapshotHeader], None]) -> None:
        self._disk = disk
        self._worker = worker
        self._done = done
        self._running: _InProgress | None = None
        self.failure: OSError | None = None

    @property
    def busy(self) -> bool:
        return self._running is not None

    def start(self, head: SnapshotHeader, state: State) -> None:
        running = self._running = _InProgress(head, encode(head, state))
        self._submit(running, lambda: self._disk.remove(TEMP_NAME), self._proceed)

    def abort(self) -> None:
        """Abort the snapshot being written, because a newer one was installed."""
        self._running = None

    def _submit(self, running: _InProgress, job: Callable[[], None], then: Callable[[_InProgress], None]) -> None:
        def done(failure: BaseException | None) -> None:
            if running is not self._running:
                return
            if isinstance(failure, OSError):
                self._running, self.failure = None, failure
                # The partial file may have filled the disk.
                self._worker.submit(lambda: self._disk.remove(TEMP_NAME), _ignore)
            elif failure is not None:
                raise failure
            else:
                then(running)

        self._worker.submit(job, done)

    def _proceed(self, running: _InProgress) -> None:
        data = next(running.frames, None)
        if data is not None:
            self._submit(running, lambda: self._disk.append(TEMP_NAME, data), self._proceed)
        else:
            name = name_of(running.head.index)
            self._submit(running, lambda: self._disk.publish(TEMP_NAME, name), self._finish)

    def _finish(self, running: _InProgress) -> None:
        self._running, self.failure = None, None
        self._done(running.head)


def _ignore(failure: BaseException | None) -> None:
    """Ignore a failure to delete the temporary snapshot file. The next snapshot deletes it before starting."""
