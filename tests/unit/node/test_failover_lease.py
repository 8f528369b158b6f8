"""A member's lease, with a real database and the fence's files, but without its processes."""

from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
import trio

from lxdnode.drivers.fence import process
from lxdnode.drivers.fence.control import Watchdog
from lxdnode.drivers.linux.idmap import Range
from lxdnode.drivers.storage.base import Kind
from lxdnode.node.errors import NodeError, Unavailable
from lxdnode.node.failover import db, takeover_db
from lxdnode.node.failover.monitor import ColdStart
from lxdnode.node.instances import db as instance_db
from lxdnode.node.instances.fencing import lease as lease_module
from lxdnode.node.instances.fencing import lease_db
from lxdnode.node.instances.fencing.lease import LeaseHolder
from lxdnode.node.moves import db as move_db
from lxdnode.node.profiles import db as profile_db
from lxdnode.node.records.failover import FAILOVERS, HANDOVERS, LEASES, Handover, Lease, PastFailover
from lxdnode.node.records.instance_keys import FAILOVER
from lxdnode.node.records.instances import INSTANCES, Expanded, expand
from lxdnode.node.records.members import CLUSTERS, Cluster
from lxdnode.node.records.profiles import Profile
from lxdnode.node.records.schema import SCHEMA
from lxdnode.node.records.settings import CLUSTER, CLUSTER_EXTRA, SETTINGS, Setting
from lxdnode.node.records.storage import KIND, POOLS, Pool
from lxdnode.node.settings.keys import HEALING_THRESHOLD
from lxdnode.node.store.applied_index import WatermarkWriter
from lxdnode.node.store.store import Store
from lxdnode.node.store.tables import Tx
from lxdnode.raft.fsm.transaction import Transaction
from tests.harness.raft import cluster as raft

THRESHOLD = 600


def configure(tx: Tx, id: str, config: dict[str, str]) -> None:
    container = expand(tx, id).record
    tx.put(INSTANCES, id, msgspec.structs.replace(container, config=container.config | config))


def populate(tx: Tx) -> None:
    tx.put(CLUSTERS, CLUSTER, Cluster(enabled=True))
    tx.put(SETTINGS, HEALING_THRESHOLD, Setting(str(THRESHOLD)), CLUSTER_EXTRA)
    tx.put(POOLS, "p1", Pool(name="default", driver="btrfs"))
    tx.register_name(KIND, "default", "p1")
    profile_db.create(tx, Profile(name="default", devices={"root": {"type": "disk", "path": "/", "pool": "default"}}))
    for id in ("one", "two"):
        instance_db.reserve(tx, id, instance_db.InstanceSpec(name=id), instance_db.Host(1, 7, Range(10**5, 65536)), "")
        instance_db.mark_created(tx, id)
        configure(tx, id, {FAILOVER: "true"})


@dataclass
class Member:
    store: Store
    lease: LeaseHolder
    cgroups: dict[str, str]
    restarted: list[str] = field(default_factory=list)

    async def commit(self, func: Callable[[Tx], None]) -> None:
        await self.store.transact(func, requestor="test", request="test")

    def instance(self, id: str) -> Expanded:
        return expand(self.store.view(), id)

    def record(self) -> Lease:
        return self.store.view().get(LEASES, "1") or Lease("", 0, 0)

    async def wait_listed(self, *ids: str) -> None:
        await raft.within(30, lambda: self.lease.is_held and self.record().containers == ids)


@pytest.fixture
async def member(tmp_path: Path, nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Member]:
    """A member whose lease lists the container `one`. It does not know yet that `two` is protected too."""
    cluster = raft.Cluster(tmp_path, nursery)
    await cluster.bootstrap(1)
    assert cluster.leader is not None
    store, cgroups = Store(cluster.leader, 1, SCHEMA), dict[str, str]()
    parts = {"store": store, "log": store.log, "watermark": WatermarkWriter(tmp_path, store)}
    node: Any = SimpleNamespace(
        **parts, member=1, directory=tmp_path, members=SimpleNamespace(), settings=SimpleNamespace(get=lambda _key: "")
    )
    lease = LeaseHolder(node, lambda instance: cgroups.get(instance.id, "no such cgroup"))
    lease.fence.directory = tmp_path / "fence"
    for name in (process.ARMED, process.FENCED):
        (lease.fence.directory / name).mkdir(parents=True)
    monkeypatch.setattr(lease.fence, "running", lambda: Watchdog("", 0))
    created = Member(store, lease, cgroups)
    lease.on_fenced = created.restarted.append
    await created.commit(populate)
    lease.update(frozenset({"one"}))
    nursery.start_soon(lease.run, None)
    await created.wait_listed("one")
    yield created


async def test_busy_container_does_not_block_the_lease(member: Member, monkeypatch: pytest.MonkeyPatch) -> None:
    """A guest or a restricted client changes the containers' records just before each acquisition commits."""
    commit, token = member.store.log.commit, member.record().token

    async def commit_late(change: Transaction) -> object:
        tx = Tx(member.store.log.state)
        for id in ("one", "two"):
            configure(tx, id, {"user.changed": change.id})
        await commit(tx.transaction("test", "test", 1))
        return await commit(change)

    with monkeypatch.context() as patch:
        patch.setattr(member.store.log, "commit", commit_late)
        member.lease.update(frozenset({"one", "two"}))
        await raft.within(30, lambda: member.lease.is_held and member.record().token != token)
        assert member.record().containers == ("one",)
    member.lease.update(frozenset({"one", "two"}))
    await member.wait_listed("one", "two")


