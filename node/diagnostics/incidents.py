"""Describe what the failure of a member has done to the services, as one incident instead of many findings.

`_observe` reads the facts from the records and the heartbeats, and `tell` turns the facts into incidents. Each incident
has a story: a summary of a few sentences for the user. The findings that belong to an incident name its member as their
`cause`.
"""

import math
import time
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Literal, get_args

import msgspec

from lxdnode.node.failover import copies
from lxdnode.node.failover import status as failover_status
from lxdnode.node.instances import failover_policy
from lxdnode.node.machinery.timeutil import in_message, to_datetime
from lxdnode.node.machinery.trio_util import Sliced
from lxdnode.node.members import db as member_db
from lxdnode.node.records import stacks
from lxdnode.node.records.failover import FAILOVERS, LEASES, PastFailover
from lxdnode.node.records.instances import INSTANCES, STOPPED, Expanded, expand
from lxdnode.node.records.members import Member, settings_of
from lxdnode.node.records.projects import qualify
from lxdnode.node.state import Node
from lxdnode.node.store.tables import View

RECENT = 86400.0
"""Seconds for which a past failover is still reported."""
_SHUTDOWN = 600.0
"""Seconds before a member's last heartbeat in which a handover counts as a part of its shutdown."""
_MAX_NAMED = 30

Outcome = Literal["down", "stranded", "failing_over", "recovered", "unprotected"]
"""What has become of a service in an incident. The values are ordered from worst to best."""
Phase = Literal["no_quorum", "failing_over", "failed", "shut_down", "returned"]


class Affected(msgspec.Struct, frozen=True):
    """An instance or a whole stack that an incident affects.

    Attributes:
        outcome: `down` with its member, `stranded` on that member although it should fail over, `failing_over`,
            `recovered` on another member, or `unprotected` because the failed member is its standby.
        location: The member that has the instance or stack now.
        failed_over_at: The time of its failover, or null.
        lost_seconds: The longest period whose writes may be lost, or 0 if no data was lost.
    """

    name: str
    project: str
    is_stack: bool
    outcome: Outcome
    location: str
    failed_over_at: datetime | None = None
    lost_seconds: int = 0


class Incident(msgspec.Struct, frozen=True):
    """The failure or shutdown of a member, or the loss of the quorum, with its consequences.

    Attributes:
        members: The members that are or were away. Only the loss of the quorum has more than one.
        phase: `failing_over` until no more services are about to start elsewhere, and then `failed`, or `shut_down`
            if that was on purpose. It is `returned` when the member is back.
        started_at: When the last of those members was last heard from.
        story: A few sentences without the final period. Like a finding, it gives times as `2027-01-31 18:00:00 UTC`,
            which a client can replace with its local time.
    """

    members: list[str]
    phase: Phase
    started_at: datetime
    story: str
    services: list[Affected]

    @property
    def is_outage(self) -> bool:
        """Whether a service is down."""
        return any(service.outcome in ("down", "stranded", "failing_over") for service in self.services)


@dataclass(frozen=True)
class Absence:
    """The facts about a member that is offline, or whose past failure still has effects.

    Attributes:
        since: Unix time of the member's last heartbeat before it went offline.
        instances: The affected instances. The instances of a stack have the stack's name.
        is_planned: The member was shut down or evacuated.
    """

    member: str
    since: float
    instances: Sequence[Affected] = ()
    is_planned: bool = False
    is_back: bool = False
    has_diverged_data: bool = False

    def explains(self, failover: PastFailover) -> bool:
        """Return whether a failover was caused by this outage of the member, and not by an earlier outage."""
        is_handover = self.is_planned and not failover.failed_at
        return failover.at > self.since - (_SHUTDOWN if is_handover else 0)


@dataclass(frozen=True)
class Facts:
    """What one member knows about the absences of members, from which `tell` builds the incidents.

    Attributes:
        without_quorum: The observing member's own name if it has lost the quorum, or "".
        fenced: The observing member's protected instances, which it stops for lack of a quorum.
    """

    absences: Sequence[Absence]
    without_quorum: str = ""
    fenced: Sequence[Affected] = ()


def tell(facts: Facts) -> list[Incident]:
    """Turn the facts about offline members into incidents, one for each member.

    Without a quorum, all offline members share one incident.
    """
    away = [absence for absence in facts.absences if not absence.is_back]
    if facts.without_quorum and away:
        return [_lost_quorum(facts, away), *(_of_member(absence) for absence in facts.absences if absence.is_back)]
    return [_of_member(absence) for absence in sorted(facts.absences, key=lambda absence: absence.is_back)]


def _lost_quorum(facts: Facts, away: Sequence[Absence]) -> Incident:
    members = [absence.member for absence in away]
    since = max(absence.since for absence in away)
    # The others may be well, and only this member cut off. So nothing is certain about their instances.
    elsewhere = _services(
        service for absence in away for service in absence.instances if service.location == absence.member
    )
    fenced = _services(facts.fenced)
    sentences = [
        f"{facts.without_quorum} lost the quorum at {in_message(since)}, because it cannot reach {_join(members)}",
        f"Nothing can be changed through {facts.without_quorum}",
        _sentence(fenced, "has|have", "to stop here, so that no second copy can run"),
        _sentence(elsewhere, "may|may", "be down"),
    ]
    return Incident(members, "no_quorum", to_datetime(since), ". ".join(filter(None, sentences)), fenced + elsewhere)


