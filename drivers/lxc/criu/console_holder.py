"""Helper process that holds the console PTY of a restored container and writes the console log.

It is run as a program and uses only the standard library.
"""

import os
import sys
from pathlib import Path

_LOG_SIZE = 128 * 2**10


def copy_to_log(console: Path) -> None:
    """Copy output from the PTY on stdin to the rotating console log, as liblxc would, until the container stops."""
    while data := _read():
        if console.exists() and console.stat().st_size + len(data) > _LOG_SIZE:
            console.rename(console.with_name(console.name + ".1"))
        with open(console, "ab") as file:
            file.write(data)


def _read() -> bytes:
    try:
        return os.read(0, 65536)
    except OSError:  # The other end of the PTY was closed.
        return b""


if __name__ == "__main__":
    copy_to_log(Path(sys.argv[1]))
