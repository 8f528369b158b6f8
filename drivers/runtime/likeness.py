"""What a command must have in common with its container's init before it runs. liblxc does not make sure of it.

It is part of the spawner and imports as little."""

import ctypes
import os
import select

_NAMESPACES = ("user", "mnt", "pid", "net", "ipc", "uts", "cgroup")
_PR_CAPBSET_READ = 23
_libc = ctypes.CDLL(None)


def lives(pidfd: int) -> bool:
    """Whether a process has not ended, so that its number is still its own."""
    poll = select.poll()  # Not select(), which takes no descriptor above 1023.
    poll.register(pidfd, select.POLLIN)
    return not poll.poll(0)


def namespaces(pid: int) -> list[str] | None:
    """Those of a process; None once its first thread has ended.

    liblxc leaves out each one that it does not find of init. The command would have those of the host, among processes
    of the container that can seize it."""
    try:
        return [os.readlink(f"/proc/{pid}/ns/{kind}") for kind in _NAMESPACES]  # noqa: PTH115 - an import less
    except FileNotFoundError:
        return None


def dropped(init: int) -> list[int]:
    """The capabilities that an init cannot have. liblxc drops only those that the container's /proc says there are."""
    with open(f"/proc/{init}/status", "rb") as status:
        kept = next(int(line.split()[1], 16) for line in status if line.startswith(b"CapBnd:"))
    return [number for number in range(64) if not kept >> number & 1 and _libc.prctl(_PR_CAPBSET_READ, number) >= 0]


def has_any(capabilities: list[int]) -> bool:
    """Whether this process can have one of them."""
    return any(_libc.prctl(_PR_CAPBSET_READ, number) == 1 for number in capabilities)
