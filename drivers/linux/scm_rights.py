"""Read and close Unix sockets without being blocked by file descriptors that a peer passes (SCM_RIGHTS).

The kernel closes unreceived descriptors inside the `recv` or `close` call. If one is a TCP socket with SO_LINGER, the
sender can make that call, and so the daemon's event loop, block indefinitely.
"""

import ctypes
import socket
from _thread import allocate_lock, start_new_thread
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import trio

_CLONE_FILES = 0x400
_libc = ctypes.CDLL(None)


class Stream:
    """An accepted Unix socket connection that rejects passed file descriptors."""

    def __init__(self, accepted: trio.socket.SocketType) -> None:
        self._socket = socket.socket(fileno=accepted.detach())
        # Otherwise an out-of-band byte could carry descriptors past `_receive`.
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_OOBINLINE, 1)
        self.send_all = trio.SocketStream(trio.socket.from_stdlib_socket(self._socket)).send_all

    async def receive_some(self, max_bytes: int) -> bytes:
        """Receive up to `max_bytes` bytes, or b"" at EOF.

        Raises:
            trio.BrokenResourceError: The peer passed file descriptors, or the connection failed.
        """
        while True:
            await trio.lowlevel.wait_readable(self._socket)
            try:
                return self._receive(max_bytes)
            except BlockingIOError:
                continue
            except OSError as error:
                raise trio.BrokenResourceError(str(error)) from error

    def _receive(self, max_bytes: int) -> bytes:
        """Receive data after checking for descriptors with MSG_PEEK, which does not close them."""
        data, _, flags, _ = self._socket.recvmsg(max_bytes, 0, socket.MSG_PEEK)
        if flags & socket.MSG_CTRUNC:
            raise ConnectionAbortedError("The peer sent file descriptors, which are not accepted")
        return self._socket.recv(len(data)) if data else b""

    def close(self) -> None:
        """Close the connection if it is still open."""
        close(self._socket)


@contextmanager
def closing(sock: socket.socket) -> Iterator[None]:
    """Close a Unix socket without blocking when the `with` block exits."""
    try:
        yield
    finally:
        close(sock)


def close(sock: socket.socket) -> None:
    """Close a connected or listening Unix socket without blocking on descriptors queued in it.

    A helper thread unshares the descriptor table and exits after we close our copy. The last reference is thus dropped
    by an exiting task, for which the kernel ignores SO_LINGER. A thread that simply called `close` could block forever.
    """
    trio.lowlevel.notify_closing(sock)
    has_files, is_closed = allocate_lock(), allocate_lock()
    has_files.acquire()
    is_closed.acquire()

    def hold() -> None:
        _libc.unshare(_CLONE_FILES)
        has_files.release()
        is_closed.acquire()

    with suppress(RuntimeError):  # No more threads can be started.
        start_new_thread(hold, ())
        has_files.acquire()
    sock.close()
    is_closed.release()
