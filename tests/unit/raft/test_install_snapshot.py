"""Snapshot installation: atomic, never backwards, and completing the proposals that the snapshot covers."""

import msgspec
import pytest

from lxdnode.raft.consensus import install_snapshot
from lxdnode.raft.consensus.proposals import Forgotten
from lxdnode.raft.fsm.state import State, apply
from lxdnode.raft.fsm.transaction import Committed, Members, Put, Transaction, encode
from lxdnode.raft.fsm.watch import Reset
from lxdnode.raft.storage import snapshot_file
from lxdnode.raft.storage.compaction import Limits
from lxdnode.raft.storage.framing import CorruptionError
from lxdnode.raft.storage.log import Identity
from lxdnode.raft.storage.snapshot_file import SnapshotHeader
from tests.harness.raft.fake_disk import Stopped
from tests.harness.raft.scripted_peers import ScriptedMember, entry
from tests.harness.raft.transactions import transaction

HEAD = SnapshotHeader(Identity("lone", 1, 2), 50, 3, Members((1, 2, 3)), 1)


def _file(state: State, head: SnapshotHeader = HEAD) -> bytes:
    return b"".join(snapshot_file.encode(head, state))


def _state(*changes: Transaction, index: int = 50) -> State:
    return apply(State(), index, changes or [_put("kept")]).state


def _put(name: str) -> Transaction:
    return transaction(State(), 1, writes=(Put("t", "", name, b"value"),))


def _follower() -> ScriptedMember:
    standalone = ScriptedMember()
    standalone.append(2, 2, [entry(3, 3)], term=3, commit_index=3)
    assert standalone.driver.state.index == 3
    return standalone


def _send(lone: ScriptedMember, data: bytes, *, offset: int = 0, size: int | None = None, index: int = 50) -> None:
    lone.receive(2, "snapshot", index=index, offset=offset, size=size or len(data), data=data)
    lone.settle()


def test_snapshot_is_installed_and_acknowledged() -> None:
    standalone, state = _follower(), _state()
    _send(standalone, _file(state))
    assert standalone.driver.state.digest() == state.digest()
    assert standalone.sent("next_node_idx")[-1]["next_node_idx"] == 51
    assert Reset(50) in standalone.driver.applied_changes
    assert standalone.driver.recent.since(3) is None
    standalone.append(2, 50, [entry(51, 3)], term=3, commit_index=51)
    assert standalone.driver.state.index == 51
    standalone.lose_power()
    assert (standalone.driver.state.index, standalone.driver.journal.last) == (51, 51)


def test_snapshot_is_accepted_after_missed_heartbeats() -> None:
    """On a slow link, a chunk takes longer than the follower's election timeout."""
    standalone, state = _follower(), _state()
    standalone.wait(2)
    _send(standalone, _file(state))
    assert standalone.driver.state.index == 50
    assert standalone.sent("next_node_idx", to=2)[-1]["next_node_idx"] == 51


def test_out_of_order_and_duplicate_chunks_are_ignored() -> None:
    standalone = _follower()
    data = _file(_state(*(_put(str(number)) for number in range(100))))
    third = len(data) // 3
    _send(standalone, data[:third], size=len(data))
    assert standalone.sent("snapshot_ok")[-1] == {"type": "snapshot_ok", "index": 50, "offset": third}
    _send(standalone, data[2 * third :], offset=2 * third, size=len(data))
    _send(standalone, data[third : 2 * third], offset=third, size=len(data))
    _send(standalone, data[third : 2 * third], offset=third, size=len(data))
    assert standalone.driver.state.index == 3
    _send(standalone, data[2 * third :], offset=2 * third, size=len(data))
    assert standalone.driver.state.index == 50


def test_older_snapshot_is_ignored() -> None:
    standalone = _follower()
    standalone.append(2, 3, [entry(index, 3) for index in range(4, 61)], term=3, commit_index=60)
    digest = standalone.driver.state.digest()
    _send(standalone, _file(_state()))
    assert standalone.driver.state.digest() == digest
    assert standalone.driver.journal.last == 60
    assert standalone.sent("next_node_idx")[-1]["next_node_idx"] == 61


