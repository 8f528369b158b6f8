"""Track problems over time, and decide what each notification channel still has to be told.

There is no queue of messages. The `Ledger` records the problems and what each channel was last told, and a message is
the difference between the two. A flood of changes, or a receiver that is down, therefore needs no more memory than the
problems themselves.
"""

import hashlib
import math
from collections.abc import Collection, Iterable, Mapping

import msgspec
from msgspec.structs import replace

from lxdnode.drivers.config import is_true, split_list
from lxdnode.node.notifications import channels
from lxdnode.node.records.notifications import (
    MEMBER_OFFLINE,
    OUTDATED,
    RESOLVED,
    SEVERITIES,
    Channel,
    Delivery,
    Problem,
)

KEEP_ENDED = 86400.0
"""Seconds for which an ended problem is kept. The notification of its end is retried for that long."""
MAX_ENDED = 2000
_MAX_DELAY = 3600.0
"""The longest time in seconds for which a flapping problem must stay away to count as ended."""
_CALM = 2 * _MAX_DELAY
"""A problem that returns after more seconds than this is not flapping."""
_REBOOT = 3600.0
"""Seconds for which a member may stay away before a channel that skips its story is told of the consequences."""


def key_of(problem: Problem) -> str:
    """Return the key that identifies a problem over time. An event has the same key whichever member reports it."""
    identity = (0 if problem.is_event else problem.member, problem.type, problem.subject)
    return hashlib.sha256(msgspec.json.encode(identity)).hexdigest()[:16]


class Ledger(msgspec.Struct):
    """The known problems of the cluster, and what each notification channel has been told about them.

    Problems are keyed by `key_of`, and channels by ID. Times are Unix times.
    """

    problems: dict[str, Problem] = {}
    deliveries: dict[str, Delivery] = {}

    def copy(self) -> "Ledger":
        """Return an independent copy of the recorded problems and deliveries."""
        return Ledger(dict(self.problems), dict(self.deliveries))

    def open_keys(self, member: int) -> set[str]:
        """Return the keys of a member's current problems. Member 0 stands for the cluster-wide problems."""
        return {key for key, problem in self.problems.items() if problem.member == member and not problem.ended_at}

    def update(self, member: int, found: Iterable[Problem], now: float, skipped: Collection[str] = ()) -> None:
        """Record all current problems of a member.

        Any earlier problem of the member that is not in `found` has ended, unless its check is in `skipped`.
        """
        current = {key_of(problem): problem for problem in found}
        for key in self.open_keys(member) - current.keys():
            if self.problems[key].check not in skipped:
                self.problems[key] = replace(self.problems[key], ended_at=now)
        for key, problem in current.items():
            self.problems[key] = _seen_again(self.problems.get(key), problem, now)

    def prune(self, channel_ids: Collection[str], now: float) -> float:
        """Forget old problems and deleted channels. Return the time at which the next problem can be forgotten."""
        ended = sorted(
            ((problem.ended_at, key) for key, problem in self.problems.items() if problem.ended_at), reverse=True
        )
        kept = [(at, key) for at, key in ended[:MAX_ENDED] if at + KEEP_ENDED > now]
        for _at, key in ended[len(kept) :]:
            del self.problems[key]
        if not channel_ids:
            self.problems.clear()
        for key, problem in self.problems.items():
            if any(id not in channel_ids for id in problem.sent):
                sent = {id: told for id, told in problem.sent.items() if id in channel_ids}
                self.problems[key] = replace(problem, sent=sent)
        self.deliveries = {id: delivery for id, delivery in self.deliveries.items() if id in channel_ids}
        return kept[-1][0] + KEEP_ENDED if kept else math.inf

    def due(self, id: str, channel: Channel, now: float, silent: Collection[str] = ()) -> tuple[list[Problem], float]:
        """Return the problems to send to a channel now, and the time at which the next problem is due.

        Args:
            silent: The names of the members that do not respond. A problem that such a member may have caused is held
                back until the member's incident is reported.
        """
        stories = {problem.subject: problem for problem in self.problems.values() if problem.type == MEMBER_OFFLINE}
        rules = _Rules(id, channel, stories, silent)
        times = [(rules.due_at(problem), problem) for problem in self.problems.values()]
        due = [problem for at, problem in times if at <= now]
        # An instance takes its problem along to another member, so the end on the old one is none.
        going_on = {
            (problem.type, problem.subject) for problem in self.problems.values() if _is_open_on_instance(problem)
        }

        def is_silent(problem: Problem) -> bool:
            if problem.is_event:
                return rules.is_in_story(problem)
            is_told_end = bool(problem.ended_at) and id in problem.sent
            return is_told_end and (not rules.sends_resolved or (problem.type, problem.subject) in going_on)

        self.mark_sent(id, filter(is_silent, due))  # The end is recorded without a message, so a recurrence is sent.
        later = min((at for at, _problem in times if at > now), default=math.inf)
        return [problem for problem in due if not is_silent(problem)], later

    def mark_sent(self, id: str, problems: Iterable[Problem]) -> None:
        """Record that a channel was told of `problems`. The problems may have changed since they were sent."""
        for told in problems:
            if (problem := self.problems.get(key := key_of(told))) is not None:
                state = RESOLVED if told.ended_at else told.severity
                self.problems[key] = replace(problem, sent=problem.sent | {id: state})


