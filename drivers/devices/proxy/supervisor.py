"""Start, find and stop the helper processes of proxy devices.

Each process is identified by a file `proxy.NAME.pid` with its PID and start time. The helper writes that file itself,
so that it exists whenever the process does.
"""

import select
import signal
import sys
from pathlib import Path

import msgspec

from lxdnode.drivers.command import run
from lxdnode.drivers.devices.proxy.forkproxy import Forward
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux.blocking_io import run_blocking
from lxdnode.drivers.linux.process import Process, start_time
from lxdnode.drivers.linux.timeouts import scaled_timeout

_MODULE = "lxdnode.drivers.devices.proxy.forkproxy"
_START_TIMEOUT = 20.0
_STOP_TIMEOUT_MS = 2000
"""Milliseconds between SIGTERM and SIGKILL."""


async def start(forward: Forward, init: Process) -> None:
    """Start a proxy process for the container whose init process is `init`. It outlives the daemon.

    Raises:
        DriverError: The container has stopped or the proxy failed to start.
    """
    started = await run_blocking(init, start_time, init.pid)
    if started is None or not init.alive:  # Check afterwards, or the start time could be that of a reused PID.
        raise DriverError("the container has stopped")
    command = (sys.executable, "-P", "-m", _MODULE, str(init.pid), str(started))
    text = msgspec.json.encode(forward, enc_hook=str)  # Too long for an argument, when there are many ports.
    output = await run(*command, stdin=text, timeout=scaled_timeout(_START_TIMEOUT), is_service=True)
    response = msgspec.json.decode(output)
    if "error" in response:
        raise DriverError(response["error"])


def find(file: Path) -> Process | None:
    """Return the proxy process named in a PID file, or None if it has exited.

    The file may be empty after a power loss or on a full disk.
    """
    try:
        pid, _, started = file.read_text().partition(" ")
    except FileNotFoundError:
        return None
    return Process.find(int(pid), int(started)) if started.isdigit() else None


def stop(file: Path) -> None:
    """Stop the proxy process named in a PID file, if it is running, and delete the file. Blocks briefly."""
    process = find(file)
    if process is not None:
        process.signal(signal.SIGTERM)
        ended = select.poll()
        ended.register(process.pidfd, select.POLLIN)
        if not ended.poll(_STOP_TIMEOUT_MS):
            process.signal(signal.SIGKILL)
    file.unlink(missing_ok=True)
