"""Create and resize PTYs in a container's own devpts, so that commands can find them under /dev/pts."""

import contextlib
import errno
import fcntl
import os
import struct
import termios

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux.files import file_system_type
from lxdnode.drivers.linux.process import Process
from lxdnode.drivers.linux.procfs import root_of

_TIOCSPTLCK = 0x40045431
_UNLOCK = struct.pack("i", 0)
_TIOCGPTPEER = 0x5441
_MAX_DIMENSION = 0xFFFF
_DEVPTS = 0x1CD1
_PTMX = os.makedev(5, 2)


def open_terminal(init: Process, uid: int, gid: int) -> tuple[int, int]:
    """Create a PTY in a container, owned by the given host IDs, and return its master and slave descriptors.

    Raises:
        DriverError: The container's /dev/pts/ptmx is missing or was replaced.
    """
    master = -1
    try:
        master = _open_ptmx(init)
        fcntl.ioctl(master, _TIOCSPTLCK, _UNLOCK)
        slave = fcntl.ioctl(master, _TIOCGPTPEER, os.O_RDWR | os.O_NOCTTY | os.O_CLOEXEC)
        os.fchown(slave, uid, gid)
    except OSError as error:
        if master >= 0:
            os.close(master)
        raise DriverError(f"Failed to create a terminal in the container: /dev/pts/ptmx: {error.strerror}") from None
    return master, slave


def _open_ptmx(init: Process) -> int:
    """Open the container's /dev/pts/ptmx after verifying that it is genuine.

    Container root can put any device there, and merely opening a device can have side effects.
    """
    with root_of(init) as root, root.open_path("/dev/pts/ptmx") as path_fd:
        if os.fstat(path_fd).st_rdev != _PTMX or file_system_type(path_fd) != _DEVPTS:
            raise OSError(errno.ENOTTY, os.strerror(errno.ENOTTY))
        return os.open(f"/proc/self/fd/{path_fd}", os.O_RDWR | os.O_NOCTTY | os.O_CLOEXEC)


def resize(master: int, width: int, height: int) -> None:
    """Set a terminal's size, which sends SIGWINCH to its foreground process.

    Does nothing if the terminal is gone or a dimension is out of range (0 means not given).
    """
    if not (0 < width <= _MAX_DIMENSION and 0 < height <= _MAX_DIMENSION):
        return
    with contextlib.suppress(OSError):
        fcntl.ioctl(master, termios.TIOCSWINSZ, struct.pack("HHHH", height, width, 0, 0))
