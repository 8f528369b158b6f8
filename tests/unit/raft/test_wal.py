"""The write-ahead log: a torn last record is recovered, and corruption elsewhere stops the member."""

import errno
import random
from pathlib import Path

import pytest

from lxdnode.raft.consensus.proposals import Full
from lxdnode.raft.fsm.state import State
from lxdnode.raft.fsm.transaction import Committed, Members, Put, encode
from lxdnode.raft.storage import snapshot_file, wal
from lxdnode.raft.storage.compaction import Limits
from lxdnode.raft.storage.disk import Directory
from lxdnode.raft.storage.framing import SECTOR, CorruptionError, frame, is_torn, payload_at
from lxdnode.raft.storage.log import Identity, LogEntry, RaftLog
from lxdnode.raft.storage.snapshot_file import SnapshotHeader
from tests.harness.raft.fake_disk import MemoryDisk
from tests.harness.raft.scripted_peers import ScriptedMember, entry
from tests.harness.raft.transactions import transaction
from tests.harness.raft.wal_files import HEAD, write_log


def test_log_round_trips_through_files(tmp_path: Path) -> None:
    disk = Directory(tmp_path)
    written, _ = write_log(disk)
    disk.close()
    disk = Directory(tmp_path)
    read, _ = wal.load(disk)
    disk.close()
    assert read[:] == written[:]
    assert (read.term, read.vote, read.members) == (3, 2, Members((1, 2, 3)))


def test_log_truncated_at_any_byte_of_last_record_opens() -> None:
    disk = MemoryDisk(random.Random(1))
    journal, files = write_log(disk)
    before = disk.size("journal-00000001")
    journal.truncate_from(5)
    journal.add(*entry(5, 4, transaction(State(), 1, writes=(Put("t", "", "n", b"value"),))))
    journal.setCurrentTerm(4, None)
    files.write(journal.take_batch())
    whole = disk.read("journal-00000001")
    for end in range(before, len(whole) + 1):
        torn = MemoryDisk(random.Random(1))
        torn.append("journal-00000001", whole[:end])
        read, files = wal.load(torn)
        if end == len(whole):
            assert (read.last, read.last_term, read.term, read.vote) == (5, 4, 4, None)
        else:
            assert (read.last, read.last_term, read.term, read.vote) == (6, 3, 3, 2)
        read.add(*entry(read.last + 1, 9))  # The log is still writable.
        files.write(read.take_batch())
        assert wal.load(torn)[0][:] == read[:]


def test_corruption_before_last_record_is_detected() -> None:
    disk = MemoryDisk(random.Random(1))
    write_log(disk)
    whole = disk.read("journal-00000001")
    last = whole.rindex(b"lxr1")
    for position in range(0, last, 7):
        flipped = bytearray(whole)
        flipped[position] ^= 0x10
        bad = MemoryDisk(random.Random(1))
        bad.append("journal-00000001", bytes(flipped))
        with pytest.raises(CorruptionError, match="join again"):
            wal.load(bad)


def test_segments_rotate_and_old_ones_are_dropped() -> None:
    disk = MemoryDisk(random.Random(1))
    files = wal.WriteAheadLog.create(disk, HEAD)
    journal = RaftLog(HEAD, segment_limit=2000)
    for index in range(2, 200):
        journal.add(*entry(index, 1))
        journal.commit = index - 3
        if index % 20 == 0:  # A new leader overwrites uncommitted entries.
            journal.truncate_from(index - 1)
            journal.add(*entry(index - 1, 1))
            journal.add(*entry(index, 1))
        files.write(journal.take_batch())
        journal.mark_durable()
        if index % 50 == 0:
            journal.compact(index - 10)
            files.drop(index - 10)
    assert len([name for name in disk.names() if name.startswith("journal-")]) > 2
    read, _ = wal.load(disk, 2000)
    assert read.base <= journal.base
    assert read.entries(journal.base + 1, 400) == journal.entries(journal.base + 1, 400)


