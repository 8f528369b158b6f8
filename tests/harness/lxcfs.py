"""Run lxcfs on a host without an init system, or in a private mount namespace."""

import os
import signal
import subprocess
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

ROOT = "/var/lib/lxcfs"
_SHOWS_MEMORY = " /proc/meminfo /proc/meminfo "


def start(folder: Path, enter: Sequence[str] = ()) -> "subprocess.Popen[bytes]":
    """Start a detached lxcfs and wait until it responds.

    Args:
        folder: Directory for the PID file and the log.
        enter: Command prefix that enters the target mount namespace.
    """
    folder.mkdir(parents=True, exist_ok=True)
    with open(folder / "lxcfs.log", "ab") as output:
        argv = [*enter, "lxcfs", "--foreground", "--pidfile", str(folder / "lxcfs.pid"), ROOT]
        process = subprocess.Popen(argv, stdin=subprocess.DEVNULL, stdout=output, stderr=output, start_new_session=True)
    while process.poll() is None and not is_running(enter):
        with suppress(subprocess.TimeoutExpired):
            process.wait(0.02)
    return process


def is_running(enter: Sequence[str] = ()) -> bool:
    """Return whether lxcfs responds in the namespace that `enter` enters."""
    return subprocess.run([*enter, "test", "-e", f"{ROOT}/proc/meminfo"], timeout=10).returncode == 0


def stop(folder: Path) -> None:
    """Stop the lxcfs that was started with `folder`, unless containers still use it."""
    file = folder / "lxcfs.pid"
    with suppress(FileNotFoundError, ValueError, ProcessLookupError):
        pid = int(file.read_text())
        if Path(f"/proc/{pid}/comm").read_text().strip() == "lxcfs" and not _is_used():
            os.kill(pid, signal.SIGTERM)


def _is_used() -> bool:
    for path in Path("/proc").glob("[0-9]*/mountinfo"):
        with suppress(OSError):
            if any(_SHOWS_MEMORY in line and " fuse.lxcfs " in line for line in path.read_text().splitlines()):
                return True
    return False
