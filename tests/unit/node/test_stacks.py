"""A stack is one group on one member, and is protected as a whole or not at all."""

from typing import Any
from unittest.mock import AsyncMock, MagicMock, Mock
from weakref import WeakSet

import pytest
import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.node.cli.output import show
from lxdnode.node.diagnostics import backup_checks, stack_findings
from lxdnode.node.diagnostics.finding_types import FindingType
from lxdnode.node.diagnostics.findings import Finding
from lxdnode.node.errors import Invalid, NodeError
from lxdnode.node.failover import replica_db, targets
from lxdnode.node.instances import failover_policy, groups, one_offs
from lxdnode.node.instances.placement import placement
from lxdnode.node.instances.running.runner import Runner
from lxdnode.node.moves import volumes
from lxdnode.node.offsite_backups.coverage import Subject
from lxdnode.node.records import stacks
from lxdnode.node.records.instances import INSTANCES, Instance
from lxdnode.node.records.members import MEMBERS
from lxdnode.node.records.storage import POOLS, Pool
from tests.harness.failover_database import PROTECTED, Database, devices

SHOP = {"stack.name": "shop"}


def shop(disks: dict[str, str], names: str = "ab", *, is_protected: bool = False, driver: str = "btrfs") -> Database:
    """Return a `Database` in which the instances `names` are the stack "shop"."""
    cluster = Database(disks)
    cluster.commit(lambda tx: tx.put(POOLS, "pool", Pool(name="pool", driver=driver)))
    cluster.configure(names, SHOP | (PROTECTED if is_protected else {}))
    return cluster


def group_of(cluster: Database, name: str) -> str:
    return "".join(instance.name for instance in groups.of(cluster.view, cluster[name]))


@pytest.mark.parametrize(
    ("disks", "driver", "group"),
    [
        ({"a": "", "b": "", "c": ""}, "btrfs", "ab"),
        ({"a": "", "b": "x", "c": "x"}, "btrfs", "abc"),
        ({"a": "x", "b": "y", "c": "z"}, "ceph", "ab"),
    ],
)
def test_stack_is_one_group_with_whatever_shares_its_volumes(disks: dict[str, str], driver: str, group: str) -> None:
    cluster = shop(disks, driver=driver)
    assert {group_of(cluster, name) for name in group} == {group}


def test_instance_that_leaves_is_a_group_of_its_own() -> None:
    cluster = shop({"a": "", "b": ""})
    cluster.configure("b", {"stack.name": ""})
    assert (group_of(cluster, "a"), stacks.instance_ids(cluster.view, "default", "shop")) == ("a", ["a"])


def with_one_off(cluster: Database, letters: str, member: int = 1) -> Database:
    """Add the one-off "r" of the stack "shop", which attaches some volumes."""
    record = Instance("r", member, pool="pool", devices=devices(letters), config=SHOP, ephemeral=True)
    cluster.commit(lambda tx: tx.put(INSTANCES, "r", record))
    return cluster


@pytest.mark.parametrize("driver", ["btrfs", "ceph"])
def test_one_off_neither_joins_its_stack_nor_holds_it_back(driver: str) -> None:
    cluster = with_one_off(shop({"a": "x", "b": ""}, is_protected=True, driver=driver), "x")
    assert (group_of(cluster, "a"), group_of(cluster, "r")) == ("ab", "r")
    assert not failover_policy.is_requested(cluster.view, cluster["r"].record)
    assert not failover_policy.group_obstacle(cluster.view, cluster["a"])
    assert [user.name for user in replica_db.users_of(cluster.view, "x")] == ["a"]
    volumes.carried(cluster.view, cluster["a"], 2, group=["a", "b"])


@pytest.mark.parametrize(
    ("letters", "member", "moving", "reason"),
    [
        ("x", 1, "", ""),
        ("x", 1, "c", ""),
        ("", 1, "b", "b is being moved"),
        ("y", 1, "c", "c is being moved"),
        ("", 2, "", 'the stack "shop" is on another member'),
        ("z", 1, "", 'the volume "z" is not on its member'),
    ],
)
def test_one_off_may_not_run_while_its_stack_or_volumes_leave(
    letters: str, member: int, moving: str, reason: str
) -> None:
    cluster = with_one_off(shop({"a": "x", "b": "", "c": "y"}), letters, member)
    if moving:
        cluster.change(moving, phase="moving")
    assert one_offs.obstacle(cluster.view, cluster["r"]) == reason
    assert one_offs.obstacle(cluster.view, cluster["a"]) == ""


