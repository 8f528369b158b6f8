"""The last step of a start, in which liblxc executes init. It has the host's control groups open until that is done, so
the path of init or of its interpreter can lead by /proc/self/fd/N/.. to any program of the host.
And the monitor's socket, which any account can reach, and take once the monitor has closed it.

Owns the `execvp`, `accept` and `connect` that liblxc calls instead of libc's, as it has no hooks there; refuses to look
at paths. It is part of the spawner and imports as little."""

import _socket as socket
import ctypes
import errno
import os
import stat
import sys

_DESCRIPTORS = range(3, 256)
"""liblxc begins with none, and opens at most four for each hierarchy of control groups."""
_READ, _WRITE = 1, 2
_libc = ctypes.CDLL(None, use_errno=True)
_kept: dict[str, object] = {}
"""What liblxc calls: Python would free it."""


def _may_be_directory(descriptor: int) -> bool:
    try:
        return stat.S_ISDIR(os.fstat(descriptor).st_mode)
    except OSError:  # It is not open, or the container's filter or AppArmor profile forbids the look.
        return True


def _execute(program: int, arguments: int) -> int:
    for descriptor in filter(_may_be_directory, _DESCRIPTORS):
        _libc.close(descriptor)
    return int(_libc.execvp(ctypes.c_void_p(program), ctypes.c_void_p(arguments)))


def _accept(listening: int, address: int, length: int) -> int:
    """Shuts the connection of a stranger, so that liblxc closes it. It would keep all that say nothing, and kills the
    container when it can accept no more."""
    connection = int(_libc.accept(listening, ctypes.c_void_p(address), ctypes.c_void_p(length)))
    if connection >= 0 and _user_at(connection) != 0:
        _libc.shutdown(connection, socket.SHUT_RD)
    return connection


def _connect(connection: int, address: int, length: int) -> int:
    """Fails at the socket of a stranger as it does where nobody listens."""
    status = int(_libc.connect(connection, ctypes.c_void_p(address), length))
    if status == 0 and _user_at(connection) != 0:
        ctypes.set_errno(errno.ECONNREFUSED)
        return -1
    return status


def _user_at(connection: int) -> int:
    credentials = (ctypes.c_uint32 * 3)()  # pid, uid, gid
    size = ctypes.c_uint32(ctypes.sizeof(credentials))
    _libc.getsockopt(connection, socket.SOL_SOCKET, socket.SO_PEERCRED, credentials, ctypes.byref(size))
    return int(credentials[1])


def guard() -> None:
    """Has liblxc close all directories before it executes a program, and keep no connection of a stranger, in this
    process and its forks. OSError."""
    sys.stderr = None  # To print an error, such as one by a limit of memory, Python would import the container's files.
    number, pointer = ctypes.c_int, ctypes.c_void_p
    _replace("execvp", ctypes.CFUNCTYPE(number, pointer, pointer, use_errno=True)(_execute))
    _replace("accept", ctypes.CFUNCTYPE(number, number, pointer, pointer, use_errno=True)(_accept))


def refuse_false_monitors() -> None:
    """Has liblxc ask no stranger in this process and its forks. It believes whatever descriptors, namespaces and
    filter of seccomp it is answered. OSError."""
    number, pointer = ctypes.c_int, ctypes.c_void_p
    _replace("connect", ctypes.CFUNCTYPE(number, number, pointer, number, use_errno=True)(_connect))


def _replace(name: str, ours: "ctypes._CData") -> None:
    if name in _kept:
        return
    entry, protection = _find(name)
    _protect(entry, _READ | _WRITE)
    _kept[name] = ours
    ctypes.c_void_p.from_address(entry).value = ctypes.cast(ours, ctypes.c_void_p).value
    _protect(entry, protection)


def _find(name: str) -> tuple[int, int]:
    """The address at which the linker has noted a function for liblxc, and the protection of that memory."""
    pointer = bytes(ctypes.cast(getattr(_libc, name), ctypes.c_void_p))
    with open("/proc/self/maps", "rb") as maps:
        parts = [line.split()[:2] for line in maps if b"/liblxc.so" in line]
    for span, mode in reversed(parts):
        first, end = (int(address, 16) for address in span.split(b"-"))
        if mode in (b"r--p", b"rw-p") and (offset := ctypes.string_at(first, end - first).find(pointer)) >= 0:
            return first + offset, _READ | _WRITE if b"w" in mode else _READ
    raise OSError(f"this liblxc calls {name} in an unknown way")


def _protect(address: int, protection: int) -> None:
    if _libc.mprotect(ctypes.c_void_p(address - address % os.sysconf("SC_PAGE_SIZE")), 1, protection):
        raise OSError(ctypes.get_errno(), "the memory of liblxc cannot be changed")
