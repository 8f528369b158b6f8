"""Retries and rollbacks of transactions with an unknown outcome: nothing may be applied twice."""

from pathlib import Path

import pytest
import trio

from lxdnode.drivers.rollback import Rollback
from lxdnode.node.errors import Unavailable
from lxdnode.node.records.profiles import PROFILES, Profile
from lxdnode.node.records.schema import SCHEMA
from lxdnode.node.store.store import Store
from lxdnode.node.store.tables import Tx
from lxdnode.raft.errors import NotProposed, OutcomeUnknown
from lxdnode.raft.fsm import state
from lxdnode.raft.fsm.transaction import Outcome, Transaction
from lxdnode.raft.node import RaftNode
from tests.harness.raft.cluster import Cluster, change, within
from tests.harness.raft.transactions import member_put

KEPT = 20


@pytest.fixture
async def store(tmp_path: Path, nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch) -> Store:
    """A single-member store that remembers the results of its last 20 indexes."""
    monkeypatch.setattr(state, "RESULTS_KEPT", KEPT)
    log = RaftNode.create(tmp_path / "raft", cluster="c", initial=change(None, member_put(1, voter=True)))
    await nursery.start(log.run)
    return Store(log, 1, SCHEMA)


async def _increment(store: Store, undo: Rollback | None = None) -> None:
    """Increment a counter, which reveals a duplicate commit."""

    def rule(draft: Tx) -> None:
        result = draft.get(PROFILES, "counter")
        draft.put(PROFILES, "counter", Profile(name="counter", description=str(_count(result) + 1)))

    await store.transact(rule, requestor="test", request="raise", undo=undo)


def _count(found: Profile | None) -> int:
    return int(found.description) if found else 0


