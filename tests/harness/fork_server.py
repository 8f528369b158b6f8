"""Start test daemons and admin commands by forking a process that has already imported lxd-node.

Importing takes about two CPU seconds, and the suite starts thousands of daemons. A forked process gets what an executed
one would: its own session, environment (also in /proc), standard streams, namespaces, signals and exit status. Only its
/proc/PID/cmdline differs, and its parent is a supervisor that reports the exit status.
"""

import atexit
import ctypes
import gc
import importlib
import json
import os
import runpy
import select
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
import traceback
import types
import uuid
import weakref
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

_LXD_NODE = Path(sys.executable).with_name("lxd-node")
_ENVIRONMENT_SIZE = 100_000
"""Bytes that the server reserves in its initial environment, which each child overwrites with its own."""
_STARTUP_VARIABLES = ("PYTHON", "LD_", "MALLOC_", "GLIBC_", "OPENSSL_", "LANG", "LC_")
"""Prefixes of the variables that take effect only when a program is executed."""
_CONTEXT = ("ns/net", "ns/mnt", "root", "cwd")
"""Entries of /proc/PID that a child adopts."""


class ForkedProcess:
    """A process started by the fork server, with the methods of `subprocess.Popen` that tests use."""

    def __init__(self, args: Sequence[str], supervisor: socket.socket) -> None:
        self.args = args
        self.returncode: int | None = None
        self._lock = threading.Lock()
        with supervisor:
            pid, descriptors, _flags, _address = socket.recv_fds(supervisor, 32, 1)
            if not pid:
                raise RuntimeError(f"The fork server failed to start {args}: see its traceback on stderr")
            # Not a socket object, which would warn when the garbage collector frees it during some later test.
            self.pid, self._pidfd, self._supervisor = int(pid), descriptors[0], supervisor.detach()
        os.set_inheritable(self._pidfd, False)
        for descriptor in (self._pidfd, self._supervisor):
            weakref.finalize(self, os.close, descriptor)

    def poll(self) -> int | None:
        """Return the exit status, or None while the process runs."""
        with suppress(subprocess.TimeoutExpired):
            return self.wait(0)
        return None

    def wait(self, timeout: float | None = None) -> int:
        """Wait for the process to exit and return its exit status, which is negative for a signal."""
        exited = select.poll()
        exited.register(self._pidfd, select.POLLIN)
        if not exited.poll(None if timeout is None else timeout * 1000):
            raise subprocess.TimeoutExpired(self.args, timeout or 0)
        with self._lock:
            if self.returncode is None:
                self.returncode = int(os.read(self._supervisor, 32))
            return self.returncode

    def send_signal(self, number: int) -> None:
        with suppress(ProcessLookupError):
            signal.pidfd_send_signal(self._pidfd, number)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


