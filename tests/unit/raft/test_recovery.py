"""Reading a Raft store directly, backing it up and recovering it into a new epoch."""

import errno
from dataclasses import replace
from pathlib import Path

import pytest
import trio
import trio.testing

from lxdnode.raft import recovery
from lxdnode.raft.errors import NotProposed, OutcomeUnknown, Superseded
from lxdnode.raft.fsm.state import State
from lxdnode.raft.fsm.transaction import Committed, Expect, Put, Transaction
from lxdnode.raft.history import files as history_files
from lxdnode.raft.node import RaftNode
from lxdnode.raft.storage.disk import Directory
from lxdnode.raft.storage.framing import CorruptionError
from lxdnode.raft.storage.snapshot_file import name_of
from tests.harness.raft.cluster import Cluster, within
from tests.harness.raft.transactions import member_put, transaction


def put(state: State, name: str, value: bytes, *expects: Expect) -> Transaction:
    """Return a transaction that writes one record."""
    return transaction(state, 1, writes=(Put("things", "", name, value),), expects=expects)


async def filled(directory: Path, nursery: trio.Nursery, count: int) -> RaftNode:
    """Start a single-member cluster with `count` records."""
    log = RaftNode.create(directory, cluster="c", initial=transaction(State(), 1, writes=(member_put(1, voter=True),)))
    await nursery.start(log.run)
    for number in range(count):
        await log.commit(put(log.state, f"d{number}", b"%d" % number))
    return log


async def test_store_can_be_read_while_in_use(tmp_path: Path) -> None:
    async with trio.open_nursery() as nursery:
        log = await filled(tmp_path / "raft", nursery, 20)
        contents = recovery.read(tmp_path / "raft")
        assert contents.state.digest() == log.state.digest()
        assert contents.position == log.position()
        nursery.cancel_scope.cancel()


async def test_stored_schema_version_is_the_highest_in_the_log_or_the_snapshot(tmp_path: Path) -> None:
    async with trio.open_nursery() as nursery:
        log = await filled(tmp_path / "raft", nursery, 1)
        before = log.state.level
        assert recovery.stored_schema_version(tmp_path / "raft") == before
        await log.commit(transaction(log.state, 1, level=before + 1))
        nursery.cancel_scope.cancel()
    assert recovery.stored_schema_version(tmp_path / "raft") == before + 1
    contents = recovery.read(tmp_path / "raft")
    recovery.start_new_epoch(tmp_path / "new", contents, 2, put(contents.state, "renewed", b"yes"))
    assert recovery.stored_schema_version(tmp_path / "new") == before + 1, "a new epoch has only a snapshot"