async def test_unknown_outcome_says_to_check_the_result(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    commit = store.log.commit

    async def lost(transaction: Transaction, timeout: float = 5.0) -> Outcome:
        await commit(transaction, timeout)
        raise OutcomeUnknown(transaction.id)

    monkeypatch.setattr(store.log, "commit", lost)
    with pytest.raises(Unavailable, match="^outcome unknown: .* check the result before repeating the request$"):
        await _increment(store)
    assert _count(store.view().get(PROFILES, "counter")) == 1


@pytest.mark.slow
async def test_write_of_unknown_outcome_can_commit_later(
    tmp_path: Path, nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = Cluster(tmp_path, nursery)
    await cluster.bootstrap(3)
    leader = cluster.leader
    assert leader is not None
    others = [number for number in cluster.logs if number != leader.identity.member]
    store = Store(leader, leader.identity.member, SCHEMA)
    with monkeypatch.context() as patch, pytest.raises(Unavailable, match="^outcome unknown"):
        for number in others:  # As in a power loss: the connections go silent without closing.
            patch.setattr(cluster.logs[number]._transport, "_receive", lambda member, messages: None)
        await _increment(store)
    for number in others:
        cluster.stop(number)
    await within(5, lambda: bool(leader.status().missing))
    await cluster.start(others[0])
    await within(10, lambda: _count(store.view().get(PROFILES, "counter")) == 1)


async def _work(store: Store, shutdown: trio.CancelScope | None = None) -> list[str]:
    """Commit a transaction with an associated rollback step, and return the steps that were rolled back."""
    taken_back: list[str] = []
    with shutdown or trio.CancelScope():
        async with Rollback() as undo:
            undo.add("the work", taken_back.append, "work")
            await _increment(store, undo=undo)
    return taken_back


@pytest.mark.parametrize("ends", [False, True], ids=["goes-on", "ends"])
async def test_host_work_is_not_rolled_back_when_outcome_is_unknown(
    store: Store, monkeypatch: pytest.MonkeyPatch, ends: bool
) -> None:
    shutdown = trio.CancelScope()
    commit = store.log.commit

    async def lost_once(transaction: Transaction, timeout: float = 5.0) -> Outcome:
        await commit(transaction, timeout)
        monkeypatch.setattr(store.log, "commit", commit)
        if ends:
            shutdown.cancel()
            await trio.sleep_forever()
        raise OutcomeUnknown(transaction.id)

    monkeypatch.setattr(store.log, "commit", lost_once)
    assert await _work(store, shutdown) == []
    assert _count(store.view().get(PROFILES, "counter")) == 1


@pytest.mark.parametrize("meanwhile", ["forgotten", "superseded"])
async def test_host_work_is_not_rolled_back_when_result_is_unavailable(
    store: Store, monkeypatch: pytest.MonkeyPatch, meanwhile: str
) -> None:
    """The result has left the deduplication window, or the server is no longer in the cluster."""
    shutdown = trio.CancelScope()
    commit = store.log.commit

    async def lost_once(transaction: Transaction, timeout: float = 5.0) -> Outcome:
        await commit(transaction, timeout)
        monkeypatch.setattr(store.log, "commit", commit)
        for _ in range(KEPT + 1 if meanwhile == "forgotten" else 0):
            await store.transact(lambda draft: draft.event("a", "b"), requestor="test", request="others")
        if meanwhile == "superseded":
            store.log._driver.halt.mark_superseded()
        shutdown.deadline = trio.current_time() + 1
        raise OutcomeUnknown(transaction.id)

    monkeypatch.setattr(store.log, "commit", lost_once)
    assert await _work(store, shutdown) == []
    assert _count(store.view().get(PROFILES, "counter")) == 1


@pytest.mark.parametrize("others", [0, 1], ids=["untouched", "changed-by-others"])
async def test_expired_uncommitted_transaction_is_run_again(
    store: Store, monkeypatch: pytest.MonkeyPatch, others: int
) -> None:
    commit = store.log.commit

    async def lose_once(transaction: Transaction, timeout: float = 5.0) -> Outcome:
        monkeypatch.setattr(store.log, "commit", commit)
        for _ in range(others):
            await _increment(store)
        for _ in range(KEPT + 1):
            await store.transact(lambda draft: draft.event("a", "b"), requestor="test", request="others")
        raise OutcomeUnknown(transaction.id)

    monkeypatch.setattr(store.log, "commit", lose_once)
    assert await _work(store) == []
    assert _count(store.view().get(PROFILES, "counter")) == others + 1


async def test_expired_committed_transaction_is_not_repeated_after_revert(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    commit = store.log.commit

    async def lost_once(transaction: Transaction, timeout: float = 5.0) -> Outcome:
        await commit(transaction, timeout)
        monkeypatch.setattr(store.log, "commit", commit)
        for _ in range(KEPT + 1):
            await store.transact(
                lambda draft: draft.delete(PROFILES, "counter"), requestor="", request="", undo=Rollback()
            )
        raise OutcomeUnknown(transaction.id)

    monkeypatch.setattr(store.log, "commit", lost_once)
    await _increment(store, undo=Rollback())
    assert store.view().get(PROFILES, "counter") is None
    await _increment(store, undo=Rollback())
    assert len(store.log.state.group("receipts", "1")) == 1


async def test_host_work_is_rolled_back_when_transaction_is_rejected(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def refuse(transaction: Transaction, timeout: float = 5.0) -> Outcome:
        raise NotProposed((2, 3))

    monkeypatch.setattr(store.log, "commit", refuse)
    with pytest.raises(Unavailable, match="No quorum"):
        await _work(store)


async def test_in_doubt_transaction_stops_at_conflict_despite_leader_loss(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    commit = store.log.commit

    async def late(transaction: Transaction, timeout: float = 5.0) -> Outcome:
        monkeypatch.setattr(store.log, "commit", commit)
        await _increment(store)
        await commit(transaction, timeout)
        monkeypatch.setattr(store.log, "commit", refuse_once)
        raise OutcomeUnknown(transaction.id)

    async def refuse_once(transaction: Transaction, timeout: float = 5.0) -> Outcome:
        monkeypatch.setattr(store.log, "commit", commit)
        raise NotProposed((), "there is no leader")

    await _increment(store)
    monkeypatch.setattr(store.log, "commit", late)
    with pytest.raises(Unavailable, match="conflicting changes were made"):
        await store.transact(lambda draft: draft.delete(PROFILES, "counter"), requestor="", request="", waits=True)
    assert _count(store.view().get(PROFILES, "counter")) == 2
