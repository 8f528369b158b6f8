"""What becomes of the other copies of an instance's data in a failover, with real transactions but without volumes."""

from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, MagicMock

import msgspec
import pytest

from lxdnode.drivers.linux.idmap import Range
from lxdnode.drivers.storage.base import Kind, Volume
from lxdnode.node.diagnostics import failover_checks
from lxdnode.node.errors import NodeError, Superseded, Unavailable
from lxdnode.node.failover import copies, diverged, replica_db, takeover_db
from lxdnode.node.instances import db as instance_db
from lxdnode.node.instances import intents, snapshot_db
from lxdnode.node.machinery.local_state import LocalState
from lxdnode.node.machinery.locks import Locks
from lxdnode.node.profiles import db as profile_db
from lxdnode.node.records import phases
from lxdnode.node.records.failover import (
    DIVERGENCES,
    FAILOVERS,
    HANDOVERS,
    LEASES,
    OLD_REPLICA,
    REPLICAS,
    TAKEOVERS,
    Copy,
    Handover,
    Lease,
    Replica,
    VolumeRef,
)
from lxdnode.node.records.instances import INSTANCES, SNAPSHOTS, expand
from lxdnode.node.records.members import CLUSTERS, MEMBERS, Cluster, Member
from lxdnode.node.records.profiles import Profile
from lxdnode.node.records.settings import CLUSTER, CLUSTER_EXTRA, SETTINGS, Setting
from lxdnode.node.records.storage import KIND, POOLS, Pool
from lxdnode.node.settings.keys import HEALING_THRESHOLD
from lxdnode.node.snapshots.manager import Snapshots
from lxdnode.node.storage.deletions import Expired, Requested
from lxdnode.node.storage.retirement import Retirement
from lxdnode.node.store.tables import Tx, View
from lxdnode.raft.fsm.state import State, apply

ROOT = VolumeRef("one", "default", Kind.CONTAINER, "one")
OLD = Replica((Copy(ROOT, "old"),), 100.0, "superseded")
NEW = Replica((Copy(ROOT, "new"),), 200.0)


def populate(tx: Tx) -> None:
    tx.put(CLUSTERS, CLUSTER, Cluster(enabled=True))
    for number in (1, 2, 3):
        tx.put(MEMBERS, str(number), Member(number=number, name=f"m{number}"))
    tx.put(SETTINGS, HEALING_THRESHOLD, Setting("10"), CLUSTER_EXTRA)
    tx.put(POOLS, "p1", Pool(name="default", driver="btrfs"))
    tx.register_name(KIND, "default", "p1")
    profile_db.create(tx, Profile(name="default", devices={"root": {"type": "disk", "path": "/", "pool": "default"}}))
    spec = instance_db.InstanceSpec(name="one", config={"cluster.failover": "true"}, is_new=False)
    instance_db.reserve(tx, "one", spec, instance_db.Host(1, 7, Range(10**5, 65536)), "")
    instance_db.mark_created(tx, "one")


class Database:
    """The database of a cluster in which the instance `one` is on member 1, and has the replica `NEW` on member 2."""

    def __init__(self) -> None:
        self.view = View(State())
        self.commit(populate)
        self.put(REPLICAS, "2", NEW, "one")

    def commit(self, func: Callable[[Tx], object]) -> None:
        tx = Tx(self.view.state)
        func(tx)
        self.view = View(apply(tx.state, tx.state.index + 1, [tx.transaction("test", "test", 1)]).state)

    def put(self, *arguments: Any) -> None:
        self.commit(lambda tx: tx.put(*arguments))

    def fail_over(self, target: int, *, copy: str = "", is_final: bool = False, finishes: bool = True) -> None:
        source = expand(self.view, "one").record.member
        final = {"one": NEW.taken_at} if is_final else {}
        self.put(LEASES, str(source), Lease("token", 10, 2, ("one",), "expired", 300.0, final_replicas=final))
        self.put(HANDOVERS, "one", Handover("token", source, target, "a test", accepts_loss=True, copy=copy))
        self.commit(lambda tx: takeover_db.take_over(tx, "one", instance_db.Host(target, 1, Range(10**5, 65536))))
        if finishes:
            [(key, takeover)] = self.view.all(TAKEOVERS)
            self.commit(lambda tx: takeover_db.finish(tx, key, takeover, {}))

    def lost_since(self) -> float:
        past = self.view.get(FAILOVERS, "one")
        assert past is not None
        return past.lost_since


