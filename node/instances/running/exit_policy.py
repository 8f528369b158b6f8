"""Decide what happens to an instance after an exit that no operation was waiting for. The functions are pure."""

from dataclasses import dataclass
from enum import Enum, auto

from lxdnode.drivers.config import is_true
from lxdnode.drivers.instance_exit import Exit
from lxdnode.node.instances.driver.run_state import Phase

STABLE_TIME = 60.0
"""Seconds that a restarted instance must run for its failures to be forgotten."""
_MAX_DELAY = 60.0


class Next(Enum):
    """What happens to an instance after it has exited."""

    REBOOT = auto()
    """The instance starts again at once."""
    RESTART = auto()
    """The instance starts again after `restart_delay`."""
    AWAIT_FAILOVER = auto()
    """The instance should still run. Failover starts it, on this member or on another."""
    AWAIT_MOVE = auto()
    """The instance should still run. The evacuation or requested failover that stopped it will start it."""
    STAY_STOPPED = auto()
    """The instance is meant to be stopped."""
    STAY_DOWN = auto()
    """The instance has crashed, and nothing restarts it."""


@dataclass(frozen=True, kw_only=True)
class ExitFacts:
    """What is known of an instance when its exit is handled.

    Attributes:
        autorestart: The value of `boot.autorestart`, or "".
        restarts: The number of automatic restarts since the instance has last run for `STABLE_TIME`.
        is_protected: The instance has `cluster.failover=true`.
        is_fenced: The fence has killed the instance, which looks like a crash.
        pool_failure: Describes a failed pool that the instance needs, if this member's lease covers the instance.
            Otherwise "".
        is_leaving: An evacuation or a handover has begun to stop the instance, perhaps in an earlier daemon process.
    """

    exit: Exit
    phase: Phase = Phase.RUNNING
    autorestart: str = ""
    restarts: int = 0
    is_protected: bool = False
    is_fenced: bool = False
    pool_failure: str = ""
    is_leaving: bool = False


def after_exit(facts: ExitFacts) -> tuple[Next, str]:
    """Return what follows an exit, and the reason as a clause such as "it has exited with status 3"."""
    is_crash = facts.exit.kind == "crash"
    if facts.phase is Phase.DISMISSED:
        return Next.STAY_STOPPED, "a client has stopped it"
    if facts.is_fenced:
        return Next.AWAIT_FAILOVER, (
            "it was stopped so that it cannot run twice: this member has lost contact with the cluster, or the "
            "instance is failing over"
        )
    if facts.pool_failure:
        return Next.AWAIT_FAILOVER, facts.pool_failure
    if facts.exit.kind == "reboot":
        return Next.REBOOT, facts.exit.describe()
    if facts.is_leaving:
        return Next.AWAIT_MOVE, "it was being stopped for an evacuation or a failover"
    if facts.phase is Phase.STOP_REQUESTED:
        return Next.STAY_STOPPED, "it was asked to shut down"
    if wants_restart(facts.autorestart, is_protected=facts.is_protected, is_crash=is_crash, restarts=facts.restarts):
        return Next.RESTART, facts.exit.describe()
    return Next.STAY_DOWN if is_crash else Next.STAY_STOPPED, facts.exit.describe()


def wants_restart(autorestart: str, *, is_protected: bool, is_crash: bool, restarts: int) -> bool:
    """Return whether an instance that has ended by itself starts again, given its `boot.autorestart` or ""."""
    policy, _, limit = autorestart.partition(":")
    if policy == "on-failure":
        return is_crash and not (limit and restarts >= int(limit))
    return is_true(autorestart) if autorestart else is_protected and is_crash


def restart_delay(restarts: int) -> float:
    """Return the seconds before an instance's Nth restart in a row, counting from 1."""
    return min(2.0 ** min(restarts - 1, 10), _MAX_DELAY)
