"""Encode BPF instructions and call bpf(2)."""

import ctypes
import os
import struct

from lxdnode.drivers import syscalls

_BPF = syscalls.number("bpf")
_LOAD = 5
_libc = ctypes.CDLL(None, use_errno=True)


def instruction(code: int, target: int = 0, source: int = 0, jump: int = 0, value: int = 0) -> bytes:
    """Encode one BPF instruction. `jump` is the offset field, for both jumps and memory accesses."""
    return struct.pack("=BBhI", code, target | source << 4, jump, value & 0xFFFFFFFF)


def load(kind: int, program: bytes) -> int:
    """Load a BPF program into the kernel and return its descriptor.

    Raises:
        OSError: The kernel or its verifier rejected the program.
    """
    code, licence = ctypes.create_string_buffer(program), ctypes.create_string_buffer(b"Apache-2.0")
    steps = len(program) // 8
    return syscall(_LOAD, struct.pack("=IIQQ104x", kind, steps, ctypes.addressof(code), ctypes.addressof(licence)))


def syscall(command: int, request: bytes) -> int:
    """Call bpf(2) and return its result, or raise `OSError`."""
    result = int(_libc.syscall(_BPF, command, request, len(request)))
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result
