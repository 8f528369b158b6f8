"""Scales timeouts by the load of the host."""

import os
from pathlib import Path

_NORMAL_LOAD = 4
"""Tasks per CPU that the margin of every timeout already covers."""
_MAX_FACTOR = 20
"""A container can raise the load at will, and must not be able to disable timeouts that way."""


def scaled_timeout(seconds: float) -> float:
    """Return a timeout for work that is given `seconds` on an idle host, stretched in proportion to the load.

    The load average reacts too slowly to a burst, such as 300 containers stopping at once, so the current number of
    runnable tasks counts as well.
    """
    average, _, _, tasks, _ = Path("/proc/loadavg").read_text().split()
    load = max(float(average), int(tasks.partition("/")[0]))
    return seconds * min(max(load / (os.cpu_count() or 1) / _NORMAL_LOAD, 1), _MAX_FACTOR)
