"""The capabilities of the calling thread (capset(2)), which Python has no words for."""

import ctypes
import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

_VERSION = 0x20080522
_Sets = ctypes.c_uint32 * 6
"""Effective, permitted and inheritable: their lower halves, then their upper ones."""
_libc = ctypes.CDLL(None, use_errno=True)


def keep(bits: int) -> None:
    """This thread gives up all but some of the first 32 for good. OSError."""
    _call(_libc.capset, _Sets(bits, bits))


@contextmanager
def none() -> Iterator[None]:
    """This thread has no effective capabilities during the block. OSError."""
    before = _Sets()
    _call(_libc.capget, before)
    _call(_libc.capset, _Sets(0, *before[1:3], 0, *before[4:]))
    try:
        yield
    finally:
        _call(_libc.capset, before)


def _call(function: Any, sets: object) -> None:
    if function((ctypes.c_uint32 * 2)(_VERSION, 0), sets):
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
