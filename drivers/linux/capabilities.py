"""Wrappers for capget(2) and capset(2), which the standard library lacks."""

import ctypes
import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

_VERSION = 0x20080522
SYS_RESOURCE = 1 << 24
"""The capability that lets a process exceed the quotas of ext4."""
_Sets = ctypes.c_uint32 * 6
"""Effective, permitted and inheritable sets: first their low 32 bits, then their high 32 bits."""
_libc = ctypes.CDLL(None, use_errno=True)


def drop_all_except(bits: int) -> None:
    """Permanently drop all capabilities of the calling thread except the 32-bit mask `bits`."""
    _call(_libc.capset, _Sets(bits, bits))


@contextmanager
def suspended(bits: int = -1) -> Iterator[None]:
    """Clear the calling thread's effective capabilities in the mask `bits`, by default all, during the block."""
    before = _Sets()
    _call(_libc.capget, before)
    _call(_libc.capset, _Sets(before[0] & ~bits, *before[1:3], before[3] & ~(bits >> 32), *before[4:]))
    try:
        yield
    finally:
        _call(_libc.capset, before)


def _call(function: Any, sets: object) -> None:
    if function((ctypes.c_uint32 * 2)(_VERSION, 0), sets):
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
