"""Delete files that may be large without blocking the event loop."""

import os
import threading
from pathlib import Path

_LARGE = 64 << 20
"""Size in bytes from which freeing a file takes tens of milliseconds. For 2 GiB it takes more than a second."""


def unlink(path: Path) -> None:
    """Delete a file if it exists. The name is gone on return, but a large file's space is freed in a thread.

    The kernel frees a file's blocks and cached pages in the call that drops the last reference to it.
    """
    try:
        reference = os.open(path, os.O_PATH | os.O_NOFOLLOW)
    except FileNotFoundError:
        return
    try:
        path.unlink(missing_ok=True)
    finally:
        if os.fstat(reference).st_size < _LARGE:
            os.close(reference)
        else:
            threading.Thread(target=os.close, args=(reference,), name="unlink", daemon=True).start()
