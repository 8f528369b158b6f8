"""The story of each phase of an incident, the findings that belong to it, and how `lxd-node status` prints both."""

import time
from collections.abc import Iterator
from typing import Any
from unittest.mock import Mock

import click
import msgspec
import pytest

from lxdnode.node.cli import status as command
from lxdnode.node.diagnostics.finding_types import FindingType
from lxdnode.node.diagnostics.incidents import Absence, Affected, Facts, Outcome, tell
from lxdnode.node.diagnostics.status import ClusterFinding, ClusterStatus, group
from lxdnode.node.records.failover import PastFailover

AT = "1970-01-01 05:22:00 UTC"
SINCE = 5 * 3600 + 22 * 60


def service(name: str, outcome: Outcome, location: str = "alpha", lost: int = 0) -> Affected:
    return Affected(name, "default", name == "shop", outcome, location, lost_seconds=lost)


def alpha(*instances: Affected, **flags: bool) -> Absence:
    return Absence("alpha", SINCE, instances, **flags)


WEB = service("web", "recovered", "beta", 7)
SHOP = service("shop", "recovered", "beta", 9)
CACHE = service("cache", "down")
BETA = Absence("beta", SINCE, [service("db", "down", "beta")])


@pytest.mark.parametrize(
    ("facts", "expected"),
    [
        (Facts([]), []),
        (Facts([alpha()]), [("failed", False, f"alpha failed at {AT}. No service is affected")]),
        (
            Facts([alpha(service("web", "failing_over"), CACHE)]),
            [("failing_over", True, f"alpha failed at {AT}. web is about to start on another member. cache is down")],
        ),
        (
            Facts([alpha(WEB, SHOP, SHOP, CACHE)]),
            [
                (
                    "failed",
                    True,
                    f"alpha failed at {AT}. shop and web run again on beta, and may lack up to 9 seconds of writes. "
                    "cache is down",
                )
            ],
        ),
        (
            Facts([alpha(SHOP, service("shop", "failing_over", "beta"))]),
            [("failing_over", True, f"alpha failed at {AT}. shop is about to start on another member")],
        ),
        (
            Facts([alpha(service("web", "stranded"))]),
            [("failed", True, f"alpha failed at {AT}. web is down, and cannot fail over")],
        ),
        (
            Facts([alpha(service("web", "unprotected", "beta"))]),
            [("failed", False, f"alpha failed at {AT}. web keeps running, but could not fail over now")],
        ),
        (
            Facts([alpha(WEB, is_back=True, has_diverged_data=True)]),
            [
                (
                    "returned",
                    False,
                    f"alpha failed at {AT}, and is back. web runs again on beta, and may lack up to 7 seconds of "
                    "writes. alpha has kept its own copy as diverged data",
                )
            ],
        ),
        (
            Facts([alpha(service("web", "recovered", "beta"), is_planned=True)]),
            [("shut_down", False, f"alpha was shut down at {AT}. web runs again on beta, and no data was lost")],
        ),
        (
            Facts([alpha(CACHE), BETA]),
            [
                ("failed", True, f"alpha failed at {AT}. cache is down"),
                ("failed", True, f"beta failed at {AT}. db is down"),
            ],
        ),
        (
            Facts([alpha(CACHE), BETA], "gamma", [service("web", "down", "gamma")]),
            [
                (
                    "no_quorum",
                    True,
                    f"gamma lost the quorum at {AT}, because it cannot reach alpha and beta. Nothing can be changed "
                    "through gamma. web has to stop here, so that no second copy can run. cache and db may be down",
                )
            ],
        ),
    ],
)
def test_story(facts: Facts, expected: list[tuple[str, bool, str]]) -> None:
    assert [(incident.phase, incident.is_outage, incident.story) for incident in tell(facts)] == expected


def past(at: float, failed_at: float = 0.0) -> PastFailover:
    return Mock(spec=PastFailover, at=at, failed_at=failed_at)


@pytest.mark.parametrize(
    ("is_planned", "failover", "expected"),
    [
        pytest.param(False, past(SINCE + 20, failed_at=SINCE), True, id="after the failure"),
        pytest.param(False, past(SINCE - 20), False, id="a handover before the failure"),
        pytest.param(True, past(SINCE - 20), True, id="a handover during the shutdown"),
        pytest.param(True, past(SINCE - 100, failed_at=SINCE - 120), False, id="a reboot after a crash"),
    ],
)
def test_absence_tells_only_of_its_own_failovers(is_planned: bool, failover: PastFailover, expected: bool) -> None:
    assert alpha(is_planned=is_planned).explains(failover) is expected


def finding(type: FindingType, cause: str, **fields: Any) -> ClusterFinding:
    return ClusterFinding(type, "high", fields.pop("message", type.value), "Repair it", cause=cause, **fields)


@pytest.mark.parametrize(
    ("is_back", "type", "cause", "belongs"),
    [
        (False, FindingType.CANNOT_FAIL_OVER, "alpha", True),
        (False, FindingType.CANNOT_FAIL_OVER, "beta", False),
        (False, FindingType.DISK_SPACE_LOW, "", False),
        (True, FindingType.CANNOT_FAIL_OVER, "alpha", False),
        (True, FindingType.DIVERGED_DATA, "alpha", True),
    ],
)
def test_finding_belongs_to_the_incident_of_its_cause(
    is_back: bool, type: FindingType, cause: str, belongs: bool
) -> None:
    [assigned], kept = group([finding(type, cause)], tell(Facts([alpha(is_back=is_back)])))
    assert (assigned.incident, len(kept)) == ((0, 1) if belongs else (None, 0))


@pytest.fixture
def in_tokyo() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "JST-9")
        time.tzset()
        yield
    time.tzset()


@pytest.mark.usefixtures("in_tokyo")
@pytest.mark.parametrize(("is_acknowledged", "heading"), [(False, "DOWN"), (True, "ACKNOWLEDGED")])
def test_status_prints_the_story_in_local_time_above_its_details(
    capsys: pytest.CaptureFixture[str], is_acknowledged: bool, heading: str
) -> None:
    incidents = tell(Facts([alpha(CACHE)]))
    story = incidents[0].story
    findings = [
        finding(FindingType.MEMBER_OFFLINE, "alpha", message=story, impact="down", is_acknowledged=is_acknowledged),
        finding(FindingType.DIVERGED_DATA, "alpha", impact="risk", is_acknowledged=is_acknowledged),
    ]
    with click.Context(command.status):
        command._print(msgspec.to_builtins(ClusterStatus(*group(findings, incidents), {}, {})))
    assert capsys.readouterr().out == (
        f"{heading}\n  alpha failed at 1970-01-01 14:22:00 JST. cache is down.\n    Fix: Repair it\n\n"
        "    Diverged data\n      Fix: Repair it\n\n"
    )
