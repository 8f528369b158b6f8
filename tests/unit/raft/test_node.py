"""The public Raft API, with real files and threads and members connected by in-memory streams."""

import time
import uuid
from pathlib import Path

import msgspec
import pytest
import trio
import trio.testing

from lxdnode.raft.errors import (
    HandshakeRejected,
    MembershipRefused,
    NotProposed,
    OutcomeUnknown,
    Outdated,
    Stale,
    TooLarge,
)
from lxdnode.raft.fsm.transaction import SCHEMA_VERSION, Committed, Conflict, Event, Expect, Members, Put
from lxdnode.raft.fsm.watch import Change, Reset, Watch
from lxdnode.raft.node import RaftNode
from lxdnode.raft.storage.compaction import Limits
from lxdnode.raft.storage.log import Identity
from tests.harness.daemons import scaled_timeout
from tests.harness.raft.cluster import CLUSTER, Cluster, change, put, within
from tests.harness.raft.transactions import member_put


@pytest.fixture
async def cluster(tmp_path: Path, nursery: trio.Nursery) -> Cluster:
    return Cluster(tmp_path, nursery)


async def _single(cluster: Cluster) -> RaftNode:
    initial = change(None, member_put(1, voter=True))
    return await cluster.add(RaftNode.create(cluster.directory / "1", cluster=CLUSTER, initial=initial))


async def test_committed_data_survives_restart(cluster: Cluster) -> None:
    log = await _single(cluster)
    outcome = await log.commit(change(log, put("a")))
    assert outcome == Committed(log.state.index)
    cluster.stop(1)
    await trio.testing.wait_all_tasks_blocked()
    log = await cluster.start(1)
    document = log.state.get("t", "", "a")
    assert document is not None
    assert document.value == b"value"
    with pytest.raises(BlockingIOError, match="in use"):
        RaftNode.open(cluster.directory / "1")
    cluster.stop(1)
    await trio.testing.wait_all_tasks_blocked()
    with pytest.raises(FileExistsError):
        await _single(cluster)


async def test_closed_log_rejects_commits(cluster: Cluster) -> None:
    """This happens while the Raft instance is being replaced, and the caller then retries."""
    log = await _single(cluster)
    cluster.stop(1)
    await trio.testing.wait_all_tasks_blocked()
    with pytest.raises(NotProposed, match="the Raft node has stopped"):
        await log.commit(change(log, put("a")))


async def test_conflict_is_returned_and_repeated_id_gets_first_result(cluster: Cluster) -> None:
    log = await _single(cluster)
    first = change(log, put("a"), expects=(Expect("t", "", "a", 0),))
    second = msgspec.structs.replace(first, id=str(uuid.uuid4()))
    outcome = await log.commit(first)
    assert await log.commit(second) == Conflict(log.state.index, first.expects[0])
    assert await log.commit(first) == outcome


async def test_concurrent_commits_of_one_id_share_result(cluster: Cluster) -> None:
    log = await _single(cluster)
    one, outcomes = change(log, put("a")), []

    async def commit() -> None:
        outcomes.append(await log.commit(one))

    async with trio.open_nursery() as nursery:
        for _ in range(3):
            nursery.start_soon(commit)
    assert outcomes == [Committed(log.state.index)] * 3


async def test_watch_receives_each_change_with_events(cluster: Cluster) -> None:
    log = await _single(cluster)
    event = Event("made", "/1.0/things/a", {"by": "test"})
    async with log.watch() as changes:
        outcome = await log.commit(change(log, put("a"), events=(event,)))
        assert isinstance(outcome, Committed)
        assert await anext(changes) == Change(outcome.index, (("t", "", "a"),), (event,))
    assert log.changes_since(outcome.index - 1) == (Change(outcome.index, (("t", "", "a"),), (event,)),)


async def test_overflowed_watch_yields_reset() -> None:
    watch = Watch(set(), frozenset())
    for index in range(1, 5000):
        watch.add(Change(index, (), ()), set())
    first = await anext(watch)
    assert isinstance(first, Reset)
    assert await anext(watch) == Change(first.index + 1, (), ())


async def test_oversized_transaction_error_names_record(cluster: Cluster) -> None:
    log = await _single(cluster)
    with pytest.raises(TooLarge, match="t//big.*limited to 524288"):
        await log.commit(change(log, put("small"), put("big", bytes(600_000))))


