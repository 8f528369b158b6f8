"""Run the daemon under a tracer that kills it before a source line chosen by a test.

This is a separate entry point so that the daemon needs no test hooks.
"""

import os
import signal
import sys
import threading
from collections import Counter
from functools import cache
from pathlib import Path
from types import FrameType
from typing import Any

from lxdnode.node.cli import main

RECORD = "record"
FILES, TIMES = "DOOMED_FILES", "DOOMED_TIMES"
"""Environment variables: the source files to trace, and how many hits of each line count."""
_files = frozenset(os.environ.get(FILES, "").split())


@cache
def _traced(path: str) -> str | None:
    name = path.rpartition("/lxdnode/")[2]
    return name if name in _files else None


class CrashTracer:
    """A tracer that reads a command from a file on each SIGUSR1.

    The command is "record" (log the first `times` hits of each line), a line to crash before (`PATH:88`, or `PATH:88#2`
    for its second hit), or empty.
    """

    def __init__(self, order: Path, recorded: Path, times: int) -> None:
        self._order = order
        # Open it now: a thread may enter a container's mount namespace.
        self._recorded = recorded.open("a", buffering=1)
        self._times = times
        self._target = ""
        self._seen: Counter[str] = Counter()
        threading.settrace(self._enter)  # Cached trio worker threads may start before a command arrives.
        signal.signal(signal.SIGUSR1, self._take)

    def _take(self, _number: int, _frame: FrameType | None) -> None:
        self._target, self._seen = self._order.read_text(), Counter()
        sys.settrace(self._enter if self._target else None)

    def _enter(self, frame: FrameType, _event: str, _argument: Any) -> Any:
        return self._reach if self._target and _traced(frame.f_code.co_filename) else None

    def _reach(self, frame: FrameType, event: str, _argument: Any) -> Any:
        if event != "line":
            return self._reach
        line = f"{_traced(frame.f_code.co_filename)}:{frame.f_lineno}"
        self._seen[line] += 1
        time = self._seen[line]
        named = line if time == 1 else f"{line}#{time}"
        if named == self._target:
            os.kill(os.getpid(), signal.SIGKILL)
        if self._target == RECORD and time <= self._times:
            self._recorded.write(f"{named}\n")
        return self._reach


if __name__ == "__main__":
    state = os.environ["LXD_DIR"]
    CrashTracer(Path(f"{state}.order"), Path(f"{state}.lines"), int(os.environ.get(TIMES, "1")))
    main()