async def test_truncated_or_corrupt_backup_is_rejected(tmp_path: Path) -> None:
    async with trio.open_nursery() as nursery:
        log = await filled(tmp_path / "raft", nursery, 5)
        data = b"".join(log.back_up())
        assert recovery.read_backup(data).state.digest() == log.state.digest()
        nursery.cancel_scope.cancel()
    for cut in (0, 1, len(data) // 2, len(data) - 1):
        with pytest.raises(CorruptionError):
            recovery.read_backup(data[:cut])
    with pytest.raises(CorruptionError):
        recovery.read_backup(data[:40] + b"\xff" + data[41:])


async def test_new_epoch_keeps_data_and_accepts_writes(tmp_path: Path) -> None:
    async with trio.open_nursery() as nursery:
        await filled(tmp_path / "raft", nursery, 8)
        nursery.cancel_scope.cancel()
    contents = recovery.read(tmp_path / "raft")
    recovery.start_new_epoch(tmp_path / "new", contents, 2, put(contents.state, "renewed", b"yes"))
    async with trio.open_nursery() as nursery:
        log = RaftNode.open(tmp_path / "new")
        await nursery.start(log.run)
        assert (log.identity.epoch, log.identity.cluster, log.identity.member) == (2, "c", 1)
        assert log.state.get("things", "", "d7") is not None
        assert log.state.get("things", "", "renewed") is not None
        assert await log.history.gaps() == []
        reported = [one.change() for chunk in await log.history.page(1) for one in chunk.entries]
        assert reported[-1].keys == (("things", "", "renewed"),)
        assert [change.index for change in reported] == [2, *range(4, contents.state.index + 2)]  # 3 is the election.
        await log.commit(put(log.state, "later", b"1"))
        assert log.position() > contents.position
        nursery.cancel_scope.cancel()


async def test_new_epoch_drops_history_beyond_log(tmp_path: Path) -> None:
    """A follower applies entries committed by others, and may write its history before its log."""
    async with trio.open_nursery() as nursery:
        log = await filled(tmp_path / "raft", nursery, 2)
        behind = recovery.read(tmp_path / "raft")
        for name in ("lost", "too"):
            await log.commit(put(log.state, name, b""))
        nursery.cancel_scope.cancel()
    recovery.start_new_epoch(tmp_path / "new", replace(behind, tail=()), 2, put(behind.state, "renewed", b"yes"))
    disk = recovery.read(tmp_path / "new").disk
    assert disk is not None
    chunks = [chunk for page in history_files.read_oldest_first(disk, 0) for chunk in page]
    names = [name for chunk in chunks for one in chunk.entries for _table, _group, name in one.change().keys]
    assert names[-3:] == ["d0", "d1", "renewed"]


async def _is_renewed(tmp_path: Path, nursery: trio.Nursery) -> RaftNode:
    """Recover the store into a new epoch and assert that it has its records and accepts a write."""
    contents = recovery.read(tmp_path / "raft")
    recovery.start_new_epoch(tmp_path / "new", contents, 2, put(contents.state, "renewed", b"yes"))
    log = RaftNode.open(tmp_path / "new")
    await nursery.start(log.run)
    assert log.state.get("things", "", "d1") is not None
    assert isinstance(await log.commit(put(log.state, "later", b"1")), Committed)
    return log


@pytest.mark.parametrize("after", [0, 99])
async def test_unreadable_history_does_not_stop_recovery(tmp_path: Path, nursery: trio.Nursery, after: int) -> None:
    async with trio.open_nursery() as before:
        await filled(tmp_path / "raft", before, 2)
        before.cancel_scope.cancel()
    (tmp_path / "raft" / f"history-{after:016d}-0").symlink_to("/proc/self/mem")  # Reading its first byte gives EIO.
    log = await _is_renewed(tmp_path, nursery)
    reported = await log.history.read(
        lambda disk: [chunk for page in history_files.read_oldest_first(disk, 0) for chunk in page]
    )
    assert [one.index for chunk in reported for one in chunk.entries] == [2, 4, 5, 6, 8]


async def _leave_history(tmp_path: Path, changes: int) -> None:
    """Leave a stopped store with `changes` changes of 100 kB each."""
    async with trio.open_nursery() as nursery:
        log = await filled(tmp_path / "raft", nursery, 2)
        for number in range(changes):
            await log.commit(put(log.state, "large", bytes([number]) * 100_000))
        nursery.cancel_scope.cancel()


async def test_recovery_succeeds_without_space_for_full_history(
    tmp_path: Path, nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch
) -> None:
    await _leave_history(tmp_path, 100)
    append = Directory.append

    def limited(disk: Directory, name: str, data: bytes) -> None:
        if sum(map(disk.size, disk.names())) + len(data) > 10_000_000:
            raise OSError(errno.ENOSPC, "no space left on device")
        append(disk, name, data)

    monkeypatch.setattr(Directory, "append", limited)
    log = await _is_renewed(tmp_path, nursery)
    assert [after for after, _until in await log.history.gaps()] == [history_files.FIRST_LOG_INDEX], (
        "only the oldest history must be missing"
    )


async def test_history_copy_leaves_space_for_new_writes(
    tmp_path: Path, nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch
) -> None:
    await _leave_history(tmp_path, 10)
    monkeypatch.setattr(Directory, "free", property(lambda disk: 2_500_000 - sum(map(disk.size, disk.names()))))
    await _is_renewed(tmp_path, nursery)


async def test_conflicting_transaction_starts_no_epoch(tmp_path: Path) -> None:
    async with trio.open_nursery() as nursery:
        await filled(tmp_path / "raft", nursery, 2)
        nursery.cancel_scope.cancel()
    contents = recovery.read(tmp_path / "raft")
    stale = put(contents.state, "d0", b"new", Expect("things", "", "d0", 0))
    with pytest.raises(ValueError, match="cannot start the new epoch"):
        recovery.start_new_epoch(tmp_path / "new", contents, 2, stale)
    assert not (tmp_path / "new").exists()


async def _recover_cut_off(cluster: Cluster, number: int) -> None:
    """Recover a partitioned member into a new epoch, then heal the partition."""
    cluster.cut(number)
    cluster.stop(number)
    await trio.testing.wait_all_tasks_blocked()
    contents = recovery.read(cluster.directory / str(number))
    recovery.start_new_epoch(cluster.directory / "renewed", contents, 2, put(contents.state, "renewed", b"yes"))
    await cluster.add(RaftNode.open(cluster.directory / "renewed"))
    cluster.isolated.clear()


async def _no_route(_member: int) -> trio.abc.Stream:
    raise OSError("no route")


async def test_member_of_older_epoch_acknowledges_nothing(tmp_path: Path, nursery: trio.Nursery) -> None:
    """The leader cannot reach the recovered member, and would otherwise continue the old epoch with its follower."""
    cluster = Cluster(tmp_path, nursery)
    await cluster.bootstrap(3)
    leader, follower = cluster.leader, cluster.follower
    assert leader is not None
    leader._transport._dial = _no_route
    await _recover_cut_off(cluster, 6 - leader.identity.member - follower.identity.member)
    await within(10, lambda: follower.status().superseded)
    with pytest.raises((NotProposed, OutcomeUnknown)):
        await leader.commit(put(leader.state, "ghost", b""))
    with pytest.raises(Superseded):
        await follower.commit(put(follower.state, "ghost", b""))


async def test_mistaken_recovery_is_undone_by_restarting_other_members(tmp_path: Path, nursery: trio.Nursery) -> None:
    """The recovered member was only partitioned, and is now shut down."""
    cluster = Cluster(tmp_path, nursery)
    await cluster.bootstrap(3)
    await _recover_cut_off(cluster, 3)
    await within(10, lambda: cluster.logs[1].status().superseded and cluster.logs[2].status().superseded)
    for number in 1, 2, 3:
        cluster.stop(number)
    await trio.testing.wait_all_tasks_blocked()
    for number in 1, 2:
        await cluster.start(number)
    await within(10, lambda: cluster.leader is not None)
    log = cluster.logs[1]
    assert isinstance(await log.commit(put(log.state, "after", b"")), Committed)


@pytest.mark.parametrize("message", ["there is no snapshot", "does not match the Raft log"])
async def test_missing_or_foreign_snapshot_is_corruption(tmp_path: Path, nursery: trio.Nursery, message: str) -> None:
    """Otherwise `lxd-node store verify` would pass on a store that no daemon can start from."""
    await filled(tmp_path / "raft", nursery, 3)
    contents = recovery.read(tmp_path / "raft")
    for epoch in (2, 3):
        recovery.start_new_epoch(tmp_path / str(epoch), contents, epoch, put(contents.state, "renewed", b"yes"))
    own, foreign = (tmp_path / epoch / name_of(contents.state.index + 1) for epoch in "23")
    own.unlink()
    if message == "does not match the Raft log":
        foreign.rename(own)
    with pytest.raises(CorruptionError, match=message):
        recovery.read(own.parent)
