"""Describe an instance that is down or restarting after it has ended by itself, for the API and the checks."""

from collections.abc import Mapping
from datetime import datetime

import msgspec

from lxdnode.drivers.config import is_true
from lxdnode.drivers.oci.config import is_application
from lxdnode.node.machinery.timeutil import to_datetime
from lxdnode.node.records.instance_keys import FAILOVER
from lxdnode.node.records.instances import FAILURES, STOPPED, Expanded, Failure
from lxdnode.node.store.tables import View

_LOOP_RESTARTS = 3
"""Restarts in a row from which an instance counts as restarting even while it runs."""


class FailureState(msgspec.Struct, frozen=True):
    """Why an instance has last ended by itself, or has not started.

    Attributes:
        is_restarting: The instance waits for a restart, or keeps exiting.
        reason: A clause such as "it was killed for lack of memory (exit status 137)".
        exit_status: The exit status of a container's init, with 128 + N for signal N. Null if it is unknown.
        restarts: Automatic restarts since the instance has last run for a minute, including a pending restart.
    """

    is_restarting: bool
    reason: str
    exit_status: int | None
    restarts: int
    at: datetime


def failure_of(view: View, instance: Expanded) -> FailureState | None:
    """Return an instance's failure, or None if it has since been stopped, been started or run for a minute."""
    failure = view.get(FAILURES, instance.id)
    if failure is None:
        return None
    is_due = failure.restarted_by == instance.record.member  # A pending restart does not move with the instance.
    is_restarting = is_due and (instance.status.state == STOPPED or failure.restarts >= _LOOP_RESTARTS)
    return FailureState(is_restarting, failure.reason, failure.exit_status, failure.restarts, to_datetime(failure.at))


def is_looping(failure: FailureState) -> bool:
    """Return whether an instance is in a restart loop. This stays true during the short runs between its exits."""
    return failure.is_restarting and failure.restarts >= _LOOP_RESTARTS


def stays_down(failure: FailureState, instance: Expanded) -> bool:
    """Return whether an instance is stopped, and no restart is due."""
    return instance.status.state == STOPPED and not failure.is_restarting


def is_outage(failure: Failure | None, config: Mapping[str, str]) -> bool:
    """Return whether an instance that stays down needs attention, given its expanded configuration.

    An application that has exited with status 0 is a job that is done. The end of an unprotected system container or
    virtual machine is not reported.
    """
    if failure is None:
        return False
    has_crashed = failure.is_crash and is_application(config)
    return has_crashed or failure.is_failed_start or is_true(config.get(FAILOVER))
