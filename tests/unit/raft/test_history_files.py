"""The on-disk change history: crash recovery, gaps, disk errors and size limits."""

import errno
import random
from collections import deque

import pytest

from lxdnode.raft.fsm.state import State, apply
from lxdnode.raft.fsm.transaction import SCHEMA_VERSION, Event, Members, Put, encode, pack
from lxdnode.raft.history import files as history_files
from lxdnode.raft.history.files import FIRST_LOG_INDEX, SEGMENT_SECONDS, Chunk, HistoryEntry, HistoryFiles
from lxdnode.raft.storage import snapshot_file
from lxdnode.raft.storage.compaction import Limits
from lxdnode.raft.storage.log import Identity
from lxdnode.raft.storage.snapshot_file import SnapshotHeader
from tests.harness.raft.fake_disk import MemoryDisk
from tests.harness.raft.scripted_peers import ScriptedMember, entry
from tests.harness.raft.transactions import transaction


def _put(name: str, value: bytes = b"value") -> Put:
    return Put("t", "", name, value)


def _recorded_puts(lone: ScriptedMember) -> list[tuple[str, bytes, bytes | None]]:
    """Return (name, value, previous value) for each put in the history, in order."""
    chunks = [chunk for chunks in history_files.read_oldest_first(lone.disk, 2) for chunk in chunks]
    assert [one.after for one in chunks[1:]] == [one.index for one in chunks[:-1]], "the history has a gap"
    result = []
    for one in (one for chunk in chunks for one in chunk.entries):
        for change, before in one.transactions():
            puts = zip(change.writes, before, strict=True)
            result += [(put.name, put.value, old) for put, old in puts if isinstance(put, Put) and put.table == "t"]
    return result


def _alone(**limits: int) -> ScriptedMember:
    standalone = ScriptedMember((1,), limits=Limits(**limits))
    standalone.wait(0.1)
    return standalone


def _set(lone: ScriptedMember, value: str, name: str = "n") -> None:
    lone.propose(change=transaction(lone.driver.state, 1, writes=(_put(name, value.encode()),)))


def test_changes_are_recorded_with_previous_values() -> None:
    standalone = _alone()
    for value in ("one", "two"):
        _set(standalone, value)
    assert _recorded_puts(standalone) == []  # The history is written asynchronously.
    standalone.wait(history_files.CHUNK_SECONDS + 0.1)
    assert _recorded_puts(standalone) == [("n", b"one", None), ("n", b"two", b"one")]


def test_history_is_complete_without_duplicates_after_power_loss() -> None:
    standalone, values = _alone(snapshot_entries=8, trail_entries=2), []
    for number in range(60):
        values.append(str(number).encode())
        _set(standalone, str(number))
        if number % 7 == 0:
            standalone.wait(1.1)
        if number % 5 == 0:
            standalone.lose_power()
            standalone.wait(0.1)
    standalone.wait(1.1)
    assert standalone.driver.journal.base > 40  # The Raft log alone no longer has all entries.
    assert _recorded_puts(standalone) == [
        ("n", value, before) for before, value in zip([None, *values], values, strict=False)
    ]


@pytest.mark.parametrize("kept", range(0, 120, 7))
def test_torn_tail_is_truncated(kept: int) -> None:
    standalone = _alone()
    _set(standalone, "one")
    standalone.wait(1.1)
    name = next(name for name in standalone.disk.names() if name.startswith("history-"))
    whole = standalone.disk.size(name)
    _set(standalone, "two")
    standalone.wait(1.1)
    standalone.disk.truncate(name, min(whole + kept, standalone.disk.size(name)))
    standalone.start()
    standalone.wait(1.1)
    assert _recorded_puts(standalone) == [("n", b"one", None), ("n", b"two", b"one")]


