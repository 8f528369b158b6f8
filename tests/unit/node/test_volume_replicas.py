"""A replica belongs to its volume, and is deleted only for a reason. The transactions are real, the pools are not."""

from collections.abc import AsyncIterator, Callable, Collection
from contextlib import asynccontextmanager, nullcontext
from functools import partial
from unittest.mock import AsyncMock, MagicMock, Mock

import msgspec
import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux.idmap import Range
from lxdnode.drivers.storage.base import Volume
from lxdnode.drivers.storage.usage import Space
from lxdnode.node.errors import NodeError, NoSpace, PreconditionFailed, Unavailable
from lxdnode.node.failover import db, losses, replica_db, replication, status
from lxdnode.node.failover.inventory import copies_of
from lxdnode.node.failover.replica_db import Transfer
from lxdnode.node.failover.standby import RECEIVED, Standby
from lxdnode.node.failover.takeover import Takeovers
from lxdnode.node.instances.db import Host
from lxdnode.node.machinery.locks import Action
from lxdnode.node.moves import db as move_db
from lxdnode.node.records import phases
from lxdnode.node.records.failover import (
    HANDOVERS,
    LEASES,
    MOVE_COPIES,
    TAKEOVERS,
    Copy,
    Handover,
    Lease,
    MoveCopy,
    Replica,
    discard_copies,
    replicas_of,
    set_replica,
)
from lxdnode.node.records.instances import INSTANCES
from lxdnode.node.records.members import Member
from lxdnode.node.records.storage import POOLS, VOLUME_SNAPSHOTS, VOLUMES, Pool, VolumeSnapshot
from lxdnode.node.storage import volumes_db
from lxdnode.node.storage.retirement import Retirement
from lxdnode.node.store.tables import Tx
from tests.harness.failover_database import Database, devices

MEMBERS = Mock(
    failed_pools=lambda _member: (),
    pool_space=lambda _member: {},
    reachable=lambda: {1, 2, 3},
    replication_report=lambda _member: b"",
    has_lost_quorum=lambda: False,
    online=lambda: [Member(number=2, name="m2")],
)


class StandbyHost:
    """Member 2, which has replicas of the instances `a` and `b` and of their shared volume `x`.

    Attributes:
        sets: The names of its received copies, by set.
        volumes: The names of its volumes.
        online: The members that it reaches.
    """

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.cluster = Database({"a": "x", "b": "x"}, "ab")
        self.cluster.replicate("ab", 2)
        self.cluster.commit(lambda tx: tx.put(LEASES, "1", Lease("token", 10, 2, ("a", "b"))))
        self.sets = {RECEIVED + id: {id} for id in "abx"}
        self.volumes = set[str]()
        self.online = {1, 2, 3}
        self.replicas = AsyncMock()
        self.replicas.names.side_effect = lambda name: self.sets[name]
        self.replicas.prune.side_effect = lambda name, kept: self.sets[name].intersection_update(kept)
        self.replicas.promote.side_effect = lambda _set, _name, volume: self.volumes.add(volume.name)
        self.replicas.receive.side_effect = lambda set_name, name, *_stream: self.sets[set_name].add(name)
        monkeypatch.setattr("lxdnode.drivers.storage.registry.replicas_of", lambda _driver: self.replicas)
        self.standby = Standby(node := self._node(), storage := self._storage())
        storage.retirement = Retirement(node, storage)

    def _node(self) -> MagicMock:
        async def never(_argument: object) -> None:
            await trio.sleep_forever()

        @asynccontextmanager
        async def exchange(*_request: object) -> AsyncIterator[Mock]:
            yield Mock(status=200)

        node = self.cluster.node(2)
        node.members.reachable = lambda: self.online
        node.peers = Mock(query=AsyncMock(return_value=Mock()), wait_offline=never, exchange=exchange)
        node.log.wait_until = never
        return node

    def _storage(self) -> Mock:
        async def has_volume(volume: Volume) -> bool:
            return volume.name in self.volumes

        driver = Mock(has_volume=has_volume, space=AsyncMock(return_value=Space(1 << 30, 0)))
        return Mock(
            driver=lambda _pool: driver, mounted_drivers=lambda: [driver], mount_lock=lambda _pool: nullcontext()
        )

    def obsolete(self) -> str:
        return "".join(id for id in "abx" if replica_db.is_obsolete(self.cluster.view, id, 2))

    async def dispose_all(self) -> None:
        for id in self.obsolete():
            await self.standby.dispose(id)

    def kept(self) -> str:
        return "".join(id for id in "abx" if self.sets[RECEIVED + id])

    async def receive(self, *, is_check: bool = False) -> None:
        """Receive an increment of each volume, or only check the replicas."""
        replicas = {id: replicas_of(self.cluster.view, id)[2] for id in "abx"}
        parents = {}
        for id, old in replicas.items() if not is_check else ():
            replicas[id] = Replica((Copy(old.copies[-1].volume, f"new-{id}"),), 2)
            parents[f"new-{id}"] = id
        await self.standby.receive(replication.ReplicaRequest(Transfer(1, 2, ("a", "b")), replicas, parents))

    def status(self) -> status.FailoverStatus:
        return status.status_of(self.cluster.view, self.cluster["b"], MEMBERS)


