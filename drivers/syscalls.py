"""System call numbers of this host's architecture, for calls that the C library does not wrap.

libseccomp has the tables of all architectures. Calls from Linux 5.1 on (424 and above) need no lookup: they have the
same number on every supported architecture. The spawner imports this module, so it imports as little as possible."""

import ctypes
import errno

libseccomp = ctypes.CDLL("libseccomp.so.2")


def number(name: str) -> int:
    """Return the number of a system call, such as `keyctl`.

    Raises:
        OSError: This architecture has no such call.
    """
    found: int = libseccomp.seccomp_syscall_resolve_name(name.encode())
    if found < 0:
        raise OSError(errno.ENOSYS, f"libseccomp knows no system call {name} on this architecture")
    return found
