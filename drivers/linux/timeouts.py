"""Scale timeouts by the host's load."""

import os
from pathlib import Path

_NORMAL_LOAD = 4
"""Tasks per CPU that the unscaled timeouts already allow for."""
_MAX_FACTOR = 20
"""Upper bound on scaling, so that a container cannot disable timeouts by raising the load."""


def scaled_timeout(seconds: float) -> float:
    """Return a timeout that is `seconds` on an idle host and grows in proportion to the load.

    The number of runnable tasks is used as well as the load average, which reacts too slowly to bursts such as 300
    containers stopping at once.
    """
    average, _, _, tasks, _ = Path("/proc/loadavg").read_text().split()
    load = max(float(average), int(tasks.partition("/")[0]))
    return seconds * min(max(load / (os.cpu_count() or 1) / _NORMAL_LOAD, 1), _MAX_FACTOR)
