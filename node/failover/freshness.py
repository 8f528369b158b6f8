"""Decide how current a replica is, and when it is replicated next.

A replica's record has the time of its capture. While the instance does not change, its member confirms the replica
again and again, in the report that travels with its heartbeats. Rejected: a commit for each confirmation, which would
make idle instances fill the log. A confirmation names the replica's copies and never becomes false, so a lost or old
report only makes the replica look older than it is.
"""

import functools
import hashlib
import math
from collections.abc import Iterable
from typing import Literal

import msgspec

from lxdnode.node.members.members import Members
from lxdnode.node.records.failover import Replica
from lxdnode.node.records.instance_keys import DEFAULT_FAILOVER_INTERVAL

_LATE_FACTOR = 2
_LATE_MARGIN = 30
"""A replica is late once it is older than `_LATE_FACTOR` intervals plus this many seconds."""
_TOLERATED_DURATION = 120
"""Seconds up to which slow replications may lengthen the interval without making the replica late."""


class Problem(msgspec.Struct, frozen=True, array_like=True):
    """Why the replication of a group of instances to their standby fails.

    Attributes:
        member: ID of the standby that has refused them, or 0.
        detail: For `no room`, the pool's name. For `too large`, a clause that names the volume. The text of any other
            error is left to the findings, because it can name paths of the hosts.
    """

    cause: Literal["no room", "too large", "error"]
    member: int = 0
    detail: str = ""


class Report(msgspec.Struct, frozen=True):
    """What a member tells the others about the replication of its instances.

    Attributes:
        since: Unix time at which its daemon began to replicate.
        confirmed: By `key_of`, the latest Unix time at which a replica lacked no write.
        durations: By instance ID, the seconds of the latest replication, if it took longer than the interval. One that
            is still running counts up to its latest progress.
        problems: By instance ID, why its transfers fail. Like `durations`, it names only a group's first instance.
    """

    since: float = math.inf
    confirmed: dict[bytes, int] = {}
    durations: dict[str, int] = {}
    problems: dict[str, Problem] = {}

    def problem_of(self, ids: Iterable[str]) -> Problem | None:
        """Return why the replication of the instances with these IDs fails, or None if no failure is reported."""
        return next((self.problems[id] for id in ids if id in self.problems), None)

    def current_at(self, replicas: Iterable[Replica]) -> float:
        """Return the Unix time up to which the given replicas all have every write, or 0 if any replica is empty."""
        times = (max(replica.taken_at, self.confirmed.get(key_of(replica), 0)) for replica in replicas)
        return min(times, default=0.0)


def key_of(replica: Replica) -> bytes:
    """Return a short value that identifies the data in a replica."""
    return hashlib.blake2b("".join(copy.name for copy in replica.copies).encode(), digest_size=8).digest()


def report_of(members: Members, member: int) -> Report:
    """Return a member's latest report on the replication of its instances, even if that member has died.

    The report is empty if none has arrived yet.
    """
    return _decode(members.replication_report(member))


@functools.lru_cache(maxsize=32)  # A list of instances asks once for each.
def _decode(encoded: bytes) -> Report:
    return msgspec.msgpack.decode(encoded, type=Report) if encoded else Report()


def is_late(age: float, interval: int, duration: int, uptime: float) -> bool:
    """Return whether a replica is much older than its replication interval allows. All arguments are in seconds.

    Args:
        duration: How long the last replication took if it was slower than the interval, or else 0.
        uptime: For how long the instance's daemon has been replicating. A daemon that has just started has not
            confirmed the replicas yet.
    """
    allowed = _LATE_FACTOR * max(interval, min(duration, _TOLERATED_DURATION)) + _LATE_MARGIN
    return age > allowed and uptime > _LATE_MARGIN


def next_due(started: float, interval: int) -> float:
    """Return when the next replication is due, which is at most `interval` seconds after the last one `started`.

    All instances of a member get the same times, so that one flush of a pool serves them all.
    """
    step = math.gcd(interval, DEFAULT_FAILOVER_INTERVAL)
    return started // step * step + interval
