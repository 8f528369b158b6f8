"""What a notification channel is told and when, and which configurations it accepts."""

import math
from typing import Any

import pytest
from msgspec.structs import replace

from lxdnode.node.errors import Invalid
from lxdnode.node.notifications import channels, messages
from lxdnode.node.notifications.ledger import KEEP_ENDED, MAX_ENDED, Ledger
from lxdnode.node.records.notifications import MEMBER_OFFLINE, NO_QUORUM, Channel, Problem
from lxdnode.node.store.tables import Tx, View
from lxdnode.raft.fsm.state import State

FULL = Problem(type="Low disk space", severity="moderate", check="disk-space", member=1)
FAILOVER = Problem(type="Instance has failed over", subject="web: 1", is_event=True, member=1)
MAIL = {"smtp.host": "mail.example.com", "email.from": "a@example.com", "email.to": "b@example.com"}


def send(ledger: Ledger, now: float, config: dict[str, str] | None = None, silent: tuple[str, ...] = ()) -> list[str]:
    """Deliver what is due, and return the severity of each problem, or "ended"."""
    due = ledger.due("id", Channel(name="ops", type="webhook", config=config or {}), now, silent)[0]
    ledger.mark_sent("id", due)
    return ["ended" if problem.ended_at else problem.severity for problem in due]


def test_problem_is_sent_when_it_begins_worsens_and_has_stayed_away() -> None:
    ledger = Ledger()
    told = []
    for now, severity in enumerate(("moderate", "moderate", "high", "moderate", "high"), 1):
        fields: dict[str, Any] = {"severity": severity, "message": f"used {now}%"}
        ledger.update(1, [Problem(type="Low disk space", member=1, **fields)], now)
        told += send(ledger, now)
    assert told == ["moderate", "high"]
    ledger.update(1, [], 100)
    assert [send(ledger, now) for now in (159, 160, 161)] == [[], ["ended"], []]


@pytest.mark.parametrize(("url", "told"), [("/1.0/instances/web", []), ("/1.0/storage-pools/web", ["ended"])])
def test_problem_of_an_instance_does_not_end_by_changing_its_member(url: str, told: list[str]) -> None:
    ledger = Ledger()
    for member in (1, 2):
        ledger.update(member, [Problem(type="Broken", subject="web", entity_url=url, member=member)], member)
    assert send(ledger, 3) == ["low", "low"]
    ledger.update(1, [], 4)
    assert send(ledger, 1000) == told
    ledger.update(2, [], 1001)
    assert send(ledger, 2000) == ["ended"]


def test_skipped_check_and_another_member_end_nothing() -> None:
    ledger = Ledger()
    ledger.update(1, [FULL], 1)
    ledger.update(1, [], 2, skipped=["disk-space"])
    ledger.update(2, [], 3)
    assert send(ledger, 1000) == ["moderate"]


def test_flapping_for_a_day_causes_few_messages() -> None:
    ledger = Ledger()
    told = []
    for minute in range(1, 24 * 60):
        ledger.update(1, [FULL] if minute % 10 < 5 else [], minute * 60)
        told += send(ledger, minute * 60)
    assert told == ["moderate", "ended"] * 3 + ["moderate"]
    assert send(ledger, 25 * 3600) == ["ended"]


def test_recurrence_is_sent_although_the_end_is_not() -> None:
    ledger = Ledger()
    told = []
    for now, found in ((1, [FULL]), (2, []), (100, []), (200, [FULL])):
        ledger.update(1, found, now)
        told += send(ledger, now, {"resolved": "false"})
    assert told == ["moderate", "moderate"]


def test_problem_that_returns_while_its_end_is_being_sent_is_sent_again() -> None:
    ledger = Ledger()
    ledger.update(1, [FULL], 1)
    send(ledger, 1)
    ledger.update(1, [], 2)
    in_flight = ledger.due("id", Channel(name="ops", type="webhook"), 100)[0]
    ledger.update(1, [FULL], 101)
    ledger.mark_sent("id", in_flight)
    assert send(ledger, 102) == ["moderate"]


def test_event_passes_the_severity_and_is_sent_once_wherever_it_is_found() -> None:
    ledger = Ledger()
    ledger.update(1, [FULL, FAILOVER], 1)
    assert send(ledger, 1, {"severity": "high", "ignore": "instance has failed over"}) == []
    assert send(ledger, 1, {"severity": "high"}) == ["low"]
    ledger.update(1, [], 2)
    ledger.update(2, [Problem(type=FAILOVER.type, subject=FAILOVER.subject, is_event=True, member=2)], 3)
    ledger.update(2, [], 4)
    assert send(ledger, 1000, {"severity": "high"}) == []


def test_end_is_not_sent_if_the_start_was_not() -> None:
    ledger = Ledger()
    ledger.update(1, [FULL], 1)
    ledger.update(1, [], 2)
    assert send(ledger, 1000) == []


PENDING = Problem(type=MEMBER_OFFLINE, subject="m1", severity="high", cause="m1", is_provisional=True)
OVERDUE = replace(PENDING, is_provisional=False)
STORY = replace(OVERDUE, progress="web")
MOVED = replace(FAILOVER, cause="m1", member=0)
DIVERGED = Problem(type="Diverged data", severity="moderate", cause="m1")
AWAY = ("m1",)