def test_installed_snapshot_leaves_gap_until_backfilled() -> None:
    standalone = ScriptedMember()
    standalone.append(2, 2, [entry(3, 3, transaction(State(), 1, writes=(_put("a"),)))], term=3, commit_index=3)
    standalone.wait(1.1)
    state = apply(State(), 50, [transaction(State(), 1, writes=(_put("b"),))]).state
    data = b"".join(snapshot_file.encode(SnapshotHeader(Identity("lone", 1, 2), 50, 3, Members((1, 2, 3)), 1), state))
    standalone.append(2, 3, [], term=3, commit_index=3)  # Member 2 is still the leader.
    standalone.receive(2, "snapshot", index=50, offset=0, size=len(data), data=data)
    standalone.settle()
    assert standalone.driver.archive.written == 50  # Readers need not wait, and see the gap immediately.
    standalone.append(2, 50, [entry(51, 3, transaction(state, 1, writes=(_put("c"),)))], term=3, commit_index=51)
    standalone.wait(1.1)
    assert history_files.gaps(standalone.disk, 51) == [(3, 50)]
    standalone.driver.archive.files.insert([_chunk(3, 20), _chunk(20, 50)])
    assert history_files.gaps(standalone.disk, 51) == []
    assert _recorded_puts(standalone) == [
        ("a", b"value", None),
        ("20", b"x", b"old"),
        ("50", b"x", b"old"),
        ("c", b"value", None),
    ]
    standalone.lose_power()
    assert history_files.gaps(standalone.disk, 51) == []


def test_history_that_starts_late_has_leading_gap() -> None:
    disk = MemoryDisk(random.Random(1))
    assert history_files.gaps(disk, 9) == [(FIRST_LOG_INDEX, 9)]
    HistoryFiles(disk).write(deque([_chunk(9, 12)]), sync=True)
    assert history_files.gaps(disk, 12) == [(FIRST_LOG_INDEX, 9)]


def _chunk(after: int, index: int, at: float = 0.0, size: int = 1) -> Chunk:
    change = transaction(State(), 1, writes=(_put(str(index), b"x" * size),), events=(Event("made", "/1.0/x"),))
    return Chunk(after, index, at, (HistoryEntry(index, pack([encode(change)], SCHEMA_VERSION), ((0, (b"old",)),)),))


def test_old_history_is_pruned_by_segment() -> None:
    disk, day = MemoryDisk(random.Random(1)), SEGMENT_SECONDS
    files = HistoryFiles(disk)
    files.write(deque([_chunk(number, number + 1, at=number * day / 2) for number in range(1, 11)]), sync=True)
    assert len(disk.names()) == 5
    files.prune(3 * day)
    assert [chunks[0].at for chunks in history_files.read_oldest_first(disk, 0)] == [2.5 * day, 3.5 * day, 4.5 * day]
    files.prune(5 * day)
    assert [chunks[0].at for chunks in history_files.read_oldest_first(disk, 0)] == [4.5 * day]
    files.prune(6 * day)
    assert disk.names() == []
    files.write(deque([_chunk(11, 12, at=6 * day)]), sync=True)
    assert history_files.gaps(disk, 12) == [(FIRST_LOG_INDEX, 11)]


def test_oldest_segments_are_dropped_at_size_limit() -> None:
    disk = MemoryDisk(random.Random(1))
    files = HistoryFiles(disk, segment_limit=10_000, total_limit=50_000)
    files.write(deque([_chunk(number, number + 1, size=1000) for number in range(1, 300)]), sync=False)
    assert 35_000 < sum(disk.size(name) for name in disk.names()) <= 60_000
    newest = [chunk.index for chunks in history_files.read_oldest_first(disk, 0) for chunk in chunks]
    assert newest == list(range(newest[0], 301))


def test_history_can_be_paged_in_both_directions() -> None:
    disk = MemoryDisk(random.Random(1))
    HistoryFiles(disk, segment_limit=3000).write(deque([_chunk(n, n + 1, size=1000) for n in range(1, 20)]), sync=False)
    pages = list(history_files.read_oldest_first(disk, 7))
    assert [chunk.index for page in pages for chunk in page] == list(range(8, 21))
    assert len(pages) > 3
    assert [chunk.index for page in history_files.read_newest_first(disk) for chunk in page][-3:] == [2, 3, 4]


def test_full_disk_does_not_block_and_backlog_is_bounded() -> None:
    standalone = _alone()
    standalone.wait(1.1)
    standalone.disk.full = True
    at = standalone.driver.archive.last
    command = pack([encode(transaction(State(), 1, writes=(_put("big", b"x" * 200_000),)))], SCHEMA_VERSION)
    for index in range(at + 1, at + 100):
        standalone.driver.archive.add(index, command, ((0, (None,)),), 1.0)
        standalone.step(0.01)
        assert standalone.driver.archive._bytes < history_files.BACKLOG_BYTES + 300_000
    standalone.driver.archive._drop_backlog()
    standalone.settle()
    assert standalone.driver.archive.written == at + 99  # Readers do not wait for dropped entries.
    standalone.disk.full = False
    standalone.driver.archive.add(at + 100, command, ((0, (None,)),), 1.0)
    standalone.driver.archive.request_flush()
    standalone.wait(1.2)
    assert standalone.driver.archive.failure is None and standalone.driver.archive.written == at + 100
    assert history_files.gaps(standalone.disk, at + 100)[0] == (at, at + 99)