def test_write_on_full_disk_is_retried_without_loss() -> None:
    standalone = ScriptedMember(voters=(1,))
    append = standalone.disk.append

    def fail(name: str, data: bytes) -> None:
        append(name, data[: len(data) // 2])
        raise OSError(errno.ENOSPC, "no space left on device")

    standalone.disk.append = fail  # type: ignore[method-assign]
    standalone.propose()
    assert standalone.driver.disk_full
    assert standalone.results == [Full()], "a proposed entry must fail with Full instead of waiting for space"
    standalone.disk.append = append  # type: ignore[method-assign]
    standalone.wait(1.5)
    assert standalone.results
    assert not standalone.driver.disk_full
    standalone.lose_power()
    standalone.wait(0.1)
    assert standalone.driver.state.get("t", "", "n") is not None


def test_forwarded_proposals_are_dropped_while_sole_voter_is_full() -> None:
    standalone = ScriptedMember(voters=(1,), learners=(2,))
    standalone.disk.full = True
    standalone.propose()
    assert standalone.driver.disk_full
    forwarded = encode(transaction(standalone.driver.state, 2, writes=(Put("t", "", "forwarded", b""),)))
    standalone.receive(2, "propose", transactions=[forwarded])
    standalone.disk.full = False
    standalone.wait(1.5)
    assert not standalone.driver.disk_full
    assert standalone.driver.state.get("t", "", "forwarded") is None, "a stale forwarded proposal was applied"
    standalone.receive(2, "propose", transactions=[forwarded])
    standalone.wait(0.1)
    assert standalone.driver.state.get("t", "", "forwarded") is not None


def test_write_that_failed_with_enospc_is_not_acknowledged() -> None:
    assert _loses_nothing_on_a_full_disk()
    assert not _loses_nothing_on_a_full_disk(off=("reject_on_full_disk",))


def _loses_nothing_on_a_full_disk(off: tuple[str, ...] = ()) -> bool:
    """Return whether a write acknowledged on a full disk, if any, survives a power loss."""
    standalone = ScriptedMember(voters=(1,), off=off)
    standalone.disk.full = True
    standalone.propose()
    standalone.disk.full = False
    standalone.lose_power()
    standalone.wait(0.1)
    acknowledged = any(isinstance(result, Committed) for result in standalone.results)
    return not acknowledged or standalone.driver.state.get("t", "", "n") is not None


def test_sync_failure_stops_member() -> None:
    standalone = ScriptedMember(voters=(1,))

    def fail(name: str) -> None:
        raise OSError(errno.EIO, "input/output error")

    standalone.disk.sync = fail  # type: ignore[method-assign]
    with pytest.raises(OSError, match="input/output"):
        standalone.propose()


SNAPSHOTS = Limits(snapshot_entries=20, trail_entries=5)


def _with_snapshot() -> ScriptedMember:
    standalone = ScriptedMember(voters=(1,), limits=SNAPSHOTS)
    for _ in range(30):
        standalone.propose()
    assert snapshot_file.newest(standalone.disk) is not None
    return standalone


def test_restart_after_snapshot_restores_state() -> None:
    standalone = _with_snapshot()
    standalone.propose(b"last")
    tables, index = standalone.driver.state.tables, standalone.driver.state.index
    standalone.lose_power()
    standalone.wait(0.1)
    assert standalone.driver.state.tables == tables
    assert standalone.driver.state.index == index + 1  # The new leader's no-op entry.


@pytest.mark.parametrize("off", [(), ("aligned",)])
def test_crash_between_snapshot_and_log_reset_loses_nothing(off: tuple[str, ...]) -> None:
    """A received snapshot is stored, but the log still ends before it."""
    standalone = ScriptedMember(off=off)
    standalone.append(2, 2, [entry(3, 3)], term=3, commit_index=3)
    change = transaction(State(), 1, writes=(Put("t", "", "kept", b"acknowledged"),))
    state = State(index=50).put(50, "t", "", "kept", change.writes[0].value)  # type: ignore[union-attr]
    head = SnapshotHeader(Identity("lone", 1, 2), 50, 3, standalone.members, 1)
    for data in snapshot_file.encode(head, state):
        standalone.disk.append("snapshot.part", data)
    standalone.disk.publish("snapshot.part", snapshot_file.name_of(50))
    standalone.lose_power()
    aligned = (standalone.driver.journal.base, standalone.driver.journal.last) == (50, 50)
    assert aligned == (not off), "without alignment, the log must end before the applied index"
    if aligned:
        standalone.append(2, 50, [entry(51, 3)], term=3, commit_index=51)
        standalone.lose_power()
        standalone.append(2, 51, [], term=3, commit_index=51)
        assert standalone.driver.state.get("t", "", "kept") is not None
        assert standalone.driver.state.index == 51


def test_log_without_its_snapshot_stops_member() -> None:
    standalone = _with_snapshot()
    for _ in range(3000):
        standalone.driver.journal.segment_size = 1 << 30  # Force a segment rotation.
        standalone.propose()
        if "journal-00000001" not in standalone.disk.names():
            break
    for name in snapshot_file.names(standalone.disk):
        standalone.disk.remove(name)
    with pytest.raises(CorruptionError, match="no snapshot"):
        standalone.start()


def test_corrupt_snapshot_stops_member() -> None:
    standalone = _with_snapshot()
    name = snapshot_file.newest(standalone.disk)
    assert name is not None
    data = bytearray(standalone.disk.read(name))
    data[40] ^= 1
    standalone.disk.set_content(name, bytes(data))
    with pytest.raises(CorruptionError, match="join again"):
        standalone.start()


def _writes_again_what_a_killed_process_wrote(off: tuple[str, ...] = ()) -> bool:
    """Return whether an acknowledged entry survives a power loss if its writer was killed before syncing it."""
    standalone = ScriptedMember(off=off)
    standalone.append(2, 2, [entry(3, 3)], term=3)
    standalone.kill_during_write(lambda: standalone.append(2, 3, [entry(4, 3)], term=3), operations=1)
    assert standalone.driver.journal.last == 4, "the entry must be read from the page cache"
    standalone.append(2, 4, [], term=3)
    assert standalone.sent("next_node_idx")[-1]["next_node_idx"] == 5
    standalone.lose_power()
    return standalone.driver.journal.last == 4


def test_log_read_at_startup_is_synced_before_acknowledging() -> None:
    assert _writes_again_what_a_killed_process_wrote()
    assert not _writes_again_what_a_killed_process_wrote(off=("starts_renew",))


def test_no_ack_or_vote_is_sent_before_startup_sync() -> None:
    """The previous vote or entries may exist only in the page cache."""
    standalone = ScriptedMember()
    standalone.receive(2, "request_vote", term=9, last_log_index=9, last_log_term=8)
    standalone.outbox.clear()
    standalone.start(held=True)
    standalone.append(2, 2, [], term=9)
    standalone.receive(3, "request_vote", term=10, last_log_index=9, last_log_term=8)
    assert standalone.outbox == [(member, standalone.driver.removals.greeting) for member in (2, 3)]
    standalone.outbox.clear()
    standalone.worker.held = False
    standalone.settle()
    assert standalone.outbox


def test_log_is_rewritten_after_failed_sync() -> None:
    """The kernel has marked the pages clean, so another sync would not write them."""
    standalone = ScriptedMember()
    standalone.disk.failing = True
    with pytest.raises(OSError, match="input/output"):
        standalone.append(2, 2, [entry(3, 3)], term=3)
    standalone.disk.failing = False
    standalone.start()
    standalone.append(2, 3, [], term=3)
    assert standalone.sent("next_node_idx")[-1]["next_node_idx"] == 4
    standalone.lose_power()
    assert standalone.driver.journal.last == 3


def _opens_after_a_write_behind_a_torn_end(off: tuple[str, ...] = ()) -> bool:
    """Return whether the log opens after a partial write and its truncation both failed and space was freed."""
    standalone = ScriptedMember(voters=(1,), off=off)
    append, truncate = standalone.disk.append, standalone.disk.truncate

    def fail_half_way(name: str, data: bytes) -> None:
        append(name, data[: len(data) // 2])
        raise OSError(errno.ENOSPC, "no space left on device")

    def fail(name: str, size: int) -> None:
        raise OSError(errno.EDQUOT, "disk quota exceeded")

    standalone.disk.append, standalone.disk.truncate = fail_half_way, fail  # type: ignore[method-assign]
    standalone.propose()
    standalone.disk.append = append  # type: ignore[method-assign]
    standalone.wait(1.5)
    assert standalone.driver.disk_full, "nothing may be appended after a torn write"
    standalone.start()  # Startup writes nothing that needs free space.
    standalone.disk.truncate = truncate  # type: ignore[method-assign]
    standalone.wait(1.5)
    standalone.propose()
    assert not standalone.driver.disk_full
    try:
        standalone.start()
    except CorruptionError:
        return False
    return standalone.driver.state.get("t", "", "n") is not None


def test_nothing_is_appended_after_torn_record() -> None:
    assert _opens_after_a_write_behind_a_torn_end()
    assert not _opens_after_a_write_behind_a_torn_end(off=("torn_ends_are_cut",))


def test_failure_to_delete_old_files_does_not_block_writes() -> None:
    standalone = _with_snapshot()

    def fail(name: str) -> None:
        if name in standalone.disk.names():
            raise OSError(errno.ENOSPC, "no space left on device")

    remove, standalone.disk.remove = standalone.disk.remove, fail  # type: ignore[method-assign]
    for _ in range(3 * SNAPSHOTS.snapshot_entries):
        standalone.propose()
    standalone.disk.remove = remove  # type: ignore[method-assign]
    for _ in range(2 * SNAPSHOTS.snapshot_entries):
        standalone.propose()
    assert len(snapshot_file.names(standalone.disk)) == 1


def _large(lone: ScriptedMember, value: bytes) -> LogEntry:
    puts = tuple(Put("t", "", f"{number}", value) for number in range(20))
    return entry(lone.driver.journal.last + 1, 3, transaction(lone.driver.state, 1, writes=puts))


@pytest.mark.parametrize("sector", range(8))
def test_last_record_with_missing_sector_is_discarded(sector: int) -> None:
    """Power failed during the sync: the record's end reached the disk, but an earlier sector did not."""
    standalone = ScriptedMember()
    name, start = "journal-00000001", standalone.disk.size("journal-00000001")
    standalone.append(2, 2, [_large(standalone, b"value" * 40)], term=3)
    data = bytearray(standalone.disk.read(name))
    hole = slice(max(start, (start // SECTOR + sector) * SECTOR), (start // SECTOR + sector + 1) * SECTOR)
    assert hole.start < len(data) - SECTOR
    data[hole] = bytes(len(data[hole]))
    standalone.disk.set_content(name, bytes(data))
    standalone.start()
    assert standalone.driver.journal.last == 2
    standalone.append(2, 2, [entry(3, 3)], term=3)
    standalone.lose_power()
    assert standalone.driver.journal.last == 3


def test_member_started_on_full_disk_follows_leader() -> None:
    standalone = ScriptedMember()
    standalone.append(2, 2, [entry(3, 3)], term=3)
    standalone.disk.full = True
    standalone.start()
    standalone.outbox.clear()
    standalone.append(2, 3, [], term=3)
    assert standalone.sent("next_node_idx")[-1]["next_node_idx"] == 4


def test_bit_flip_before_torn_record_is_corruption() -> None:
    """The corrupt record was synced before the torn one was written."""
    synced, torn = bytearray(frame(b"acknowledged" * 40)), frame(bytes(range(1, 256)) * 8)
    torn = torn[:600] + bytes(1024) + torn[1624:]
    assert is_torn(bytes(synced) + torn, len(synced))
    synced[100] ^= 1
    assert not is_torn(bytes(synced) + torn, 0)


@pytest.mark.parametrize("bit", range(8 * 12))
def test_header_bit_flip_before_torn_record_is_corruption(bit: int) -> None:
    """A corrupt length can point past the end of the file, like that of a torn record."""
    synced, torn = bytearray(frame(b"acknowledged" * 40)), frame(bytes(range(1, 256)) * 8)
    synced[bit // 8] ^= 1 << bit % 8
    for end in (torn[:22], torn[:600] + bytes(1024) + torn[1624:]):
        assert not is_torn(bytes(synced) + end, 0)


@pytest.mark.parametrize("start", range(SECTOR - 11, SECTOR))
def test_record_with_partially_written_header_is_torn(start: int) -> None:
    """Part of the length field may be in a sector that was never written."""
    record = frame(bytes(range(1, 256)) * 8)
    written = SECTOR - start
    data = b"x" * start + record[:written] + bytes(SECTOR) + record[written + SECTOR :]
    assert payload_at(data, start) is None
    assert is_torn(data, start)
