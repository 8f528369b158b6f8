"""Small programs that run in the kernel (BPF).

Owns the form of their instructions and the kernel's call for them; refuses to know what they do."""

import ctypes
import os
import struct

from lxdnode.drivers import syscalls

_BPF = syscalls.number("bpf")
_LOAD = 5
_libc = ctypes.CDLL(None, use_errno=True)


def step(code: int, target: int = 0, source: int = 0, jump: int = 0, value: int = 0) -> bytes:
    """One instruction; `jump` is an offset in memory as well."""
    return struct.pack("=BBhI", code, target | source << 4, jump, value & 0xFFFFFFFF)


def load(kind: int, program: bytes) -> int:
    """Gives a program to the kernel, which looks whether it is safe; returns its descriptor. OSError."""
    code, licence = ctypes.create_string_buffer(program), ctypes.create_string_buffer(b"Apache-2.0")
    steps = len(program) // 8
    return ask(_LOAD, struct.pack("=IIQQ104x", kind, steps, ctypes.addressof(code), ctypes.addressof(licence)))


def ask(command: int, request: bytes) -> int:
    """The kernel's call for programs. OSError."""
    answer = int(_libc.syscall(_BPF, command, request, len(request)))
    if answer < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return answer
