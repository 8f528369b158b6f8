"""Send a file on a Unix socket without copying it through the daemon."""

import os
import socket
from contextlib import suppress

import trio

_SO_SNDBUFFORCE = 32
_BUFFER = 4 << 20
"""Send buffer size in bytes, which one call in a worker thread can fill. It holds only references to the page cache."""


async def sendfile(stream: trio.SocketStream, file: int, start: int, length: int) -> None:
    """Send a byte range of a file. A thread waits for the disk, but never for the client.

    Raises:
        trio.BrokenResourceError: The client has disconnected.
        EOFError: The file ends before the range does.
    """
    end = start + length
    before = stream.getsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF) // 2  # The kernel doubles what is set.
    _resize_buffer(stream, _BUFFER)
    try:
        while start < end:
            await stream.wait_send_all_might_not_block()
            with suppress(BlockingIOError):
                sent = await trio.to_thread.run_sync(os.sendfile, stream.socket.fileno(), file, start, end - start)
                if not sent:
                    raise EOFError("the file was truncated while it was being sent")
                start += sent
    except ConnectionError as error:
        raise trio.BrokenResourceError from error
    finally:
        _resize_buffer(stream, before)


def _resize_buffer(stream: trio.SocketStream, size: int) -> None:
    with suppress(PermissionError):  # The daemon runs in a user namespace.
        stream.setsockopt(socket.SOL_SOCKET, _SO_SNDBUFFORCE, size)