def _of_member(absence: Absence) -> Incident:
    member = absence.member
    services = _services(absence.instances)
    by_outcome = defaultdict[Outcome, list[Affected]](list)
    for service in services:
        by_outcome[service.outcome].append(service)
    verb = "was shut down" if absence.is_planned else "failed"
    sentences = [f"{member} {verb} at {in_message(absence.since)}" + (", and is back" if absence.is_back else "")]
    for location in sorted({service.location for service in by_outcome["recovered"]}):
        moved = [service for service in by_outcome["recovered"] if service.location == location]
        lost = max(service.lost_seconds for service in moved)
        loss = f"and may lack up to {_duration(lost)} of writes" if lost else "and no data was lost"
        sentences.append(_sentence(moved, "runs|run", f"again on {location}, {loss}"))
    sentences += [
        _sentence(by_outcome["failing_over"], "is|are", "about to start on another member"),
        _sentence(by_outcome["stranded"], "is|are", "down, and cannot fail over"),
        _sentence(by_outcome["down"], "is|are", "down"),
        _sentence(by_outcome["unprotected"], "keeps|keep", "running, but could not fail over now"),
    ]
    if not services:
        sentences.append("No service is affected")
    if absence.is_back and absence.has_diverged_data:
        sentences.append(f"{member} has kept its own copy as diverged data")
    phase: Phase = "shut_down" if absence.is_planned else "failed"
    if absence.is_back:
        phase = "returned"
    elif by_outcome["failing_over"]:
        phase = "failing_over"
    return Incident([member], phase, to_datetime(absence.since), ". ".join(filter(None, sentences)), services)


def _services(instances: Iterable[Affected]) -> list[Affected]:
    """Return one entry for each instance or stack, sorted by name. A stack has the worst outcome of its instances."""
    grouped = defaultdict[tuple[str, str, bool], list[Affected]](list)
    for instance in instances:
        grouped[instance.project, instance.name, instance.is_stack].append(instance)
    return [
        msgspec.structs.replace(
            min(group, key=lambda instance: get_args(Outcome).index(instance.outcome)),
            lost_seconds=max(instance.lost_seconds for instance in group),
        )
        for _key, group in sorted(grouped.items())
    ]


def _sentence(services: Sequence[Affected], verbs: str, rest: str) -> str:
    """Return a sentence about services, or "" if there are none. `verbs` is `SINGULAR|PLURAL`."""
    return f"{_names(services)} {verbs.split('|')[len(services) > 1]} {rest}" if services else ""


def _names(services: Sequence[Affected]) -> str:
    """List services for a message, as in "db, shop and web"."""
    names = [qualify(service.project, service.name) for service in services[:_MAX_NAMED]]
    return _join(names + ([f"{len(services) - _MAX_NAMED} more"] if len(services) > _MAX_NAMED else []))


def _join(names: Sequence[str]) -> str:
    return " and ".join(filter(None, (", ".join(names[:-1]), *names[-1:])))


def _duration(seconds: int) -> str:
    if seconds < 120:
        return "1 second" if seconds == 1 else f"{seconds} seconds"
    return f"{math.ceil(seconds / 60)} minutes" if seconds < 7200 else f"{math.ceil(seconds / 3600)} hours"


# Reading the facts


async def current(node: Node, view: View, own: int) -> list[Incident]:
    """Return the incidents as the member `own` knows them at this moment. This needs no quorum."""
    return tell(await _observe(node, view, own))


async def quorum_story(node: Node) -> str:
    """Describe for the user how this member has lost the quorum. Return "" if no voter is missing."""
    found = await current(node, node.store.view(), node.member)
    return next((incident.story for incident in found if incident.phase == "no_quorum"), "")


async def _observe(node: Node, view: View, own: int) -> Facts:
    now = time.time()
    ages = node.log.liveness()
    missing = node.log.status().missing
    threshold = node.settings.number("cluster.offline_threshold")
    silent = {member.number for member in member_db.members(view)} - node.members.reachable() - {own}
    failovers = dict(view.all(FAILOVERS))
    absences = []
    for member in member_db.members(view):
        number = member.number
        age = min(ages.get(number, math.inf), now)
        left = {id: past for id, past in failovers.items() if past.source == number and view.get(INSTANCES, id)}
        # A short lease ends before the member counts as offline. Until then, a silent member may just be slow.
        is_given_up = number in silent and _is_given_up(view, number, left.values(), now - age)
        is_planned = _is_planned(node, view, number)
        if number != own and (age > threshold or number in missing or (is_given_up and not is_planned)):
            absences.append(await _away(node, view, Absence(member.name, now - age, (), is_planned), member, left))
        elif traces := _traces(node, view, member, left, now):
            absences.append(traces)
    if not missing:
        return Facts(absences)
    protected = failover_status.requested(view, own) if failover_policy.threshold(view) else ()
    fenced = [_affected(view, instance, "down") for instance in protected if failover_policy.should_run(instance)]
    return Facts(absences, member_db.name_of(view, own), fenced)


