"""The fence process, which kills the registered containers and withdraws the addresses when the lease runs out.

Usage: `python -I -S process.py DIRECTORY [WATCHDOG]`. It returns when the fence is running in the background.

The fence must work while the daemon hangs, the disks hang and memory is short. It therefore uses only the standard
library and files in a tmpfs, and locks its memory. It is a pair of identical processes, each of which replaces the
other when that one dies. Both exit when their file `process` is deleted or replaced.

The files in DIRECTORY are:
    deadline: The end of the lease in seconds of CLOCK_BOOTTIME, which counts suspend and ignores the wall clock.
    armed/ID: The name of a protected container's cgroup. The fence moves the file to `fenced/` before it kills.
    addresses/ADDRESS: The rtnetlink requests that withdraw an external address.
    process: The watchdog's timeout in seconds and its path. The running pair holds a lock on this file.
"""

import ctypes
import fcntl
import os
import select
import signal
import socket
import struct
import sys
import time
from collections.abc import Collection, Iterator
from contextlib import suppress
from pathlib import Path

DEADLINE, ARMED, FENCED, PROCESS = "deadline", "armed", "fenced", "process"
ADDRESSES = "addresses"
_TICK = 0.5
"""Seconds between passes, each of which feeds the watchdog and notices a deadline that was brought forward."""
_MAX_ROUNDS = 3
"""Scans of /proc per pass. Another container can name a cgroup after a fenced one, and keep forking into it."""
_UNIFIED_MOUNTS = (b"/sys/fs/cgroup", b"/sys/fs/cgroup/unified")
_WATCHDOG_TIMEOUT = 5
_WDIOC_SETTIMEOUT, _WDIOC_GETTIMEOUT = 0xC0045706, 0x80045707
_SIOCSIFFLAGS, _CLONE_NEWNET, _TFD_TIMER_ABSTIME, _MCL_CURRENT = 0x8914, 0x40000000, 1, 1
_libc = ctypes.CDLL(None, use_errno=True)


