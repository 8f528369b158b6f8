"""Client of the liblxc fork server: keeps it running and sends it requests."""

import importlib.util
import os
import socket
import sys
from collections import deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import msgpack
import trio

from lxdnode.drivers.errors import DriverError

_START = "import sys; sys.path += sys.argv[1:]; from lxdnode.drivers.lxc.forkserver.server import main; main()"
_RESTART_DELAY = 0.5
"""Seconds before restarting the fork server, so that a crash loop does not occupy a CPU."""


class ForkServer:
    """Connection to the liblxc fork server, which is restarted if it dies.

    Containers and commands are not its children, so they outlive both it and the daemon.
    """

    def __init__(self) -> None:
        self._socket: trio.socket.SocketType | None = None
        self._ready = trio.Event()
        self._has_replied = self._cannot_start = False
        self.pid = 0

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run the fork server until cancelled. Containers keep running afterwards."""
        while True:
            ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
            with theirs, open(_interposer(), "rb") as interposer:  # noqa: ASYNC230 - once per spawner
                # Isolated mode and no `site`, whose imports every fork would copy.
                command = [sys.executable, "-I", "-S", "-c", _START, *_directories()]
                # Use a new session, or a command could open the daemon's terminal as /dev/tty and inject input. PATH is
                # passed so that liblxc's programs and the hooks' commands are found.
                environment = {
                    "PATH": os.environ.get("PATH") or os.defpath,
                    # By descriptor, because LD_PRELOAD cannot express a path that contains a space or a colon.
                    "LD_PRELOAD": f"/proc/self/fd/{interposer.fileno()}",
                }
                process = await trio.lowlevel.open_process(
                    command,
                    stdin=theirs.fileno(),
                    pass_fds=[interposer.fileno()],
                    cwd="/",
                    env=environment,
                    start_new_session=True,
                )
            self._socket, self.pid = trio.socket.from_stdlib_socket(ours), process.pid
            self._ready.set()
            task_status.started()
            task_status = trio.TASK_STATUS_IGNORED
            try:
                await process.wait()
            finally:
                self._ready = trio.Event()
                self._socket.close()  # Makes the fork server exit if it is still running.
                with trio.CancelScope(shield=True):
                    await process.wait()
            if process.returncode == 1 and not self._has_replied:  # An exception, which it has printed.
                self._cannot_start = True
                self._ready.set()
                return
            await trio.sleep(_RESTART_DELAY)

    async def request(self, action: str, *descriptors: int, **fields: Any) -> str:
        """Send a request to the fork server and return its single reply.

        Raises:
            DriverError: The request failed, or its child exited without replying.
        """
        channel, reply = await self.open(action, *descriptors, **fields)
        channel.close()
        return reply

    async def open(self, action: str, *descriptors: int, **fields: Any) -> "tuple[Channel, str]":
        """Send a request to the fork server, and return the channel for further replies along with the first reply."""
        while True:
            await self._ready.wait()
            if self._cannot_start:
                raise DriverError("Cannot run containers: liblxc failed to load. Repair it, and restart lxd-node")
            ours, theirs = socket.socketpair()
            channel = Channel(action, ours)
            try:
                with theirs:
                    await self._send_descriptors(theirs.fileno(), *descriptors)
                # Only now is there a reader, which a request needs if it exceeds the socket's buffer.
                await channel.send({"action": action, **fields})
                reply = await channel.receive()
                self._has_replied = True
                return channel, reply
            except (BrokenPipeError, ConnectionResetError, trio.ClosedResourceError):
                channel.close()  # The fork server exited before the request was read, so retrying is safe.
                await trio.sleep(_RESTART_DELAY / 10)
            except BaseException:
                channel.close()
                raise

    async def _send_descriptors(self, *descriptors: int) -> None:
        """Send file descriptors to the fork server."""
        fd_data = b"".join(descriptor.to_bytes(4, sys.byteorder) for descriptor in descriptors)
        if self._socket is None or self._socket.fileno() < 0:
            raise BrokenPipeError("the liblxc helper process (fork server) has exited")
        await self._socket.sendmsg([b"r"], [(socket.SOL_SOCKET, socket.SCM_RIGHTS, fd_data)])


class Channel:
    """Connection to the fork server child that handles one request.

    It uses a plain socket, because trio's yields to other tasks on every call, even when it need not wait.
    """

    def __init__(self, action: str, ours: socket.socket) -> None:
        self._action = action
        self._socket = ours
        ours.setblocking(False)
        self._buffer = b""
        self._descriptors: deque[int] = deque()

    def close(self) -> None:
        """Close the channel and any received descriptors that were not taken."""
        trio.lowlevel.notify_closing(self._socket)
        self._socket.close()
        while self._descriptors:
            socket.close(self._descriptors.popleft())

    async def send(self, request: dict[str, Any]) -> None:
        """Send the request and shut down the socket for writing."""
        data = memoryview(msgpack.packb(request, unicode_errors="surrogatepass"))
        while data:
            try:
                data = data[self._socket.send(data) :]
            except BlockingIOError:
                await trio.lowlevel.wait_writable(self._socket)
        self._socket.shutdown(socket.SHUT_WR)

    async def receive(self) -> str:
        """Return the value of the next reply.

        Raises:
            DriverError: The reply is an error, or the child exited.
            ConnectionResetError: No child read the request.
        """
        while b"\n" not in self._buffer:
            try:
                data, ancillary, _, _ = self._socket.recvmsg(65536, socket.CMSG_SPACE(4 * 4), socket.MSG_CMSG_CLOEXEC)
            except BlockingIOError:
                await trio.lowlevel.wait_readable(self._socket)
                continue
            for _, _, fd_data in ancillary:
                self._descriptors.extend(
                    int.from_bytes(fd_data[i : i + 4], sys.byteorder) for i in range(0, len(fd_data), 4)
                )
            if not data:
                raise DriverError(f"the liblxc helper process for the {self._action} request exited without an answer")
            self._buffer += data
        line, _, self._buffer = self._buffer.partition(b"\n")
        name, _, value = line.decode().partition(" ")
        if name == "error":
            raise DriverError(value)
        return value

    def take_descriptor(self) -> int:
        """Remove and return the oldest descriptor received with a reply. The caller closes it."""
        return self._descriptors.popleft()


def _interposer() -> str:
    """Return the path of the `LD_PRELOAD` library for the fork server, built from `interposer.c`.

    Raises:
        DriverError: The library has not been built.
    """
    library = importlib.util.find_spec("lxdnode.drivers.lxc._interposer")
    if library is None or library.origin is None:
        raise DriverError("Cannot run containers: the liblxc interposer is not built. Install lxd-node with pip")
    return library.origin


def _directories() -> list[str]:
    """Return the fork server's import paths: for this package, the liblxc binding and msgpack."""
    binding = importlib.util.find_spec("_lxc")
    if binding is None or binding.origin is None:
        raise DriverError("Cannot run containers: the Python package lxc is not installed")
    return [str(Path(__file__).parents[4]), str(Path(binding.origin).parent), str(Path(msgpack.__file__).parents[1])]


@asynccontextmanager
async def open_fork_server() -> AsyncIterator[ForkServer]:
    """Run the liblxc fork server during the `async with` block. Containers keep running afterwards."""
    spawner = ForkServer()
    async with trio.open_nursery() as nursery:
        await nursery.start(spawner.run)
        yield spawner
        nursery.cancel_scope.cancel()