class ReturningMember:
    """Member 1, whose volume equals the replica `NEW` unless `replication.is_unchanged` says otherwise."""

    def __init__(self, cluster: Database, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr("lxdnode.node.instances.intents.drop_taken_over_intents", AsyncMock())
        monkeypatch.setattr("lxdnode.drivers.storage.fsutil.sync", AsyncMock())
        monkeypatch.setattr(diverged, "keep_as_replica", AsyncMock())
        self.cluster = cluster
        self.volumes = {"one"}
        self.online = {1, 2, 3}
        self.node = MagicMock(member=1, locks=Locks(), log=AsyncMock(), peers=AsyncMock())
        self.node.store = AsyncMock(view=lambda: cluster.view)
        self.node.store.transact.side_effect = lambda func, **_about: cluster.commit(func)
        self.node.members.reachable = lambda: self.online
        self.node.peers.query.return_value = self.confirmation = MagicMock()
        self.replication = AsyncMock(preempted=lambda _id: nullcontext())
        self.replication.is_unchanged.return_value = True

    async def set_aside(self) -> None:
        def rename(volume: Volume, name: str) -> None:
            self.volumes ^= {volume.name, name}

        driver = AsyncMock()
        driver.has_volume.side_effect = lambda volume: volume.name in self.volumes
        driver.delete_volume.side_effect = lambda volume: self.volumes.discard(volume.name)
        driver.rename_volume.side_effect = rename
        storage = MagicMock(driver=lambda _pool: driver)
        storage.retirement = Retirement(self.node, storage)
        runner = MagicMock(kill_by_name=AsyncMock(), end_one_offs=AsyncMock())
        [(key, _record)] = self.cluster.view.all(DIVERGENCES, "1")
        await diverged.DivergedData(self.node, storage, runner, self.replication).set_aside(key)

    def findings(self) -> list[tuple[str, str]]:
        """Return the impact and the message of each finding for this member's diverged data."""
        context = MagicMock(view=self.cluster.view)
        found = failover_checks._diverged_data(context)
        return [(one.get_impact(), one.message) for one in found if " m1 " in one.message]


@pytest.fixture
def cluster() -> Database:
    return Database()


@pytest.fixture
def first(cluster: Database, monkeypatch: pytest.MonkeyPatch) -> ReturningMember:
    return ReturningMember(cluster, monkeypatch)


async def test_unchanged_data_is_deleted_and_nothing_was_lost(cluster: Database, first: ReturningMember) -> None:
    cluster.fail_over(2)
    await first.set_aside()
    assert (first.volumes, cluster.lost_since(), first.findings()) == (set(), 0, [])


async def test_unchanged_data_is_kept_if_the_new_member_lacks_the_volume(
    cluster: Database, first: ReturningMember
) -> None:
    cluster.fail_over(2)
    first.confirmation.metadata.side_effect = NodeError("it is missing")
    await first.set_aside()
    assert len(first.volumes) == len(first.findings()) == 1


async def test_unchanged_data_waits_for_the_answer_of_the_new_member(cluster: Database, first: ReturningMember) -> None:
    cluster.fail_over(2)
    first.node.peers.query.side_effect = Unavailable("it does not answer")
    with pytest.raises(Unavailable):
        await first.set_aside()
    assert first.volumes == {"one"}


async def test_deletion_that_a_crash_has_interrupted_needs_the_new_member_again(
    cluster: Database, first: ReturningMember
) -> None:
    cluster.fail_over(2)
    cluster.commit(lambda tx: copies.retire_unchanged(tx, 1, dict(tx.all(DIVERGENCES, "1"))))
    first.online = {1, 3}
    await first.set_aside()
    assert len(first.volumes) == 1
    assert [impact for impact, _message in first.findings()] == ["notice"]


@pytest.mark.parametrize(
    ("name", "taken_at", "state", "is_outdated", "is_chosen", "expected"),
    [
        ("new", 200, "current", False, True, False),
        ("other", 100, "superseded", False, False, False),
        ("other", 100, "superseded", True, True, True),
        ("other", 100, "cached", False, True, False),
        ("other", 300, "current", False, False, True),
        ("other", 300, "spare", False, True, True),
        ("other", 300, "superseded", True, False, False),
    ],
)
def test_which_replicas_a_failover_keeps_as_diverged_data(
    name: str, taken_at: float, state: Any, is_outdated: bool, is_chosen: bool, expected: bool
) -> None:
    replica = Replica((Copy(ROOT, name),), taken_at, state, is_outdated)
    assert takeover_db.is_passed_over(replica, NEW, is_chosen=is_chosen) == expected


async def test_files_of_an_interrupted_operation_are_not_sent_after_its_intent_is_dropped(
    cluster: Database, tmp_path: Path
) -> None:
    cluster.fail_over(2, finishes=False)
    node = MagicMock(member=1, local_state=LocalState(tmp_path))
    node.store.view = lambda: cluster.view
    await node.local_state.put(intents.REFRESHES, "one", intents.RefreshIntent("stage", {}, [], "[]"))
    old_member = diverged.DivergedData(node, MagicMock(), MagicMock(), MagicMock())
    await old_member.drop_intents()
    assert not node.local_state.names(intents.REFRESHES)
    with pytest.raises(NodeError, match="has not been cleaned up"):
        old_member.check_settled("one", ROOT)


async def test_instance_that_is_deleted_while_its_old_data_is_set_aside_leaves_no_replica(
    cluster: Database, first: ReturningMember, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def delete_instance(*_arguments: object) -> None:
        cluster.commit(lambda tx: instance_db.mark_deleting(tx, "one", Requested()))

    cluster.fail_over(2)
    monkeypatch.setattr(diverged, "keep_as_replica", delete_instance)
    await first.set_aside()
    assert cluster.view.get(REPLICAS, "1", "one") == Replica(state="spare")


async def test_volume_that_is_gone_does_not_prove_that_nothing_was_lost(
    cluster: Database, first: ReturningMember
) -> None:
    cluster.fail_over(2)
    first.volumes.clear()
    await first.set_aside()
    assert cluster.lost_since() == NEW.taken_at


@pytest.mark.parametrize("is_final", [False, True])
@pytest.mark.parametrize("copy", [OLD_REPLICA, ""])
async def test_data_is_kept_if_a_later_failover_starts_an_older_copy(
    cluster: Database, first: ReturningMember, copy: str, is_final: bool
) -> None:
    """Member 2 got all of it, but has died since. Without a choice, it had not finished its takeover."""
    cluster.put(REPLICAS, "3", OLD, "one")
    cluster.fail_over(2, is_final=is_final, finishes=bool(copy))
    cluster.fail_over(3, copy=copy)
    assert [entry.parts[0].record.since for entry in copies.listed(cluster.view) if entry.member == 1] == [OLD.taken_at]
    await first.set_aside()
    assert len(first.volumes) == 1
    assert [impact for impact, _message in first.findings()] == ["risk"]


async def test_data_is_kept_if_an_older_copy_starts_during_the_comparison(
    cluster: Database, first: ReturningMember
) -> None:
    def compare(*_arguments: object, **_options: bool) -> bool:
        cluster.fail_over(3, copy=OLD_REPLICA)
        return True

    cluster.put(REPLICAS, "3", OLD, "one")
    cluster.fail_over(2)
    first.replication.is_unchanged.side_effect = compare
    await first.set_aside()
    assert len(first.volumes) == 1


@pytest.mark.parametrize(("replica", "copy"), [(NEW, OLD_REPLICA), (Replica((Copy(ROOT, "newer"),), 400.0), "")])
async def test_unchanged_data_is_deleted_if_a_later_failover_has_it_too(
    cluster: Database, first: ReturningMember, replica: Replica, copy: str
) -> None:
    cluster.fail_over(2)
    cluster.put(REPLICAS, "3", replica, "one")
    cluster.fail_over(3, copy=copy)
    await first.set_aside()
    assert first.volumes == set()


@pytest.mark.parametrize(("online", "impact", "words"), [({1, 3}, "notice", "spare copy"), ({1, 2}, "risk", "lacks")])
async def test_data_that_was_handed_over_is_missing_only_if_it_has_changed(
    cluster: Database, first: ReturningMember, online: set[int], impact: str, words: str
) -> None:
    """After a shutdown of the whole cluster, the old member may boot long before the new one."""
    cluster.fail_over(2, is_final=True)
    first.online = online
    first.replication.is_unchanged.return_value = False
    await first.set_aside()
    [finding] = first.findings()
    assert finding[0] == impact
    assert words in finding[1]


def test_replica_that_was_cached_before_a_failover_protects_nothing(cluster: Database) -> None:
    cluster.put(REPLICAS, "3", msgspec.structs.replace(OLD, state="cached"), "one")
    cluster.fail_over(2)
    cluster.commit(lambda tx: replica_db.assign_standby(tx, replica_db.Transfer(2, 3, ("one",)), ["one"]))
    [found] = replica_db.group_replicas(cluster.view, [expand(cluster.view, "one")])
    assert found.member == 3 and not found.is_usable


def add_replicated_snapshots(cluster: Database, *names: str) -> None:
    """Give the instance snapshots whose IDs are their names, with copies in the replica on member 2."""

    def add(tx: Tx) -> None:
        for name in names:
            snapshot_db.reserve(tx, "one", name, name)
            snapshot_db.mark_created(tx, "one", name)

    cluster.commit(add)
    copied = (Copy(VolumeRef(name, "default", Kind.SNAPSHOT, f"one/{name}"), name) for name in names)
    cluster.put(REPLICAS, "2", Replica((*copied, *NEW.copies), NEW.taken_at), "one")


def test_failover_leaves_out_a_snapshot_that_is_being_deleted(cluster: Database) -> None:
    add_replicated_snapshots(cluster, "kept", "expired")
    cluster.commit(lambda tx: snapshot_db.mark_deleting(tx, "one", "expired", Expired("its expiry date")))

    cluster.fail_over(2, finishes=False)

    assert [id for id, _snapshot in cluster.view.all(SNAPSHOTS, "one")] == ["kept"]


@pytest.mark.parametrize(
    "change",
    [
        pytest.param(lambda snapshots: snapshots.create_locked("one", "new", False, "test"), id="create"),
        pytest.param(lambda snapshots: snapshots.rename("one", "kept", "new", "test"), id="rename"),
        pytest.param(lambda snapshots: snapshots.delete("one", "kept", "test"), id="delete"),
    ],
)
async def test_member_that_has_missed_a_failover_changes_no_snapshot(
    cluster: Database, change: Callable[[Snapshots], Awaitable[object]]
) -> None:
    def as_first_member(func: Callable[[Tx], object], tx: Tx) -> None:
        tx.member = 1
        func(tx)
        phases.check_transaction(tx)

    add_replicated_snapshots(cluster, "kept")
    stale = cluster.view
    cluster.fail_over(2)
    node = AsyncMock(member=1, local_state=AsyncMock(names=lambda _kind: []))
    node.store = AsyncMock(view=lambda: stale, dry_run=lambda func: func(Tx(stale.state)))
    node.store.transact.side_effect = lambda func, **_about: cluster.commit(partial(as_first_member, func))
    lock = nullcontext(stale.get(INSTANCES, "one"))
    instances = AsyncMock(queued=lambda *_lock: lock, check_not_pinned=MagicMock(), runner=MagicMock())

    with pytest.raises(Superseded, match="moved to another member"):
        await change(Snapshots(node, AsyncMock(), instances, MagicMock(), MagicMock()))