async def test_container_that_lost_its_protection_unnoticed_does_not_block_the_lease(member: Member) -> None:
    await member.commit(lambda tx: configure(tx, "one", {FAILOVER: "false"}))
    member.lease.update(frozenset({"one", "two"}))
    await member.wait_listed("one", "two")


async def test_switching_failover_off_keeps_the_deadline(member: Member, monkeypatch: pytest.MonkeyPatch) -> None:
    deadlines, set_deadline, before = [], member.lease.fence.set_deadline, member.lease.fence.deadline

    async def record(deadline: float) -> None:
        deadlines.append(deadline)
        await set_deadline(deadline)

    monkeypatch.setattr(member.lease.fence, "set_deadline", record)
    await member.commit(lambda tx: tx.delete(SETTINGS, HEALING_THRESHOLD, CLUSTER_EXTRA))
    member.lease.update(frozenset({"one"}))
    await raft.within(30, lambda: not member.lease.fence.directory.exists())
    assert min(deadlines) >= before


async def test_refused_start_is_repeated_with_the_lease(member: Member, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(lease_module, "_START_TIMEOUT", 0)
        patch.setattr(LeaseHolder, "is_held", False)
        with pytest.raises(Unavailable, match="has not confirmed that this member may run it"):
            async with member.lease.permit(member.instance("one")):
                pass
    await raft.within(30, lambda: member.restarted == ["one"])


async def test_fence_outlives_a_shutdown_during_a_start(member: Member) -> None:
    async with member.lease.permit(member.instance("one")):
        member.lease.stop()
    assert member.lease.fence.registered() == {"one"}


async def test_adopted_container_is_registered_with_its_own_cgroup(member: Member) -> None:
    member.cgroups["one"] = "former"
    member.lease.update_cgroup(member.instance("one"))
    assert (member.lease.fence.directory / process.ARMED / "one").read_text() == "former"


async def test_container_is_not_taken_from_an_offline_member_before_the_expiry(member: Member) -> None:
    tx, token = Tx(member.store.log.state), member.record().token
    lease_db.revoke(tx, 1, token)
    with pytest.raises(NodeError, match="Wait for its failover"):
        move_db.begin(tx, "one", "one", "operation", is_abandoned=True)
    lease_db.expire(tx, 1, token)
    move_db.begin(tx, "one", "one", "operation", is_abandoned=True)


@pytest.mark.parametrize(
    ("targets", "now", "expected"),
    [({"one": 2, "two": 2}, 129, True), ({"one": 2, "two": 2}, 131, False), ({"one": 2, "deleted": 2}, 101, False)],
)
async def test_replication_waits_briefly_for_the_other_takeovers(
    member: Member, targets: dict[str, int], now: float, expected: bool
) -> None:
    tx = Tx(member.store.log.state)
    tx.put(LEASES, "1", msgspec.structs.replace(member.record(), state="expired", targets=targets))
    tx.put(FAILOVERS, "one", PastFailover(1, 100.0, 1, "a test", 0.0, 0.0, (2,)))
    assert db.awaits_other_starts(tx, "one", now) == expected


def test_diverged_data_of_similar_long_names_stays_apart() -> None:
    names = {db.diverged_name(Kind.CONTAINER, "x" * 50 + id, id, db.diverged_suffix(0)) for id in ("1111", "2222")}
    assert [len(name) for name in names] == [63, 63]


async def test_handover_needs_its_own_confirmation_or_an_expired_lease(member: Member) -> None:
    pending = Handover("token", 1, 2, "a test", accepts_loss=True)
    await member.commit(lambda tx: tx.put(HANDOVERS, "one", pending))
    with pytest.raises(Unavailable, match="it is failing over"):
        async with member.lease.permit(member.instance("one")):
            pass

    def outcome(tx: Tx, release: db.Release | None) -> str:
        with pytest.raises(NodeError) as error:  # There is no replica, which is checked next.
            takeover_db.take_over(tx, "one", instance_db.Host(2, 1, None), release)
        return "allowed" if "replica lacks" in str(error.value) else "refused"

    tx = Tx(member.store.log.state)
    assert outcome(tx, db.Release("token")) == "allowed"
    assert outcome(tx, db.Release("earlier")) == "refused"
    lease_db.revoke(tx, 1, member.record().token)
    assert outcome(tx, None) == "refused"
    lease_db.expire(tx, 1, member.record().token)
    assert outcome(tx, None) == "allowed"
    db.abort_handover(tx, pending, "aborted")
    assert outcome(tx, db.Release("token")) == "refused"


def test_only_a_member_that_is_missing_since_a_cold_start_is_awaited() -> None:
    start = ColdStart()

    def awaited(now: float) -> list[int]:
        return [member for member in (2, 3) if start.is_awaited(member, now, grace=300)]

    start.observe(2, True, {2: 0.1, 3: 2})
    start.observe(3, True, {2: 0.1, 3: 3})
    assert (awaited(301), awaited(303)) == ([3], [])
    for lost_at, back_at, expected in ((400, 402, []), (500, 560, [2, 3])):  # An election, and an outage.
        start.observe(lost_at, False, {})
        start.observe(back_at, True, {2: 90, 3: 90})
        assert awaited(back_at + 1) == expected
