"""The vsock device of a virtual machine, provided by the kernel or by a vhost-user backend."""

import errno
import fcntl
import os
import socket
import struct
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Protocol

import trio

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux.timeouts import scaled_timeout
from lxdnode.drivers.qemu import sockets

HOST_CID = 2
CIDS = range(2**16, 2**31)
"""The context IDs that guests get. Each is also a valid, unreserved port number."""
_SET_GUEST_CID = 0x4008AF60
_MAX_COLLISIONS = 1000
_BACKEND_TIMEOUT = 20.0
_CONNECT_TIMEOUT = 5.0
"""Seconds for a guest's kernel to accept a connection. It drops requests while its driver starts."""
_MAX_REPLY = 32

Spawn = Callable[[Sequence[str], Sequence[int]], Awaitable[object]]
"""Starts a helper with the given arguments and inherited descriptors. It runs until its virtual machine stops."""


class Transport(Protocol):
    """Stream connections between the host and one guest. Methods raise OSError or trio.BrokenResourceError."""

    async def connect(self, port: int) -> trio.SocketStream:
        """Connect to a port of the guest."""

    def listen(self, port: int) -> socket.socket:
        """Return a socket that listens on a port of the host."""

    def is_guest(self, accepted: trio.SocketStream) -> bool:
        """Return whether an accepted connection comes from this guest."""


class KernelTransport:
    """The `Transport` of the kernel's vhost_vsock module. All guests share the host's ports."""

    def __init__(self, cid: int) -> None:
        self._cid = cid

    async def connect(self, port: int) -> trio.SocketStream:
        connection = trio.socket.socket(socket.AF_VSOCK)
        try:
            await connection.connect((self._cid, port))
            return trio.SocketStream(connection)
        except BaseException:
            connection.close()
            raise

    def listen(self, port: int) -> socket.socket:
        return socket.create_server((socket.VMADDR_CID_ANY, port), family=socket.AF_VSOCK)

    def is_guest(self, accepted: trio.SocketStream) -> bool:
        return bool(accepted.socket.getpeername()[0] == self._cid)


def open_kernel_device(preferred: int) -> tuple[int, int]:
    """Create a vsock device with the first free context ID from `preferred` on. This call blocks.

    Returns:
        The descriptor for QEMU, which reserves the ID while it is open, and the ID.

    Raises:
        OSError: The kernel has no vhost_vsock module.
    """
    with open("/dev/vhost-vsock", "r+b", buffering=0) as device:
        for cid in range(preferred, preferred + _MAX_COLLISIONS):
            try:
                fcntl.ioctl(device, _SET_GUEST_CID, struct.pack("Q", cid))
            except OSError as error:
                if error.errno != errno.EADDRINUSE:
                    raise
            else:
                return os.dup(device.fileno()), cid
    raise OSError(errno.EADDRINUSE, "No free vsock context ID")


class BackendTransport:
    """The `Transport` of a program like vhost-device-vsock, which uses Unix sockets in `directory`."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    async def start(self, program: str, cid: int, spawn: Spawn) -> int:
        """Start the backend, and return a descriptor that connects QEMU to it. Raises DriverError."""
        failure = f"Cannot start the vsock backend {program} (instances.vm.vsock_backend)"
        if not os.access(program, os.X_OK):
            raise DriverError(f"{failure}: it is not an executable file")
        directory = os.open(self._directory, os.O_PATH)
        path = f"/proc/self/fd/{directory}"  # The real path may not fit into a socket address.
        try:
            argv = [program, "--guest-cid", str(cid), "--socket", f"{path}/vhost", "--uds-path", f"{path}/vsock"]
            await spawn(argv, [directory])
        finally:
            os.close(directory)
        with trio.move_on_after(scaled_timeout(_BACKEND_TIMEOUT)):
            while True:  # The backend does not report that it listens.
                with suppress(FileNotFoundError, ConnectionRefusedError):
                    return (await sockets.connect(self._directory / "vhost")).socket.detach()
                await trio.sleep(0.01)
        raise DriverError(f"{failure}: it did not create its socket")

    async def connect(self, port: int) -> trio.SocketStream:
        stream = await sockets.connect(self._directory / "vsock")
        try:
            await stream.send_all(b"CONNECT %d\n" % port)
            with trio.move_on_after(scaled_timeout(_CONNECT_TIMEOUT)):
                for _ in range(_MAX_REPLY):
                    if await stream.receive_some(1) == b"\n":
                        return stream
            raise ConnectionRefusedError(errno.ECONNREFUSED, os.strerror(errno.ECONNREFUSED))
        except BaseException:
            stream.socket.close()
            raise

    def listen(self, port: int) -> socket.socket:
        return sockets.listen(self._directory / f"vsock_{port}")

    def is_guest(self, accepted: trio.SocketStream) -> bool:
        return True
