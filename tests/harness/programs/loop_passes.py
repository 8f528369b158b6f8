"""A patch that makes a daemon report the CPU time of its event loop's long passes."""

import time
from functools import partial
from pathlib import Path
from unittest.mock import patch

import trio

_REPORTED_SECONDS = 0.02


class _PassTimer(trio.abc.Instrument):
    def __init__(self, file: Path) -> None:
        self._file = file
        self._started = time.thread_time()

    def before_io_wait(self, timeout: float) -> None:
        if (seconds := time.thread_time() - self._started) > _REPORTED_SECONDS:
            with self._file.open("a") as out:
                out.write(f"{seconds}\n")
        self._started = time.thread_time()


def report_long_passes(file: str) -> None:
    """Append a line to `file` with the main thread's CPU seconds for each long interval between two polls for I/O."""
    patch.object(trio, "run", partial(trio.run, instruments=[_PassTimer(Path(file))])).start()
