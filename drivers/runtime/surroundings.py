"""What containers and commands inherit from the process that starts them: the system's defaults, whoever started the
daemon and however (`nohup`, `nice`, a script's `&`, a shell with limits of its own).

Owns these defaults; refuses what liblxc sets for each container. It is part of the spawner and imports as little."""

import _signal as signal
import ctypes
import errno
import os

from lxdnode.drivers import syscalls

_UMASK = 0o022
_FREE = 2**64 - 1
_MIB = 2**20
_LIMITS = {
    0: (_FREE, _FREE),  # cpu
    1: (_FREE, _FREE),  # fsize
    2: (_FREE, _FREE),  # data
    3: (8 * _MIB, _FREE),  # stack
    4: (0, _FREE),  # core
    5: (_FREE, _FREE),  # rss
    6: (_FREE, _FREE),  # nproc, as LXD's service has it
    7: (_MIB, _MIB),  # nofile, as LXD's service has it
    8: (8 * _MIB, 8 * _MIB),  # memlock
    9: (_FREE, _FREE),  # as
    10: (_FREE, _FREE),  # locks
    12: (819200, 819200),  # msgqueue
    13: (0, 0),  # nice
    14: (0, 0),  # rtprio
    15: (_FREE, _FREE),  # rttime
}
"""Soft and hard limit by the kernel's number. That of pending signals (11) is the kernel's own for this host."""
_IOPRIO_SET = syscalls.number("ioprio_set")
_PROCESS = 1
_KEYCTL = syscalls.number("keyctl")
_JOIN_SESSION_KEYRING = 1
_libc = ctypes.CDLL(None, use_errno=True)


def take() -> None:
    """Gives this process the defaults. What it may not change (a daemon in a container may not raise limits) stays."""
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    for number in signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP}:
        signal.signal(number, signal.SIG_DFL)
    os.umask(_UMASK)
    for kind, (soft, hard) in _LIMITS.items():
        _limit(kind, soft, hard)
    _libc.syscall(_IOPRIO_SET, _PROCESS, 0, 0)
    for change in (_be_scheduled_as_others, _use_all_processors, _die_as_others):
        try:
            change()
        except PermissionError:
            continue


def leave_keys() -> None:
    """Gives this process an empty session keyring, where the kernel lets it have keys. OSError when there is no room.

    Whoever inherits one may use its keys, whatever ids he has; liblxc makes a new one only for an init that starts."""
    failed = _libc.syscall(_KEYCTL, _JOIN_SESSION_KEYRING, None) < 0
    if failed and ctypes.get_errno() in (errno.EDQUOT, errno.ENOMEM):
        raise OSError(ctypes.get_errno(), "No keyring can be made (sysctl kernel.keys)")


def close_all_but(*kept: int) -> None:
    """Closes the other descriptors of this process. Standard input, output and error stay as well."""
    first = 3
    for descriptor in (*sorted(kept), 2**31 - 1):
        if first < descriptor:
            os.closerange(first, descriptor)
        first = descriptor + 1


def _limit(kind: int, soft: int, hard: int) -> None:
    pair = ctypes.c_uint64 * 2
    if _libc.prlimit64(0, kind, pair(soft, hard), None):
        present = pair()
        _libc.prlimit64(0, kind, None, present)
        _libc.prlimit64(0, kind, pair(min(soft, present[1]), min(hard, present[1])), None)


def _be_scheduled_as_others() -> None:
    os.sched_setscheduler(0, os.SCHED_OTHER, os.sched_param(0))
    os.setpriority(os.PRIO_PROCESS, 0, 0)


def _use_all_processors() -> None:
    os.sched_setaffinity(0, range(os.sysconf("SC_NPROCESSORS_CONF")))


def _die_as_others() -> None:
    """When memory runs out."""
    with open("/proc/self/oom_score_adj", "w") as file:
        file.write("0")
