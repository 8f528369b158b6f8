"""Which instances form a group, and what moves, protection and failovers make of it."""

from collections.abc import Callable, Mapping
from unittest.mock import AsyncMock, MagicMock, Mock, patch

import msgspec
import pytest
import trio

from lxdnode.drivers.linux.idmap import Range
from lxdnode.node.errors import Invalid, NodeError
from lxdnode.node.failover import db, status
from lxdnode.node.failover.replication import ReplicaRequest, Replication
from lxdnode.node.failover.standby import Standby
from lxdnode.node.instances import db as instance_db
from lxdnode.node.instances import failover_policy, groups
from lxdnode.node.machinery.locks import Locks
from lxdnode.node.moves import volumes
from lxdnode.node.records.failover import (
    DIVERGED,
    DIVERGENCES,
    HANDOVERS,
    LEASES,
    REPLICAS,
    Copy,
    Handover,
    Lease,
    Replica,
)
from lxdnode.node.records.instances import INSTANCES, Expanded, Instance, expand
from lxdnode.node.records.members import CLUSTERS, MEMBERS, Cluster, Member
from lxdnode.node.records.projects import PROJECTS, Project
from lxdnode.node.records.settings import CLUSTER, CLUSTER_EXTRA, SETTINGS, Setting
from lxdnode.node.records.storage import KIND, POOLS, VOLUMES, Pool, Volume
from lxdnode.node.settings.keys import HEALING_THRESHOLD
from lxdnode.node.store.tables import Tx, View
from lxdnode.raft.fsm.state import State, apply

PROTECTED = {"cluster.failover": "true"}


class Database:
    """Three members. The first has the instances of `disks`, oldest first, each with a volume for each letter."""

    def __init__(self, disks: Mapping[str, str], protected: str = "") -> None:
        tx = Tx(State())
        tx.put(CLUSTERS, CLUSTER, Cluster(enabled=True))
        tx.put(SETTINGS, HEALING_THRESHOLD, Setting("10"), CLUSTER_EXTRA)
        for number in (1, 2, 3):
            tx.put(MEMBERS, str(number), Member(number=number, name=f"m{number}"))
        tx.put(POOLS, "pool", Pool(name="pool", driver="btrfs"))
        tx.register_name(KIND, "pool", "pool")
        for letter in set("".join(disks.values())):
            tx.put(VOLUMES, letter, Volume(name=letter, member=1), "pool")
        for age, (name, letters) in enumerate(disks.items()):
            config = PROTECTED if name in protected else {}
            record = Instance(name, 1, pool="pool", devices=devices(letters), config=config, created_at=age)
            tx.put(INSTANCES, name, record)
        self._apply(tx)

    def _apply(self, tx: Tx) -> None:
        self.view = View(apply(tx.state, tx.state.index + 1, [tx.transaction("test", "test", 1)]).state)

    def commit(self, func: Callable[[Tx], object]) -> None:
        tx = Tx(self.view.state)
        func(tx)
        failover_policy.check_transaction(tx)
        self._apply(tx)

    def change(self, name: str, **fields: object) -> None:
        self.commit(lambda tx: tx.put(INSTANCES, name, msgspec.structs.replace(self[name].record, **fields)))

    def __getitem__(self, name: str) -> Expanded:
        return expand(self.view, name)

    def replicate(self, names: str, member: int) -> None:
        for name in names:
            copies = tuple(Copy(parts[-1], parts[-1].id) for parts in db.replicated_volumes(self.view, self[name]))
            self.commit(lambda tx, name=name, copies=copies: tx.put(REPLICAS, str(member), Replica(copies, 1), name))

    def expire(self, member: int, targets: dict[str, int]) -> None:
        lease = Lease("token", 10, 2, ("a", "b"), "expired", 300.0, targets)
        self.commit(lambda tx: tx.put(LEASES, str(member), lease))

    def take_over(self, member: int) -> None:
        self.commit(lambda tx: db.take_over(tx, "b", instance_db.Host(member, 1, Range(10**5, 65536))))


def devices(letters: str) -> dict[str, dict[str, str]]:
    return {letter: {"type": "disk", "pool": "pool", "source": letter, "path": f"/{letter}"} for letter in letters}


@pytest.mark.parametrize(
    ("disks", "group", "carried"),
    [
        ({"a": "", "b": "x"}, "a", ""),
        ({"a": "x", "b": "y"}, "a", "x"),
        ({"a": "x", "b": "x"}, "ab", "x"),
        ({"b": "x", "a": "xy"}, "ba", "y"),
        ({"c": "y", "b": "xy", "a": "x", "d": "z"}, "cba", ""),
    ],
)
def test_group_follows_the_volumes_and_the_oldest_user_carries_each(
    disks: dict[str, str], group: str, carried: str
) -> None:
    cluster = Database(disks)
    found = groups.of(cluster.view, cluster["a"])
    assert "".join(one.name for one in found) == group
    moved = volumes.carried(cluster.view, cluster["a"], 2, group=list(group))
    assert "".join(parts[-1].id for parts in moved) == carried
    assert "".join(parts[-1].id for parts in db.replicated_volumes(cluster.view, cluster["a"])) == f"a{carried}"


