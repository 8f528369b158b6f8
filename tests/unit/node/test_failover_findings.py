"""What the status and the findings say about protected instances, and whether their commands can be pasted."""

from typing import Any
from unittest.mock import MagicMock

import pytest

from lxdnode.drivers.linux.idmap import Range
from lxdnode.node.diagnostics.address_checks import remedy_for
from lxdnode.node.diagnostics.cluster_checks import check_members
from lxdnode.node.diagnostics.failover_checks import check_failover
from lxdnode.node.diagnostics.findings import Skip
from lxdnode.node.diagnostics.instance_checks import check_instances
from lxdnode.node.diagnostics.status import _failover
from lxdnode.node.errors import Invalid
from lxdnode.node.failover import handover, status
from lxdnode.node.instances import db as instance_db
from lxdnode.node.instances import failover_policy
from lxdnode.node.members.address_overrides import AddressOverrides
from lxdnode.node.networks.external.status import Problem
from lxdnode.node.profiles import db as profile_db
from lxdnode.node.projects import db as project_db
from lxdnode.node.records.failover import LEASES, Lease
from lxdnode.node.records.instances import FAILURES, RUNNING, Failure, expand
from lxdnode.node.records.members import CLUSTERS, MEMBERS, Cluster, Member
from lxdnode.node.records.profiles import Profile
from lxdnode.node.records.settings import CLUSTER, CLUSTER_EXTRA, SETTINGS, Setting
from lxdnode.node.records.storage import KIND, POOLS, Pool
from lxdnode.node.settings.keys import HEALING_THRESHOLD
from lxdnode.node.store.tables import Tx
from lxdnode.raft.fsm.state import State


@pytest.fixture
def tx(monkeypatch: pytest.MonkeyPatch) -> Tx:
    """Three members, of which m1 runs the protected instance `db` of the project `shop` on shared storage."""
    monkeypatch.setattr(failover_policy, "cluster_obstacle", lambda _view, _instance: "")
    tx = Tx(State())
    tx.put(CLUSTERS, CLUSTER, Cluster(enabled=True))
    for number in (1, 2, 3):
        tx.put(MEMBERS, str(number), Member(number=number, name=f"m{number}", address=f"192.0.2.{number}:8443"))
    tx.put(SETTINGS, HEALING_THRESHOLD, Setting("30"), CLUSTER_EXTRA)
    tx.put(POOLS, "p", Pool(name="default", driver="ceph"))
    tx.register_name(KIND, "default", "p")
    profile_db.create(tx, Profile(name="default", devices={"root": {"type": "disk", "path": "/", "pool": "default"}}))
    project_db.create(tx, "shop", "", {"features.profiles": "false"})
    spec = instance_db.InstanceSpec(name="db", project="shop", config={"cluster.failover": "true"})
    instance_db.reserve(tx, "id", spec, instance_db.Host(1, 7, Range(65536, 65536)), "op")
    instance_db.mark_created(tx, "id")
    instance_db.transition(tx, "id", RUNNING, last_state__power="RUNNING")
    tx.put(LEASES, "1", Lease("token", 30, 2, containers=("id",)))
    return tx


def context_of(tx: Tx, member: int, *silent: int) -> Any:
    """Return the context of a member's checks while it has not heard from other members for a minute."""
    missing = silent if len(silent) > 1 else ()
    context = MagicMock(view=tx.preview(), member=member)
    node = context.require_daemon().node
    node.store = MagicMock(exclusion_reason="", view=lambda: context.view)
    node.settings.number.return_value = 20
    node.log.status().missing = missing
    node.log.status().needs_level = None
    node.log.liveness.return_value = {number: 60 * (number in silent) for number in (1, 2, 3)}
    node.log.reports.return_value = {}
    node.members.has_lost_quorum.return_value = bool(missing)
    node.members.stopping.return_value = set()
    node.members.failed_pools.return_value = set()
    node.members.pool_space.return_value = {}
    node.members.replication_report.return_value = b""
    node.address_overrides = AddressOverrides(MagicMock(get=lambda *_key: None))
    node.settings.all.return_value = {}
    node.members.reachable.return_value = {1, 2, 3} - set(silent)
    return context


@pytest.mark.parametrize(("silent", "expected"), [((), "Protected"), ((2, 3), "Unprotected")])
def test_member_without_quorum_calls_nothing_protected(tx: Tx, silent: tuple[int, ...], expected: str) -> None:
    context = context_of(tx, 1, *silent)
    current = status.status_of(context.view, expand(context.view, "id"), context.require_daemon().node.members)
    assert (current.status, "no quorum" in current.message) == (expected, bool(silent))