class ForkServers:
    """One fork server per member name, started on first use.

    Members of a cluster must not share a hash seed: that would hide state that depends on the order of a set.
    """

    def __init__(self) -> None:
        self._environment = dict(os.environ)
        self._servers: dict[str, tuple[subprocess.Popen[bytes], socket.socket]] = {}
        self._lock = threading.Lock()

    def can_run(self, program: Sequence[str], environment: Mapping[str, str]) -> bool:
        """Return whether a fork can run `program`, which must be `lxd-node` or `python -c`, in this environment."""
        changed = {name for name, _value in environment.items() ^ self._environment.items()}
        return (
            (list(program) == [str(_LXD_NODE)] or list(program[:2]) == [sys.executable, "-c"])
            and not any(name.startswith(_STARTUP_VARIABLES) for name in changed)
            and len(_environment_block(environment)) < _ENVIRONMENT_SIZE
        )

    def start(
        self, name: str, prefix: Sequence[str], argv: Sequence[str], env: Mapping[str, str], streams: Sequence[int]
    ) -> ForkedProcess:
        """Start a process in a new session.

        Args:
            name: Name of the member, which selects the server.
            prefix: Command such as `nsenter ... --`. The process gets the mount and network namespaces that it sets up.
            argv: Command line of a program that `can_run` accepts.
            env: The complete environment.
            streams: Descriptors for stdin, stdout and stderr.
        """
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with theirs, _context_of(prefix) as context:
            request = json.dumps([list(argv), dict(env)]).encode()
            socket.send_fds(self._connection(name), [request], [theirs.fileno(), *streams, *context])
        return ForkedProcess(argv, ours)

    def run(
        self,
        name: str,
        prefix: Sequence[str],
        argv: Sequence[str],
        env: Mapping[str, str],
        stdin: bytes,
        timeout: float,
    ) -> subprocess.CompletedProcess[bytes]:
        """Run a process to its end and capture its output, like `subprocess.run`. See `start` for the arguments."""
        with ExitStack() as stack:
            readers = stack.enter_context(ThreadPoolExecutor(2))
            with ExitStack() as inherited:
                streams = [os.memfd_create("stdin")]
                os.pwrite(streams[0], stdin, 0)
                outputs = []
                for reading, writing in (os.pipe(), os.pipe()):
                    outputs.append(readers.submit(_read_to_end, reading))
                    streams.append(writing)
                for descriptor in streams:
                    inherited.callback(os.close, descriptor)
                process = self.start(name, prefix, argv, env, streams)
            stack.callback(process.kill)
            return subprocess.CompletedProcess(
                argv, process.wait(timeout), *(output.result(timeout) for output in outputs)
            )

    def close(self) -> None:
        """Stop the servers. The processes that they started keep running."""
        for process, connection in self._servers.values():
            connection.close()
            process.kill()
            process.wait()

    def _connection(self, name: str) -> socket.socket:
        with self._lock:
            if name not in self._servers:
                ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
                with theirs:
                    process = subprocess.Popen(
                        [sys.executable, "-P", __file__],
                        env={**self._environment, "RESERVED": " " * _ENVIRONMENT_SIZE},
                        stdin=theirs.fileno(),
                        stdout=subprocess.DEVNULL,
                        start_new_session=True,
                    )
                self._servers[name] = process, ours
            return self._servers[name][1]


