"""Decide which intercepted system calls are harmless, and prepare to perform them with privileges.

Whatever a handler declines or cannot inspect is passed on to the kernel, which checks it as if it had not been
intercepted. A caller thus gains nothing by changing its arguments after they were read.
"""

import ctypes
import errno
import os
import stat
import sys
from collections.abc import Callable, Sequence
from functools import partial

from lxdnode.drivers.lxc.interception import sysinfo
from lxdnode.drivers.lxc.interception.caller import AT_FDCWD, Caller

Action = Callable[[], None]
"""Performs a system call for the caller. The `errno` of its OSError becomes the caller's result."""

_DAC_OVERRIDE, _SYS_ADMIN, _SYS_NICE, _MKNOD = 1 << 1, 1 << 21, 1 << 23, 1 << 27
_CONSOLE = os.makedev(5, 1)
_HARMLESS_DEVICES = {_CONSOLE, os.makedev(5, 0), *(os.makedev(1, minor) for minor in (3, 5, 7, 8, 9))}
"""console, tty, null, zero, full, random and urandom. The kernel itself lets anyone create overlayfs whiteouts."""
_OPAQUE_NAME, _OPAQUE_VALUE = b"trusted.overlay.opaque", b"y"


def _mknod(caller: Caller, arguments: Sequence[int]) -> Action | None:
    return _mknodat(caller, (AT_FDCWD, *arguments))


def _mknodat(caller: Caller, arguments: Sequence[int]) -> Action | None:
    relative_to, mode, device = _int(arguments[0]), arguments[2] & 0xFFFF, _int(arguments[3])
    if not stat.S_ISCHR(mode) or device not in _HARMLESS_DEVICES or not caller.has_capability(_MKNOD):
        return None
    parent, name = os.path.split(caller.read_string(arguments[1]))
    directory = caller.open_writable_directory(parent or b".", os.O_PATH, relative_to)

    def create() -> None:
        caller.assume_identity(_MKNOD | _DAC_OVERRIDE)
        os.mknod(name, stat.S_IFCHR | mode & 0o777, device, dir_fd=directory)
        if device != _CONSOLE and _is_disabled(directory, name, device):
            os.unlink(name, dir_fd=directory)
            raise PermissionError(errno.EPERM, os.strerror(errno.EPERM))

    return create


def _is_disabled(directory: int, name: bytes, device: int) -> bool:
    """Return whether a new device node cannot be opened because of its file system, such as a container's tmpfs.

    systemd and others bind-mount a device if mknod fails, but would break with a node that does not work.
    """
    node = os.open(name, os.O_PATH | os.O_NOFOLLOW, dir_fd=directory)
    status = os.fstat(node)
    if not stat.S_ISCHR(status.st_mode) or status.st_rdev != device:  # The container has already replaced it.
        return False
    try:
        os.close(os.open(f"/proc/self/fd/{node}", os.O_RDONLY | os.O_NOCTTY | os.O_NONBLOCK))
    except OSError as error:
        return error.errno == errno.EACCES
    return False


def _setxattr(caller: Caller, arguments: Sequence[int], open_flags: int = 0) -> Action | None:
    path, name, value, size, flags = arguments[:5]
    if caller.read_string(name) != _OPAQUE_NAME or size != 1 or caller.read(value, size) != _OPAQUE_VALUE:
        return None
    if not caller.has_capability(_SYS_ADMIN):
        return None
    # O_NOATIME requires ownership, which excludes world-writable directories of the host.
    directory = caller.open_writable_directory(caller.read_string(path), os.O_RDONLY | os.O_NOATIME | open_flags)

    def mark_opaque() -> None:
        caller.assume_identity(_SYS_ADMIN)
        os.setxattr(directory, _OPAQUE_NAME, _OPAQUE_VALUE, _int(flags))

    return mark_opaque


def _sched_setscheduler(caller: Caller, arguments: Sequence[int]) -> Action | None:
    if not caller.has_capability(_SYS_NICE):
        return None
    target, policy = _int(arguments[0]) or caller.thread_id, _int(arguments[1])
    priority = os.sched_param(int.from_bytes(caller.read(arguments[2], 4), sys.byteorder, signed=True))
    return partial(caller.run_in_pid_namespace, partial(os.sched_setscheduler, target, policy, priority), _SYS_NICE)


def _sysinfo(caller: Caller, arguments: Sequence[int]) -> Action | None:
    address = arguments[0] if caller.is_64_bit else arguments[0] & 0xFFFFFFFF
    result = sysinfo.build(caller.cgroup, caller.monitor, is_64_bit=caller.is_64_bit)
    return partial(caller.write, address, result) if caller.may_write(address, len(result)) else None


def _int(register: int) -> int:
    """Return the C `int` in a system call argument. The kernel ignores the upper half of the register."""
    return ctypes.c_int32(register).value


HANDLERS: dict[str, Callable[[Caller, Sequence[int]], Action | None]] = {
    "mknod": _mknod,
    "mknodat": _mknodat,
    "setxattr": _setxattr,
    "lsetxattr": partial(_setxattr, open_flags=os.O_NOFOLLOW),
    "sched_setscheduler": _sched_setscheduler,
    "sysinfo": _sysinfo,
}
"""The handler of each system call. It returns None to leave the call to the kernel."""
