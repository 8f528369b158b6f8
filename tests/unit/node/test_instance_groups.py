"""Which instances form a group, and what moves, protection and failovers make of it."""

import time
from unittest.mock import Mock

import msgspec
import pytest

from lxdnode.node.errors import Invalid, NodeError
from lxdnode.node.failover import copies, db, replica_db, status
from lxdnode.node.instances import failover_policy, groups
from lxdnode.node.moves import volumes
from lxdnode.node.records.failover import (
    DIVERGED,
    DIVERGENCES,
    TAKEOVERS,
    Divergence,
    Handover,
)
from lxdnode.node.records.instance_keys import STACK
from lxdnode.node.records.instances import INSTANCES
from lxdnode.node.records.members import Member
from lxdnode.node.records.projects import PROJECTS, Project
from lxdnode.node.records.storage import KIND, POOLS, VOLUMES, Pool, Volume
from lxdnode.node.store.tables import Tx, View
from tests.harness.failover_database import PROTECTED, Database, devices


@pytest.mark.parametrize(
    ("disks", "group", "carried"),
    [
        ({"a": "", "b": "x"}, "a", ""),
        ({"a": "x", "b": "y"}, "a", "x"),
        ({"a": "x", "b": "x"}, "ab", "x"),
        ({"b": "x", "a": "xy"}, "ba", "xy"),
        ({"c": "y", "b": "xy", "a": "x", "d": "z"}, "cba", "x"),
    ],
)
def test_group_follows_the_volumes_and_a_move_sends_each_once(disks: dict[str, str], group: str, carried: str) -> None:
    cluster = Database(disks)
    found = groups.of(cluster.view, cluster["a"])
    assert "".join(one.name for one in found) == group
    moved = volumes.carried(cluster.view, cluster["a"], 2, group=list(group))
    assert "".join(parts[-1].id for parts in moved) == carried
    sent = [parts[-1].id for parts in volumes.carried_by_all(cluster.view, found, 2)]
    assert sorted(sent) == sorted({letter for name in group for letter in disks[name]})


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


@pytest.mark.parametrize("is_on_source", [True, False])
def test_move_attaches_only_the_planned_volume_of_the_target(is_on_source: bool) -> None:
    cluster = Database({"a": "x", "b": "x"})
    if not is_on_source:
        cluster.commit(lambda tx: tx.delete(VOLUMES, "x", "pool"))
    cluster.commit(lambda tx: tx.put(VOLUMES, "theirs", Volume(name="x", member=2), "pool"))
    planned = {target: volumes.namesake_ids(cluster.view, [cluster["a"]], target) for target in (1, 2, 3)}
    assert planned == {1: [], 2: ["theirs"], 3: []}
    volumes.check_namesakes(cluster.view, cluster["a"], 2, ["theirs"])
    for earlier_plan in ([], ["replaced"]):
        with pytest.raises(Invalid, match='a different volume "x" of pool "pool" on m2'):
            volumes.check_namesakes(cluster.view, cluster["a"], 2, earlier_plan)


def test_volume_of_the_target_must_suit_the_disk() -> None:
    cluster = Database({"a": "x", "b": "x"})
    cluster.commit(lambda tx: tx.put(VOLUMES, "theirs", Volume(name="x", member=2, content_type="block"), "pool"))
    assert 'which does not suit the disk "x"' in volumes.obstacles(cluster.view, [cluster["a"]])[2]