async def test_outdated_member_reports_itself_without_quorum(tx: Tx) -> None:
    context = context_of(tx, 1, 2, 3)
    context.require_daemon().node.log.status().needs_level = tx.state.level + 1
    outdated, *_others = await check_members(context)
    assert (outdated.type, outdated.subject) == ("Outdated cluster member", "m1")


async def test_member_without_quorum_reports_only_that_and_advises_no_removal(tx: Tx) -> None:
    context = context_of(tx, 1, 2, 3)
    with pytest.raises(Skip):
        await check_failover(context)
    quorum, *offline = await check_members(context)
    assert "shop_db" in quorum.message and "quorum of their own" in quorum.remedy
    assert [one.subject for one in offline if "remove" not in one.remedy] == ["m2", "m3"]


@pytest.mark.parametrize(
    ("message", "is_new", "count"),
    [(status.NO_REPLICA, True, 0), (status.NO_REPLICA, False, 1), ("its standby m2 is offline", True, 1)],
)
async def test_running_first_replication_is_no_finding(
    tx: Tx, monkeypatch: pytest.MonkeyPatch, message: str, is_new: bool, count: int
) -> None:
    current = status.FailoverStatus("db", "shop", "m1", "Unprotected", message)
    monkeypatch.setattr(status, "status_of", lambda *_arguments: current)
    context = context_of(tx, 1)
    failover = context.require_daemon().failover
    failover.lease.error = ""
    failover.failing.return_value = set()
    failover.is_settling.return_value = False
    failover.awaits_replica.return_value = is_new
    assert len(await check_failover(context)) == count


async def test_commands_name_the_instance_and_its_project(tx: Tx) -> None:
    tx.put(FAILURES, "id", Failure(reason="it has exited with status 7", restarts=3, restarted_by=1))
    [finding] = await check_instances(context_of(tx, 1))
    assert '"lxd-node console db --show-log --project shop"' in finding.remedy
    assert '"lxd-node stop db --project shop"' in finding.remedy
    with pytest.raises(Invalid, match='"lxd-node failover force db --project shop"'):
        handover.plan(context_of(tx, 2, 1).require_daemon().node, "id", "", accepts_loss=False)


@pytest.mark.parametrize(
    ("problem", "reachable", "remedy"),
    [
        (Problem.DOWN, {1, 2, 3}, '"lxd-node address move 192.0.2.100"'),
        (Problem.DOWN, {2, 3}, '"lxd-node address move 192.0.2.100"'),
        (Problem.DOWN, {3}, "Bring back m1, m2."),
        (Problem.LOST_BACKENDS, {1, 2, 3}, '"lxd-node address move 192.0.2.100"'),
        (Problem.LOST_BACKENDS, {2, 3}, "Bring back m1."),
        (Problem.SILENT_GATEWAY, {3}, "Check the router"),
    ],
)
def test_address_is_moved_only_if_that_can_help(problem: Problem, reachable: set[int], remedy: str) -> None:
    candidates = MagicMock(reachable=reachable)
    candidates.paths().backends = {1: "m1", 2: "m2"}
    assert remedy in remedy_for(problem, "192.0.2.100", candidates)


@pytest.mark.parametrize(("problems", "is_promised"), [({}, True), ({"id": "no member can run it"}, False)])
async def test_offline_member_names_what_fails_over(tx: Tx, problems: dict[str, str], is_promised: bool) -> None:
    tx.put(LEASES, "1", Lease("token", 30, 2, containers=("id",), state="expired", problems=problems))
    [finding] = await check_members(context_of(tx, 2, 1))
    assert finding.message.endswith(
        "shop_db is about to start on another member" if is_promised else "shop_db is down, and cannot fail over"
    )
    assert finding.is_provisional == is_promised


@pytest.mark.parametrize("interval", [None, 10, 23])
async def test_summary_mentions_a_slow_link(tx: Tx, monkeypatch: pytest.MonkeyPatch, interval: int | None) -> None:
    current = status.FailoverStatus("db", "shop", "m1", replica_interval=interval)
    monkeypatch.setattr(status, "status_of", lambda *_arguments: current)
    summary = await _failover(context_of(tx, 1).require_daemon().node)
    assert summary.message.endswith("interval of 1 instance to at most 23 seconds.") == (interval == 23)


@pytest.mark.parametrize(("state", "count"), [("active", 0), ("revoked", 1)])
async def test_slow_member_has_not_failed_until_its_lease_is_revoked(tx: Tx, state: Any, count: int) -> None:
    tx.put(LEASES, "1", Lease("token", 30, 2, containers=("id",), state=state))
    context = context_of(tx, 2, 1)
    context.require_daemon().node.log.liveness.return_value = {1: 10, 2: 0, 3: 0}
    assert len(await check_members(context)) == count