async def test_cancelled_commit_is_forgotten(cluster: Cluster) -> None:
    await cluster.bootstrap(3)
    log = cluster.follower
    with trio.move_on_after(0):
        await log.commit(change(log, put("a")))
    assert not log._driver.proposals.waiting


async def test_writes_and_reads_through_any_member(cluster: Cluster) -> None:
    await cluster.bootstrap(3)
    for number, log in cluster.logs.items():
        assert isinstance(await log.commit(change(log, put(str(number)))), Committed)
    for log in cluster.logs.values():
        await log.barrier()
        assert set(log.state.group("t", "")) == {"1", "2", "3"}
    assert len({log.state.digest() for log in cluster.logs.values()}) == 1


async def test_write_without_quorum_fails_fast_and_names_missing_members(cluster: Cluster) -> None:
    await cluster.bootstrap(3)
    cluster.stop(2)
    cluster.stop(3)
    log = cluster.logs[1]
    await within(10, lambda: bool(log.status().missing) or not log.status().connected)
    await trio.sleep(max(0.0, 1.1 - (trio.current_time() - log._driver.links_awaited_since)))
    started = trio.current_time()
    with pytest.raises(NotProposed) as refusal:
        await log.commit(change(log, put("a")))
    assert refusal.value.missing == (2, 3)
    assert trio.current_time() - started < 0.5
    with pytest.raises(Stale) as stale:
        await log.barrier()
    assert stale.value.index == log.state.index