@pytest.mark.parametrize("is_ephemeral", [False, True])
def test_one_off_cannot_keep_a_protected_volume_as_an_ordinary_instance(is_ephemeral: bool) -> None:
    cluster = with_one_off(shop({"a": "x", "b": ""}, is_protected=True), "x")
    with pytest.raises(Invalid, match='fails over together with instance "a"'):
        cluster.change("r", config={}, ephemeral=is_ephemeral)
    cluster.change("r", ephemeral=False)
    assert failover_policy.is_protected(cluster.view, "a") and "r" in group_of(cluster, "a")


def test_unkillable_one_off_fails_no_move_and_delays_only_one() -> None:
    cluster = with_one_off(shop({"a": "", "b": ""}), "", member=2)
    live = MagicMock(running=AsyncMock(kill=AsyncMock(side_effect=DriverError("Failed to kill container"))))
    runner = Runner.__new__(Runner)
    vars(runner).update(_node=cluster.node(2), _live={"r": live}, _unkillable=WeakSet(), transition=MagicMock())
    for _move in range(2):
        trio.run(runner.end_one_offs)
    live.running.kill.assert_awaited_once()


def test_service_moves_only_with_its_stack() -> None:
    cluster = shop({"a": "", "b": ""})
    with pytest.raises(Invalid, match='the stack "shop" runs on one member.*"lxd-node move a --target m2"'):
        volumes.carried(cluster.view, cluster["a"], 2)
    assert volumes.must_move_with(cluster.view, cluster["a"]) == [cluster["b"]]
    assert volumes.carried(cluster.view, cluster["a"], 2, group=["a", "b"]) == []


@pytest.mark.parametrize(
    ("name", "fields", "error"),
    [("c", {"member": 2}, "this stack is on m1"), ("a", {"phase": "moving"}, "the stack is moving")],
)
def test_instance_joins_only_where_the_stack_is(name: str, fields: dict[str, object], error: str) -> None:
    cluster = shop({"a": "", "b": "", "c": ""})
    cluster.change(name, **fields)
    with pytest.raises(NodeError, match=error):
        cluster.configure("c", SHOP)


def test_creation_fails_if_the_stack_has_left_meanwhile() -> None:
    cluster = shop({"a": "", "b": ""})
    cluster.change("b", phase="pending")
    cluster.change("a", member=2)
    assert stacks.member_of(cluster.view, "default", "shop") == 2
    with pytest.raises(Invalid, match="this stack is on m2"):
        cluster.change("b", phase="created")


@pytest.mark.parametrize(("is_protected", "value", "command"), [(False, "true", "protect"), (True, "", "unprotect")])
def test_protection_changes_only_for_the_whole_stack(is_protected: bool, value: str, command: str) -> None:
    cluster = shop({"a": "", "b": ""}, is_protected=is_protected)
    with pytest.raises(Invalid, match=f'"lxd-node {command} shop"'):
        cluster.configure("a", {"cluster.failover": value})
    cluster.configure("ab", {"cluster.failover": value})


def test_instance_that_joins_gets_the_protection_unless_it_cannot_fail_over() -> None:
    cluster = shop({"a": "", "b": "", "c": "", "d": ""}, is_protected=True)
    with pytest.raises(Invalid, match="protected as a whole"):
        cluster.configure("c", SHOP | {"cluster.failover": "false"})
    cluster.configure("c", SHOP)
    assert failover_policy.is_protected(cluster.view, "c")
    cluster.change("d", devices={"logs": {"type": "disk", "source": "/var/log", "path": "/logs"}})
    with pytest.raises(Invalid, match="mounts the host's /var/log"):
        cluster.configure("d", SHOP)


def test_stack_can_be_protected_while_a_service_is_being_created() -> None:
    cluster = shop({"a": "", "b": ""})
    cluster.change("b", phase="pending")
    cluster.configure("a", PROTECTED)
    cluster.change("b", phase="created")
    assert failover_policy.is_protected(cluster.view, "b")


def test_protected_stack_can_be_changed_without_three_members() -> None:
    cluster = shop({"a": "", "b": "", "c": "", "d": ""}, is_protected=True)
    cluster.commit(lambda tx: tx.delete(MEMBERS, "3"))
    cluster.change("a", devices={"tpm": {"type": "tpm"}})
    cluster.configure("c", SHOP)
    with pytest.raises(Invalid, match="needs three voters"):
        cluster.configure("d", PROTECTED)


def test_only_a_stack_fails_over_with_a_volume_that_it_shares_on_ceph() -> None:
    cluster = shop({"a": "x", "b": "x"}, is_protected=True, driver="ceph")
    assert failover_policy.group_obstacle(cluster.view, cluster["a"]) == ""
    with pytest.raises(Invalid, match="also attached to a, which is not in the same stack"):
        cluster.configure("b", {"stack.name": ""})


