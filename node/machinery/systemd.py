"""systemd's protocols for services: socket activation, readiness notification and logging to the journal.

See sd_listen_fds(3), sd_notify(3) and systemd.exec(5). Each takes a few lines, so libsystemd is not used.
"""

import os
import socket
from contextlib import suppress
from pathlib import Path

from lxdnode.node.errors import NodeError

_FIRST_DESCRIPTOR = 3


def take_socket(path: Path) -> socket.socket | None:
    """Return the listening Unix socket that systemd has passed to this process, or None without socket activation.

    Child processes inherit neither the socket nor its environment variables.

    Raises:
        NodeError: systemd has passed anything other than one socket that listens on `path`.
    """
    pid, count, _names = (os.environ.pop(name, "") for name in ("LISTEN_PID", "LISTEN_FDS", "LISTEN_FDNAMES"))
    if pid != str(os.getpid()):
        return None
    with suppress(OSError):
        listening = socket.socket(fileno=_FIRST_DESCRIPTOR)
        is_unix_stream = (listening.family, listening.type) == (socket.AF_UNIX, socket.SOCK_STREAM)
        if count == "1" and is_unix_stream and path.samefile(os.fsdecode(listening.getsockname()).lstrip("\0")):
            listening.set_inheritable(False)
            return listening
    raise NodeError(f"Cannot use the sockets passed by systemd: the socket unit must have only ListenStream={path}")


class Notifier:
    """Reports the daemon's state to systemd, if the daemon runs as a service of Type=notify."""

    def __init__(self) -> None:
        # Removed from the environment, or child processes would report their state as the daemon's.
        address = os.environ.pop("NOTIFY_SOCKET", "")
        self._address = "\0" + address[1:] if address.startswith("@") else address

    def send(self, *assignments: str) -> None:
        """Send assignments such as `READY=1`. Errors are ignored, because the daemon works without systemd."""
        if self._address:
            with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
                sender.sendto("\n".join(assignments).encode(), socket.MSG_DONTWAIT, self._address)


def is_journal(descriptor: int) -> bool:
    """Return whether a file descriptor is connected to the journal."""
    status = os.fstat(descriptor)
    return os.environ.get("JOURNAL_STREAM") == f"{status.st_dev}:{status.st_ino}"