async def test_outcome_is_unknown_when_leader_gets_no_acks(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    await cluster.bootstrap(3)
    leader = cluster.leader
    assert leader is not None
    one = change(leader, put("a"))
    with monkeypatch.context() as patch, pytest.raises(OutcomeUnknown, match=one.id):
        patch.setattr(leader._transport, "deliver", lambda member, message: None)
        await leader.commit(one, timeout=0.4)
    follower = cluster.follower
    cluster.cut(leader.identity.member)
    outcome = await follower.commit(one)
    assert isinstance(outcome, Committed)
    assert await follower.commit(one) == outcome


async def test_follower_commits_after_the_leader_stops(cluster: Cluster) -> None:
    await cluster.bootstrap(3)
    leader = cluster.leader
    assert leader is not None
    cluster.stop(leader.identity.member)
    log = cluster.follower
    assert isinstance(await log.commit(change(log, put("a")), timeout=scaled_timeout(30)), Committed)


async def test_leadership_transfer(cluster: Cluster) -> None:
    await cluster.bootstrap(3)
    leader = cluster.leader
    assert leader is not None
    await leader.commit(change(leader))  # Until then, the disks are busy with the election.
    assert await leader.transfer_leadership()
    await leader.commit(change(leader, put("a")))


async def test_learner_joins_and_survives_directory_rename(cluster: Cluster) -> None:
    log = await _single(cluster)
    log._transport._dial = cluster.dial(1)
    for number in range(20):
        await log.commit(change(log, put(str(number))))
    await log.commit(change(log, member_put(2, voter=False, phase="joining")))
    new = cluster.directory / "raft.new"
    joiner = await cluster.add(RaftNode.join(new, cluster=CLUSTER, member=2))
    with trio.fail_after(5):
        await joiner.wait_until_caught_up()
    assert joiner.state.get("t", "", "19") is not None
    new.rename(cluster.directory / "2")
    assert isinstance(await joiner.commit(change(joiner, member_put(2, voter=False))), Committed)
    assert joiner.status().members == Members((1,), (2,))
    cluster.stop(2)
    await trio.testing.wait_all_tasks_blocked()
    again = RaftNode.open(cluster.directory / "2")
    assert again.identity == Identity(CLUSTER, 1, 2)
    again._close()


async def test_unsafe_membership_change_is_rejected(cluster: Cluster) -> None:
    await cluster.bootstrap(3)
    for log in (cluster.leader, cluster.follower):
        assert log is not None
        with pytest.raises(MembershipRefused, match="only one voter"):
            await log.commit(change(log, member_put(2, voter=False), member_put(3, voter=False)))


@pytest.mark.slow
async def test_leading_returns_only_on_leader(cluster: Cluster) -> None:
    await cluster.bootstrap(3)
    first = cluster.leader
    assert first is not None
    with trio.fail_after(5):
        await first.wait_until_leader()
    cluster.cut(first.identity.member)
    others = [log for log in cluster.logs.values() if log is not first]
    with trio.fail_after(10):
        async with trio.open_nursery() as nursery:
            for log in others:
                nursery.start_soon(_until_leading, log, nursery.cancel_scope)
    await within(10, lambda: not first.is_leader)
    for log in cluster.logs.values():
        with trio.move_on_after(0.05) as scope:
            await log.wait_until_leader()
        assert scope.cancelled_caught != log.is_leader


async def _until_leading(log: RaftNode, scope: trio.CancelScope) -> None:
    await log.wait_until_leader()
    scope.cancel()


async def test_member_removed_while_offline_is_notified_on_connect(cluster: Cluster) -> None:
    await cluster.bootstrap(1, spares=1)
    log = cluster.logs[1]
    cluster.stop(2)
    await trio.testing.wait_all_tasks_blocked()
    await log.commit(change(log, member_put(2, voter=False, phase="removed")))
    removed = await cluster.add(RaftNode.open(cluster.directory / "2"))
    ours, theirs = trio.testing.memory_stream_pair()
    with trio.fail_after(5):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(log.notify_removed, ours, 2)
            nursery.start_soon(removed.serve, theirs, 1)
            assert await removed.wait_until(lambda: removed.is_removed)
    assert not log.status().connected, "the removed member is still connected"


@pytest.mark.slow
async def test_reports_and_heartbeat_ages_reach_all_members(cluster: Cluster) -> None:
    await cluster.bootstrap(3)
    for number, log in cluster.logs.items():
        log.report(f"report of {number}".encode())
    wanted = {number: f"report of {number}".encode() for number in cluster.logs}
    for log in cluster.logs.values():
        await within(10, lambda log=log: log.reports() == wanted)
        assert max(log.liveness().values()) < 2
    cluster.stop(cluster.follower.identity.member)
    log = cluster.follower
    await within(10, lambda: max(log.liveness().values()) > 1)


@pytest.mark.slow
async def test_spread_report_outlives_its_member(cluster: Cluster) -> None:
    await cluster.bootstrap(3)
    leaving = cluster.follower
    number = leaving.identity.member
    leaving.report(b"stopping")
    assert not leaving.is_report_spread()
    with trio.fail_after(10):
        await leaving.wait_until(leaving.is_report_spread)
    cluster.stop(number)
    for log in cluster.logs.values():
        await within(10, lambda log=log: log.reports().get(number) == b"stopping")


async def test_learners_connect_only_to_voters(cluster: Cluster) -> None:
    await cluster.bootstrap(1, spares=3)
    for spare in (cluster.logs[number] for number in (2, 3, 4)):
        await within(5, lambda log=spare: log.status().connected == (1,))
        assert await spare.commit(change(spare, put(f"by {spare.identity.member}")))
    await within(5, lambda: max(cluster.logs[4].liveness().values()) < 1)


@pytest.mark.slow
async def test_clock_skew_is_visible_to_all_members(cluster: Cluster) -> None:
    await cluster.bootstrap(3)
    assert cluster.leader is not None
    own, wrong = cluster.leader.identity.member, cluster.follower.identity.member
    cluster.follower._driver.liveness.clock = lambda: time.time() - 60

    def seen(log: RaftNode) -> bool:
        skews = log.skews()
        others = [abs(skew) for number, skew in skews.items() if number != wrong]
        return len(skews) == 3 and skews[own] == 0 and max(others) < 1 and abs(skews[wrong] + 60) < 1

    for log in cluster.logs.values():
        await within(10, lambda log=log: seen(log))


async def test_outdated_member_rejects_writes_and_reads_stale(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    await cluster.bootstrap(1)
    log = cluster.logs[1]
    index = log.state.index
    monkeypatch.setattr("lxdnode.raft.consensus.proposals.SCHEMA_VERSION", SCHEMA_VERSION + 1)
    with pytest.raises(OutcomeUnknown):  # The daemon is older than its own log, as after a downgrade.
        await log.commit(change(log, level=SCHEMA_VERSION + 1), timeout=1)
    await within(5, lambda: log.status().needs_level == SCHEMA_VERSION + 1)
    with pytest.raises(Outdated, match=f"schema version {SCHEMA_VERSION + 1}"):
        await log.commit(change(log, put("a")))
    with pytest.raises(Stale):
        await log.barrier()
    assert log.state.index == index


@pytest.mark.parametrize(
    "other",
    [Identity("other", 1, 2), Identity(CLUSTER, 2, 2), Identity(CLUSTER, 1, 3)],
    ids=["cluster", "epoch", "member"],
)
async def test_peer_with_wrong_identity_is_rejected(cluster: Cluster, other: Identity) -> None:
    log = await _single(cluster)
    outsider = RaftNode.join(cluster.directory / "x", cluster=other.cluster, member=other.member, epoch=other.epoch)
    await cluster.add(outsider)
    ours, theirs = trio.testing.memory_stream_pair()
    refused: list[str] = []

    async def serve(log: RaftNode, stream: trio.abc.Stream, member: int) -> None:
        try:
            await log.serve(stream, member)
        except (HandshakeRejected, trio.BrokenResourceError) as refusal:
            refused.append(type(refusal).__name__)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(serve, log, ours, 2)
        nursery.start_soon(serve, outsider, theirs, 1)
    assert "HandshakeRejected" in refused
    assert not log.status().connected


async def test_table_watch_receives_only_its_tables(cluster: Cluster) -> None:
    log = await _single(cluster)
    async with log.watch("other", "more") as changes:
        for table in ("t", "other", "t", "more"):
            await log.commit(change(log, Put(table, "", "name", b"value")))
        seen = [await anext(changes), await anext(changes)]
        assert [one.keys for one in seen if isinstance(one, Change)] == [
            (("other", "", "name"),),
            (("more", "", "name"),),
        ]


async def test_lagging_member_installs_snapshot_and_resets_watches(cluster: Cluster) -> None:
    await cluster.bootstrap(3)
    leader = cluster.leader
    assert leader is not None
    behind = cluster.follower.identity.member
    cluster.stop(behind)
    await trio.testing.wait_all_tasks_blocked()
    for log in cluster.logs.values():
        log._driver.snapshots.limits = Limits(snapshot_entries=30, trail_entries=5)
    for number in range(60):
        await leader.commit(change(leader, put(str(number % 7), bytes(500))))
    log = RaftNode.open(cluster.directory / str(behind), cluster.dial(behind))
    async with log.watch() as changes:
        await cluster.add(log)
        with trio.fail_after(5):
            news = [await anext(changes)]
            while not isinstance(news[-1], Reset):
                news.append(await anext(changes))
        await log.barrier()
    assert log.state.digest() == leader.state.digest()


async def test_sole_survivor_applies_all_known_commits_after_restart(cluster: Cluster) -> None:
    await cluster.bootstrap(3)
    survivor = cluster.follower
    for number in range(5):
        await survivor.commit(change(survivor, put(str(number))))
    index = survivor.state.index
    for number in list(cluster.scopes):
        cluster.stop(number)
    await trio.testing.wait_all_tasks_blocked()
    survivor = await cluster.start(survivor.identity.member)
    await within(10, lambda: survivor.state.index >= index)
    with pytest.raises(Stale):
        await survivor.barrier()


async def test_undecodable_member_record_is_rejected(cluster: Cluster) -> None:
    log = await _single(cluster)
    for bad in (Put("members", "", "2", b"no msgpack"), Put("members", "", "two", b"\x80")):
        with pytest.raises(MembershipRefused, match="cannot decode a member record"):
            await log.commit(change(log, bad))


async def test_removed_member_is_notified_and_stops(cluster: Cluster) -> None:
    await cluster.bootstrap(3)
    leader = cluster.leader
    assert leader is not None
    gone = cluster.follower
    number = gone.identity.member
    await leader.commit(change(leader, member_put(number, voter=False, phase="leaving")))
    await leader.commit(change(leader, member_put(number, voter=False, phase="removed")))
    await within(10, lambda: gone.status().removed)
    with pytest.raises(NotProposed, match="removed"):
        await gone.commit(change(gone, put("a")))
    await within(10, lambda: not gone.status().connected)
    assert isinstance(await leader.commit(change(leader, put("a"))), Committed)
