"""Writes of the node that are repeated: what may have been done already is never done again."""

import re
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path

import pytest
import trio

from lxdnode.drivers.undo import Undo
from lxdnode.node.errors import AlreadyDone, Invalid, Unavailable
from lxdnode.node.profiles.records import PROFILES, Profile
from lxdnode.node.store.documents import Draft
from lxdnode.node.store.store import Store
from lxdnode.raft import state
from lxdnode.raft.errors import NotProposed, OutcomeUnknown
from lxdnode.raft.log import Log
from lxdnode.raft.transaction import Outcome, Transaction
from tests.harness.changes import member_put
from tests.harness.logs import Cluster, change, within

KEPT = 20


@pytest.fixture
async def store(tmp_path: Path, nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch) -> Store:
    """Of one member, whose log knows the answers of its last 20 indexes."""
    monkeypatch.setattr(state, "ANSWERS_KEPT", KEPT)
    log = Log.create(tmp_path / "raft", cluster="c", initial=change(None, member_put(1, voter=True)))
    await nursery.start(log.run)
    return Store(log, 1)


async def _raise(store: Store, transaction: str | None = None, undo: Undo | None = None) -> None:
    """One more: to do it twice shows."""

    def rule(draft: Draft) -> None:
        found = draft.get(PROFILES, "counter")
        draft.put(PROFILES, "counter", Profile(name="counter", description=str(_count(found) + 1)))

    await store.transact(rule, author="test", request="raise", transaction=transaction, undo=undo)


def _count(found: Profile | None) -> int:
    return int(found.description) if found else 0


async def _raise_unheard(store: Store, monkeypatch: pytest.MonkeyPatch) -> str:
    """It is done, and its answer is lost. The id that the client is told."""
    commit = store.log.commit

    async def lost(transaction: Transaction, timeout: float = 5.0) -> Outcome:
        await commit(transaction, timeout)
        raise OutcomeUnknown(transaction.id)

    with monkeypatch.context() as patch:
        patch.setattr(store.log, "commit", lost)
        with pytest.raises(Unavailable) as unknown:
            await _raise(store)
    return _id_in(unknown.value)


def _id_in(unknown: Unavailable) -> str:
    found = re.search("X-LXD-Node-Transaction: ([0-9a-f-]+)", str(unknown))
    assert found
    return found[1]


