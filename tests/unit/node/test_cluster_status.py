"""How findings are worded and merged for `lxd-node status`, and how it copes with a check that hangs."""

from pathlib import Path
from typing import Any
from unittest.mock import MagicMock

import msgspec
import pytest
import trio

from lxdnode.drivers.linux.idmap import Range
from lxdnode.node.diagnostics import checks, task_checks
from lxdnode.node.diagnostics.cluster_checks import instances_on
from lxdnode.node.diagnostics.finding_types import FindingType
from lxdnode.node.diagnostics.findings import Context, Finding, Recorded, Report
from lxdnode.node.diagnostics.status import merge
from lxdnode.node.diagnostics.warnings import Warnings
from lxdnode.node.instances import db as instance_db
from lxdnode.node.machinery.tasks import Subject, TaskRunner
from lxdnode.node.profiles import db as profile_db
from lxdnode.node.records.instances import INSTANCES, RUNNING, STOPPED
from lxdnode.node.records.profiles import Profile
from lxdnode.node.records.storage import KIND, POOLS, Pool
from lxdnode.node.store.tables import Tx
from lxdnode.raft.fsm.state import State


def with_instance(state: str, power: str) -> Tx:
    """Return a database in which member 1 has the instance `web`, whose ID is `id`."""
    tx = Tx(State())
    tx.put(POOLS, "p", Pool(name="default", driver="dir"))
    tx.register_name(KIND, "default", "p")
    profile_db.create(tx, Profile(name="default", devices={"root": {"type": "disk", "path": "/", "pool": "default"}}))
    host = instance_db.Host(1, 7, Range(65536, 65536))
    instance_db.reserve(tx, "id", instance_db.InstanceSpec(name="web"), host, "op")
    instance_db.mark_created(tx, "id")
    instance_db.transition(tx, "id", state, last_state__power=power)
    return tx


@pytest.mark.parametrize(("member", "power", "names"), [(1, "RUNNING", "web"), (1, "STOPPED", ""), (2, "RUNNING", "")])
async def test_silent_member_names_what_should_run_on_it(member: int, power: str, names: str) -> None:
    assert await instances_on(with_instance(STOPPED, power).preview(), member) == names


@pytest.mark.parametrize(
    ("acknowledged", "expected"),
    [({"m1": True, "m2": True}, True), ({"m1": True, "m2": False}, False), ({"m1": True}, False), ({}, False)],
)
def test_finding_is_acknowledged_only_if_it_is_on_each_member(acknowledged: dict[str, bool], expected: bool) -> None:
    reports = {member: Report([Finding("Risk", "high", "a risk", "", code="risk")]) for member in ("m1", "m2")}
    for member, is_acknowledged in acknowledged.items():
        reports[member].warnings = [Recorded("Risk", "", member, is_acknowledged)]
    [finding] = merge(reports)
    assert (finding.is_acknowledged, finding.warnings) == (expected, list(acknowledged))


@pytest.mark.parametrize(
    ("later", "is_acknowledged"),
    [
        ([{"message": "91% used"}], True),
        ([{"severity": "low"}], True),
        ([{"severity": "high"}], False),
        ([{"is_outage": True}], False),
        ([{"progress": "web"}], False),
        ([None, {}], False),
    ],
)
async def test_acknowledgement_hides_no_worse_or_new_occurrence(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    nursery: trio.Nursery,
    later: list[dict[str, Any] | None],
    is_acknowledged: bool,
) -> None:
    first = Finding("Full", "moderate", "90% used", "", code="full")
    found = [first]

    async def check(_context: Context) -> list[Finding]:
        return found

    for name in list(checks.CHECKS):
        monkeypatch.delitem(checks.CHECKS, name)
    monkeypatch.setitem(checks.CHECKS, "full", check)
    warnings = Warnings(MagicMock(node=MagicMock(directory=tmp_path, tasks=TaskRunner())))
    nursery.start_soon(warnings.run)
    await warnings.set_status((await warnings.check()).warnings[0].uuid, "acknowledged")
    for change in later:
        found = [] if change is None else [msgspec.structs.replace(first, **change)]
        report = await warnings.check()
    assert [warning.is_acknowledged for warning in report.warnings] == [is_acknowledged]


def test_findings_are_merged_and_the_worst_come_first() -> None:
    note = Finding("Note", "low", "a note", "", code="note")
    event = Finding("Event", "moderate", "an event", "", is_event=True, code="event")
    risk = Finding("Risk", "high", "a risk", "", code="risk")
    outage = Finding("Outage", "moderate", "for 20s", "", "m3", cluster_wide=True, is_outage=True, code="outage")
    later = Finding("Outage", "moderate", "for 21s", "", "m3", cluster_wide=True, is_outage=True, code="outage")
    merged = merge({"m1": Report([note, event, risk, outage]), "m2": Report([later, risk])})
    assert [(one.type, one.impact, one.members) for one in merged] == [
        ("Outage", "down", []),
        ("Risk", "risk", ["m1", "m2"]),
        ("Event", "notice", ["m1"]),
        ("Note", "notice", ["m1"]),
    ]


@pytest.mark.parametrize(
    ("other", "is_listed"),
    [("has a late replica: disk full", False), ("is unhealthy", True)],
)
async def test_failing_job_names_its_object_unless_another_finding_explains_it(other: str, is_listed: bool) -> None:
    tasks = TaskRunner()
    tasks.record("failover", Subject("replicate", INSTANCES.name, "id"), "disk full")
    context = MagicMock(view=with_instance(RUNNING, "RUNNING").preview())
    context.require_daemon().node = MagicMock(tasks=tasks, **{"operations.journal.error": ""})
    [failure] = await task_checks.check_tasks(context)
    assert failure.message == 'Failed to replicate instance "web": disk full'
    explained = Finding("Other", "low", other, "", entity_url="/1.0/instances/web", code="other")
    assert (failure in task_checks.without_repetitions([failure, explained])) == is_listed


async def test_check_that_hangs_delays_no_other(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, nursery: trio.Nursery, autojump_clock: trio.abc.Clock
) -> None:
    runs = []

    async def quick(_context: Context) -> list[Finding]:
        runs.append(trio.current_time())
        return [Finding("Quick", "low", f"run {len(runs)}", "", code="quick")]

    async def hanging(_context: Context) -> Any:
        await trio.sleep_forever()

    for name in list(checks.CHECKS):
        monkeypatch.delitem(checks.CHECKS, name)
    monkeypatch.setitem(checks.CHECKS, "quick", quick)
    monkeypatch.setitem(checks.CHECKS, "hanging", hanging)
    warnings = Warnings(MagicMock(node=MagicMock(directory=tmp_path, tasks=TaskRunner())))
    nursery.start_soon(warnings.run)
    for number in (1, 2):
        report = await warnings.check(patience=1)
        assert ([one.message for one in report.findings], report.pending) == ([f"run {number}"], ["hanging"])
    assert trio.current_time() == 2


def test_finding_keeps_the_code_that_a_newer_member_reports() -> None:
    reported = {"type": "A new title", "severity": "low", "message": "", "remedy": "", "code": "a_new_code"}
    assert msgspec.convert(reported, Finding).code == "a_new_code"


def test_web_ui_chooses_remedies_by_codes_that_exist() -> None:
    source = (Path(__file__).parents[3] / "api/web/src/findings.ts").read_text()
    table = source.partition("const REMEDIES = {")[2].partition("}")[0]
    used = {line.partition(":")[0].strip() for line in table.strip().splitlines()}
    assert "instance_down" in used
    assert used <= {Finding(type, "low", "", "").code for type in FindingType}