def now() -> float:
    """Return the time of the clock that leases use, in seconds."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


def read_deadline(directory: Path) -> float:
    """Return the end of the lease, or 0 if there is no lease."""
    try:
        return float((directory / DEADLINE).read_text())
    except (OSError, ValueError):
        return 0.0


def fence_if_expired(directory: Path) -> float:
    """Call `fence_all` if the lease has run out, and return the deadline by which that was decided."""
    if now() < (deadline := read_deadline(directory)):
        return deadline
    armed = _files(directory / ARMED)
    # This process may have been descheduled while the daemon renewed the lease and armed a starting container.
    if now() >= (deadline := read_deadline(directory)):
        fence_all(directory, armed)
    return deadline


def fence_all(directory: Path, armed: Collection[Path] | None = None) -> None:
    """Mark the armed containers as fenced, kill their processes, and withdraw the external addresses.

    A start checks its file in `armed/` after it has created its first process. It therefore either fails or is killed.

    Args:
        armed: The files in `armed/`, if the caller has listed them since the lease ran out.
    """
    for file in _files(directory / ARMED) if armed is None else armed:
        with suppress(FileNotFoundError):
            file.rename(directory / FENCED / file.name)
    _kill_fenced(directory)
    # Last, because each request waits for the kernel's network lock, which the containers can keep busy.
    for file in _files(directory / ADDRESSES):
        with suppress(OSError), socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, socket.NETLINK_ROUTE) as kernel:
            kernel.send(file.read_bytes())


def _kill_fenced(directory: Path) -> set[int]:
    """Kill all processes of the fenced containers, and return their PIDs.

    Killing init is not enough: the kernel kills the others only when init exits, and init may be blocked on its disk.
    """
    files = {}
    for file in _files(directory / FENCED):
        with suppress(FileNotFoundError):
            files[file.read_bytes()] = file
    for name, file in files.items():
        _kill_cgroup(name, file)
    killed = set[int]()
    for _ in range(_MAX_ROUNDS if files else 0):  # Again, for those that were forked meanwhile.
        if not (new := set(_kill_members(files)) - killed):
            break
        killed |= new
    return killed


def _kill_cgroup(name: bytes, file: Path) -> None:
    """Kill a cgroup's processes at once, where the kernel can.

    Container root can nest cgroups deeper than PATH_MAX, and some kernels then fail to show /proc/PID/cgroup.
    """
    for mount in _UNIFIED_MOUNTS:
        with suppress(OSError), open(os.open(b"%s/%s/cgroup.kill" % (mount, name), os.O_WRONLY), "wb", 0) as kill:
            if file.exists():  # As in `_kill_members`. A later start has a new cgroup.
                kill.write(b"1")


def _kill_members(files: dict[bytes, Path]) -> Iterator[int]:
    """Send SIGKILL to the processes in or below the named cgroups, and yield their PIDs."""
    for pid in (int(entry.name) for entry in Path("/proc").iterdir() if entry.name.isdigit()):
        with suppress(OSError):  # The process has exited.
            pidfd = os.pidfd_open(pid)
            try:
                groups = Path(f"/proc/{pid}/cgroup").read_bytes().replace(b"\n", b"/").split(b"/")
                # The daemon removes the file before it starts the container again, and that start must survive.
                if any(files[name].exists() for name in files.keys() & groups):
                    signal.pidfd_send_signal(pidfd, signal.SIGKILL)
                    yield pid
            finally:
                os.close(pidfd)


def _disconnect(pids: Collection[int]) -> None:
    """Take down the network interfaces of killed processes that cannot exit, because they are frozen or await a disk.

    Their network namespace would otherwise keep answering for the container's addresses.
    """
    with Path("/proc/self/ns/net").open("rb") as own:
        done = {os.fstat(own.fileno()).st_ino}
        for pid in pids:
            with suppress(OSError), Path(f"/proc/{pid}/ns/net").open("rb") as other:
                if (inode := os.fstat(other.fileno()).st_ino) in done or _libc.setns(other.fileno(), _CLONE_NEWNET):
                    continue
                done.add(inode)
                try:
                    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as control:
                        for _index, name in socket.if_nameindex():
                            fcntl.ioctl(control, _SIOCSIFFLAGS, struct.pack("16sH22x", os.fsencode(name), 0))
                finally:
                    _libc.setns(own.fileno(), _CLONE_NEWNET)


def _files(directory: Path) -> list[Path]:
    try:
        return list(directory.iterdir())
    except FileNotFoundError:
        return []


def _open_watchdog(path: str) -> tuple[int, int]:
    """Start a watchdog, and return its descriptor and the timeout in seconds that the hardware has accepted."""
    descriptor = os.open(path, os.O_WRONLY | os.O_CLOEXEC)
    with suppress(OSError):  # Some devices have a fixed timeout.
        fcntl.ioctl(descriptor, _WDIOC_SETTIMEOUT, struct.pack("i", _WATCHDOG_TIMEOUT))
    try:
        return descriptor, struct.unpack("i", fcntl.ioctl(descriptor, _WDIOC_GETTIMEOUT, bytes(4)))[0]
    except OSError:
        os.write(descriptor, b"V")
        raise


class _Fence:
    """One of the two fence processes."""

    def __init__(self, directory: Path, watchdog_path: str) -> None:
        self._directory = directory
        self._watchdog, timeout = _open_watchdog(watchdog_path) if watchdog_path else (-1, 0)
        new = directory / f".{PROCESS}"
        self._lock = os.open(new, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
        fcntl.flock(self._lock, fcntl.LOCK_EX)
        os.write(self._lock, f"{timeout} {watchdog_path}".encode())
        new.rename(directory / PROCESS)
        (directory / ADDRESSES).mkdir(mode=0o700, exist_ok=True)
        self._timer = -1
        self._twin: socket.socket | None = None
        self._is_terminated = False

    def run(self) -> None:
        """Enforce the deadline until this process is retired or terminated."""
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            signal.signal(number, self._terminate)
        signal.signal(signal.SIGCHLD, signal.SIG_IGN)
        survivors = set[int]()
        while self._is_current():
            if self._twin is None:
                self._fork()
            if self._is_terminated:
                fence_all(self._directory)
                break
            deadline = fence_if_expired(self._directory)
            killed = _kill_fenced(self._directory)
            self._feed(b"\0")
            _disconnect(killed & survivors)
            survivors = killed
            self._sleep(deadline)
        self._feed(b"V")  # Closing the watchdog now stops it. After any other exit, it resets the host.

    def _terminate(self, _number: int, _frame: object) -> None:
        self._is_terminated = True

    def _is_current(self) -> bool:
        try:
            return os.path.samestat(os.fstat(self._lock), (self._directory / PROCESS).stat())
        except FileNotFoundError:
            return False

    def _feed(self, text: bytes) -> None:
        if self._watchdog >= 0:
            os.write(self._watchdog, text)

    def _fork(self) -> None:
        """Create the other process of the pair. If the host refuses, the next pass tries again."""
        with suppress(OSError):
            ends = socket.socketpair()
            is_child = os.fork() == 0
            self._twin = ends[is_child]
            ends[not is_child].close()
        if self._timer >= 0:
            os.close(self._timer)
        self._timer = _libc.timerfd_create(time.CLOCK_BOOTTIME, 0)
        _libc.mlockall(_MCL_CURRENT)

    def _sleep(self, deadline: float) -> None:
        """Wait for the next tick, the deadline or the twin's death. The timer also fires at the end of a suspend."""
        current = now()
        until = min(current + _TICK, deadline) if deadline > current else current + _TICK
        times = struct.pack("4l", 0, 0, int(until), int(until % 1 * 1e9))
        _libc.timerfd_settime(self._timer, _TFD_TIMER_ABSTIME, times, None)
        events, twin = select.poll(), self._twin.fileno() if self._twin else self._timer
        for descriptor in (self._timer, twin):
            events.register(descriptor, select.POLLIN)
        if twin in dict(events.poll(1000 * _TICK)):
            self._twin = None


def _main(directory: str, watchdog: str = "") -> None:
    try:
        fence = _Fence(Path(directory), watchdog)
    except OSError as error:
        sys.exit(f"{error.filename or watchdog}: {error.strerror}")
    with suppress(OSError):  # Both are denied inside a container.
        os.setpriority(os.PRIO_PROCESS, 0, -20)
        Path("/proc/self/oom_score_adj").write_text("-1000")
    if os.fork() == 0:
        os.chdir("/")
        null = os.open(os.devnull, os.O_RDWR)
        for descriptor in range(3):
            os.dup2(null, descriptor)
        fence.run()


if __name__ == "__main__":
    _main(*sys.argv[1:])