async def test_a_change_is_repeated_at_once_and_done_once(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    id = await _raise_unheard(store, monkeypatch)
    with pytest.raises(AlreadyDone):
        await _raise(store, id)
    assert _count(store.view().get(PROFILES, "counter")) == 1


async def test_a_change_is_repeated_when_nobody_knows_any_more_and_refused(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    id = await _raise_unheard(store, monkeypatch)
    for _ in range(KEPT + 1):
        await _raise(store)
    with pytest.raises(Invalid, match="cannot be told any more"):
        await _raise(store, id)
    assert _count(store.view().get(PROFILES, "counter")) == KEPT + 2


async def test_who_repeats_a_change_that_may_be_done_later_is_not_told_that_nothing_was_changed(
    tmp_path: Path, nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = Cluster(tmp_path, nursery)
    await cluster.found(3)
    leader = cluster.leader
    assert leader is not None
    others = [number for number in cluster.logs if number != leader.identity.member]
    store = Store(leader, leader.identity.member)
    with monkeypatch.context() as patch, pytest.raises(Unavailable) as unknown:
        for number in others:  # their power fails: the links are silent, not closed
            patch.setattr(cluster.logs[number]._transport, "_receive", lambda member, messages: None)
        await _raise(store)
    id = _id_in(unknown.value)
    for number in others:
        cluster.stop(number)
    await within(5, lambda: bool(leader.status().missing))
    with pytest.raises(Unavailable, match=f"^outcome unknown, transaction {id}"):
        await _raise(store, id)
    await cluster.start(others[0])
    await within(10, lambda: _count(store.view().get(PROFILES, "counter")) == 1)
    with pytest.raises(AlreadyDone):
        await _raise(store, id)


async def _work(store: Store) -> list[str]:
    """Work on the host that stands or falls with a change; what was taken back of it."""
    taken_back: list[str] = []
    with trio.move_on_after(1):  # Then the daemon ends.
        async with Undo() as undo:
            undo.add("the work", taken_back.append, "work")
            await _raise(store, undo=undo)
    return taken_back


@pytest.mark.parametrize("ends", [False, True], ids=["goes-on", "ends"])
async def test_work_for_a_change_that_may_have_been_made_is_not_taken_back(
    store: Store, monkeypatch: pytest.MonkeyPatch, ends: bool
) -> None:
    commit = store.log.commit

    async def lost_once(transaction: Transaction, timeout: float = 5.0) -> Outcome:
        await commit(transaction, timeout)
        monkeypatch.setattr(store.log, "commit", commit)
        if ends:
            await trio.sleep_forever()
        raise OutcomeUnknown(transaction.id)

    monkeypatch.setattr(store.log, "commit", lost_once)
    assert await _work(store) == []
    assert _count(store.view().get(PROFILES, "counter")) == 1


@pytest.mark.parametrize("meanwhile", ["forgotten", "superseded"])
async def test_work_is_not_taken_back_when_its_change_was_made_and_nobody_says_so_any_more(
    store: Store, monkeypatch: pytest.MonkeyPatch, meanwhile: str
) -> None:
    """This server was away for so long that the log does not remember the change, or is in the cluster no more."""
    commit = store.log.commit

    async def lost_once(transaction: Transaction, timeout: float = 5.0) -> Outcome:
        await commit(transaction, timeout)
        monkeypatch.setattr(store.log, "commit", commit)
        for _ in range(KEPT + 1 if meanwhile == "forgotten" else 0):
            await store.transact(lambda draft: draft.event("a", "b"), author="test", request="others")
        if meanwhile == "superseded":
            store.log._driver.halt.supersede()
        raise OutcomeUnknown(transaction.id)

    monkeypatch.setattr(store.log, "commit", lost_once)
    assert await _work(store) == []
    assert _count(store.view().get(PROFILES, "counter")) == 1


@pytest.mark.parametrize("others", [0, 1], ids=["untouched", "changed-by-others"])
async def test_a_change_that_was_not_made_and_is_too_old_is_made_anew(
    store: Store, monkeypatch: pytest.MonkeyPatch, others: int
) -> None:
    commit = store.log.commit

    async def lose_once(transaction: Transaction, timeout: float = 5.0) -> Outcome:
        monkeypatch.setattr(store.log, "commit", commit)
        for _ in range(others):
            await _raise(store)
        for _ in range(KEPT + 1):
            await store.transact(lambda draft: draft.event("a", "b"), author="test", request="others")
        raise OutcomeUnknown(transaction.id)

    monkeypatch.setattr(store.log, "commit", lose_once)
    assert await _work(store) == []
    assert _count(store.view().get(PROFILES, "counter")) == others + 1


async def test_a_change_that_was_made_and_forgotten_is_not_made_again_when_others_have_undone_it(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    commit = store.log.commit

    async def lost_once(transaction: Transaction, timeout: float = 5.0) -> Outcome:
        await commit(transaction, timeout)
        monkeypatch.setattr(store.log, "commit", commit)
        for _ in range(KEPT + 1):
            await store.transact(lambda draft: draft.delete(PROFILES, "counter"), author="", request="", undo=Undo())
        raise OutcomeUnknown(transaction.id)

    monkeypatch.setattr(store.log, "commit", lost_once)
    await _raise(store, undo=Undo())
    assert store.view().get(PROFILES, "counter") is None
    await _raise(store, undo=Undo())
    assert len(store.log.state.group("receipts", "1")) == 1


async def test_work_for_a_change_that_was_refused_is_taken_back(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    async def refuse(transaction: Transaction, timeout: float = 5.0) -> Outcome:
        raise NotProposed((2, 3))

    monkeypatch.setattr(store.log, "commit", refuse)
    with pytest.raises(Unavailable, match="No quorum"):
        await _work(store)


async def test_a_change_that_was_in_doubt_ends_at_a_conflict_also_when_the_leader_is_gone_again(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    commit = store.log.commit

    async def late(transaction: Transaction, timeout: float = 5.0) -> Outcome:
        monkeypatch.setattr(store.log, "commit", commit)
        await _raise(store)
        await commit(transaction, timeout)
        monkeypatch.setattr(store.log, "commit", refuse_once)
        raise OutcomeUnknown(transaction.id)

    async def refuse_once(transaction: Transaction, timeout: float = 5.0) -> Outcome:
        monkeypatch.setattr(store.log, "commit", commit)
        raise NotProposed((), "there is no leader")

    await _raise(store)
    monkeypatch.setattr(store.log, "commit", late)
    with pytest.raises(Unavailable, match="in doubt"):
        await store.transact(lambda draft: draft.delete(PROFILES, "counter"), author="", request="", waits=True)
    assert _count(store.view().get(PROFILES, "counter")) == 2


async def test_a_repeat_that_meets_the_first_on_its_way_gets_no_answer_that_was_never_stored(store: Store) -> None:
    """Each run of a rule that creates something gives it another id."""
    transaction, answers = store.new_id(), list[str]()

    def create(draft: Draft) -> str:
        id = store.new_id()
        draft.put(PROFILES, id, Profile(name="new"))
        return id

    async def ask() -> None:
        with suppress(AlreadyDone):
            answers.append(await store.transact(create, author="test", request="create", transaction=transaction))

    async with trio.open_nursery() as both:
        both.start_soon(ask)
        both.start_soon(ask)
    assert answers == [id for id, _profile in store.view().all(PROFILES)]


async def test_a_repeat_is_not_refused_for_what_the_first_has_done_after_a_conflict(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    transaction, commit = store.new_id(), store.log.commit

    def create(draft: Draft) -> None:
        draft.get(PROFILES, "counter")
        draft.name("profile", "new", "id")

    async def ask() -> None:
        await store.transact(create, author="test", request="create", transaction=transaction)

    async def overtaken(change: Transaction) -> Outcome:
        if ahead:
            await ahead.pop(0)()
        return await commit(change)

    ahead: list[Callable[[], Awaitable[None]]] = [ask, lambda: _raise(store)]
    monkeypatch.setattr(store.log, "commit", overtaken)
    with pytest.raises(AlreadyDone):
        await ask()
