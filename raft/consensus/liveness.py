"""Track each member's last contact, clock skew and status report. Kept in memory and not in the Raft log.

The leader distributes this data in its heartbeats. Followers send their reports and clocks in the responses.

A heartbeat has only what is unusual or has changed, so that a follower's traffic does not grow with the number of
members.
"""

from collections.abc import Callable, Collection
from dataclasses import dataclass, field

from lxdnode.raft.consensus.pysyncobj_adapter import HEARTBEAT, Message

CLOCK_CHECK_INTERVAL = 2.0  # Seconds between clock skew measurements of a member.
MAX_ROUND_TRIP = 0.5  # Discard slower round trips: the measurement error is half the round-trip time.
SILENT = 0.5  # Heartbeats omit the members that were heard from within this many seconds.
SKEW_STEP = 0.1  # Heartbeats omit the clock skews until one has changed by this many seconds.
RESEND_INTERVAL = 60.0  # Seconds after which a heartbeat repeats all reports and skews, in case any were dropped.
UNSET = float("-inf")


@dataclass(slots=True)
class Liveness:
    own: int
    started: float
    clock: Callable[[], float]  # Wall clock.
    skews: dict[int, float] = field(default_factory=dict)
    report: bytes = b""
    reports: dict[int, bytes] = field(default_factory=dict)
    _last_contact: dict[int, float] = field(default_factory=dict)
    _table: dict[int, float] = field(default_factory=dict)
    _table_at: float | None = None
    _sent_skews: dict[int, dict[int, float]] = field(default_factory=dict)
    _resent_at: dict[int, float] = field(default_factory=dict)
    _sent_to_leader: tuple[int, int, bytes] | None = None
    _sent_reports: dict[int, dict[int, bytes]] = field(default_factory=dict)
    _sent_at: dict[int, float] = field(default_factory=dict)
    _clock_asked_at: dict[int, float] = field(default_factory=dict)
    _clock_question: tuple[int, float] | None = None

    def record_contact(self, member: int, now: float) -> None:
        self._last_contact[member] = now

    def add_member(self, member: int, now: float) -> None:
        """Start tracking a new member, counting it as last heard from now."""
        self._last_contact.setdefault(member, now)

    def forget_link(self, member: int) -> None:
        """Forget which reports were sent to a member, because they may have been lost with its old connection."""
        self._resent_at.pop(member, None)
        if self._sent_to_leader is not None and self._sent_to_leader[0] == member:
            self._sent_to_leader = None

    def ages(self, members: Collection[int], now: float, leader: int | None) -> dict[int, float]:
        """Return the seconds since each member was last heard from by the leader.

        Without a leader, the more recent of the last leader's contact and this member's own is used.
        """
        ages = {member: now - self._last_contact.get(member, self.started) for member in members}
        if leader != self.own and self._table_at is not None:
            elapsed = now - self._table_at
            reported_ages = {member: self._table.get(member, 0.0) + elapsed for member in members}
            if leader is not None and leader in members:  # The leader may have joined while this member was offline.
                reported_ages[leader] = ages[leader]
            ages = (
                reported_ages
                if leader is not None
                else {member: min(ages[member], reported_ages[member]) for member in members}
            )
        ages[self.own] = 0.0
        return ages

    # Leader side.

    def fill_heartbeat(self, member: int, message: Message, members: Collection[int], now: float) -> None:
        """Add last-contact times, changed status reports and a periodic clock request to a member's heartbeat."""
        if now - self._sent_at.get(member, UNSET) < HEARTBEAT / 2:
            return
        self._sent_at[member] = now
        self.reports[self.own] = self.report
        if now - self._resent_at.get(member, UNSET) >= RESEND_INTERVAL:
            self._resent_at[member], self._sent_reports[member], self._sent_skews[member] = now, {}, {}
        known = self._sent_reports[member]
        if known != self.reports:
            message["reports"] = dict(self.reports.items() - known.items())
            known.update(self.reports)
        ages = self.ages(members, now, self.own)
        message["silent"] = {number: age for number, age in ages.items() if age > SILENT}
        if now - self._clock_asked_at.get(member, UNSET) >= CLOCK_CHECK_INTERVAL:
            self._clock_asked_at[member] = message["asked_at"] = now
            self.skews = {number: skew for number, skew in self.skews.items() if number in members} | {self.own: 0.0}
            if self._skews_differ(self._sent_skews[member]):
                message["skews"] = self._sent_skews[member] = dict(self.skews)

    def _skews_differ(self, sent: dict[int, float]) -> bool:
        if sent.keys() != self.skews.keys():
            return True
        return any(abs(skew - sent[number]) > SKEW_STEP for number, skew in self.skews.items())

    def on_response(self, member: int, message: Message, now: float) -> None:
        if message.get("resend"):
            self._resent_at.pop(member, None)  # A starting member may have ignored the earlier heartbeats.
        if "report" in message:
            self.reports[member] = message["report"]
        if "clock" in message and (round_trip := now - message["asked_at"]) <= MAX_ROUND_TRIP:
            self.skews[member] = message["clock"] - (self.clock() - round_trip / 2)

    # Follower side.

    def fill_response(self, leader: int, message: Message) -> None:
        """Add this follower's status report and wall-clock time to a heartbeat reply.

        The report is included only if the leader does not have it yet, and the time only if the leader requested it.
        """
        last_sent = (leader, message["term"], self.report)
        if last_sent != self._sent_to_leader:
            if self._sent_to_leader is None or self._sent_to_leader[:2] != last_sent[:2]:
                message["resend"] = True
            self._sent_to_leader = last_sent
            message["report"] = self.report
        if self._clock_question is not None and self._clock_question[0] == message["term"]:
            message |= {"asked_at": self._clock_question[1], "clock": self.clock()}
        self._clock_question = None

    def on_heartbeat(self, message: Message, now: float) -> None:
        if "silent" in message:
            self._table = message["silent"]
            self._table_at = now
        if "asked_at" in message:
            self._clock_question = message["term"], message["asked_at"]
        self.skews = message.get("skews", self.skews)
        self.reports.update(message.get("reports", {}))
