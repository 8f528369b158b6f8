"""Read the memory and credentials of a thread that waits in an intercepted system call, and act as that thread."""

import ctypes
import errno
import fcntl
import os
import re
import socket
from collections.abc import Callable

from lxdnode.drivers.linux import capabilities
from lxdnode.drivers.lxc.forkserver.reset_process import close_all_but

AT_FDCWD = -100
_PATH_MAX = 4096
_AUDIT_ARCH_64BIT = 0x80000000
_NS_GET_PARENT = 0xB702
_PR_SET_DUMPABLE, _PR_SET_SECUREBITS, _NO_SETUID_FIXUP = 4, 28, 1 << 2
_OWN_DESCRIPTOR = re.compile(rb"/proc/(?:self|thread-self)/fd/([0-9]+)(/.*|)", re.DOTALL)
_libc = ctypes.CDLL(None, use_errno=True)


class Caller:
    """A container's thread that waits in an intercepted system call. Methods raise `OSError`.

    Use it only in a process that exits after the call: descriptors stay open and credentials are not restored.

    Args:
        proc: The thread's /proc directory, which cannot come to refer to another thread.
        memory: The thread's /proc/PID/mem.
        architecture: The AUDIT_ARCH value of the call's ABI.
        cgroup: The name of the container's cgroups.
        monitor: The PID of the container's liblxc monitor.
    """

    def __init__(self, proc: int, memory: int, architecture: int, cgroup: str, monitor: int) -> None:
        self.is_64_bit = bool(architecture & _AUDIT_ARCH_64BIT)
        self.cgroup = cgroup
        self.monitor = monitor
        self._proc = proc
        self._memory = memory
        with open(self._open("status", os.O_RDONLY), "rb") as file:
            lines = (line.partition(b":") for line in file.read().split(b"\n"))
        self._status = {name: value.split() for name, _, value in lines}
        self._capabilities = int(self._status[b"CapEff"][0], 16)
        self._user_namespace = self._open("ns/user", os.O_RDONLY)

    @property
    def thread_id(self) -> int:
        """The thread's ID in its own PID namespace."""
        return int(self._status[b"NSpid"][-1])

    def has_capability(self, bit: int) -> bool:
        """Return whether the thread has a capability in the container's user namespace.

        Capabilities in a nested user namespace do not count, because any user of the container can create one.
        """
        parent = os.fstat(fcntl.ioctl(self._user_namespace, _NS_GET_PARENT))
        own = os.stat("/proc/self/ns/user")  # noqa: PTH116 - pathlib is not imported, to keep the forks small
        return bool(self._capabilities & bit) and os.path.samestat(parent, own)

    def read(self, address: int, size: int) -> bytes:
        """Copy up to `size` bytes from the thread's memory. Another thread can change them, so read them only once."""
        return os.pread(self._memory, size, address)

    def read_string(self, address: int) -> bytes:
        """Copy a NUL-terminated string from the thread's memory."""
        text, terminator, _ = self.read(address, _PATH_MAX).partition(b"\0")
        if not terminator:
            raise OSError(errno.ENAMETOOLONG, os.strerror(errno.ENAMETOOLONG))
        return text

    def may_write(self, address: int, size: int) -> bool:
        """Return whether a range of the thread's memory is mapped writable."""
        end = address + size
        with open(self._open("maps", os.O_RDONLY), "rb") as file:
            for line in file:
                span, permissions, _ = line.split(b" ", 2)
                low, high = (int(bound, 16) for bound in span.split(b"-"))
                if low <= address < high and b"w" in permissions:
                    address = high
        return address >= end

    def write(self, address: int, data: bytes) -> None:
        """Copy data to the thread's memory. Like a debugger, this ignores write protection: check `may_write`."""
        if os.pwrite(self._memory, data, address) < len(data):
            raise OSError(errno.EFAULT, os.strerror(errno.EFAULT))

    def open_writable_directory(self, path: bytes, flags: int, relative_to: int = AT_FDCWD) -> int:
        """Open a directory that the thread may write to, exactly as the thread would.

        A child process with the thread's root, IDs, user namespace and capabilities resolves the path. Symlinks and
        renames can therefore lead only to a directory that the thread could open itself.

        Args:
            relative_to: The thread's descriptor at which a relative path starts.
        """
        if match := _OWN_DESCRIPTOR.fullmatch(path):  # The child does not exist in the container's /proc.
            relative_to, path = int(match[1]), b"." + match[2]
        is_cwd = relative_to == AT_FDCWD or path.startswith(b"/")
        start, root = self._open("cwd" if is_cwd else f"fd/{relative_to}"), self._open("root")
        ours, theirs = socket.socketpair()

        def resolve() -> None:
            os.fchdir(root)
            os.chroot(".")
            os.fchdir(start)
            self._assume_ids()
            _check(_libc.setns(self._user_namespace, 0))
            close_all_but(theirs.fileno())
            capabilities.drop_all_except(self._capabilities & 0xFFFFFFFF)
            directory = os.open(path, flags | os.O_DIRECTORY)
            if os.access(".", os.W_OK | os.X_OK, dir_fd=directory, effective_ids=True):
                socket.send_fds(theirs, [b"\0"], [directory])

        _run_in_child(resolve)
        theirs.close()
        if not (descriptors := socket.recv_fds(ours, 1, 1)[1]):
            raise PermissionError(errno.EACCES, os.strerror(errno.EACCES))
        return descriptors[0]

    def assume_identity(self, host_capabilities: int) -> None:
        """Take the thread's IDs and umask, and keep only the given mask of capabilities on the host."""
        os.umask(int(self._status[b"Umask"][0], 8))
        self._assume_ids()
        capabilities.drop_all_except(host_capabilities)

    def run_in_pid_namespace(self, function: Callable[[], None], host_capabilities: int) -> None:
        """Call `function` in a child process in the thread's PID namespace, with the given capabilities on the host."""
        namespace = self._open("ns/pid", os.O_RDONLY)
        _check(_libc.setns(namespace, 0))
        close_all_but()
        capabilities.drop_all_except(host_capabilities)
        _check(_libc.prctl(_PR_SET_DUMPABLE, 0))
        _run_in_child(function)

    def _assume_ids(self) -> None:
        """Take the thread's file system IDs and groups without losing any capability."""
        uid, gid = int(self._status[b"Uid"][3]), int(self._status[b"Gid"][3])
        _check(_libc.prctl(_PR_SET_SECUREBITS, _NO_SETUID_FIXUP))
        os.setgroups([int(group) for group in self._status[b"Groups"]])
        os.setresgid(gid, gid, gid)
        os.setresuid(uid, uid, uid)
        _check(_libc.prctl(_PR_SET_DUMPABLE, 0))

    def _open(self, name: str, flags: int = os.O_PATH) -> int:
        return os.open(name, flags, dir_fd=self._proc)


def _run_in_child(function: Callable[[], None]) -> None:
    """Call `function` in a child process, and raise its `OSError` in this one.

    No exception may escape in the child: printing it would make Python read files from the container.
    """
    child = os.fork()
    if not child:
        number = errno.EPERM
        try:
            function()
            number = 0
        except OSError as error:
            number = error.errno or number
        finally:
            os._exit(number)
    if number := os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]):
        number = number if number > 0 else errno.EINTR
        raise OSError(number, os.strerror(number))


def _check(result: int) -> None:
    if result:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