def _is_open_on_instance(problem: Problem) -> bool:
    return not problem.ended_at and problem.entity_url.startswith("/1.0/instances/")


def _seen_again(old: Problem | None, new: Problem, now: float) -> Problem:
    if old is None:
        return replace(new, started_at=now, ended_at=0.0, recurrences=0, sent={})
    if old.is_event:
        return replace(old, member=new.member, ended_at=0.0)
    if not old.ended_at:
        # A message may contain an age or a percentage, and each change would be a write to the database.
        if _essence(old) == _essence(new):
            return old
        return replace(new, started_at=old.started_at, recurrences=old.recurrences, sent=_still_told(old, new))
    sent = _still_told(old, new)
    recurrences = old.recurrences + 1 if now - old.ended_at < _CALM else 0
    return replace(new, started_at=old.started_at if sent else now, recurrences=recurrences, sent=sent)


def _essence(problem: Problem) -> tuple[object, ...]:
    return problem.severity, problem.cause, problem.progress, problem.is_provisional


def _still_told(old: Problem, new: Problem) -> dict[str, str]:
    """Return what the channels know of a problem that goes on or returns."""
    has_progressed = not set(new.progress.split()) <= set(old.progress.split())
    return {id: OUTDATED if has_progressed else told for id, told in old.sent.items() if told != RESOLVED}


class _Rules:
    """A channel's settings that decide what is sent, and when. `stories` has the offline members by name."""

    def __init__(self, id: str, channel: Channel, stories: Mapping[str, Problem], silent: Collection[str]) -> None:
        self._id = id
        self._created_at = channel.created_at
        self._own_url = channels.url(channel.name)
        self._ignored = {type.lower() for type in split_list(channels.setting(channel, "ignore"))}
        self._severities = SEVERITIES[_rank(channels.setting(channel, "severity")) :]
        self._delay = int(channels.setting(channel, "resolved.delay"))
        self.sends_resolved = is_true(channels.setting(channel, "resolved"))
        self._stories = stories
        self._silent = () if MEMBER_OFFLINE.lower() in self._ignored else silent

    def due_at(self, problem: Problem) -> float:
        told = problem.sent.get(self._id)
        if told is None and not self._wants(problem):
            return math.inf
        if problem.is_event:
            return self._release_at(problem) if told is None else math.inf
        if not problem.ended_at:
            is_news = told is None or told in (RESOLVED, OUTDATED) or _rank(told) < _rank(problem.severity)
            return self._release_at(problem) if is_news and self._wants(problem) else math.inf
        return math.inf if told in (None, RESOLVED) else self._end_at(problem)

    def is_in_story(self, event: Problem) -> bool:
        """Return whether the channel has heard of a failover in the story of its former member."""
        story = self._stories.get(event.cause)
        if story is None or not story.progress or story.sent.get(self._id) in (None, OUTDATED):
            return False
        return event.started_at <= (story.ended_at or math.inf)

    def _end_at(self, problem: Problem) -> float:
        return problem.ended_at + min(self._delay << min(problem.recurrences, 12), _MAX_DELAY)

    def _release_at(self, problem: Problem) -> float:
        """Return when news may be sent. A consequence of a member's failure is sent only if it outlasts that."""
        if problem.type == MEMBER_OFFLINE:
            return math.inf if problem.is_provisional else 0.0
        story = self._stories.get(problem.cause)
        if problem.cause in self._silent:
            is_skipped = story and not story.ended_at and not self._wants(story)
            return story.started_at + _REBOOT if story and is_skipped else math.inf
        if story is None or story.sent.get(self._id) in (None, RESOLVED):
            return 0.0
        return self._end_at(story) if story.ended_at else math.inf

    def _wants(self, problem: Problem) -> bool:
        return (
            (problem.is_event or problem.severity in self._severities)
            and problem.type.lower() not in self._ignored
            and problem.entity_url != self._own_url  # A message that arrives would disprove its own content.
            and not 0 < problem.ended_at < self._created_at
        )


def _rank(severity: str) -> int:
    return SEVERITIES.index(severity)
