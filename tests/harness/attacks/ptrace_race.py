"""Attack script that races to ptrace each new process in a container and prints its executable.

Run it as container root in the container's user and PID namespaces, with the duration in seconds as its argument.
"""

import ctypes
import os
import sys
import time

_SEIZE, _INTERRUPT, _DETACH = 0x4206, 0x4207, 17
_WALL = 0x40000000
_CLONE_NEWNS, _MS_REC, _MS_PRIVATE = 0x20000, 1 << 14, 1 << 18
_libc = ctypes.CDLL(None, use_errno=True)
_libc.ptrace.argtypes = [ctypes.c_long] * 4


def _last() -> int:
    """Return the most recently allocated PID in this namespace."""
    with open("/proc/loadavg") as file:
        return int(file.read().split()[-1])


def main(seconds: float) -> None:
    """Print the executable of each process that could be attached to within `seconds`."""
    _libc.unshare(_CLONE_NEWNS)
    _libc.mount(None, b"/", None, _MS_REC | _MS_PRIVATE, None)
    assert _libc.mount(b"proc", b"/proc", b"proc", 0, None) == 0
    print("ready", flush=True)
    end = time.monotonic() + seconds
    expected = _last() + 1
    pause_at = 0.0
    while time.monotonic() < end:
        # At real-time priority, this loop would hold up the CPU's kernel threads, and with them other tests' disk I/O.
        if time.monotonic() > pause_at:
            time.sleep(0.002)
            pause_at = time.monotonic() + 0.02
        for _ in range(200):
            for pid in (expected, expected + 1):
                if _libc.ptrace(_SEIZE, pid, 0, 0) == 0:
                    try:
                        print(os.readlink(f"/proc/{pid}/exe"), flush=True)  # noqa: PTH115
                    except OSError as error:
                        print(error.strerror, flush=True)
                    _libc.ptrace(_INTERRUPT, pid, 0, 0)
                    os.waitpid(pid, _WALL)
                    _libc.ptrace(_DETACH, pid, 0, 0)
                    expected = pid + 1
        expected = max(expected, _last())  # Keep trying the newest process, which may not have called execve yet.


if __name__ == "__main__":
    main(float(sys.argv[1]))
