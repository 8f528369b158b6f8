"""Start the helper process that answers a container's intercepted system calls.

Its PID file has the format of a proxy's, and it is stopped with the container's devices.
"""

import hashlib
import sys
from pathlib import Path

from lxdnode.drivers.command import run
from lxdnode.drivers.linux.timeouts import scaled_timeout

_MODULE = "lxdnode.drivers.lxc.interception.server"
_START_TIMEOUT = 20.0
_SOCKETS = Path("/run/lxd-node-seccomp")
"""Not in the state directory, whose paths can exceed the 107 bytes of a socket address."""


def pid_file(devices: Path) -> Path:
    """Return the helper's PID file in a container's device directory. Its name has an empty device field."""
    return devices / "interception..pid"


def socket_path(devices: Path) -> Path:
    """Return the helper's socket for the container with the given device directory."""
    return _SOCKETS / hashlib.sha256(bytes(devices)).hexdigest()[:32]


async def start(devices: Path, cgroup: str) -> None:
    """Start the helper for the container with the given device directory and cgroup name. It outlives the daemon.

    Raises:
        DriverError: The helper failed to start.
    """
    command = (sys.executable, "-P", "-m", _MODULE, socket_path(devices), pid_file(devices), cgroup)
    await run(*command, timeout=scaled_timeout(_START_TIMEOUT), is_service=True, name="System call interception")
