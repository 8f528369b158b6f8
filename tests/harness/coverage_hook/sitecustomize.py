"""Save a daemon's coverage periodically, because many tests kill it. scripts/checks/coverage loads this."""

import sys
import threading
import time

_INTERVAL = 2.0


def _save_periodically() -> None:
    while measurement := sys.modules["coverage"].Coverage.current():
        measurement.save()
        time.sleep(_INTERVAL)


if "daemon" in sys.orig_argv and "coverage" in sys.modules:
    threading.Thread(target=_save_periodically, daemon=True).start()