@pytest.mark.parametrize(
    ("steps", "config"),
    [
        pytest.param(
            [
                ([PENDING], AWAY, []),
                ([PENDING, MOVED, DIVERGED], AWAY, []),
                ([STORY, MOVED, DIVERGED], AWAY, ["high"]),
                ([MOVED], (), []),
                ([MOVED], (), ["ended"]),
            ],
            {},
            id="one message for a power cut, and one for its end",
        ),
        pytest.param(
            [([STORY, DIVERGED], AWAY, ["high"]), ([DIVERGED], (), []), ([DIVERGED], (), ["ended", "moderate"])],
            {},
            id="what outlasts the incident comes with its end",
        ),
        pytest.param(
            [([OVERDUE], AWAY, ["high"]), ([STORY, MOVED], AWAY, ["high"]), ([STORY, MOVED], AWAY, [])],
            {},
            id="a late failover is told as well",
        ),
        pytest.param(
            [([PENDING, MOVED], AWAY, []), ([MOVED], (), ["low"]), ([MOVED], (), [])],
            {},
            id="a failover is told although its member returned before the story",
        ),
        pytest.param(
            [([STORY, MOVED], AWAY, ["low"])], {"ignore": MEMBER_OFFLINE}, id="nothing waits for an ignored story"
        ),
        pytest.param([([STORY, replace(FULL, member=0)], AWAY, ["high", "moderate"])], {}, id="other causes"),
    ],
)
def test_incident_is_sent_as_one_story(steps: list[tuple[Any, Any, list[str]]], config: dict[str, str]) -> None:
    ledger = Ledger()
    for minute, (found, silent, expected) in enumerate(steps, 1):
        ledger.update(0, found, 60 * minute)
        assert send(ledger, 60 * minute, config, silent) == expected, minute


def test_story_below_the_severity_of_a_channel_hides_its_consequences_only_for_a_reboot() -> None:
    ledger = Ledger()
    ledger.update(0, [replace(OVERDUE, severity="low"), DIVERGED], 1)
    assert send(ledger, 600, {"severity": "moderate"}, AWAY) == []
    assert send(ledger, 4000, {"severity": "moderate"}, AWAY) == ["moderate"]


def test_return_of_the_quorum_does_not_say_that_services_are_down() -> None:
    ended = Problem(type=NO_QUORUM, message="m1 lost the quorum. web may be down", started_at=1, ended_at=2)
    message = messages.compose(View(State()), 1, Channel(name="ops", type="webhook"), [ended])
    assert message.text.endswith("UTC: The cluster has a quorum again.")


def test_storm_fits_one_message_and_is_forgotten() -> None:
    ledger = Ledger()
    storm = [Problem(type="Orphaned volume", subject=str(n), message="x" * 200) for n in range(2 * MAX_ENDED)]
    ledger.update(0, [*storm, Problem(type="Storage pool unavailable", severity="high")], 1)
    channel = Channel(name="ops", type="webhook", config={"label": "prod"})
    message = messages.compose(View(State()), 1, channel, ledger.due("id", channel, 1)[0])
    assert message.title == f"[prod] Storage pool unavailable, and {len(storm)} more"
    assert (len(message.items), message.omitted) == (100, len(storm) - 99)
    assert len(message.text) < 4000
    ledger.update(0, [], 2)
    assert ledger.prune({"id"}, 3) == 2 + KEEP_ENDED
    assert len(ledger.problems) == MAX_ENDED
    assert ledger.prune({"id"}, 2 + KEEP_ENDED) == math.inf
    assert ledger.problems == {}


@pytest.mark.parametrize(
    ("type", "config", "error"),
    [
        ("pager", {}, 'use "webhook" or "email"'),
        ("webhook", {"webhook.url": "(hidden)"}, "needs webhook.url"),
        ("webhook", {"webhook.url": "ftp://host/s3cret"}, "must be an http or https URL"),
        ("webhook", {"webhook.url": "https://host:s3cret/"}, "must be an http or https URL"),
        ("webhook", {"webhook.url": "https://host/", "webhook.authorization": "s3cret\r\nX: y"}, "printable ASCII"),
        ("webhook", {"webhook.url": "https://host/", "smtp.password": "s3cret"}, 'Invalid key "smtp.password"'),
        ("email", MAIL | {"email.to": "a@b.c\nBcc: d@e.f"}, "is not an email address"),
        ("email", MAIL | {"smtp.host": "mail.example.com:25"}, "Set the port in smtp.port"),
        ("email", MAIL | {"smtp.password": "s3cret"}, "Set both"),
        ("email", MAIL | {"smtp.username": "u", "smtp.password": "s3cret", "smtp.security": "none"}, "unencrypted"),
    ],
)
def test_bad_configuration_is_refused_without_quoting_a_secret(type: str, config: dict[str, str], error: str) -> None:
    tx = Tx(State())
    with pytest.raises(Invalid, match=error) as caught:
        channels.create(tx, "ops", type, "", config)
    assert "s3cret" not in str(caught.value)