@pytest.mark.parametrize(
    ("protected", "name", "fields", "error"),
    [
        ("", "a", {"config": PROTECTED}, ""),
        ("ab", "a", {"config": {}}, ""),
        ("abc", "c", {"devices": devices("x")}, ""),
        ("ab", "c", {"devices": devices("x")}, 'Set cluster.failover=true on "c" too'),
        ("c", "c", {"devices": devices("x")}, 'also attached to "a", which is not protected'),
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
    with pytest.raises(Invalid, match="shares a volume with b, which cannot fail over: it is ephemeral"):
        cluster.change("a", config=PROTECTED)


def test_group_has_one_standby() -> None:
    cluster = Database({"a": "x", "b": "x"}, "ab")
    cluster.change("a", config=PROTECTED | {"cluster.failover.standby": "m2"})
    with pytest.raises(Invalid, match="so they must have the same standby"):
        cluster.change("b", config=PROTECTED | {"cluster.failover.standby": "m3"})


@pytest.mark.parametrize(("replicated", "assigned"), [("b", "ab"), ("a", "ab"), ("ab", "b")])
def test_no_instance_fails_over_without_the_others(replicated: str, assigned: str) -> None:
    cluster = Database({"a": "x", "b": "x"}, "ab")
    cluster.replicate(replicated, 2)
    cluster.expire(1, dict.fromkeys(assigned, 2))
    [found] = replica_db.group_replicas(cluster.view, [cluster["a"], cluster["b"]])
    assert found.is_usable == (replicated == "ab")
    with pytest.raises(NodeError):
        cluster.take_over(2)


def test_failover_brings_a_volume_that_an_older_instance_on_the_new_member_names() -> None:
    cluster = Database({"older": "x", "a": "x", "b": "x"}, "ab")
    cluster.change("older", member=2)
    cluster.replicate("ab", 2)
    cluster.expire(1, {"a": 2, "b": 2})
    cluster.take_over(2)
    [(_key, takeover)] = cluster.view.all(TAKEOVERS)
    assert (takeover.instances, takeover.volume_ids) == (("a", "b"), ["a", "x", "b"])


@pytest.mark.parametrize(("stack", "prefix"), [("", "a"), ("shop", "shop")])
def test_diverged_data_of_a_group_is_one_entry_with_one_suffix(stack: str, prefix: str) -> None:
    cluster = Database({"a": "x", "b": "x"}, "ab")

    def set_stack(tx: Tx, name: str) -> None:
        for id, record in list(tx.all(INSTANCES)):
            tx.put(INSTANCES, id, msgspec.structs.replace(record, config=record.config | {STACK: name}))

    def occupy_names_of_b(tx: Tx) -> None:
        for second in range(3):
            suffix = db.diverged_suffix(time.time() + second)
            tx.put(DIVERGED, suffix, Divergence("other", "b", suffix), "3")

    cluster.commit(lambda tx: set_stack(tx, stack))
    cluster.commit(occupy_names_of_b)
    cluster.replicate("ab", 2)
    cluster.expire(1, {"a": 2, "b": 2})
    cluster.take_over(2)
    cluster.finish(2)
    cluster.commit(lambda tx: set_stack(tx, "renamed"))
    [entry] = copies.listed(cluster.view)
    [suffix] = {part.record.suffix for part in entry.parts}
    copy = copies.describe(cluster.view, entry, Mock(reachable=set))
    assert (copy.name, copy.stack, copy.instances) == (prefix + suffix, stack, ["a", "b"])
    assert (copy.opens_as, copy.volumes) == (["a" + suffix, "b" + suffix], ["x" + suffix])
    cluster.commit(lambda tx: copies.discard(tx, copies.claim(tx, "default", entry.name)))
    assert [record.is_discarded for _key, record in cluster.view.all(DIVERGENCES, "1")] == [True, True]


def test_forced_failover_starts_the_diverged_data_of_all() -> None:
    cluster = Database({"a": "x", "b": "x"}, "ab")
    cluster.replicate("ab", 2)
    cluster.expire(1, {"a": 2, "b": 2})
    cluster.take_over(2)
    cluster.finish(2)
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
    cluster.commit(force)
    with pytest.raises(NodeError, match='lacks the volume "a"'):
        cluster.take_over(1)
    cluster.commit(lambda tx: keep(tx, "a"))
    cluster.take_over(1)
    cluster.finish(1)
    assert [record.is_retired for _key, record in cluster.view.all(DIVERGED, "1")] == [True, True]
    assert len(groups.of(cluster.view, cluster["a"])) == 2


def test_work_for_each_instance_of_a_group_does_not_repeat_that_for_the_group() -> None:
    members = Mock(
        failed_pools=lambda _member: (),
        pool_space=lambda _member: {},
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


def test_instance_on_shared_storage_has_the_replica_of_a_volume_whoever_else_uses_it() -> None:
    cluster = Database({"a": "x", "b": "x"}, "ab")
    on_ceph(cluster, "b")
    cluster.replicate("ab", 2)
    cluster.change("a", devices={})
    [found] = replica_db.group_replicas(cluster.view, [cluster["b"]])
    assert found.is_usable


@pytest.mark.parametrize("protected", ["a", "b", "ab"])
def test_refusal_names_no_instance_of_another_project(protected: str) -> None:
    cluster = Database({"a": "x", "b": ""}, protected)
    cluster.commit(lambda tx: tx.put(PROJECTS, "other", Project(name="other")))
    cluster.commit(lambda tx: tx.register_name(PROJECTS.kind, "other", "other"))
    cluster.change("b", project="other")
    with pytest.raises(Invalid, match="an instance of another project") as refusal:
        cluster.change("b", devices=devices("x"))
    assert '"a"' not in str(refusal.value)
