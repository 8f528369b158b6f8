"""The daemon's side of proxy devices: their processes are started, found again and ended.

Owns what the note of a process (`proxy.NAME.pid`: pid and start time) is good for; refuses to move bytes and to write
the note (`forwarder.py` does, so that there is one whenever there is a process)."""

import select
import signal
import sys
from pathlib import Path

import msgspec

from lxdnode.drivers.command import run
from lxdnode.drivers.devices.forwarder import Forward
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.host.load import scaled_timeout
from lxdnode.drivers.runtime.process import Process, start_time
from lxdnode.drivers.runtime.reach import reach

_MODULE = "lxdnode.drivers.devices.forwarder"
_START_LIMIT = 20.0
_STOP_LIMIT = 2000
"""Milliseconds."""


async def start(forward: Forward, init: Process) -> None:
    """Starts the process of a proxy of the container of an `init`; it outlives the daemon. DriverError."""
    started = await reach(init, start_time, init.pid)
    if started is None or not init.alive:  # Afterwards, or that time could be another process's.
        raise DriverError("the container has ended")
    command = (sys.executable, "-P", "-m", _MODULE, str(init.pid), str(started))
    text = msgspec.json.encode(forward, enc_hook=str)  # Too long for an argument, when there are many ports.
    output = await run(*command, stdin=text, timeout=scaled_timeout(_START_LIMIT), is_service=True)
    answer = msgspec.json.decode(output)
    if "error" in answer:
        raise DriverError(answer["error"])


def find(file: Path) -> Process | None:
    """The process that a note tells of; None when it has gone. A power cut, or a full disk, leaves an empty note."""
    try:
        pid, _, started = file.read_text().partition(" ")
    except FileNotFoundError:
        return None
    return Process.find(int(pid), int(started)) if started.isdigit() else None


def stop(file: Path) -> None:
    """Ends the process that a note tells of; nothing when it has gone already. Blocks for some milliseconds."""
    process = find(file)
    if process is not None:
        process.signal(signal.SIGTERM)
        ended = select.poll()
        ended.register(process.pidfd, select.POLLIN)
        if not ended.poll(_STOP_LIMIT):
            process.signal(signal.SIGKILL)
    file.unlink(missing_ok=True)
