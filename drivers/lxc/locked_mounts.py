"""Lock a mount's flags (`ro`, `nodev`, `nosuid`) so that container root cannot clear them.

This runs in a child of the fork server, because only a single-threaded process can enter a user namespace.
"""

import ctypes
import os
import stat

from lxdnode.drivers.linux import mount_api

_CLONE_NEWNS, _CLONE_NEWUSER = 0x20000, 0x10000000
_MS_REC, _MS_PRIVATE = 1 << 14, 1 << 18
_DIRECTORY, _FILE = "/dev", "/dev/null"
"""Temporary mount points that exist on every host."""
_libc = ctypes.CDLL(None, use_errno=True)


def lock(tree: int, pid: int) -> int:
    """Return a copy of the detached mount `tree` whose flags are locked for the user namespace of process `pid`.

    The calling process is left in different namespaces.

    Raises:
        OSError: A system call failed.
    """
    mount_point = _DIRECTORY if stat.S_ISDIR(os.fstat(tree).st_mode) else _FILE
    user = os.open(f"/proc/{pid}/ns/user", os.O_RDONLY | os.O_CLOEXEC)
    _check(_libc.unshare(_CLONE_NEWNS))
    _check(_libc.mount(None, b"/", None, _MS_REC | _MS_PRIVATE, None))
    mount_api.move_mount(tree, mount_point)
    _check(_libc.setns(user, _CLONE_NEWUSER))
    # The kernel locks the flags of mounts copied into a less privileged user namespace.
    _check(_libc.unshare(_CLONE_NEWNS))
    return mount_api.open_tree(mount_point, recursive=True)


def _check(result: int) -> None:
    if result:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
