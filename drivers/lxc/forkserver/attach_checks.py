"""Check that an attached command has the namespaces and capability bounding set of its container's init.

liblxc does not guarantee this. The command's parent compares the namespaces. The command itself would have to take the
host's /proc into the container. Keep imports minimal: the fork server loads this module.
"""

import ctypes
import os
import select

_NAMESPACES = ("user", "mnt", "pid", "net", "ipc", "uts", "cgroup")
_PR_CAPBSET_READ = 23
_PR_CAPBSET_DROP = 24
_libc = ctypes.CDLL(None)


def is_alive(pidfd: int) -> bool:
    """Return whether the process behind a pidfd is still running, so that its PID has not been reused."""
    poll = select.poll()  # select() cannot handle descriptors above 1023.
    poll.register(pidfd, select.POLLIN)
    return not poll.poll(0)


def namespaces(pid: int) -> list[str] | None:
    """Return the namespace IDs of a process, or None if its main thread has exited.

    liblxc skips any namespace that it cannot find for init. The command would then keep the host's, where container
    processes could take it over.
    """
    try:
        return [os.readlink(f"/proc/{pid}/ns/{kind}") for kind in _NAMESPACES]  # noqa: PTH115 - an import less
    except FileNotFoundError:
        return None


def dropped_capabilities(init: int) -> list[int]:
    """Return the capabilities that are missing from init's bounding set.

    liblxc drops only the capabilities that the container's own /proc claims to exist.
    """
    with open(f"/proc/{init}/status", "rb") as status:
        kept = next(int(line.split()[1], 16) for line in status if line.startswith(b"CapBnd:"))
    return [number for number in range(64) if not kept >> number & 1 and _libc.prctl(_PR_CAPBSET_READ, number) >= 0]


def drop(capabilities: list[int]) -> None:
    """Remove capabilities from this process's bounding set. `has_any` tells whether that has failed."""
    for number in capabilities:
        _libc.prctl(_PR_CAPBSET_DROP, number)


def has_any(capabilities: list[int]) -> bool:
    """Return whether this process's bounding set contains any of the capabilities."""
    return any(_libc.prctl(_PR_CAPBSET_READ, number) == 1 for number in capabilities)
