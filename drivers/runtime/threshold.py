"""The last step of a start, in which liblxc executes init. It has the host's control groups open until that is done, so
the path of init or of its interpreter can lead by /proc/self/fd/N/.. to any program of the host.

Owns the `execvp` that liblxc calls instead of libc's, as it has no hook in that process; refuses to look at paths. It
is part of the spawner and imports as little."""

import ctypes
import os
import stat
import sys

_DESCRIPTORS = range(3, 256)
"""liblxc begins with none, and opens at most four for each hierarchy of control groups."""
_READ, _WRITE = 1, 2
_libc = ctypes.CDLL(None, use_errno=True)


def _may_be_directory(descriptor: int) -> bool:
    try:
        return stat.S_ISDIR(os.fstat(descriptor).st_mode)
    except OSError:  # It is not open, or the container's filter or AppArmor profile forbids the look.
        return True


def _execute(program: int, arguments: int) -> int:
    for descriptor in filter(_may_be_directory, _DESCRIPTORS):
        _libc.close(descriptor)
    return int(_libc.execvp(ctypes.c_void_p(program), ctypes.c_void_p(arguments)))


def guard() -> object:
    """Has liblxc close all directories before it executes a program, in this process and its forks. Keep the result for
    as long as it may. OSError."""
    sys.stderr = None  # To print an error, such as one by a limit of memory, Python would import the container's files.
    ours = ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_void_p, ctypes.c_void_p, use_errno=True)(_execute)
    entry, protection = _find(bytes(ctypes.cast(_libc.execvp, ctypes.c_void_p)))
    _protect(entry, _READ | _WRITE)
    ctypes.c_void_p.from_address(entry).value = ctypes.cast(ours, ctypes.c_void_p).value
    _protect(entry, protection)
    return ours


def _find(pointer: bytes) -> tuple[int, int]:
    """The address at which the linker has noted a function for liblxc, and the protection of that memory."""
    with open("/proc/self/maps", "rb") as maps:
        parts = [line.split()[:2] for line in maps if b"/liblxc.so" in line]
    for span, mode in reversed(parts):
        first, end = (int(address, 16) for address in span.split(b"-"))
        if mode in (b"r--p", b"rw-p") and (offset := ctypes.string_at(first, end - first).find(pointer)) >= 0:
            return first + offset, _READ | _WRITE if b"w" in mode else _READ
    raise OSError("this liblxc executes init in an unknown way")


def _protect(address: int, protection: int) -> None:
    if _libc.mprotect(ctypes.c_void_p(address - address % os.sysconf("SC_PAGE_SIZE")), 1, protection):
        raise OSError(ctypes.get_errno(), "the memory of liblxc cannot be changed")
