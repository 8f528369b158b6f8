"""Compose the message for a list of problems. doc/notifications.md documents its fields."""

import socket
from collections.abc import Sequence
from datetime import UTC, datetime

import msgspec

from lxdnode.node.machinery.timeutil import to_datetime
from lxdnode.node.members.db import is_clustered, members, name_of
from lxdnode.node.notifications import channels
from lxdnode.node.notifications.ledger import key_of
from lxdnode.node.records.notifications import (
    MEMBER_OFFLINE,
    NO_QUORUM,
    RESOLVED,
    SEVERITIES,
    Channel,
    Problem,
    Severity,
)
from lxdnode.node.store.tables import View

_MAX_ITEMS = 100
_MAX_TEXT = 3500
"""Characters after which `text` lists no more items. Chat servers split or refuse longer messages."""


class Item(msgspec.Struct):
    """One problem in a message. `status` is `firing`, `resolved` or `event`."""

    id: str
    status: str
    type: str
    severity: Severity
    message: str
    remedy: str
    location: str
    entity_url: str
    started_at: datetime
    ended_at: datetime | None


class Message(msgspec.Struct):
    """The JSON for a webhook. An email has `title` as its subject. `omitted` counts the items that did not fit."""

    title: str
    text: str
    label: str
    sender: str
    sent_at: datetime
    items: list[Item]
    omitted: int


def compose(view: View, member: int, channel: Channel, problems: Sequence[Problem]) -> Message:
    """Return the message with which `member` reports problems, the most urgent first."""
    sender = _location(view, member)
    label = channels.setting(channel, "label") or sender
    ordered = sorted(problems, key=_urgency)
    items = [_item(view, problem) for problem in ordered[:_MAX_ITEMS]]
    first = items[0]
    title = f"[{label}] {'Resolved: ' * (first.status == RESOLVED)}{first.type}"
    if len(problems) > 1:
        title += f", and {len(problems) - 1} more"
    paragraphs = [title]
    for index, item in enumerate(items):
        if index and sum(map(len, paragraphs)) + len(describe(item)) > _MAX_TEXT:
            break
        paragraphs.append(describe(item))
    if unlisted := len(problems) - len(paragraphs) + 1:
        paragraphs.append(describe_omitted(unlisted))
    return Message(title, "\n\n".join(paragraphs), label, sender, datetime.now(UTC), items, len(problems) - len(items))


def describe(item: Item) -> str:
    """Return the paragraph of text that describes one problem in a notification."""
    place = f" on {item.location}" if item.location else ""
    if item.ended_at:
        return f"RESOLVED{place}, from {item.started_at:%F %T} to {item.ended_at:%F %T} UTC: {item.message}."
    return f"{item.severity.upper()}{place}: {item.message}. {item.remedy}"


def describe_omitted(count: int) -> str:
    """Return the paragraph that says how many problems a notification's text has left out."""
    return f"And {count} more. Run: lxd-node warning list"


def _urgency(problem: Problem) -> tuple[bool, int, float]:
    return _status(problem) == RESOLVED, -SEVERITIES.index(problem.severity), problem.started_at


def _status(problem: Problem) -> str:
    return "event" if problem.is_event else RESOLVED if problem.ended_at else "firing"


def _location(view: View, member: int) -> str:
    return name_of(view, member) if is_clustered(view) else socket.gethostname()


def _item(view: View, problem: Problem) -> Item:
    status = _status(problem)
    message = problem.message
    if status == RESOLVED and problem.type == MEMBER_OFFLINE:  # The story would say that services are down.
        is_member = any(member.name == problem.subject for member in members(view))
        message = f"{problem.subject} {'is back' if is_member else 'was removed from the cluster'}"
    elif status == RESOLVED and problem.type == NO_QUORUM:
        message = "The cluster has a quorum again"
    return Item(
        id=key_of(problem),
        status=status,
        type=problem.type,
        severity=problem.severity,
        message=message,
        remedy=problem.remedy,
        location=_location(view, problem.member) if problem.member else "",
        entity_url=problem.entity_url,
        started_at=to_datetime(problem.started_at),
        ended_at=to_datetime(problem.ended_at) if status == RESOLVED else None,
    )
