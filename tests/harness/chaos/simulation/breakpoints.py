"""Named points in the daemons' work, at which a step can hold a task while it sends a request or injects a fault.

A point's name begins with one of `KINDS`, and goes on with what the task is doing, such as
`before commit: move instance`. It has no IDs, times or member, so that it stays the same when other code changes.
"""

import re
from collections import Counter

import trio

from tests.harness.chaos.simulation.host import Host, current_host
from tests.harness.chaos.simulation.world import Signal

BEFORE_COMMIT = "before commit"
AFTER_COMMIT = "after commit"
IN_PASSING_PHASE = "in a passing phase"
"""After a commit that leaves a record in a phase such as `moving`, when the work is neither undone nor done."""
BEFORE_CONNECTION = "before connection"
BEFORE_STORAGE_CALL = "before storage call"
KINDS = (BEFORE_COMMIT, AFTER_COMMIT, IN_PASSING_PHASE, BEFORE_CONNECTION, BEFORE_STORAGE_CALL)
_VARIABLE_PARTS = re.compile(r"[0-9a-f-]{8,}\b| from m\d")


class Breakpoint:
    """Holds the task that reaches the `count`-th point whose name begins with `prefix`. Only the newest one is set.

    Args:
        skips_repeats: Count each name only once. Otherwise the late points of long work would rarely be reached.
        changed: Is notified when the breakpoint is hit.

    Attributes:
        host: Where it was hit, or None.
        name: The whole name of the point at which it was hit.
    """

    _set: "Breakpoint | None" = None

    def __init__(self, prefix: str, count: int, skips_repeats: bool, changed: Signal) -> None:
        self.host: Host | None = None
        self.name = ""
        self._prefix = prefix
        self._count = count
        self._skips_repeats = skips_repeats
        self._changed = changed
        self._passed = Counter[str]()
        self._is_released = False
        self._released = Signal()
        Breakpoint._set = self

    @property
    def count_of_name(self) -> int:
        """The `count` with which `name` as the prefix leads to the same point."""
        return sum(count for name, count in self._passed.items() if name.startswith(self.name))

    def release(self) -> None:
        """Let the held task go on, and hold no other."""
        if Breakpoint._set is self:
            Breakpoint._set = None
        self._is_released = True
        self._released.notify()

    async def _reach(self, name: str) -> None:
        if not name.startswith(self._prefix):
            return
        self._passed[name] += 1
        if (len(self._passed) if self._skips_repeats else self._passed.total()) < self._count:
            return
        Breakpoint._set = None
        self.host = current_host()
        self.name = name
        self._changed.notify()
        with trio.CancelScope(shield=True):  # The real code cannot be cancelled here.
            while not self._is_released:
                await self._released.wait()


async def reach(kind: str, work: str) -> None:
    """Pass a point in a daemon. `kind` is one of `KINDS`."""
    if breakpoint := Breakpoint._set:
        await breakpoint._reach(f"{kind}: {_VARIABLE_PARTS.sub('', work)}")
