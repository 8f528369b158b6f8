"""Remember why a group's transfers fail, for the status, for the next attempt and for the choice of a standby.

A standby refuses a transfer that is too large for it (`intake.py`). That takes as long as the transfer itself, so the
owner does not repeat such a transfer at once. Times are in seconds on trio's clock.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from http import HTTPStatus
from typing import Any

from lxdnode.drivers.storage.usage import Space
from lxdnode.node.errors import NodeError
from lxdnode.node.failover.freshness import Problem
from lxdnode.node.http.connection import HttpResponse
from lxdnode.node.members.members import Members
from lxdnode.node.projects.keys import REPLICA_SIZE_RATIO

_REPORTED_FAILURES = 2
"""The number of a group's replications that must fail in a row to end its status `Protected`, unless one is refused."""
_PAUSE_FACTOR, _MAX_PAUSE = 10, 3600.0
"""A refused transfer is repeated after this many times its duration, but after at most that many seconds."""
_FIRST_EXCLUSION, _LAST_EXCLUSION = 300.0, 86400.0
"""Seconds after which a member that had no room is tried again if no other has any, because the data may have shrunk.
Each further refusal doubles that time.
"""


class Refused(NodeError):
    """The standby has stopped a replication, because the data is too large for it.

    Attributes:
        most_free: If the standby lacks room, an upper bound of the free bytes in its pool without the transfer.
    """

    def __init__(self, problem: Problem, message: str, most_free: int = 0) -> None:
        super().__init__(message)
        self.problem = problem
        self.most_free = most_free


def check_not_refused(response: HttpResponse, standby: int, name: str) -> None:
    """Raise Refused if a standby's response says that a replication does not fit into its pool or size limit."""
    if response.status == HTTPStatus.INSUFFICIENT_STORAGE:
        most_free, _, pool = response.decode(dict[str, Any])["error"].partition(" ")
        message = (
            f'Storage pool "{pool}" on {name} has no room for the data. Free space there, or choose another member'
        )
        raise Refused(Problem("no room", standby, pool), message, int(most_free))
    if response.status == HTTPStatus.REQUEST_ENTITY_TOO_LARGE:
        cause = response.decode(dict[str, Any])["error"]
        remedy = f"Delete such files, or have an administrator raise the project's {REPLICA_SIZE_RATIO}"
        raise Refused(Problem("too large", standby, cause), f"Cannot transfer the data, because {cause}. {remedy}")


@dataclass(frozen=True)
class _Shortage:
    """A pool that had no room for a transfer.

    Attributes:
        free: Its free bytes without that transfer.
        at: When it refused.
        exclusion: The seconds for which that rules the pool out even for lack of a better one.
    """

    pool: str
    free: int
    at: float
    exclusion: float


class TransferFailures:
    """Remembers the recent failures to replicate one group of instances, and which members had no room for it."""

    def __init__(self) -> None:
        self._count = 0
        self._refusal: Refused | None = None
        self._retry_at = 0.0
        self._shortages: dict[int, _Shortage] = {}
        """By the ID of each member that has had no room for its last transfer."""

    def note_success(self) -> None:
        """Record that the replicas are up to date, whether or not that took a transfer."""
        self._count = 0
        self._refusal = None

    def note_failure(self) -> None:
        """Note that a replication has failed, for any reason."""
        self._count += 1

    def note_acceptance(self, member: int) -> None:
        """Record that a member had enough free space for a replication."""
        self._shortages.pop(member, None)

    def note_refusal(self, refusal: Refused, spaces: Mapping[str, Space], started: float, now: float) -> None:
        """Record that the standby has refused a replication because of its size.

        `spaces` has the standby's pools by name, as they were when the transfer started.
        """
        problem = refusal.problem
        pause = min((now - started) * _PAUSE_FACTOR, _MAX_PAUSE)
        self._refusal = Refused(problem, str(refusal))  # This keeps no traceback alive.
        self._retry_at = now + pause
        if problem.cause == "no room":
            pool = problem.detail
            earlier = self._shortages.get(problem.member)
            exclusion = min(max(2 * earlier.exclusion if earlier else _FIRST_EXCLUSION, pause), _LAST_EXCLUSION)
            # The report may be older than whatever has filled the pool. Deleting that would then not count as a gain.
            free = min(spaces[pool].free, refusal.most_free) if pool in spaces else 0
            self._shortages[problem.member] = _Shortage(pool, free, now, exclusion)

    def has_lacked_room(self, member: int) -> bool:
        """Return whether the last replication to a member failed for lack of free space."""
        return member in self._shortages

    def refusing(self, members: Members) -> set[int]:
        """Return the IDs of the members that lacked the space for a replica, and have gained no free space since."""
        refusing = set()
        for member, shortage in self._shortages.items():
            space = members.pool_space(member).get(shortage.pool)
            if space is None or space.free <= shortage.free + space.reserve // 4:
                refusing.add(member)
        return refusing

    def excluded(self, members: Members, now: float) -> set[int]:
        """Return the members that lacked the space for a replica so recently that they should not be tried again yet.

        This holds even if no other member has room.
        """
        recent = {member for member, shortage in self._shortages.items() if now < shortage.at + shortage.exclusion}
        return recent & self.refusing(members)

    def recent_refusal(self, now: float) -> Refused | None:
        """Return the error with which the standby refused the last replication, or None if it is time to try again."""
        return self._refusal if now < self._retry_at else None

    def problem(self, members: Members) -> Problem | None:
        """Return why the replication fails, for the report to the other members, or None if it does not fail.

        A lack of space is no longer reported once the pool has gained space.
        """
        problem = self._refusal.problem if self._refusal else None
        if problem and (problem.cause == "too large" or problem.member in self.refusing(members)):
            return problem
        return Problem("error") if self._count >= _REPORTED_FAILURES else None