def test_corrupt_snapshot_is_rejected_and_retry_succeeds() -> None:
    standalone = _follower()
    data = bytearray(_file(_state()))
    data[len(data) // 2] ^= 1
    _send(standalone, bytes(data))
    assert standalone.driver.state.index == 3
    assert isinstance(standalone.driver.receiver.failure, CorruptionError)
    assert snapshot_file.newest(standalone.disk) is None
    _send(standalone, _file(_state()))
    assert standalone.driver.state.index == 50


def test_snapshot_of_another_cluster_is_rejected() -> None:
    standalone = _follower()
    foreign = msgspec.structs.replace(HEAD, identity=Identity("other", 1, 2))
    _send(standalone, _file(_state(), foreign))
    assert standalone.driver.state.index == 3


def test_pending_proposal_gets_result_from_snapshot() -> None:
    standalone = _follower()
    change = _put("mine")
    standalone.propose(change=change)
    assert not standalone.results
    _send(standalone, _file(_state(change)))
    assert standalone.results == [Committed(50)]


def test_pending_proposal_older_than_snapshot_results_is_forgotten(monkeypatch: pytest.MonkeyPatch) -> None:
    """It may have been applied, so a retry under a new ID could apply it twice."""
    monkeypatch.setattr("lxdnode.raft.fsm.state.RESULTS_KEPT", 20)
    standalone = _follower()
    standalone.propose()
    _send(standalone, _file(_state()))
    assert standalone.results == [Forgotten()]


def test_snapshot_updates_configuration() -> None:
    standalone = _follower()
    _send(standalone, _file(_state(), msgspec.structs.replace(HEAD, members=Members((1, 2, 4), (5,)))))
    assert standalone.driver.journal.members == Members((1, 2, 4), (5,))
    assert {node.id for node in standalone.driver.core.otherNodes} == {2, 4}


def _behind(lone: ScriptedMember) -> None:
    """Become leader, compact the log and have member 3 reject an append, so that it needs a snapshot."""
    lone.lead()
    for number in range(40):
        lone.propose(encode(_put(str(number))))
        lone.acknowledge(2, lone.driver.journal.last)
    lone.wait(0.1)
    assert lone.driver.journal.base > 10
    lone.driver.set_connected(3, up=False)
    lone.outbox.clear()
    lone.driver.core._SyncObj__raftMatchIndex[_node(lone, 3)] = 0
    lone.driver.set_connected(3, up=True)
    lone.acknowledge(3, 2, success=False, reset=True)
    lone.wait(0.2)


def _node(lone: ScriptedMember, member: int) -> object:
    return next(node for node in lone.driver.core.otherNodes if node.id == member)


def test_unacknowledged_chunk_is_resent() -> None:
    standalone = ScriptedMember(limits=Limits(snapshot_entries=20, trail_entries=5))
    _behind(standalone)
    assert len(standalone.sent("snapshot", to=3)) == 1
    for _ in range(10):
        standalone.acknowledge(2, standalone.driver.journal.last)
        standalone.wait(install_snapshot.RESEND_TIMEOUT / 8)
    assert len(standalone.sent("snapshot", to=3)) == 2
    last = standalone.sent("snapshot", to=3)[-1]
    head, _ = snapshot_file.decode(last["data"], "sent")
    standalone.acknowledge(3, head.index)
    standalone.wait(0.2)
    sent = [index for message in standalone.sent("append_entries", to=3) for _, index, _ in message.get("entries", ())]
    assert sent[0] == head.index + 1


def test_member_still_behind_after_snapshot_gets_newer_one() -> None:
    standalone = ScriptedMember(limits=Limits(snapshot_entries=20, trail_entries=5, awaited_bytes=0))
    _behind(standalone)
    [first] = standalone.sent("snapshot", to=3)
    for number in range(40):
        standalone.propose(encode(_put(str(number))))
        standalone.acknowledge(2, standalone.driver.journal.last)
    assert standalone.driver.journal.base > first["index"] + 1
    standalone.acknowledge(3, first["index"])
    standalone.wait(0.2)
    assert [message["index"] > first["index"] for message in standalone.sent("snapshot", to=3)] == [False, True]


def _keeps_a_snapshot_whose_name_was_not_synced(off: tuple[str, ...] = ()) -> bool:
    """Return whether a snapshot survives a power loss after a kill between its rename and the directory sync."""
    standalone, data = ScriptedMember(off=off), _file(_state())
    standalone.snapshots.held = True
    _send(standalone, data)
    standalone.snapshots.held = False
    standalone.disk.crash_countdown = 3  # Remove, append and sync; the rename comes next.
    standalone.step()
    assert isinstance(standalone.driver.receiver.failure, Stopped)
    standalone.disk.crash_countdown = None
    standalone.start()
    assert standalone.driver.state.index == 50
    standalone.append(2, 50, [], term=3)
    assert standalone.sent("next_node_idx")[-1]["next_node_idx"] == 51
    standalone.disk.cut_power()
    try:
        standalone.start()
    except CorruptionError:
        return False
    return standalone.driver.state.index == 50


def test_snapshot_name_found_at_startup_is_synced_before_use() -> None:
    assert _keeps_a_snapshot_whose_name_was_not_synced()
    assert not _keeps_a_snapshot_whose_name_was_not_synced(off=("starts_renew",))
