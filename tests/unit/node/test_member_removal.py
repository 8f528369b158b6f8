"""Member removal and voter changes when a step fails or a disk hangs."""

import threading
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest
import trio

from lxdnode.node.cluster_admin import remove_member, voters
from lxdnode.node.errors import Unavailable
from lxdnode.node.machinery.local_state import LocalState
from lxdnode.node.machinery.locks import Locks
from lxdnode.node.members import db as member_db
from lxdnode.node.records.members import MEMBERS, Member
from lxdnode.node.records.schema import SCHEMA
from lxdnode.node.store.store import Store
from lxdnode.node.store.tables import Tx
from lxdnode.node.tls.keypair import generate
from lxdnode.raft.node import RaftNode
from tests.harness.raft.cluster import Cluster, change, within
from tests.harness.raft.transactions import member_put


def _removals(log: RaftNode, directory: Path) -> remove_member.MemberRemovals:
    number = log.identity.member
    node: Any = SimpleNamespace(
        store=Store(log, number, SCHEMA), log=log, member=number, locks=Locks(), server_keypair=generate()
    )
    node.local_state, node.members = LocalState(directory / f"notes{number}"), SimpleNamespace(reachable=set)
    return remove_member.MemberRemovals(node, cast(Any, None))


async def test_removal_is_rolled_back_if_demotion_times_out(
    tmp_path: Path, nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No demotion happens here, because that is done by the leader's daemon."""
    cluster = Cluster(tmp_path, nursery)
    await cluster.bootstrap(3)
    log = cluster.logs[1]
    store = Store(log, 1, SCHEMA)

    def rule(draft: Tx) -> None:
        draft.put(MEMBERS, "3", Member(number=3, name="m3", voter=True))

    await store.transact(rule, requestor="test", request="name it")
    monkeypatch.setattr(remove_member, "LEAVE_TIMEOUT", 0.2)
    with pytest.raises(Unavailable, match="m3 did not give up its vote"):
        await _removals(log, tmp_path).remove("m3", force=True, requestor="test")
    result = store.view().get(MEMBERS, "3")
    assert result is not None
    assert result.phase == "member"


async def test_late_rollback_does_not_cancel_removal_by_another_member(tmp_path: Path, nursery: trio.Nursery) -> None:
    cluster = Cluster(tmp_path, nursery)
    await cluster.bootstrap(3)

    def phase() -> str:
        return dict(store.view().all(MEMBERS))["3"].phase

    store, third = Store(cluster.logs[1], 1, SCHEMA), Member(number=3, name="m3", voter=True)
    await store.transact(lambda draft: draft.put(MEMBERS, "3", third), requestor="test", request="name it")
    nursery.start_soon(_removals(cluster.logs[2], tmp_path).remove, "m3", True, "test")
    await within(5, lambda: phase() == "leaving")
    await _removals(cluster.logs[1], tmp_path)._roll_back(3, "test")
    assert phase() == "leaving"


async def test_removal_is_rolled_back_when_its_initiator_is_removed(tmp_path: Path, nursery: trio.Nursery) -> None:
    cluster = Cluster(tmp_path, nursery)
    await cluster.bootstrap(3)
    await cluster.logs[1].wait_until_caught_up()
    tx = Tx(cluster.logs[1].state)
    member_db.begin_removal(tx, 3, remover=2)
    member_db.remove(tx, Member(number=2))
    assert [(one.number, one.phase) for one in member_db.members(tx)] == [(1, "member"), (3, "member")]


async def test_no_demotion_while_needed_voter_has_hung_disk(tmp_path: Path, nursery: trio.Nursery) -> None:
    """That voter still answers heartbeats. In an idle cluster, the removal is the first change that it misses."""
    cluster = Cluster(tmp_path, nursery)
    await cluster.bootstrap(3)
    await within(5, lambda: all(len(log.status().connected) == 2 for log in cluster.logs.values()))
    leader, mended = cluster.leader, threading.Event()
    assert leader is not None
    own = leader.identity.member
    leaving, hanging = cluster.logs.keys() - {own}
    await cluster.logs[hanging].wait_until_caught_up()
    settings, members = SimpleNamespace(number=lambda _key: 3), SimpleNamespace(stopping=set)
    node: Any = SimpleNamespace(store=Store(leader, own, SCHEMA), member=own, settings=settings, members=members)
    nursery.start_soon(voters.run, node, cast(Any, None), leader)
    cluster.logs[hanging]._workers[0].submit(cast(Any, mended.wait), lambda _failure: None)
    try:
        await leader.commit(change(leader, member_put(leaving, voter=True, phase="leaving")))
        await trio.sleep(voters.POLL_INTERVAL)
        await leader.commit(change(leader))
    finally:
        mended.set()
    await within(5, lambda: leaving not in leader.status().members.voters)


async def test_spare_with_recently_hung_disk_is_not_promoted(
    tmp_path: Path, nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In an idle cluster it looks up to date. Promoting it would leave only two working voters out of four."""
    monkeypatch.setattr(voters, "REPLACE_AFTER", 1.0)
    cluster = Cluster(tmp_path, nursery)
    await cluster.bootstrap(3, spares=1)
    await within(5, lambda: all(len(log.status().connected) == 3 for log in cluster.logs.values()))
    leader, mended = cluster.leader, threading.Event()
    assert leader is not None
    own, spare = leader.identity.member, cluster.logs[4]
    dead = cluster.follower.identity.member
    await spare.wait_until_caught_up()
    settings, members = SimpleNamespace(number=lambda _key: 3), SimpleNamespace(stopping=set)
    node: Any = SimpleNamespace(store=Store(leader, own, SCHEMA), member=own, settings=settings, members=members)
    spare._workers[0].submit(cast(Any, mended.wait), lambda _failure: None)
    try:
        before = leader.status().last
        cluster.stop(dead)
        nursery.start_soon(voters.run, node, cast(Any, None), leader)
        await within(5, lambda: leader.status().last > before)
        await trio.sleep(voters.POLL_INTERVAL)
        await leader.commit(change(leader))
    finally:
        mended.set()
    await within(5, lambda: set(leader.status().members.voters) == {1, 2, 3, 4} - {dead})
