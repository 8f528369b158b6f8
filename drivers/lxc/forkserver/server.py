"""Fork server: a small single-threaded process that makes all liblxc calls, each in a forked child.

A request that hangs blocks only its own child. `main` expects a seqpacket socket as stdin and exits on EOF.

Each message on the socket passes file descriptors: first a stream socket, the channel, and then any that the request
needs. The request is a MessagePack map on the channel, terminated by a shutdown. Replies are lines of the form `NAME
VALUE`.

Imports are minimal, using the C modules behind `lxc`, `signal` and `socket`, because every fork copies them. A command
takes two forks, at 0.5 ms of CPU each instead of 1.3 ms.
"""

from __future__ import annotations

import _signal as signal
import _socket as socket
import ctypes
import gc
import os
import select
import sys

import msgpack

from lxdnode.drivers.lxc.forkserver import attach_checks, reset_process

# The binding exports its own `lxc_config_parse_arch`, with another signature. If liblxc 6 were loaded as the binding's
# dependency, it would call that function and give each container an uninitialized personality(2).
_liblxc = ctypes.CDLL("liblxc.so.1")
import _lxc as lxc  # noqa: E402

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from typing import Any

    Request = dict[str, Any]
    Reply = Callable[..., None]

MAX_DESCRIPTORS = 5
"""Descriptors per request: the channel, stdin, stdout, stderr and init's pidfd."""

PATIENCE = 5
"""Seconds that an idle child waits for another request after running a command."""

_BUSY, _IDLE, _DISCONNECTED = b"t", b"w", b"g"
_PR_SET_PDEATHSIG = 1
_GO, _ABANDON = b"go", b"no"
_NOT_RUN = 126
_PTRACE_DETACH = 17
_libc = ctypes.CDLL(None)


def main() -> None:
    """Run the fork server, keeping one idle child ready for the next request, until the daemon disconnects.

    Children are forked in advance because a fork takes a third of a command's time. Each receives its request directly
    and reports that it is busy.
    """
    requests = socket.socket(fileno=os.dup(0))
    os.dup2(os.open(os.devnull, os.O_RDWR), 0)  # Children must not pass our socket on.
    reset_process.reset()
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # Let the kernel reap our children.
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # The daemon handles Ctrl-C in its terminal.
    _check_interposer()
    gc.freeze()  # Garbage collection in a child would write to, and so copy, every shared page.
    own = os.getpid()
    poll = select.poll()
    waits: dict[int, bool] = {}  # Whether each child is idle, by its pipe.
    while True:
        if not any(waits.values()):
            reading, writing = os.pipe()
            if os.fork() == 0:
                _worker_loop(requests, writing, own)
            os.close(writing)
            waits[reading] = True
            poll.register(reading, select.POLLIN)
        for reading, _ in poll.poll():
            message = os.read(reading, 1)
            if message == _DISCONNECTED:
                return
            waits[reading] = message == _IDLE
            if not message:
                del waits[reading]
                poll.unregister(reading)
                os.close(reading)


def _check_interposer() -> None:
    """Exit unless the fork server's `LD_PRELOAD` library (`interposer.c`) is loaded.

    Also unsets `LD_PRELOAD`, so that the hooks and tools that liblxc executes do not load the library.
    """
    # The dynamic linker only prints a warning when it cannot load a library from LD_PRELOAD.
    if not hasattr(_libc, "lxd_node_guard_exec"):
        sys.exit("The liblxc interposer was not loaded. Reinstall lxd-node")
    os.close(int(os.path.basename(os.environ.pop("LD_PRELOAD"))))  # noqa: PTH119 - pathlib slows down each fork


def _worker_loop(requests: socket.socket, report: int, spawner: int) -> None:
    """Serve requests in a child process. An idle child dies with the fork server; a busy one does not.

    After running a command, the child waits briefly for another request, to reuse the pages that it has copied. After
    any other request it exits.
    """
    while True:
        _libc.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
        if os.getppid() != spawner:  # The fork server exited before the prctl call.
            os._exit(1)
        data, ancillary, _, _ = requests.recvmsg(1, socket.CMSG_SPACE(4 * MAX_DESCRIPTORS), socket.MSG_CMSG_CLOEXEC)
        signal.alarm(0)
        _libc.prctl(_PR_SET_PDEATHSIG, 0)
        os.write(report, _BUSY if data else _DISCONNECTED)
        if not data or not _serve([fd for _, _, fd_data in ancillary for fd in memoryview(fd_data).cast("i")]):
            os._exit(0)
        signal.alarm(PATIENCE)  # No request is lost on exit: the client resends one that was not read.
        os.write(report, _IDLE)


