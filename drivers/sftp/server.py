"""Run OpenSSH's `sftp-server` on the files of a container.

The server runs as the container's root user, in its root directory, with only the capabilities for file access
(`confine.c`). A container that blocks it therefore blocks no thread of the daemon.
"""

import importlib.util
import os
import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import ExitStack, asynccontextmanager, suppress

import trio

from lxdnode.drivers import command
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux import idmap, procfs
from lxdnode.drivers.linux.files import KERNEL_FILE_SYSTEMS
from lxdnode.drivers.linux.idmap import IdMap
from lxdnode.drivers.linux.process import Process

PROGRAM = "/usr/lib/openssh/sftp-server"
_CONFINED = b"!"
"""What `confine.c` writes before the server starts."""
_START_TIMEOUT = 30.0
_DIRECTORY = os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC


def open_running(init: Process) -> list[int]:
    """Return the descriptors that `serve` needs for a running container. This call blocks.

    Raises:
        OSError: The container has stopped.
        DriverError: Its init has left the container's user namespace.
    """
    with ExitStack() as opened:
        descriptors = [os.open(f"/proc/{init.pid}/root", _DIRECTORY)]
        opened.callback(_close_all, descriptors)
        # What /proc/sys shows depends on the first three. The user namespace is last: entering it drops privileges.
        kinds: tuple[procfs.NamespaceKind, ...] = ("net", "uts", "ipc", "user")
        for kind in kinds:
            descriptors.append(procfs.open_namespace(init, kind))
        procfs.idmap_of(init)  # Afterwards, because a process cannot return to a parent user namespace.
        if not idmap.has_map(init.pid):
            os.close(descriptors.pop())
        init.check()
        opened.pop_all()
    return descriptors


def open_stopped(open_root: Callable[[], int], disk_map: IdMap) -> list[int]:
    """Return the descriptors that `serve` needs for a stopped container. This call blocks, and may raise OSError.

    Args:
        open_root: Opens the container's root directory.
        disk_map: The ID map with which the files are stored.
    """
    with ExitStack() as opened:
        descriptors = [open_root()]
        opened.callback(_close_all, descriptors)
        if disk_map:
            with idmap.user_namespace(disk_map) as namespace:
                descriptors.append(os.dup(namespace))
        opened.pop_all()
    return descriptors


def _close_all(descriptors: Sequence[int]) -> None:
    for descriptor in descriptors:
        os.close(descriptor)


@asynccontextmanager
async def serve(
    descriptors: Sequence[int], on_start: Callable[[int], Awaitable[None]] | None = None
) -> AsyncIterator[trio.SocketStream]:
    """Run an SFTP server during the block, and yield the connection to it. It has exited when the block ends.

    Args:
        descriptors: The root directory, followed by the namespaces to enter. The caller closes them.
        on_start: Called with the server's PID before it gets any request.

    Raises:
        DriverError: The server is not installed or did not start.
    """
    library = importlib.util.find_spec("lxdnode.drivers.sftp._confine")
    if library is None or library.origin is None:
        raise DriverError(
            "Cannot serve SFTP: a library is not built in this installation of lxd-node. Install lxd-node with pip"
        )
    if not await trio.Path(PROGRAM).exists():
        raise DriverError(f"Cannot serve SFTP: {PROGRAM} is missing. Install the package openssh-sftp-server")
    ours, theirs = socket.socketpair()
    with ours, theirs, open(library.origin, "rb") as preloaded:  # noqa: ASYNC230 - the file is not read
        environment = {
            "LD_PRELOAD": f"/proc/self/fd/{preloaded.fileno()}",  # A path could contain spaces or colons.
            "SFTP_ROOT": str(descriptors[0]),
            "SFTP_NAMESPACES": " ".join(map(str, descriptors[1:])),
            "SFTP_READ_ONLY_FILE_SYSTEMS": " ".join(map(str, KERNEL_FILE_SYSTEMS)),
            "TZ": "UTC0",
        }
        async with command.running(
            *(PROGRAM, "-e", "-l", "QUIET", "-u", "022"),
            name="sftp-server",
            stdin=theirs.fileno(),
            stdout=theirs.fileno(),
            env=environment,
            allowed=range(-64, 256),  # It is killed below, and exits with an error if a client breaks the protocol.
            pass_fds=(*descriptors, preloaded.fileno()),
        ) as process:
            theirs.close()
            stream, proof = trio.SocketStream(trio.socket.from_stdlib_socket(ours)), b""
            async with stream:
                with trio.move_on_after(_START_TIMEOUT), suppress(trio.BrokenResourceError):
                    proof = await stream.receive_some(1)
                if proof != _CONFINED:
                    raise DriverError("The SFTP server could not enter the container")
                if on_start:
                    await on_start(process.pid)
                yield stream
            process.kill()
