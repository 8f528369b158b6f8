"""Terminals of a container: made in its own devpts, so that the command finds its name under /dev/pts.

Owns the ioctls; refuses to move bytes."""

import contextlib
import errno
import fcntl
import os
import struct
import termios

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.runtime.files import file_system
from lxdnode.drivers.runtime.inside import root_of
from lxdnode.drivers.runtime.process import Process

_TIOCSPTLCK = 0x40045431
_UNLOCK = struct.pack("i", 0)
_TIOCGPTPEER = 0x5441
_LARGEST = 0xFFFF
_DEVPTS = 0x1CD1
_PTMX = os.makedev(5, 2)


def open_terminal(init: Process, uid: int, gid: int) -> tuple[int, int]:
    """The master and the slave of a new terminal in the container of an `init`, owned by the host's ids given.
    DriverError when the container has taken away what makes them."""
    master = -1
    try:
        master = _open_maker(init)
        fcntl.ioctl(master, _TIOCSPTLCK, _UNLOCK)
        slave = fcntl.ioctl(master, _TIOCGPTPEER, os.O_RDWR | os.O_NOCTTY | os.O_CLOEXEC)
        os.fchown(slave, uid, gid)
    except OSError as error:
        if master >= 0:
            os.close(master)
        raise DriverError(f"No terminal can be made in the container: /dev/pts/ptmx: {error.strerror}") from None
    return master, slave


def _open_maker(init: Process) -> int:
    """/dev/pts/ptmx, if it is the kernel's: root inside can put anything there, and for the host to open a device is to
    use it."""
    with root_of(init) as root, root.at("/dev/pts/ptmx") as found:
        if os.fstat(found).st_rdev != _PTMX or file_system(found) != _DEVPTS:
            raise OSError(errno.ENOTTY, os.strerror(errno.ENOTTY))
        return os.open(f"/proc/self/fd/{found}", os.O_RDWR | os.O_NOCTTY | os.O_CLOEXEC)


def resize(master: int, width: int, height: int) -> None:
    """Sets the size of a terminal, whose foreground process gets a SIGWINCH; nothing when it has gone, or for a size
    that no terminal has (0 is "not given")."""
    if not (0 < width <= _LARGEST and 0 < height <= _LARGEST):
        return
    with contextlib.suppress(OSError):
        fcntl.ioctl(master, termios.TIOCSWINSZ, struct.pack("HHHH", height, width, 0, 0))