def _is_planned(node: Node, view: View, member: int) -> bool:
    lease = view.get(LEASES, str(member))
    return settings_of(view, member).evacuated or member in node.members.stopping() or bool(lease and lease.awaited)


def _is_given_up(view: View, member: int, left: Iterable[PastFailover], silent_since: float) -> bool:
    """Return whether the cluster has begun to take over a silent member's instances."""
    lease = view.get(LEASES, str(member))
    fenced = (view.get(INSTANCES, id) for id in lease.containers) if lease and lease.state != "active" else ()
    has_fenced = any(instance and instance.member == member for instance in fenced)
    return has_fenced or any(past.failed_at and past.at > silent_since for past in left)


async def _away(node: Node, view: View, absence: Absence, member: Member, left: dict[str, PastFailover]) -> Absence:
    """Add the affected instances to the absence of a member that is away. `left` has its failovers by instance ID."""
    # Heartbeats are forgotten at a restart, but data that the member has yet to set aside shows that it has not
    # returned since the failover.
    unclaimed = {part.record.container for part in copies.all_parts(view) if not part.is_kept}
    left = {id: past for id, past in left.items() if absence.explains(past) or id in unclaimed}
    online = {other.number for other in node.members.online()}
    ends = _diverged_until(view, member.number)
    found = []
    async for id, record in Sliced(view.all(INSTANCES)):
        if record.member == member.number:
            instance = expand(view, id)
            if _should_serve(view, instance):
                found.append(_affected(view, instance, _outlook(node, view, instance)))
        elif record.member not in online:
            continue  # The incident of that member names it.
        elif id in left:
            found += _failed_over(node, view, id, left[id], ends)
        elif failover_policy.is_protected(view, id):
            instance = expand(view, id)
            status = failover_status.status_of(view, instance, node.members)
            if (status.status, status.standby) == ("Unprotected", member.name) and _should_serve(view, instance):
                found.append(_affected(view, instance, "unprotected"))
    since = min((past.failed_at for past in left.values() if past.failed_at), default=absence.since)
    return replace(absence, since=since, instances=found)


def _traces(node: Node, view: View, member: Member, left: dict[str, PastFailover], now: float) -> Absence | None:
    """Return what remains of the last failure of a member that is back, or None."""
    failures = {id: past for id, past in left.items() if past.failed_at}
    ends = _diverged_until(view, member.number) if failures else {}
    failures = {id: past for id, past in failures.items() if id in ends or now - past.at < RECENT}
    if not failures:
        return None
    since = max(past.failed_at for past in failures.values())
    latest = {id: past for id, past in failures.items() if past.at >= since}
    found = [service for id, past in latest.items() for service in _failed_over(node, view, id, past, ends)]
    return Absence(member.name, since, found, is_back=True, has_diverged_data=bool(ends))


def _diverged_until(view: View, member: int) -> dict[str, float]:
    """Return the Unix time of the last possible write in a member's diverged data, by instance ID."""
    parts = (part for entry in copies.listed(view) if entry.member == member for part in entry.parts)
    return {part.record.container: part.record.until for part in parts}


def _should_serve(view: View, instance: Expanded) -> bool:
    """Return whether an instance should be running. What an evacuation has stopped is down on purpose."""
    is_evacuated = settings_of(view, instance.record.member).evacuated and instance.status.state == STOPPED
    return instance.record.phase != "pending" and failover_policy.should_run(instance) and not is_evacuated


def _outlook(node: Node, view: View, instance: Expanded) -> Outcome:
    """Return what becomes of an instance whose member is away."""
    if not failover_policy.is_requested(view, instance.record):
        return "down"
    is_stranded = failover_status.status_of(view, instance, node.members).status == "Unprotected"
    return "stranded" if is_stranded else "failing_over"


def _failed_over(node: Node, view: View, id: str, past: PastFailover, ends: dict[str, float]) -> list[Affected]:
    """Describe an instance that has failed over. The list is empty if it has been stopped on purpose since."""
    instance = expand(view, id)
    if not _should_serve(view, instance):
        return []
    outcome: Outcome = "recovered"
    if failover_status.status_of(view, instance, node.members).status == "Failing over":
        outcome = "failing_over"
    elif failover_status.is_down(view, instance, node.members):
        outcome = "down"
    lost = max(math.ceil(ends.get(id, past.at) - past.lost_since), 1) if past.lost_since else 0
    described = _affected(view, instance, outcome)
    return [msgspec.structs.replace(described, failed_over_at=to_datetime(past.at), lost_seconds=lost)]


def _affected(view: View, instance: Expanded, outcome: Outcome) -> Affected:
    stack = stacks.name_of(instance.record)
    location = member_db.name_of(view, instance.record.member)
    return Affected(stack or instance.name, instance.project, bool(stack), outcome, location)