@pytest.fixture
def host(monkeypatch: pytest.MonkeyPatch) -> StandbyHost:
    return StandbyHost(monkeypatch)


async def test_deleting_the_oldest_user_keeps_the_replica_of_the_shared_volume(host: StandbyHost) -> None:
    host.cluster.commit(lambda tx: discard_copies(tx, "a"))
    host.cluster.commit(lambda tx: tx.delete(INSTANCES, "a"))
    host.online = {2, 3}
    await host.dispose_all()
    assert (host.kept(), host.volumes, host.status().status) == ("bx", set(), "Protected")


async def test_switching_protection_off_keeps_the_replicas_until_their_member_answers(host: StandbyHost) -> None:
    for name in "ab":
        host.cluster.change(name, config={})
    host.online = {2, 3}
    with pytest.raises(Unavailable, match="m1, which has the original volume, is offline"):
        await host.dispose_all()
    assert host.kept() == "abx"
    host.online = {1, 2, 3}
    await host.dispose_all()
    assert (host.kept(), host.obsolete()) == ("", "")


@pytest.mark.parametrize("taken", ["", "default_x"])
async def test_replicas_of_a_removed_member_become_orphans_and_change_their_names_together(
    host: StandbyHost, taken: str
) -> None:
    host.volumes.add(taken)
    host.cluster.commit(lambda tx: tx.delete(INSTANCES, "a"))
    host.cluster.commit(lambda tx: tx.delete(INSTANCES, "b"))
    host.cluster.commit(lambda tx: tx.delete(VOLUMES, "x", "pool"))
    await host.dispose_all()
    suffix = db.diverged_suffix(1) if taken else ""
    assert host.volumes == {taken, *(name + suffix for name in ("a", "b", "default_x"))}
    assert (host.kept(), host.obsolete()) == ("", "")


@pytest.mark.parametrize("is_check", [False, True])
async def test_data_in_the_place_of_a_volume_ends_the_protection_until_it_is_gone(
    host: StandbyHost, is_check: bool
) -> None:
    host.volumes.add("default_x")
    await host.receive(is_check=is_check)
    assert host.status().status == "Unprotected"
    assert "its standby m2 already has other data at pool/custom/default_x" in host.status().message
    host.volumes.clear()
    await host.receive(is_check=True)
    assert host.status().status != "Unprotected"


@pytest.mark.parametrize(
    ("message", "error"), [("failed to clone extents", PreconditionFailed), ("No space left on device", NoSpace)]
)
async def test_failed_increment_is_rejected_unless_the_pool_is_full(
    host: StandbyHost, message: str, error: type[Exception]
) -> None:
    host.replicas.receive.side_effect = DriverError(message)
    with pytest.raises(error):
        await host.receive()
    assert host.sets == {RECEIVED + id: {id} for id in "abx"}


async def test_volume_is_sent_in_full_after_two_rejected_increments() -> None:
    attempts = []

    async def attempt(in_full: Collection[str]) -> float:
        attempts.append(set(in_full))
        if "x" not in in_full:
            raise replication._Rejected("x", "failed to clone extents")
        return 1.0

    await replication._with_fallback(attempt)
    assert attempts == [set(), set(), {"x"}]


