"""The run state of an instance that has processes on this member, and its transitions. node/DESIGN.md draws them.

`Runner.transition` is the only code that gives a handle a new state.
"""

from dataclasses import dataclass, replace
from enum import Enum, auto

from lxdnode.drivers.instance_exit import Exit


class Phase(Enum):
    """The phase of a running instance, which decides who handles its exit and whether the exit is expected."""

    RUNNING = auto()
    """The normal phase, in which the runner handles the instance's exit."""
    CLAIMED = auto()
    """An operation, such as a forced stop or a live move, handles the instance's exit instead of the runner."""
    STOPPING = auto()
    """An operation has asked the instance to shut down, and handles its exit."""
    STOP_REQUESTED = auto()
    """The instance was asked to shut down, but no operation waits for that. Only a reboot restarts it."""
    DISMISSED = auto()
    """A client has stopped the instance after it exited and before it was started again.

    The instance stays stopped, even if it exited in order to reboot.
    """
    HELD = auto()
    """The instance was started on the target of a live move, and stays frozen until the move commits.

    Its start is not in the database yet.
    """
    RECEIVING = auto()
    """The instance is receiving its running state in a live move, or is being killed during that move.

    This differs from `HELD` in that the operation, and not the runner, handles an exit.
    """


class Event(Enum):
    """An event that changes an instance's run state. The instance's exit is an `Exit` instead."""

    CLAIM = auto()
    RELEASE = auto()
    REQUEST_STOP = auto()
    STOP_FOR_GOOD = auto()
    DISMISS = auto()
    HOLD = auto()
    ARRIVE = auto()
    PAUSE = auto()
    UNPAUSE = auto()


_TRANSITIONS = {
    (Phase.RUNNING, Event.CLAIM): Phase.CLAIMED,
    (Phase.RUNNING, Event.REQUEST_STOP): Phase.STOP_REQUESTED,
    (Phase.RUNNING, Event.DISMISS): Phase.DISMISSED,
    (Phase.RUNNING, Event.HOLD): Phase.HELD,
    (Phase.CLAIMED, Event.RELEASE): Phase.RUNNING,
    (Phase.CLAIMED, Event.REQUEST_STOP): Phase.STOPPING,
    (Phase.STOPPING, Event.RELEASE): Phase.STOP_REQUESTED,
    (Phase.STOP_REQUESTED, Event.CLAIM): Phase.STOPPING,
    (Phase.STOP_REQUESTED, Event.DISMISS): Phase.DISMISSED,
    (Phase.HELD, Event.CLAIM): Phase.RECEIVING,
    (Phase.HELD, Event.ARRIVE): Phase.RUNNING,
    (Phase.HELD, Event.DISMISS): Phase.DISMISSED,
    (Phase.RECEIVING, Event.RELEASE): Phase.HELD,
    (Phase.RECEIVING, Event.ARRIVE): Phase.CLAIMED,
}
"""Any other event leaves the phase as it is."""
_PAUSES = {Event.PAUSE: True, Event.HOLD: True, Event.UNPAUSE: False, Event.ARRIVE: False}
_STOPS_FOR_GOOD = {Event.STOP_FOR_GOOD: True, Event.RELEASE: False}


@dataclass(frozen=True)
class RunState:
    """The state of one run of an instance.

    Attributes:
        is_paused: The daemon itself may have frozen the instance, for a copy or a move. To clients, the instance is
            still running.
        stops_for_good: A client's stop is waiting for the exit, so the instance is not meant to start again.
        exit: How the instance has ended, or None while it runs.
    """

    phase: Phase = Phase.RUNNING
    is_paused: bool = False
    stops_for_good: bool = False
    exit: Exit | None = None

    def after(self, event: Event | Exit) -> "RunState":
        """Return the state that follows an event."""
        if isinstance(event, Exit):
            return replace(self, exit=event)
        phase = _TRANSITIONS.get((self.phase, event), self.phase)
        is_paused = _PAUSES.get(event, self.is_paused)
        stops_for_good = _STOPS_FOR_GOOD.get(event, self.stops_for_good)
        return replace(self, phase=phase, is_paused=is_paused, stops_for_good=stops_for_good)

    @property
    def is_claimed(self) -> bool:
        """Whether an operation, instead of the runner, handles the instance's exit."""
        return self.phase in (Phase.CLAIMED, Phase.STOPPING, Phase.RECEIVING)

    @property
    def is_held(self) -> bool:
        """Whether the instance is frozen on the target of a live move, waiting for that move to be committed."""
        return self.phase in (Phase.HELD, Phase.RECEIVING)

    @property
    def is_rebooting(self) -> bool:
        """Whether the instance has ended in order to start again, and no client has stopped it since."""
        return self.exit is not None and self.exit.kind == "reboot" and self.phase is not Phase.DISMISSED
