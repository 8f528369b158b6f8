"""Unix sockets in a virtual machine's runtime directory, whose path may exceed the 108 bytes of a socket address."""

import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import trio


def listen(path: Path) -> socket.socket:
    """Return a socket that listens at `path`, replacing an earlier one. Raises OSError."""
    path.unlink(missing_ok=True)
    with _short(path) as address:
        return socket.create_server(address, family=socket.AF_UNIX)


async def connect(path: Path) -> trio.SocketStream:
    """Connect to the socket at `path`. Raises OSError."""
    with _short(path) as address:
        return await trio.open_unix_socket(address)


@contextmanager
def _short(path: Path) -> Iterator[str]:
    directory = os.open(path.parent, os.O_PATH | os.O_CLOEXEC)
    try:
        yield f"/proc/self/fd/{directory}/{path.name}"
    finally:
        os.close(directory)