def test_move_of_one_names_all_and_the_command() -> None:
    cluster = Database({"a": "x", "b": "xy", "c": "y"})
    with pytest.raises(Invalid, match='attached to b. To move a, b, c together, run "lxd-node move a --target m2"'):
        volumes.carried(cluster.view, cluster["a"], 2)


def test_cache_that_the_target_has_too_ties_nothing() -> None:
    cluster = Database({"a": "x", "b": "x"})
    cluster.commit(lambda tx: tx.put(VOLUMES, "cache", Volume(name="x", member=2), "pool"))
    others = {target: volumes.must_move_with(cluster.view, cluster["a"], target) for target in (0, 2, 3)}
    assert others == {0: [], 2: [], 3: [cluster["b"]]}
    with pytest.raises(Invalid, match="m2 has its own"):
        volumes.carried(cluster.view, cluster["a"], 2, group=["a", "b"])


@pytest.mark.parametrize(
    ("protected", "name", "fields", "error"),
    [
        ("", "a", {"config": PROTECTED}, ""),
        ("ab", "a", {"config": {}}, ""),
        ("abc", "c", {"devices": devices("x")}, ""),
        ("ab", "c", {"devices": devices("x")}, 'Set cluster.failover=true on "c" too'),
        ("c", "c", {"devices": devices("x")}, '"a" attaches it too'),
        ("ab", "a", {"ephemeral": True}, "it is ephemeral"),
    ],
)
def test_changes_that_would_end_a_protection_unasked_are_refused(
    protected: str, name: str, fields: dict[str, object], error: str
) -> None:
    cluster = Database({"a": "x", "b": "x", "c": ""}, protected)
    if error:
        with pytest.raises(Invalid, match=error):
            cluster.change(name, **fields)
    else:
        cluster.change(name, **fields)


def test_protection_is_refused_if_the_group_could_never_fail_over() -> None:
    cluster = Database({"a": "x", "b": "x"})
    cluster.change("b", ephemeral=True)
    with pytest.raises(Invalid, match='shares a volume with "b", which cannot fail over: it is ephemeral'):
        cluster.change("a", config=PROTECTED)


def test_group_has_one_standby() -> None:
    cluster = Database({"a": "x", "b": "x"}, "ab")
    cluster.change("a", config=PROTECTED | {"cluster.failover.standby": "m2"})
    with pytest.raises(Invalid, match="so they have one standby"):
        cluster.change("b", config=PROTECTED | {"cluster.failover.standby": "m3"})


@pytest.mark.parametrize(("replicated", "assigned"), [("b", "ab"), ("a", "ab"), ("ab", "b")])
def test_no_instance_fails_over_without_the_others(replicated: str, assigned: str) -> None:
    cluster = Database({"a": "x", "b": "x"}, "ab")
    cluster.replicate(replicated, 2)
    cluster.expire(1, dict.fromkeys(assigned, 2))
    [found] = db.group_replicas(cluster.view, [cluster["a"], cluster["b"]])
    assert found.is_usable == (replicated == "ab")
    with pytest.raises(NodeError):
        cluster.take_over(2)


def test_failover_brings_a_volume_that_an_older_instance_on_the_new_member_names() -> None:
    cluster = Database({"older": "x", "a": "x", "b": "x"}, "ab")
    cluster.change("older", member=2)
    cluster.replicate("ab", 2)
    cluster.expire(1, {"a": 2, "b": 2})
    cluster.take_over(2)
    assert [name for name in ("older", "a", "b") if groups.carries(cluster.view, cluster[name], "x")] == ["a"]


def test_forced_failover_starts_the_diverged_data_of_all() -> None:
    cluster = Database({"a": "x", "b": "x"}, "ab")
    cluster.replicate("ab", 2)
    cluster.expire(1, {"a": 2, "b": 2})
    cluster.take_over(2)
    cluster.commit(lambda tx: db.finish(tx, ["a", "b"], 2))
    left = dict(cluster.view.all(DIVERGENCES, "1"))
    keys = {record.container: key for key, record in left.items()}
    assert all(set(record.group) == left.keys() for record in left.values())

    def keep(tx: Tx, name: str) -> None:
        tx.delete(DIVERGENCES, keys[name], "1")
        tx.put(DIVERGED, keys[name], left[keys[name]], "1")

    def force(tx: Tx) -> None:
        db.request_handover(tx, "b", Handover("token", 2, 1, "a test", accepts_loss=True, copy=keys["b"]))

    cluster.expire(2, {})
    cluster.commit(lambda tx: keep(tx, "b"))
    with pytest.raises(NodeError, match='lacks the data of "a"'):
        cluster.commit(force)
    cluster.commit(lambda tx: keep(tx, "a"))
    cluster.commit(force)
    assert {id: handover.copy for id, handover in cluster.view.all(HANDOVERS)} == keys
    cluster.take_over(1)
    assert {db.chosen_copy(cluster.view, name, 1) for name in "ab"} == set(left)
    assert len(groups.of(cluster.view, cluster["a"])) == 2