def test_instance_that_joins_a_group_takes_the_standby_of_the_shared_volume() -> None:
    cluster = Database({"a": "y", "b": "x"}, "ab")
    cluster.replicate("a", 3)
    cluster.replicate("b", 2)
    cluster.change("a", devices=devices("xy"))
    ids = replica_db.replicated_ids(cluster.view, [cluster["a"], cluster["b"]])
    assert replica_db.standby_of(cluster.view, replica_db.leading_volume(cluster.view, ids)) == 2


def taken_over() -> Database:
    """Return a database in which member 2 has yet to create the volumes of `a` and `b`, and `x` has been detached."""
    cluster = Database({"a": "x", "b": "x"}, "ab")
    cluster.replicate("ab", 2)
    cluster.expire(1, {"a": 2, "b": 2})
    cluster.take_over(2)
    for name in "ab":
        cluster.change(name, devices={})
    return cluster


def test_takeover_keeps_a_volume_that_is_detached_before_it_has_finished() -> None:
    cluster = taken_over()
    [(_key, takeover)] = cluster.view.all(TAKEOVERS)
    assert "x" in takeover.volume_ids
    assert not replica_db.is_obsolete(cluster.view, "x", 2)
    assert [(copy.kind, copy.member) for copy in copies_of(cluster.view, "x")] == [("diverged", 1), ("replica", 2)]
    cluster.finish(2)
    assert (copies_of(cluster.view, "x")[0].kind, copies_of(cluster.view, "x")[0].member) == ("original", 2)


def test_second_failover_leaves_the_other_volumes_to_the_first_takeover() -> None:
    cluster = taken_over()
    cluster.replicate("b", 3)
    cluster.expire(2, {"b": 3})
    cluster.take_over(3)
    takeovers = {takeover.member: takeover.volume_ids for _key, takeover in cluster.view.all(TAKEOVERS)}
    assert takeovers == {2: ["a", "x"], 3: ["b"]}


def test_replica_that_is_being_deleted_cannot_be_started() -> None:
    cluster = Database({"b": ""}, "b")
    cluster.replicate("b", 2)
    retired = msgspec.structs.replace(replicas_of(cluster.view, "b")[2], state="retired")
    cluster.commit(lambda tx: set_replica(tx, "b", 2, retired))
    cluster.expire(1, {"b": 2})
    with pytest.raises(NodeError, match="lacks the volume"):
        cluster.take_over(2)


def test_forced_removal_names_the_newest_copy_of_each_volume() -> None:
    cluster = Database({"a": "x", "b": ""}, "a")
    cluster.replicate("a", 2, taken_at=60)
    cluster.commit(lambda tx: tx.put(MOVE_COPIES, "3", MoveCopy(120), "x"))
    cluster.commit(lambda tx: tx.put(MOVE_COPIES, "3", MoveCopy(), "b"))
    assert [losses.of_volume(cluster.view, id, 1, MEMBERS) for id in "axb"] == [
        "m2 keeps a replica with the writes until 1970-01-01 00:01:00 UTC, and later writes will be lost",
        "m3 keeps a copy from a move with the writes until 1970-01-01 00:02:00 UTC, and later writes will be lost",
        "no other member has a copy, so all of its data will be lost",
    ]


@pytest.mark.parametrize(("online", "count"), [({1, 2, 3}, 0), ({2, 3}, 2)])
def test_removal_of_a_standby_names_its_replicas_while_their_originals_are_offline(
    online: set[int], count: int
) -> None:
    cluster = Database({"a": "x"}, "a")
    cluster.replicate("a", 2)
    members = Mock(reachable=lambda: online)
    assert len(losses.last_reachable_copies(cluster.view, 2, members)) == count
    assert not losses.last_reachable_copies(cluster.view, 3, members)


def commit_as(cluster: Database, member: int, func: Callable[[Tx], object]) -> None:
    def checked(tx: Tx) -> None:
        tx.member = member
        func(tx)
        phases.check_transaction(tx)

    cluster.commit(checked)