def _serve(descriptors: Sequence[int]) -> bool:
    """Serve one request from the daemon, and return whether this worker process can be reused."""
    channel = socket.socket(fileno=descriptors[0])

    def reply(name: str, value: object = "", *passed: int) -> None:
        line = f"{name} {value}".replace("\n", " ").encode() + b"\n"
        fd_data = b"".join(descriptor.to_bytes(4, sys.byteorder) for descriptor in passed)
        channel.sendmsg([line], [(socket.SOL_SOCKET, socket.SCM_RIGHTS, fd_data)] if passed else [])

    try:
        for number in (signal.SIGCHLD, signal.SIGINT):  # Otherwise every init and command would inherit SIG_IGN.
            signal.signal(number, signal.SIG_DFL)
        reset_process.new_session_keyring()
        with open(descriptors[0], "rb", closefd=False) as file:
            request = msgpack.unpackb(file.read(), unicode_errors="surrogatepass") | {"channel": descriptors[0]}
        _ACTIONS[request["action"]](request, descriptors[1:], reply)
    except BaseException as error:  # The daemon waits for a reply, whatever the error.
        reply("error", f"{type(error).__name__}: {error}")
        return False
    channel.close()
    return request["action"] == "attach" and not _has_children()


def _has_children() -> bool:
    """Return whether this process has children, which a command can create with CLONE_PARENT.

    Its container cannot stop until they are reaped, which the host's init does once this process exits.
    """
    try:
        os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    except ChildProcessError:
        return False
    return True


def _container(request: Request) -> Any:
    return lxc.Container(request["name"], request["path"])


def _start(request: Request, descriptors: Sequence[int], reply: Reply) -> None:
    """Start a container from its configuration file and reply with init's PID. Failure details are in its log."""
    _libc.lxd_node_guard_exec()
    _libc.lxd_node_set_delegated_ids(*map(ctypes.c_uint, request["delegated_ids"]))
    container = _container(request)
    for name, value in request["environment"].items():  # First, so that `raw.lxc` can override them.
        container.set_config_item("lxc.environment", f"{name}={value}")
    if not container.load_config(request["configuration"]):
        reply("error", f"liblxc rejected the configuration {request['configuration']}")
    elif not container.start():
        reply("error", "liblxc failed to start the container")
    else:
        reply("pid", container.init_pid)


def _version(request: Request, descriptors: Sequence[int], reply: Reply) -> None:
    """Reply with liblxc's version, followed by those of the requested API extensions that it has."""
    has_extension = _liblxc.lxc_has_api_extension
    has_extension.restype = ctypes.c_bool
    present = [name for name in request.get("extensions", ()) if has_extension(name.encode())]
    reply("version", " ".join([lxc.get_version(), *present]))


def _check(request: Request, descriptors: Sequence[int], reply: Reply) -> None:
    """Check whether liblxc can parse the configuration lines in the passed file."""
    if not lxc.Container("check", "/nowhere").load_config(f"/proc/self/fd/{descriptors[0]}"):
        reply("error", "liblxc rejected the configuration lines")
    else:
        reply("done")


def _attach(request: Request, descriptors: Sequence[int], reply: Reply) -> None:
    """Run a command in a container. Reply with its PID and pidfd, and later with its wait status."""
    own = [descriptor for descriptor in reset_process.open_descriptors() if descriptor not in descriptors]
    try:
        pid = _start_command(request, descriptors, own)
    except OSError as error:
        reply("error", error.strerror or error)
        pid = None
    # The daemon waits for EOF on the command's output, and liblxc leaks a pidfd on each attach.
    reset_process.close_all_but(*own)
    if pid is None:
        return
    pidfd = os.pidfd_open(pid)
    reply("pid", pid, pidfd)
    os.close(pidfd)
    reply("status", _wait_for_command(pid))


def _wait_for_command(command: int) -> int:
    """Wait for a command to exit and return its wait status.

    Any of its threads can make this process its tracer (PTRACE_TRACEME). Such threads must be detached and reaped, or
    neither the command nor the container can exit.
    """
    while True:
        pid, status = os.wait()
        if os.WIFSTOPPED(status):
            number = os.WSTOPSIG(status)
            _libc.ptrace(_PTRACE_DETACH, pid, None, ctypes.c_long(0 if number == signal.SIGTRAP else number))
        elif pid == command:
            return status


