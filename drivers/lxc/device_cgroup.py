"""Attach a cgroup v2 BPF device filter to a restored container.

liblxc installs its filter only on a normal start. This one stays attached, so a device that is hotplugged later is
usable only after the next start.
"""

import os
import struct
from collections.abc import Iterable, Iterator

from lxdnode.drivers.linux.bpf import instruction, load, syscall

_ATTACH, _PROGRAM_TYPE, _ATTACH_TYPE, _ALLOW_MULTI = 8, 15, 6, 2
"""From linux/bpf.h: BPF_PROG_ATTACH, BPF_PROG_TYPE_CGROUP_DEVICE, BPF_CGROUP_DEVICE and BPF_F_ALLOW_MULTI."""
_TYPES = {"b": 1, "c": 2}
_ACCESS = {"m": 1, "r": 2, "w": 4}
_TYPE, _WANTED, _MAJOR, _MINOR, _REST = 2, 3, 4, 5, 0
"""BPF registers that the rules use."""


def restrict(group: str, rules: Iterable[str]) -> None:
    """Restrict a cgroup to the devices that rules such as `c 1:5 rwm` allow. Raises `OSError` on failure."""
    program = load(_PROGRAM_TYPE, _program(rules))
    directory = os.open(group, os.O_RDONLY | os.O_DIRECTORY)
    syscall(_ATTACH, struct.pack("=IIII", directory, program, _ATTACH_TYPE, _ALLOW_MULTI))


def _program(rules: Iterable[str]) -> bytes:
    return b"".join([
        instruction(0x61, _TYPE, 1, 0),  # The context holds (requested access << 16 | type), major and minor.
        instruction(0xBC, _WANTED, _TYPE),
        instruction(0x54, _TYPE, value=0xFFFF),
        instruction(0x74, _WANTED, value=16),
        instruction(0x61, _MAJOR, 1, 4),
        instruction(0x61, _MINOR, 1, 8),
        *(part for rule in rules for part in _rule(rule)),
        instruction(0xB7, 0, value=0),  # No rule matched: deny.
        instruction(0x95),
    ])  # fmt: skip


def _rule(rule: str) -> Iterator[bytes]:
    """Yield BPF instructions that allow the access if a device rule permits it, and otherwise fall through."""
    kind, numbers, access = rule.split()
    major, _, minor = numbers.partition(":")
    denied = 0xFFFFFFFF & ~sum(_ACCESS[letter] for letter in access)
    wanted = [
        (_TYPE, _TYPES[kind]),
        *((at, int(number)) for at, number in ((_MAJOR, major), (_MINOR, minor)) if number != "*"),
    ]
    yield instruction(0xBC, _REST, _WANTED)
    yield instruction(0x54, _REST, value=denied)  # Requested access that the rule does not allow; must be 0.
    checks = [(_REST, 0), *wanted]
    for number, (register, value) in enumerate(checks):
        # If not equal, jump to the next rule.
        yield instruction(0x56, register, jump=len(checks) - number + 1, value=value)
    yield instruction(0xB7, 0, value=1)
    yield instruction(0x95)