@contextmanager
def _context_of(prefix: Sequence[str]) -> Iterator[list[int]]:
    """Run a placeholder behind a command prefix, and yield descriptors of its `_CONTEXT`."""
    placeholder = [*prefix, "sh", "-c", "echo; read _"]
    with ExitStack() as stack:
        with subprocess.Popen(placeholder, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
            assert process.stdout is not None
            if not process.stdout.readline():
                raise RuntimeError(f"Cannot enter the namespaces: {prefix} failed")
            descriptors = [os.open(f"/proc/{process.pid}/{entry}", os.O_RDONLY) for entry in _CONTEXT]
        for descriptor in descriptors:
            stack.callback(os.close, descriptor)
        yield descriptors


def _read_to_end(descriptor: int) -> bytes:
    with open(descriptor, "rb") as file:
        return file.read()


def _environment_block(environment: Mapping[str, str]) -> bytes:
    return b"".join(os.fsencode(f"{name}={value}\0") for name, value in environment.items())


def _serve() -> list[str]:
    """Fork a supervisor and a child for each request on stdin. Return only in a child, with its command line."""
    for name in ("lxdnode.node.daemon", "pyroute2"):  # A daemon imports pyroute2 on first use.
        importlib.import_module(name)
    dict(importlib.import_module("lxdnode.node.cli").lxd_node.commands)  # Looking up a command imports its module.
    gc.freeze()  # A collection in a child would copy every page.
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    requests = socket.socket(fileno=os.dup(0))
    while True:
        request, descriptors, _flags, _address = socket.recv_fds(requests, 1 << 20, 4 + len(_CONTEXT))
        if not request:
            os._exit(0)
        if os.fork() == 0:
            requests.close()
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            argv, environment = json.loads(request)
            _fork_supervised(descriptors[0], descriptors[1:], environment)
            return list(argv)
        for descriptor in descriptors:
            os.close(descriptor)


def _fork_supervised(report: int, descriptors: list[int], environment: dict[str, str]) -> None:
    """Fork and return in the child. The parent reports the child's PID once it is set up, and later its exit status."""
    set_up, setting_up = os.pipe()
    pid = os.fork()
    if pid == 0:
        os.setsid()
        _enter_context(*descriptors[3:])
        _replace_environment(environment)
        _replace_streams(descriptors[:3])
        for descriptor in (*descriptors, report, set_up, setting_up):
            os.close(descriptor)
        return
    for descriptor in (*descriptors, setting_up, 0):
        os.close(descriptor)
    os.read(set_up, 1)
    with suppress(OSError), socket.socket(fileno=report) as connection:  # The test may have lost interest.
        socket.send_fds(connection, [b"%d" % pid], [os.pidfd_open(pid)])
        connection.send(b"%d" % os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
    os._exit(0)


def _enter_context(network: int, mounts: int, root: int, cwd: int) -> None:
    libc = ctypes.CDLL(None, use_errno=True)
    for namespace in (network, mounts):
        if libc.setns(namespace, 0):
            raise OSError(ctypes.get_errno(), "Cannot enter a namespace")
    os.fchdir(root)
    os.chroot(".")
    os.fchdir(cwd)


def _replace_environment(environment: dict[str, str]) -> None:
    """Replace the environment, including the initial one that /proc/PID/environ shows and `processes_of` searches."""
    os.environ.clear()
    os.environ.update(environment)
    start, end = map(int, Path("/proc/self/stat").read_text().rpartition(")")[2].split()[47:49])
    ctypes.memmove(start, _environment_block(environment).ljust(end - start, b"\0"), end - start)
    time.tzset()
    tempfile.tempdir = None


def _replace_streams(streams: list[int]) -> None:
    for number, descriptor in enumerate(streams):
        os.dup2(descriptor, number)
    # The old objects remember whether their files were seekable.
    sys.stdin = open(0, closefd=False)  # noqa: SIM115
    sys.stdout = open(1, "w", buffering=1, closefd=False)  # noqa: SIM115
    sys.stderr = open(2, "w", buffering=1, errors="backslashreplace", closefd=False)  # noqa: SIM115


def _run_program(argv: list[str]) -> None:
    # These are the only values that lxd-node generates at import and that must differ between processes.
    staging = vars(sys.modules["lxdnode.drivers.storage.btrfs.staging"])
    staging["_OWN_PREFIX"] = f"{staging['_PREFIX']}{uuid.uuid4().hex}-"
    transfer = vars(sys.modules["lxdnode.node.storage.transfer"])
    transfer["_OWN_SCRATCH"] = f"{transfer['SCRATCH']}{uuid.uuid4().hex[:8]}-"
    if argv[1:2] == ["-c"]:
        sys.argv = ["-c", *argv[3:]]
        sys.path.insert(0, "")
        sys.modules["__main__"] = module = types.ModuleType("__main__")
        exec(compile(argv[2], "<string>", "exec"), vars(module))
        return
    sys.argv = argv
    runpy.run_path(argv[0], run_name="__main__")


def _main() -> None:
    status = 0

    def exit_without_teardown() -> None:
        # Freeing every module would take longer than most commands do.
        with suppress(OSError, ValueError):
            sys.stdout.flush()
            sys.stderr.flush()
        os._exit(status)

    atexit.register(exit_without_teardown)  # Runs last: after the threads have ended, and after the other handlers.
    try:
        _run_program(_serve())
    except SystemExit as error:
        if isinstance(error.code, int | None):
            status = error.code or 0
        else:
            status = 1
            print(error.code, file=sys.stderr)
    except BaseException:
        status = 1
        traceback.print_exc()


if __name__ == "__main__":
    _main()