def _open_cgroups(request: Request) -> tuple[int, list[int]] | None:
    """Open the v2 cgroup for a command, or -1 if there is none, and the `tasks` files of its v1 cgroups.

    Returns:
        None if container root has created that v2 cgroup, and so could freeze or kill a process before its exec.
    """
    leaf = -1
    if request["leaf"] is not None:
        _libc.mkdir(os.fsencode(request["leaf"]), 0o755)  # It may already exist.
        leaf = os.open(request["leaf"], os.O_PATH | os.O_DIRECTORY)
        if os.stat("cgroup.freeze", dir_fd=leaf).st_uid != os.getuid():
            os.close(leaf)
            return None
    return leaf, [os.open(path, os.O_WRONLY) for path in request["tasks"]]


def _start_command(request: Request, descriptors: Sequence[int], own: list[int]) -> int:
    """Start a command in a container, as a child of this process, and return its PID.

    liblxc makes a terminal on the streams the controlling terminal of a new session. The caller closes the descriptors
    that this opens.

    Args:
        own: This worker's descriptors. They include the request socket, which grants root access to the host.
    """
    *streams, init = descriptors
    cgroups, private = _open_cgroups(request), [*own, init]
    container = _container(request)
    container.load_config(request["configuration"])  # Only for the resource limits, so a failure is ignored.
    # Use the requested environment, not the one from the container's start.
    container.clear_config_item("lxc.environment")
    # Otherwise liblxc checks the container's /proc to see if a filter is needed, which container root can fake.
    container.set_config_item("lxc.seccomp.allow_nesting", "1")
    if (wanted := attach_checks.namespaces(request["init"])) is None:
        raise ChildProcessError("the container's init, or its main thread, has exited")
    added = request.get("added_capabilities", 0)
    dropped = [number for number in attach_checks.dropped_capabilities(request["init"]) if not added >> number & 1]
    for attempts_left in reversed(range(request.get("attempts", 1))):
        gate, opener = os.pipe()
        try:
            pid = _enter(container, request | {"gate": gate, "dropped": dropped}, streams, cgroups, private)
            break
        except ChildProcessError:
            if not attempts_left:
                raise
            os.write(opener, _ABANDON)
            if _has_children():
                os.wait()  # It holds the terminal until it exits.
    # We may have been delayed until init exited and its PID was reused.
    if attach_checks.namespaces(pid) == wanted and attach_checks.is_alive(init):
        os.write(opener, _GO)
    return pid


def _enter(
    container: Any, request: Request, streams: list[int], cgroups: tuple[int, list[int]] | None, private: list[int]
) -> int:
    """Use liblxc attach to create the process that will execute a command in a container; return its PID.

    The interposer prepares liblxc's fork. Doing that in a fork of our own would cost a fifth of a command's time.

    Args:
        cgroups: The result of `_open_cgroups`. With None, liblxc moves the process to the container's cgroups.
        private: Descriptors that must not reach the container.
    """
    stdin, stdout, stderr = streams
    leaf, task_files = cgroups or (-1, [])
    lists = [(ctypes.c_int * (len(numbers) + 1))(*numbers, -1) for numbers in (task_files, private)]
    flags = lxc.LXC_ATTACH_DEFAULT & ~(lxc.LXC_ATTACH_MOVE_TO_CGROUP if cgroups else 0)
    if request.get("added_capabilities"):  # `_exec_command` drops the others.
        flags &= ~lxc.LXC_ATTACH_DROP_CAPABILITIES
    # The binding forks without PyOS_BeforeFork. From Python 3.13 on, the child then aborts when it releases locks that
    # were never acquired (https://github.com/lxc/python3-lxc/issues/35).
    ctypes.pythonapi.PyOS_BeforeFork()
    _libc.lxd_node_begin_attach(leaf, *lists)
    try:
        pid: int = container.attach(
            _exec_command,
            request,
            stdin=stdin,
            stdout=stdout,
            stderr=stderr,
            attach_flags=flags,
            env_policy=lxc.LXC_ATTACH_CLEAR_ENV,
            extra_env_vars=[f"{name}={value}" for name, value in request["environment"].items()],
            initial_cwd="/",
            uid=request["user"],
            gid=request["group"],
        )
    finally:
        is_prepared = _libc.lxd_node_end_attach() > 0
        ctypes.pythonapi.PyOS_AfterFork_Parent()
    if pid < 0:
        raise ChildProcessError("liblxc failed to attach to the container")
    if not is_prepared:
        raise ChildProcessError("this version of liblxc is not supported: it attaches without calling fork")
    return pid


