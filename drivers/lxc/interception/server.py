"""Helper process that answers the intercepted system calls of one container, independently of the daemon.

liblxc's monitor receives the seccomp notifications of the container and of its exec sessions. It forwards them one at a
time to `lxc.seccomp.notify.proxy`, and reconnects if this process is replaced.

Run it as a module, with the paths of the socket and of the PID file and the container's cgroup name as arguments. It
detaches once it listens, and exits with the monitor. Imports are minimal, because each call is handled in a fork.
"""

import ctypes
import errno
import os
import select
import signal
import socket
import struct
import sys
from contextlib import suppress
from pathlib import Path

from lxdnode.drivers import syscalls
from lxdnode.drivers.lxc.forkserver.reset_process import close_all_but
from lxdnode.drivers.lxc.interception.caller import Caller
from lxdnode.drivers.lxc.interception.handlers import HANDLERS

_HEADER = struct.Struct("=QiiHHHxxQ")
"""liblxc's `seccomp_notify_proxy_msg`. The second field is the monitor's PID, the fourth the notification's size."""
_NOTIFICATION = struct.Struct("=QIIiIQ6Q")
"""`seccomp_notif`: ID, thread, flags, system call number, architecture, instruction pointer and arguments."""
_RESPONSE = struct.Struct("=QqiI")
"""`seccomp_notif_resp`: ID, return value, negative errno and flags."""
_FLAG_CONTINUE = 1
_CONTINUE = 255
"""The result, in place of an errno, that leaves a call to the kernel."""
_ANSWERED = 254
"""The result of a successful call that only writes to the caller's memory, and is handled again if it is repeated."""
_TIMEOUT_MS = 20_000
"""Time for one call. After 30 seconds, the monitor would take the response for that of its next request."""
_MAX_STUCK_WORKERS = 4
"""Workers that may be left blocked in the kernel, for example by a FUSE file system of the container."""


def main() -> None:
    """Listen on the socket, detach from the daemon and serve the container's monitor until it exits."""
    address, pid_file = Path(sys.argv[1]), Path(sys.argv[2])
    address.parent.mkdir(mode=0o700, exist_ok=True)
    address.unlink(missing_ok=True)
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    listener.bind(str(address))
    listener.listen()
    if child := os.fork():
        try:
            started = Path(f"/proc/{child}/stat").read_text().rpartition(")")[2].split()[19]
            pid_file.write_text(f"{child} {started}")
        except OSError:
            os.kill(child, signal.SIGTERM)
            raise
        return
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    try:
        os.setsid()
        os.chdir("/")
        null = os.open(os.devnull, os.O_RDWR)
        for stream in (0, 1, 2):
            os.dup2(null, stream)
        _Server(listener.accept()[0], sys.argv[3]).serve()
    finally:
        address.unlink(missing_ok=True)


class _Server:
    """Answers the requests on a connection from liblxc's monitor."""

    def __init__(self, connection: socket.socket, cgroup: str) -> None:
        self._cgroup = cgroup
        self._monitor = 0
        self._connection = connection
        self._workers: set[int] = set()
        self._interrupted: tuple[list[int], int] | None = None
        """The last call and its result, if a signal kept the caller from receiving that result."""

    def serve(self) -> None:
        while True:
            message, descriptors, _, _ = socket.recv_fds(self._connection, 4096, 3)
            if not message:
                return
            self._monitor = _HEADER.unpack_from(message)[1]
            id, *call = _NOTIFICATION.unpack_from(message, _HEADER.size)
            result = self._result(id, call, *descriptors)
            for descriptor in descriptors:
                os.close(descriptor)
            reply = bytearray(message)
            error, flags = (0, _FLAG_CONTINUE) if result == _CONTINUE else (-result, 0)
            _RESPONSE.pack_into(reply, _HEADER.size + _HEADER.unpack_from(message)[3], id, 0, error, flags)
            self._connection.send(reply)

    def _result(self, id: int, call: list[int], proc: int, memory: int, notifier: int) -> int:
        """Handle a call and return its errno, 0 or `_CONTINUE`."""
        if self._interrupted and self._interrupted[0] == call:
            result = self._interrupted[1]  # The kernel has restarted it. A second mknod would fail with EEXIST.
        else:
            result = self._run_worker(id, call, proc, memory, notifier)
        self._interrupted = (call, result) if result == 0 and not _is_waiting(notifier, id) else None
        return 0 if result == _ANSWERED else result

    def _run_worker(self, id: int, call: list[int], proc: int, memory: int, notifier: int) -> int:
        """Handle a call in a child process, because the container can make any access to its memory or files block."""
        self._workers = {worker for worker in self._workers if not os.waitpid(worker, os.WNOHANG)[0]}
        if len(self._workers) >= _MAX_STUCK_WORKERS:
            return _CONTINUE
        try:
            worker = os.fork()
        except OSError:
            return errno.EAGAIN
        if not worker:
            result = _CONTINUE
            try:
                signal.signal(signal.SIGTERM, signal.SIG_DFL)
                os.setpgid(0, 0)
                close_all_but(proc, memory, notifier)
                result = _handle(id, call, Caller(proc, memory, call[3], self._cgroup, self._monitor), notifier)
            finally:
                os._exit(result)
        poll = select.poll()
        poll.register(pidfd := os.pidfd_open(worker), select.POLLIN)
        has_exited = poll.poll(_TIMEOUT_MS)
        os.close(pidfd)
        if has_exited:
            status = os.waitstatus_to_exitcode(os.waitpid(worker, 0)[1])
            return status if status >= 0 else _CONTINUE
        with suppress(ProcessLookupError):
            os.killpg(worker, signal.SIGKILL)
        self._workers.add(worker)
        return errno.ETIMEDOUT


def _handle(id: int, call: list[int], caller: Caller, notifier: int) -> int:
    """Perform a call if it is harmless. An exception from inspecting the caller leaves the call to the kernel."""
    _thread, _flags, number, architecture, _instruction, *arguments = call
    name = syscalls.name(number, architecture)
    action = HANDLERS[name](caller, arguments)
    # A caller that is no longer waiting may have changed its credentials, or executed a setuid program.
    if action is None or not _is_waiting(notifier, id):
        return _CONTINUE
    try:
        action()
    except OSError as error:
        return error.errno or errno.EPERM
    return _ANSWERED if name == "sysinfo" else 0


def _is_waiting(notifier: int, id: int) -> bool:
    """Return whether the caller still waits in the system call that caused a notification."""
    return not syscalls.libseccomp.seccomp_notify_id_valid(notifier, ctypes.c_uint64(id))


if __name__ == "__main__":
    main()