def test_stack_on_ceph_gets_one_target() -> None:
    cluster = shop({"a": "", "b": ""}, is_protected=True, driver="ceph")
    node = cluster.node(1)
    node.members = Mock(reachable=lambda: {2, 3}, stopping=set, failed_pools=lambda _member: ())
    assert [targets.choose_target(node, cluster["b"], {"a": member}) for member in (2, 3)] == [2, 3]


@pytest.mark.parametrize(("stack", "member"), [("shop", 1), ("new", 3)])
def test_new_service_is_placed_with_its_stack(stack: str, member: int) -> None:
    cluster = shop({"a": "", "b": ""})
    node = cluster.node(1)
    node.members = Mock(
        online=lambda: [record for _id, record in cluster.view.all(MEMBERS)], memory=dict, reachable=set
    )
    launching = placement.Workload("default", config={"stack.name": "new"})
    workload = placement.Workload("default", config={"stack.name": stack})
    assert placement.choose_member(cluster.view, node, workload, planned=[(3, launching)]) == member


def late(name: str, stack: str, reason: str = "its replica is late", **fields: Any) -> tuple[Instance, Finding]:
    message = f'Instance "{name}": {reason}'
    finding = Finding(FindingType.CANNOT_FAIL_OVER, "moderate", message, f"Fix {name}", name, **fields)
    return Instance(name, 1, config={"stack.name": stack} if stack else {}), finding


@pytest.mark.parametrize(
    ("findings", "expected"),
    [
        ([late("b", "shop"), late("a", "shop")], {"stack shop": 'Stack "shop" (a, b): its replica is late'}),
        (
            [late("a", "shop"), late("b", "shop", "it is ephemeral")],
            {"stack shop": 'In stack "shop": Instance "a": its replica is late. Instance "b": it is ephemeral'},
        ),
        (
            [late("a", ""), late("b", "shop")],
            {
                "a": 'Instance "a": its replica is late',
                "stack shop": 'In stack "shop": Instance "b": its replica is late',
            },
        ),
    ],
)
def test_problem_of_a_stack_is_one_finding(findings: list[tuple[Instance, Finding]], expected: dict[str, str]) -> None:
    assert {finding.subject: finding.message for finding in stack_findings.merge(findings)} == expected


def test_stack_is_down_if_any_service_is() -> None:
    [finding] = stack_findings.merge([late("a", "shop"), late("b", "shop", is_outage=True)])
    assert (finding.get_impact(), finding.remedy) == ("down", "Fix b")


def test_each_failover_of_a_stack_is_an_event_of_its_own() -> None:
    events = [late(name, "shop", f"failed over at {hour}", is_event=True) for name in "ab" for hour in (5, 6)]
    assert len({finding.subject for finding in stack_findings.merge(events)}) == 2


@pytest.mark.parametrize(
    ("type", "labels"),
    [
        (FindingType.BACKUP_FAILED, ["stack default/shop", "instance default/c"]),
        (FindingType.RESTORE_TEST_FAILED, [f"instance default/{name}" for name in "abc"]),
    ],
)
def test_failed_backup_of_a_stack_is_one_finding(type: FindingType, labels: list[str]) -> None:
    stack_of = {"a": "shop", "b": "shop", "c": ""}
    subjects = (
        Subject("instance", name, "default", name, 1, "@daily", stack=stack) for name, stack in stack_of.items()
    )
    findings = backup_checks.findings_for(Mock(), "vault", type, [Mock(subject=subject) for subject in subjects])
    assert [finding.subject for finding in findings] == [f"vault: {label}" for label in labels]


@pytest.mark.parametrize(("type", "cause"), [(FindingType.BACKUP_OVERDUE, "m2"), (FindingType.BACKUP_FAILED, "")])
def test_overdue_backup_belongs_to_the_incident_of_its_member(
    monkeypatch: pytest.MonkeyPatch, type: FindingType, cause: str
) -> None:
    monkeypatch.setattr(backup_checks, "name_of", lambda _view, member: f"m{member}")
    subject = Subject("instance", "a", "default", "a", 2, "@daily", stack="shop")
    [finding] = backup_checks.findings_for(Mock(), "vault", type, [Mock(subject=subject)])
    assert finding.cause == cause


def test_table_shows_a_stack_together(capsys: pytest.CaptureFixture[str]) -> None:
    rows = [{"name": "a", "stack": "shop"}, {"name": "b", "stack": ""}, {"name": "c", "stack": "shop"}]
    show(rows, ("name",), "table")
    assert capsys.readouterr().out.split() == "STACK NAME shop a shop c - b".split()
    show(rows, ("name",), "csv")
    assert capsys.readouterr().out.split() == ["a", "b", "c"]