def test_unreadable_segment_does_not_prevent_startup() -> None:
    standalone = _alone()
    _set(standalone, "one")
    standalone.wait(1.2)
    read, [bad] = standalone.disk.read, [name for name in standalone.disk.names() if name.startswith("history-")]

    def fail(name: str, offset: int = 0, size: int = -1) -> bytes:
        if name == bad:
            raise OSError(errno.EIO, "input/output error")
        return read(name, offset, size)

    standalone.disk.read = fail  # type: ignore[method-assign]
    standalone.start()
    assert standalone.driver.archive.files.read_error is not None
    _set(standalone, "two")
    standalone.wait(1.2)
    assert standalone.driver.archive.failure is None
    standalone.disk.read = read  # type: ignore[method-assign]
    assert ("n", b"two", b"one") in _recorded_puts(standalone)


def test_write_after_failed_write_leaves_no_gap() -> None:
    """The history is flushed before a snapshot, even while an earlier write is in progress."""
    standalone = _alone()
    standalone.wait(1.1)
    append, failures = standalone.disk.append, [OSError(errno.EIO, "input/output error")]

    def fail_once(name: str, data: bytes) -> None:
        if name.startswith("history") and failures:
            raise failures.pop()
        append(name, data)

    standalone.disk.append = fail_once  # type: ignore[method-assign]
    standalone.snapshots.held = True
    for value in ("one", "two"):
        _set(standalone, value)
        standalone.driver.archive.write(sync=True)
    standalone.snapshots.held = False
    standalone.step()
    assert not failures
    standalone.start()
    standalone.wait(1.2)
    assert _recorded_puts(standalone) == [("n", b"one", None), ("n", b"two", b"one")]


def test_log_is_not_compacted_while_history_write_fails() -> None:
    standalone = _alone(snapshot_entries=5, trail_entries=0)
    append, values = standalone.disk.append, [str(number).encode() for number in range(8)]

    def refuse_history(name: str, data: bytes) -> None:
        if name.startswith("history"):
            raise OSError(errno.ENOSPC, "no space left on device")
        append(name, data)

    standalone.disk.append = refuse_history  # type: ignore[method-assign]
    for value in values:
        _set(standalone, value.decode())
    standalone.disk.append = append  # type: ignore[method-assign]
    standalone.lose_power()
    standalone.wait(1.1)
    assert _recorded_puts(standalone) == [
        ("n", value, before) for before, value in zip([None, *values], values, strict=False)
    ]


def test_older_half_of_history_is_dropped_on_full_disk() -> None:
    standalone = _alone(history_segment_bytes=500)
    for number in range(8):
        _set(standalone, str(number))
        standalone.wait(1.1)
    kept = [name for name in sorted(standalone.disk.names()) if name.startswith("history-")]
    assert len(kept) == 5
    standalone.disk.full = True
    _set(standalone, "more")
    standalone.wait(0.1)
    assert [name for name in sorted(standalone.disk.names()) if name.startswith("history-")] == kept[len(kept) // 2 :]
    standalone.disk.full = False
    standalone.wait(2.2)
    assert [chunk.index for page in history_files.read_oldest_first(standalone.disk, 0) for chunk in page][
        -1
    ] == standalone.driver.state.index


def test_chunks_can_be_clipped_to_index_range() -> None:
    chunks = [Chunk(1, 10, 5.0, (_chunk(1, 4).entries[0], _chunk(1, 9).entries[0])), _chunk(10, 20)]
    (clipped,) = history_files.clip(chunks, 4, 10)
    assert (clipped.after, clipped.index, [one.index for one in clipped.entries]) == (4, 10, [9])
    assert list(history_files.decode(history_files.encode(clipped) + b"torn")) == [clipped]


def test_hung_disk_does_not_cause_busy_loop() -> None:
    standalone = _alone()
    standalone.snapshots.held = True
    for value in "ab":
        _set(standalone, value)
        standalone.wait(2 * history_files.CHUNK_SECONDS)
    assert standalone.driver.archive.due > standalone.now
    standalone.snapshots.held = False
    standalone.wait(2 * history_files.CHUNK_SECONDS)
    assert [value for _, value, _ in _recorded_puts(standalone)] == [b"a", b"b"]