def test_work_for_each_instance_of_a_group_does_not_repeat_that_for_the_group() -> None:
    members = Mock(
        failed_pools=lambda _member: (),
        reachable=lambda: {1, 2, 3},
        replication_report=lambda _member: b"",
        has_lost_quorum=lambda: False,
        online=lambda: [Member(number=2, name="m2")],
    )

    def reads(names: str) -> int:
        cluster = Database(dict.fromkeys(names, "x"), names)
        cluster.replicate(names, 2)
        on_read = Mock()
        view = View(cluster.view.state, on_read)
        edit = Tx(view.state, on_read)
        for name in names:
            status.status_of(view, cluster[name], members)
            volumes.obstacles(view, groups.of(view, cluster[name]))
            config = PROTECTED | {"cluster.failover.standby": "m2"}
            edit.put(INSTANCES, name, msgspec.structs.replace(cluster[name].record, config=config))
        failover_policy.check_transaction(edit)
        return on_read.call_count

    assert reads("abcdefghijkl") <= 2 * reads("abcdef")


def test_group_follows_the_writes_of_a_transaction() -> None:
    cluster = Database({"a": "x", "b": "x"})
    tx = Tx(cluster.view.state)
    view = tx.preview()
    assert len(groups.of(view, cluster["a"])) == 2
    tx.put(INSTANCES, "b", msgspec.structs.replace(cluster["b"].record, devices={}))
    assert [len(groups.of(one, cluster["a"])) for one in (view, cluster.view)] == [1, 2]


def on_ceph(cluster: Database, name: str) -> None:
    """Put an instance's root disk on shared storage."""

    def add_pool(tx: Tx) -> None:
        tx.put(POOLS, "ceph", Pool(name="ceph", driver="ceph"))
        tx.register_name(KIND, "ceph", "ceph")

    cluster.commit(add_pool)
    cluster.change(name, pool="ceph")


async def never(_argument: object) -> None:
    await trio.sleep_forever()


def node_of(cluster: Database) -> MagicMock:
    async def transact(func: Callable[[Tx], object], **_details: object) -> None:
        cluster.commit(func)

    store = AsyncMock(view=lambda: cluster.view, transact=transact)
    return MagicMock(member=2, store=store, locks=Locks(), watermark=AsyncMock())


async def test_replica_is_discarded_when_an_older_instance_carries_all_its_volumes() -> None:
    cluster = Database({"a": "", "b": "x"}, "ab")
    on_ceph(cluster, "b")
    cluster.replicate("ab", 2)
    cluster.change("a", devices=devices("x"))
    copies = tuple(
        Copy(parts[-1], f"new-{parts[-1].id}") for parts in db.replicated_volumes(cluster.view, cluster["a"])
    )
    node = node_of(cluster)
    node.peers.wait_offline = never
    node.log.wait_until = never
    with patch.multiple(Standby, _prepare=AsyncMock(), _fetch=AsyncMock(), _prune=AsyncMock()):
        await Standby(node, Mock()).receive("a", ReplicaRequest(1, Replica(copies, 99), {"new-x": ""}))
    cluster.change("a", devices={})
    assert not any(found.is_usable for found in db.group_replicas(cluster.view, [cluster["b"]]))


async def test_nothing_is_replicated_while_only_an_unprotected_instance_has_anything_to_send() -> None:
    cluster = Database({"a": "x", "b": "x"}, "b")
    on_ceph(cluster, "b")
    node = node_of(cluster)
    node.member = 1
    node.local_state.get.return_value = None
    replication = Replication(node, Mock(), Mock(), Mock(expand_with_pending=cluster.__getitem__))
    await replication.refresh("b")
    with pytest.raises(Invalid, match="only together with a"):
        await replication.replicate("b")


@pytest.mark.parametrize("protected", ["a", "b", "ab"])
def test_refusal_names_no_instance_of_another_project(protected: str) -> None:
    cluster = Database({"a": "x", "b": ""}, protected)
    cluster.commit(lambda tx: tx.put(PROJECTS, "other", Project(name="other")))
    cluster.commit(lambda tx: tx.register_name(PROJECTS.kind, "other", "other"))
    cluster.change("b", project="other")
    with pytest.raises(Invalid, match="an instance of another project") as refusal:
        cluster.change("b", devices=devices("x"))
    assert '"a"' not in str(refusal.value)
