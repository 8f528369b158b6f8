"""The steps of a run, in a form that can be saved, shortened and run again after the product has changed."""

from pathlib import Path

import msgspec
import yaml

from tests.harness.chaos.random_workload.operation import Choice

END = "end"
"""As `Event.at`: when the previous event has ended."""
HERE = "here"
"""As `HostFault.member`: the member on which the latest breakpoint of the step was hit."""


class Event(msgspec.Struct, kw_only=True, omit_defaults=True, forbid_unknown_fields=True, tag_field="event"):
    """Something that happens in a step.

    Attributes:
        at: When it begins. This is a number of seconds after the previous event or the step has begun, `END`, or the
            beginning of the name of a point (see breakpoints.py). The task at that point is held during a request.
        count: Which of the matching points it is.
        skips_repeats: Points with a name that has already matched do not count.
    """

    kind: str
    at: float | str = 0
    count: int = 1
    skips_repeats: bool = False


class Request(Event, kw_only=True, tag="request"):
    """An operation of the workload.

    Attributes:
        text: What it was when it was last built, for the reader.
        through: The member to send it to. If that one's daemon is down, it goes to another.
    """

    text: str = ""
    choices: list[Choice]
    through: str


class HostFault(Event, kw_only=True, tag="fault"):
    """A fault of a host, which lasts for `seconds`."""

    member: str
    seconds: float


Step = list[Request | HostFault]
"""Up to two requests, and any faults. The cluster is checked after each step."""


class Scenario(msgspec.Struct, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """A run.

    Attributes:
        about: What goes wrong, or once went wrong.
        fails_with: The kind of the fault that is still expected, or "" once it is fixed.
        timing: The seed for the latencies.
    """

    about: str = ""
    fails_with: str = ""
    timing: int
    steps: list[Step]

    @classmethod
    def load(cls, file: Path) -> "Scenario":
        return msgspec.yaml.decode(file.read_bytes(), type=cls)

    def __str__(self) -> str:
        return yaml.safe_dump(msgspec.to_builtins(self), sort_keys=False, default_flow_style=None, width=120)