def _exec_command(request: Request) -> None:
    """Execute the requested command in the container, once the parent process has verified its namespaces.

    The working directory is entered here, with no descriptors open. liblxc would enter it as host root, and a symlink
    could lead to /root or /proc/self/fd.

    No exception may escape: printing it would make Python read source files and import codecs from the container.
    """
    status = _NOT_RUN
    try:
        reset_process.close_all_but(request["gate"])
        if (verdict := os.read(request["gate"], len(_GO))) == _GO:
            if request.get("added_capabilities"):
                attach_checks.drop(request["dropped"])
            if attach_checks.has_any(request["dropped"]):
                raise PermissionError(
                    "the command would have capabilities that the container's init lacks. Restart the container"
                )
            _libc.chdir(os.fsencode(request["directory"]))  # On failure stay in `/`, as in LXD.
            status = lxc.attach_run_command((request["command"][0], request["command"]))
        elif verdict != _ABANDON:
            os.write(2, b"The command is not run: the container's init has just left its namespaces\n")
    except Exception as error:
        os.write(2, f"The command is not run: {error!r}\n".encode())
    finally:
        os._exit(status)


def _console(request: Request, descriptors: Sequence[int], reply: Reply) -> None:
    """Open a container's console and reply with its PTY, which stays valid until the channel is closed."""
    container = _container(request)
    if not container.running:
        reply("error", "Instance is not running")
        return
    try:
        master = container.console_getfd(0)
    except ValueError:
        reply("error", "Cannot open the console: it is in use by another client")
        return
    reply("terminal", "", master)
    poll = select.poll()
    poll.register(request["channel"], 0)  # Wait for a hang-up only. The channel is already at EOF.
    poll.poll()
    _release_console(master)


def _release_console(master: int) -> None:
    """Disconnect from a console, draining it until the monitor closes its end.

    A monitor that is blocked writing to it would not notice the disconnect and would stop serving requests.
    """
    reset_process.close_all_but(master)  # Closes the socket to the monitor, which the binding does not expose.
    os.set_blocking(master, True)
    try:
        while os.read(master, 65536):
            continue
    finally:
        os._exit(0)


def _set_cgroup_item(request: Request, descriptors: Sequence[int], reply: Reply) -> None:
    """Set a cgroup item of a running container, or its cgroup v2 equivalent, through liblxc."""
    signal.alarm(request["seconds"])  # After the timeout, the rule may no longer be wanted.
    if not _container(request).set_cgroup_item(request["file"], request["value"]):
        reply("error", f"liblxc failed to set {request['file']} to {request['value']}")
    else:
        reply("done")


def _lock(request: Request, descriptors: Sequence[int], reply: Reply) -> None:
    """Reply with a copy of the passed detached mount on which container root cannot clear flags like `ro`."""
    from lxdnode.drivers.lxc import locked_mounts  # Imported here because no other request needs it.

    reply("locked", "", locked_mounts.lock(descriptors[0], request["pid"]))


def _dump(request: Request, descriptors: Sequence[int], reply: Reply) -> None:
    from lxdnode.drivers.lxc.criu import command as criu_command

    criu_command.dump(request["arguments"], request["socket"], descriptors[0], lambda: reply("dumped"))
    reply("done")


def _predump(request: Request, descriptors: Sequence[int], reply: Reply) -> None:
    from lxdnode.drivers.lxc.criu import command as criu_command

    criu_command.predump(request["arguments"])
    reply("done")


def _restore(request: Request, descriptors: Sequence[int], reply: Reply) -> None:
    from lxdnode.drivers.lxc.criu import command as criu_command

    keys = ("arguments", "state", "folder", "console", "owner", "ends", "alike", "script")
    criu_command.restore(*(request[key] for key in keys))
    reply("pid", _container(request).init_pid)


_ACTIONS: dict[str, Callable[[Request, Sequence[int], Reply], None]] = {
    "version": _version,
    "start": _start,
    "check": _check,
    "attach": _attach,
    "console": _console,
    "group": _set_cgroup_item,
    "lock": _lock,
    "dump": _dump,
    "predump": _predump,
    "restore": _restore,
}
