"""Reset the process attributes that containers and commands inherit to the system defaults.

Signals, limits and priorities must not depend on how the daemon was started (`nohup`, `nice`, `&`, `ulimit`). Keep
imports minimal: the fork server loads this module.
"""

import _signal as signal
import ctypes
import errno
import os

from lxdnode.drivers import syscalls

_UMASK = 0o022
_UNLIMITED = 2**64 - 1
_MIB = 2**20
_LIMITS = {
    0: (_UNLIMITED, _UNLIMITED),  # cpu
    1: (_UNLIMITED, _UNLIMITED),  # fsize
    2: (_UNLIMITED, _UNLIMITED),  # data
    3: (8 * _MIB, _UNLIMITED),  # stack
    4: (0, _UNLIMITED),  # core
    5: (_UNLIMITED, _UNLIMITED),  # rss
    6: (_UNLIMITED, _UNLIMITED),  # nproc, as in LXD's service unit
    7: (_MIB, _MIB),  # nofile, as in LXD's service unit
    8: (8 * _MIB, 8 * _MIB),  # memlock
    9: (_UNLIMITED, _UNLIMITED),  # as
    10: (_UNLIMITED, _UNLIMITED),  # locks
    12: (819200, 819200),  # msgqueue
    13: (0, 0),  # nice
    14: (0, 0),  # rtprio
    15: (_UNLIMITED, _UNLIMITED),  # rttime
}
"""Soft and hard limits by RLIMIT number. RLIMIT_SIGPENDING (11) keeps the kernel's value for this host."""
_IOPRIO_SET = syscalls.number("ioprio_set")
_PROCESS = 1
_F_GETFD = 1
_KEYCTL = syscalls.number("keyctl")
_JOIN_SESSION_KEYRING = 1
_libc = ctypes.CDLL(None, use_errno=True)


def reset() -> None:
    """Reset this process's signals, umask, resource limits and scheduling to the defaults.

    Changes that are not permitted, such as raising limits inside a container, are skipped.
    """
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    for number in signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP}:
        signal.signal(number, signal.SIG_DFL)
    os.umask(_UMASK)
    for kind, (soft, hard) in _LIMITS.items():
        _set_rlimit(kind, soft, hard)
    _libc.syscall(_IOPRIO_SET, _PROCESS, 0, 0)
    for change in (_reset_scheduler, _reset_cpu_affinity, _reset_oom_score):
        try:
            change()
        except PermissionError:
            continue


def new_session_keyring() -> None:
    """Join a new, empty session keyring, if the kernel supports keys.

    An inherited keyring grants access to its keys regardless of UID, and liblxc creates a new one only for init.

    Raises:
        OSError: The key quota or memory is exhausted.
    """
    failed = _libc.syscall(_KEYCTL, _JOIN_SESSION_KEYRING, None) < 0
    if failed and ctypes.get_errno() in (errno.EDQUOT, errno.ENOMEM):
        raise OSError(ctypes.get_errno(), "Failed to create a session keyring (check the kernel.keys sysctls)")


def open_descriptors() -> list[int]:
    """Return this process's file descriptors, except the standard streams."""
    listed = map(int, os.listdir("/proc/self/fd"))  # noqa: PTH208 - an import less
    # The list includes the descriptor with which it was read.
    return [descriptor for descriptor in listed if descriptor > 2 and _libc.fcntl(descriptor, _F_GETFD) >= 0]


def close_all_but(*kept: int) -> None:
    """Close all file descriptors except `kept` and the standard streams."""
    first = 3
    for descriptor in (*sorted(kept), 2**31 - 1):
        if first < descriptor:
            os.closerange(first, descriptor)
        first = descriptor + 1


def _set_rlimit(kind: int, soft: int, hard: int) -> None:
    pair = ctypes.c_uint64 * 2
    if _libc.prlimit64(0, kind, pair(soft, hard), None):
        present = pair()
        _libc.prlimit64(0, kind, None, present)
        _libc.prlimit64(0, kind, pair(min(soft, present[1]), min(hard, present[1])), None)


def _reset_scheduler() -> None:
    os.sched_setscheduler(0, os.SCHED_OTHER, os.sched_param(0))
    os.setpriority(os.PRIO_PROCESS, 0, 0)


def _reset_cpu_affinity() -> None:
    os.sched_setaffinity(0, range(os.sysconf("SC_NPROCESSORS_CONF")))


def _reset_oom_score() -> None:
    """Reset the OOM score adjustment to 0."""
    with open("/proc/self/oom_score_adj", "w") as file:
        file.write("0")
