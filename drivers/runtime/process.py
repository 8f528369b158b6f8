"""A process of this host, held by a pidfd: never confused with a later one of the same number.

Owns signals to it and the wait for its end; refuses to reap (none of them is our child)."""

import ctypes
import errno
import os
import select
import signal
import struct
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

import trio

from lxdnode.drivers.errors import DriverError

_AT_UID = 11
_PIDFD_GETFD = 438
_LONGEST = {"cmdline": 128 << 10, "environ": 8 << 20}
"""Bytes that are read. A process can call any part of its memory its command line, also terabytes never touched."""
_libc = ctypes.CDLL(None, use_errno=True)


@dataclass(frozen=True)
class Process:
    """`pidfd` holds it, while `pid` may be another's once it has ended."""

    pid: int
    pidfd: int

    @classmethod
    def open(cls, pid: int) -> "Process | None":
        """Holds a process that runs now; None when it is gone."""
        try:
            found = cls(pid, os.pidfd_open(pid))
        except OSError:
            return None
        # Not by its state in /proc: that is a zombie's once the first thread has ended, though others go on.
        return found if found.alive else None

    @classmethod
    def find(cls, pid: int, started: int) -> "Process | None":
        """Holds one of the host again, by its `start_time`; None when it is gone, or another has its number."""
        found = cls.open(pid)
        with suppress(FileNotFoundError, ProcessLookupError):
            if found and _is_of_host(pid) and start_time(pid) == started:
                return found
        return None

    @property
    def alive(self) -> bool:
        """Whether it has not ended (a zombie has)."""
        poll = select.poll()  # Not select(), which takes no descriptor above 1023.
        poll.register(self.pidfd, select.POLLIN)
        return not poll.poll(0)

    def check(self) -> None:
        """ProcessLookupError when it has ended. Else all that was opened by `pid` until now is its own."""
        if not self.alive:
            raise ProcessLookupError(errno.ESRCH, os.strerror(errno.ESRCH))

    async def wait(self) -> None:
        """Returns when it has ended."""
        own = os.dup(self.pidfd)  # Two tasks cannot wait for one descriptor.
        try:
            await trio.lowlevel.wait_readable(own)
        finally:
            # close() removes an epoll registration only with the last duplicate of the file. After a cancelled wait it
            # would still report EPOLLHUP under this number, and wake whichever task has the number by then.
            trio.lowlevel.notify_closing(own)
            os.close(own)

    def signal(self, number: int) -> bool:
        """Sends a signal; False when it has ended already."""
        try:
            signal.pidfd_send_signal(self.pidfd, number)
        except ProcessLookupError:
            return False
        return True

    def take(self, descriptor: int) -> int:
        """A copy of one of its descriptors, for the caller to close. Both share flags such as O_NONBLOCK. OSError."""
        taken: int = _libc.syscall(_PIDFD_GETFD, self.pidfd, descriptor, 0)
        if taken < 0:
            number = ctypes.get_errno()
            raise OSError(number, os.strerror(number))
        return taken

    def __del__(self) -> None:
        # Not a method for callers: a task that still waits for its end must not find another file's descriptor.
        os.close(self.pidfd)


def start_time(pid: int) -> int | None:
    """Clock ticks since boot at which a process started; None when it is gone or dead. Blocks for as long as the
    process stays in the middle of `execve`."""
    try:
        text = Path(f"/proc/{pid}/stat").read_bytes()
    except (FileNotFoundError, ProcessLookupError):
        return None
    fields = text.rpartition(b")")[2].split()  # Its name is any bytes that it likes.
    return None if fields[0] in b"ZX" else int(fields[19])


def parent(pid: int) -> int | None:
    """The pid of a process's parent; None when it is gone."""
    try:
        return int(Path(f"/proc/{pid}/status").read_bytes().partition(b"\nPPid:")[2].split(maxsplit=1)[0])
    except (FileNotFoundError, ProcessLookupError):
        return None


def pids() -> list[int]:
    """Of all processes of the host. Blocks."""
    return [int(name) for name in os.listdir("/proc") if name.isdigit()]  # noqa: PTH208 - no object for each


def children(pid: int) -> list[int]:
    """Those of a process with one thread, the oldest first; none when it is gone. DriverError."""
    try:
        return [int(word) for word in Path(f"/proc/{pid}/task/{pid}/children").read_bytes().split()]
    except (FileNotFoundError, ProcessLookupError):
        if not Path("/proc/thread-self/children").exists():
            raise DriverError("Containers cannot be found: use a kernel with CONFIG_PROC_CHILDREN") from None
        return []


def is_beside(pid: int, other: int) -> bool:
    """Whether a process is among those of the host, and has the mounts of an `other` one. Both, since `raw.lxc` can
    give an init the first. OSError when one is gone."""
    return _is_of_host(pid) and Path(f"/proc/{pid}/ns/mnt").samefile(f"/proc/{other}/ns/mnt")


def waits_for_parent(init: int, above: int) -> bool:
    """Whether all threads of an init are through, and it cannot end before its parent reaps something else: a second
    child, or a thread that has made the parent its tracer. Blocks as `start_time` does."""
    try:
        threads = list(Path(f"/proc/{init}/task").iterdir())
        if any((thread / "ns/mnt").exists() for thread in threads):
            return False
        is_traced = any(b"\nTracerPid:\t%d\n" % above in (thread / "status").read_bytes() for thread in threads)
    except (FileNotFoundError, ProcessLookupError, PermissionError):
        return False  # It has got further meanwhile.
    return is_traced or len(children(above)) > 1


def words(pid: int, file: Literal["cmdline", "environ"], users: Collection[int] = (0,)) -> list[bytes]:
    """The arguments or the environment of a process of the host's root, or of other `users` that are trusted; none for
    any other process. OSError when it is gone.

    The kernel reads them in the memory of the process, and waits for ever when its owner has that locked for ever: a
    container or an account of the host can do so with a file that is never read to its end."""
    if not _is_of(pid, users):
        return []
    with Path(f"/proc/{pid}/{file}").open("rb") as opened:
        return opened.read(_LONGEST[file]).split(b"\0")


def _is_of(pid: int, users: Collection[int]) -> bool:
    """Whether a process belongs to one of some users, and is in our own pid namespace."""
    if Path(f"/proc/{pid}").stat().st_uid not in users:  # Another's `status` can be long, by its groups.
        return False
    status = Path(f"/proc/{pid}/status").read_bytes()
    is_theirs = any(b"\nUid:\t%d\t%d\t%d\t%d\n" % (user, user, user, user) in status for user in users)
    return is_theirs and _is_of_host(pid) and _started_by(pid) in users


def _is_of_host(pid: int) -> bool:
    """Whether a process is in our own pid namespace. Rejected: `ns/pid`, which blocks as `start_time` does."""
    return b"\nNSpid:\t%d\n" % pid in Path(f"/proc/{pid}/status").read_bytes()


def _started_by(pid: int) -> int | None:
    """The user who ran the program of a process, and so chose its words. A set-user-id program such as sudo takes all
    ids of root afterwards. The kernel has this note outside of the process's memory."""
    notes = Path(f"/proc/{pid}/auxv").read_bytes()
    return next((value for kind, value in struct.iter_unpack("LL", notes) if kind == _AT_UID), None)
