"""Measure the memory and CPU use of a daemon and its child processes from /proc."""

import os
import time
from pathlib import Path

_TICK = os.sysconf("SC_CLK_TCK")


def cpu_seconds(pid: int) -> float:
    """Return the CPU time of a process, with that of its children that have exited."""
    fields = Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()
    # That file counts only whole ticks of 10 ms. This is the clock that clock_getcpuclockid(3) returns.
    return time.clock_gettime(~pid << 3 | 2) + (int(fields[13]) + int(fields[14])) / _TICK


class Footprint:
    """The memory and CPU time of a process and its direct children since this object was created."""

    def __init__(self, pid: int) -> None:
        self._pid = pid
        self._began = time.monotonic()
        self._used = self._seconds()

    @property
    def processes(self) -> list[int]:
        children = Path(f"/proc/{self._pid}/task/{self._pid}/children").read_text().split()
        return [self._pid, *map(int, children)]

    def pss(self) -> float:
        """Return the proportional set size in MiB."""
        lines = [Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines() for pid in self.processes]
        return sum(int(line.split()[1]) for result in lines for line in result if line.startswith("Pss:")) / 1024

    def cpu(self) -> float:
        """Return the mean CPU use since this object was created, where 1.0 is one full CPU."""
        return (self._seconds() - self._used) / (time.monotonic() - self._began)

    def _seconds(self) -> float:
        used = 0.0
        for pid in self.processes:
            fields = Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()
            used += (int(fields[11]) + int(fields[12])) / _TICK
        return used

    def __str__(self) -> str:
        return f"{self.cpu():.1%} of a processor, {self.pss():.0f} MiB"
