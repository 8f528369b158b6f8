"""How an instance has ended, in the same terms for containers and virtual machines."""

import os
import signal
from dataclasses import dataclass
from typing import Literal

OUT_OF_MEMORY = "it was killed for lack of memory"
_SIGNALED = 128


@dataclass(frozen=True)
class Exit:
    """The end of an instance's processes. A kill is a `crash`, whoever has sent it.

    Attributes:
        status: The exit status of a container's init, with 128 + N for signal N. None if it is unknown.
        is_out_of_memory: The kernel's OOM killer has ended it.
    """

    kind: Literal["shutdown", "reboot", "crash"]
    status: int | None = None
    is_out_of_memory: bool = False

    def describe(self) -> str:
        """Return a clause such as "it has exited with status 3"."""
        if self.kind != "crash":
            return "it has rebooted" if self.kind == "reboot" else "it has shut down by itself"
        if self.is_out_of_memory:
            return OUT_OF_MEMORY + (f" (exit status {self.status})" if self.status else "")
        if self.status is None:
            return "it was killed or has crashed"
        if self.status - _SIGNALED in set(signal.Signals):
            return f"it was killed by {signal.Signals(self.status - _SIGNALED).name} (exit status {self.status})"
        return f"it has exited with status {self.status}"


def exit_status(wait_status: int) -> int:
    """Return the exit status that a shell would show for a status from wait(2). Raises ValueError."""
    code = os.waitstatus_to_exitcode(wait_status)
    return code if code >= 0 else _SIGNALED - code


def exit_of_init(wait_status: int, *, has_oom_kills: bool) -> Exit:
    """Interpret the wait status of a container's init that has not rebooted. Raises ValueError.

    Args:
        has_oom_kills: The OOM killer has killed a process of the container. The kernel does not tell which.
    """
    if wait_status in (0, signal.SIGINT):  # The parent sees a power-off as SIGINT, see reboot(2).
        return Exit("shutdown", 0)
    status = exit_status(wait_status)
    return Exit("crash", status, has_oom_kills and status == _SIGNALED + signal.SIGKILL)