def test_rollback_of_an_earlier_move_does_not_end_a_takeover() -> None:
    cluster = taken_over()
    with pytest.raises(Unavailable, match="is failing over"):
        commit_as(cluster, 2, lambda tx: move_db.roll_back(tx, "b", 2))


def rescued_from_a_takeover() -> Database:
    """Return a cluster in which m3 has begun to move an instance on Ceph away from m2, which was taking it over."""
    cluster = Database({"b": "x"}, "b")
    cluster.commit(lambda tx: tx.put(POOLS, "pool", Pool(name="pool", driver="ceph")))
    cluster.expire(1, {"b": 2})
    cluster.take_over(2)
    commit_as(cluster, 3, lambda tx: move_db.begin(tx, "b", "b", "rescue", is_abandoned=True))
    return cluster


def test_move_from_an_offline_member_ends_its_takeover_on_shared_storage() -> None:
    """That member would otherwise evict the new owner when it returns."""
    cluster = rescued_from_a_takeover()
    commit_as(cluster, 3, lambda tx: move_db.complete(tx, "b", "b", "rescue", Host(3, 1, Range(10**5, 65536))))
    assert not list(cluster.view.all(TAKEOVERS))


def test_takeover_continues_after_a_failed_move_from_its_offline_member() -> None:
    cluster = rescued_from_a_takeover()
    commit_as(cluster, 3, lambda tx: move_db.roll_back(tx, "b", 2))
    assert db.is_failing_over(cluster.view, "b", 2)
    cluster.finish(2)
    assert cluster["b"].record.phase == "created"


def test_replica_keeps_the_records_of_all_snapshots_that_are_dropped_with_a_member() -> None:
    cluster = Database({"b": "x"}, "b")
    cluster.replicate("b", 2)
    for name in ("s1", "s2"):
        cluster.commit(partial(Tx.put, table=VOLUME_SNAPSHOTS, id=name, record=VolumeSnapshot(name=name), group="x"))
    for name in ("s1", "s2"):
        cluster.commit(partial(volumes_db.drop_with_member, pool_id="pool", id="x", snapshots=[name]))
    assert cluster.view.get(VOLUMES, "x", "pool") is None
    assert replicas_of(cluster.view, "x")[2].lost_snapshots.keys() == {"s1", "s2"}


async def test_handover_is_aborted_before_the_stop_if_its_target_lacks_an_interface() -> None:
    cluster = Database({"b": ""}, "b")
    cluster.change("b", devices={"eth0": {"type": "nic", "nictype": "macvlan", "parent": "missing0"}})
    cluster.commit(lambda tx: tx.put(HANDOVERS, "b", Handover("token", 1, 2, "a test")))
    node = cluster.node(2)
    await Takeovers(node, *(AsyncMock() for _argument in range(9))).commit("b")
    [(_id, aborted)] = cluster.view.all(HANDOVERS)
    assert aborted.error.startswith("m2 lacks the interface missing0")
    node.peers.request.assert_not_called()


async def test_replication_captures_nothing_if_the_protection_ends_while_it_waits(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A restore can switch the protection off. Nothing would delete a copy that is captured after that."""
    cluster = Database({"b": ""}, "b")
    cluster.replicate("b", 2)
    node = cluster.node(1)
    node.members = Mock(reachable=lambda: {1, 2, 3}, pool_space=lambda _member: {})
    node.local_state.get.return_value = None
    pool = AsyncMock()
    monkeypatch.setattr(replication, "replicas_in", lambda _storage, _name: pool)
    monkeypatch.setattr(replication, "choose_standby", lambda *_arguments: 2)
    reports = Mock(expand_with_pending=cluster.__getitem__)
    sender = replication.Replication(node, AsyncMock(), Mock(), reports)

    async def replicate() -> None:
        with pytest.raises(NodeError, match="no longer protected"):
            await sender.replicate("b")

    async with trio.open_nursery() as nursery, node.locks.hold("b", Action.RESTORE):
        nursery.start_soon(replicate)
        await wait_all_tasks_blocked()
        cluster.change("b", config={})
    pool.capture.assert_not_called()
